"""During a hold, the leading beat starts no new run. Afterwards, each job catches up."""

import signal
import subprocess
from datetime import timedelta
from typing import Any

import pytest
from msgspec.structs import replace

from jobguard import Client, observe, schedules
from jobguard.celery.beat.leader_store import Stale
from jobguard.operate.holds import hold_state
from jobguard.runs.holds import MARGIN, Hold
from jobguard.runs.keys import HOLD
from jobguard.runs.records.encoding import decode, encode
from jobguard.runs.records.operator import Audit
from jobguard.runs.records.run import Ground, Open, Verdict
from jobguard.runs.records.worker import Worker
from jobguard.runs.whereabouts import Workers
from tests.celery.stage import START, Stage, job
from tests.harness.beats import beats
from tests.harness.forked import JOBGUARD, popen
from tests.harness.workers import Bench, until

RESTART = START + timedelta(seconds=1)


def hold(stage: Stage, until_s: float, **how: Any) -> None:
    end = START + timedelta(seconds=until_s)
    record = Hold(id="1", by="ann", since=stage.now, covers_from=stage.now - MARGIN, until=end)
    record = replace(record, **how)
    stage.client.put(stage.keys.key(HOLD, "record"), encode(record))


def by_hand(stage: Stage, deadline_s: float) -> None:
    deadline = START + timedelta(seconds=deadline_s)
    run = Open(n=1, r=0, job="work", nominal=stage.now, task="t", trigger="manual", deadline=deadline)
    stage.client.put(stage.keys.open(run.occurrence), encode(run))


@pytest.mark.parametrize(
    ("policy", "started"),
    [({}, 1), ({"catch_up": {"all": 2}}, 2), ({"start_deadline": 10}, 0)],
    ids=["last", "all", "deadline"],
)
def test_runs_that_do_not_catch_up_name_the_hold(stage: Stage, policy: dict[str, Any], started: int) -> None:
    stage.term(job(**policy))
    hold(stage, 200)
    leader = stage.term(job(**policy))
    stage.at(199)
    leader.plan_due()
    assert (stage.open(), stage.done()) == ([], [])
    stage.at(200)
    leader.plan_due()
    assert len(stage.open()) == started
    assert [(each.verdict, each.ground) for each in stage.done()] == [("skipped", "held")] * (3 - started)
    assert "in a hold by user ann" in stage.done()[0].reason


def test_a_hold_does_not_explain_the_runs_that_were_missed_after_it(stage: Stage) -> None:
    stage.term()
    hold(stage, 70)
    stage.at(185)
    stage.term().plan_due()
    assert [each.ground for each in stage.done()] == [Ground.HELD, Ground.NO_BEAT]


def test_a_beat_that_has_not_heard_of_the_hold_can_neither_plan_nor_send(stage: Stage) -> None:
    leader = stage.term()
    by_hand(stage, 3600)
    hold(stage, 200)
    stage.at(60)
    stage.recover(leader)
    with pytest.raises(Stale):
        leader.plan_due()
    assert (stage.tried, len(stage.open())) == ([], 1)


@pytest.mark.parametrize(("deadline_s", "tried", "verdicts"), [(3600, ["work"], []), (100, [], ["held"])])
def test_a_run_started_by_hand_waits_for_the_end(
    stage: Stage, deadline_s: float, tried: list[str], verdicts: list[str]
) -> None:
    hold(stage, 200)
    leader = stage.term()
    by_hand(stage, deadline_s)
    stage.recover(leader)
    assert stage.tried == []
    stage.at(200)
    stage.recover(leader)
    assert (stage.tried, [each.ground for each in stage.done()]) == (tried, verdicts)


def test_the_rerun_of_a_killed_run_waits_for_the_end_of_a_hold(stage: Stage) -> None:
    leader = stage.term(job(reruns=1))
    stage.at(60)
    leader.plan_due()
    stage.claim(1)
    hold(stage, 200)
    leader.read_hold()
    stage.lapse(1)
    stage.recover(leader)
    assert len(stage.sent) == 1
    stage.at(200)
    stage.recover(leader)
    assert stage.sent == [("02:01:00", 1, 0), ("02:01:00", 2, 0)]


def test_a_queued_run_whose_deadline_passes_in_a_hold_is_skipped_and_not_late(stage: Stage) -> None:
    leader = stage.term()
    stage.at(60)
    leader.plan_due()
    hold(stage, 200)
    leader.read_hold()
    stage.at(199)
    stage.fleet.state = Workers.QUEUED
    stage.recover(leader)
    assert [(each.verdict, each.ground) for each in stage.done()] == [("skipped", "held")]


def test_the_time_in_a_hold_does_not_expire_a_queued_retry(stage: Stage) -> None:
    leader = stage.term()
    stage.at(60)
    leader.plan_due()
    stage.retry(stage.claim(1), 70)
    (run,) = stage.open()
    stage.client.put(
        stage.keys.open(run.occurrence), encode(replace(run, expires=START + timedelta(seconds=120)))
    )
    hold(stage, 200)
    leader.read_hold()
    stage.fleet.state = Workers.QUEUED
    for seconds, verdicts in (230, []), (261, ["expired"]):
        stage.at(seconds)
        stage.recover(leader)
        assert [each.verdict for each in stage.done()] == verdicts


def test_the_leader_ends_a_hold_when_the_last_old_worker_has_gone(stage: Stage) -> None:
    def connect(name: str, incarnation: str) -> None:
        entry = Worker(worker=name, host="h", pid=1, since=START, incarnation=incarnation)
        stage.client.put(stage.keys.worker(name), encode(entry))

    connect("w1", "old 1")
    connect("w2", "old 2")
    hold(stage, 300, old_workers=("old 1", "old 2"))
    leader = stage.term(registered=RESTART)
    stage.at(60)
    for name, planned in ("w1", 0), ("w2", 1):
        connect(name, f"new {name}")
        stage.recover(leader)
        leader.plan_due()
        assert len(stage.open()) == planned
    last = decode(stage.client.prefix(stage.keys.prefix("audit")).kvs[-1].value, Audit)
    assert (last.action, last.reason) == ("end hold", "the beats and workers have restarted")


def test_if_the_workers_restart_first_the_new_beat_sends_the_waiting_run(stage: Stage) -> None:
    old_beat = stage.term(registered=START - timedelta(days=1))
    hold(stage, 300, old_workers=("old",))
    old_beat.read_hold()
    entry = Worker(worker="w1", host="h", pid=1, since=START, incarnation="new")
    stage.client.put(stage.keys.worker("w1"), encode(entry))
    stage.at(60)
    stage.recover(old_beat)
    old_beat.plan_due()
    assert stage.sent == []

    new_beat = stage.term(registered=stage.now)
    stage.recover(new_beat)
    new_beat.plan_due()
    assert stage.sent == [("02:01:00", 1, 0)]


def test_the_hold_stays_until_a_new_worker_is_there(stage: Stage) -> None:
    """Otherwise a run's `expires` and its deadline would pass in the gap."""
    hold(stage, 300, old_workers=("old",))
    leader = stage.term(registered=RESTART)
    stage.at(60)
    stage.recover(leader)
    leader.plan_due()
    assert stage.open() == []


def test_the_hold_does_not_stay_for_an_old_worker_that_only_finishes_its_tasks(stage: Stage) -> None:
    for name in ("old", "new"):
        entry = Worker(
            worker=name, host="h", pid=1, since=START, incarnation=name, shutting_down=name == "old"
        )
        stage.client.put(stage.keys.worker(name), encode(entry))
    hold(stage, 300, old_workers=("old",))
    leader = stage.term(registered=RESTART)
    stage.at(60)
    stage.recover(leader)
    leader.plan_due()
    assert len(stage.open()) == 1


def test_without_the_store_a_beat_still_obeys_the_hold_that_it_has_confirmed(stage: Stage) -> None:
    leader = stage.term(job(no_quorum="run-unguarded"))
    hold(stage, 200, renewed_until=START + timedelta(seconds=30))
    stage.client.put(stage.keys.key(HOLD, "process"), b"1")
    leader.read_hold()
    assert stage.client.get(stage.keys.key(HOLD, "obeyed"))
    offline = stage.offline(leader, {})
    stage.at(199)
    offline.send_due()
    assert stage.sent == []
    stage.at(200)
    offline.send_due()
    assert stage.sent == [("02:03:00", 1, 0)]


@pytest.mark.slow
def test_a_real_fleet_stands_still_in_a_hold_and_resumes_when_its_process_is_killed(bench: Bench) -> None:
    gate = bench.gate("work")
    app = {"TEST_GUARD": "1", "TEST_GATE": str(gate), "TEST_TTL": "10"}
    with beats(bench) as stage, Client([bench.store.url], namespace=bench.namespace, timeout=30) as client:
        beat = stage.start(**app)
        bench.worker(app="tests.celery.beat_app", **app)
        until(bench.journal, "a run is running")
        store = ["--endpoints", bench.store.url, "--namespace", bench.namespace]
        holder = popen(
            [JOBGUARD, "hold", *store, "--", "sh", "-c", "echo migrating; read line"],
            env=bench.environment(JOBGUARD_SESSION_TTL="3"),
            text=True,
            **dict.fromkeys(("stdin", "stdout", "stderr"), subprocess.PIPE),
        )
        try:
            assert holder.stdout
            assert holder.stderr
            assert "Waiting for" in holder.stderr.readline()
            assert holder.stderr.readline().startswith("  work of ")
            gate.touch()
            assert holder.stdout.readline() == "migrating\n"
            before, queued, began = bench.journal(), stage.opened(), client.store_time()
            manual = schedules.trigger(client, "work", actor=schedules.Actor(by="bob", via="test"))
            beat.stop()
            status = observe.status(client)
            assert {"held", "no leader"} <= {each.kind for each in status.attention}
            successor = stage.start(**app)
            until(
                lambda: successor.leads and client.store_time() - began > timedelta(seconds=3), "runs are due"
            )
            assert (bench.journal(), stage.opened().keys() - queued.keys()) == (before, {manual})
            holder.send_signal(signal.SIGKILL)
            until(lambda: len(bench.journal()) > len(before), "jobs start again")
        finally:
            holder.kill()
            holder.communicate(timeout=60)
        assert hold_state(client).expired(client.store_time())

        def with_skipped_runs() -> list[observe.Run] | None:
            """The beat may send the manual run before it plans again."""
            runs = observe.runs(client, job="work", limit=500).items
            is_planned = any("in a hold" in each.why and each.verdict == Verdict.SKIPPED for each in runs)
            return runs if is_planned else None

        runs = until(with_skipped_runs, "runs that were due in the hold are skipped")
        assert not any(each.verdict == Verdict.MISSED and each.nominal_time > began for each in runs)
        assert "hold expired" in [each.kind for each in observe.status(client).attention]
