"""Beats as their operators run them: killed, stopped, cut off from the store, beside old and new workers."""

import json
import signal
from collections import Counter
from collections.abc import Callable, Iterator
from datetime import UTC, datetime, timedelta
from pathlib import Path
from typing import Any

import celery
import pytest

from jobguard import Client, schedules
from jobguard.operate.audited import Actor
from jobguard.runs.keys import Occurrence, task_id
from jobguard.runs.records.encoding import decode
from jobguard.runs.records.run import Done, Open, Verdict
from tests.celery.beat.each_second import assert_every_second_once, planned, runs_per_occurrence
from tests.harness.beats import BeatProcess, Beats, beats
from tests.harness.clocks import HOUR_S
from tests.harness.stores import KINDS, Kind, etcd, running
from tests.harness.workers import PATIENCE_S, Bench, until

pytestmark = pytest.mark.slow

TTL_S = 4
LONG_TTL_S = 30
"""Where a lead must end by resignation, or not at all."""


@pytest.fixture
def stage(bench: Bench) -> Iterator[Beats]:
    with beats(bench) as found:
        yield found


def two_beats(stage: Beats, **environment: Any) -> tuple[BeatProcess, BeatProcess]:
    """Return the leading beat and the other one. Start those that do not run yet."""
    while len(alive := [beat for beat in stage.beats if beat.process.poll() is None]) < 2:
        stage.start(**environment)
    by_pid = {beat.process.pid: beat for beat in alive}
    line = until(lambda: found if (found := in_line(stage)).keys() == by_pid.keys() else None, "both stand")
    leader, follower = (by_pid[pid] for pid in line)
    until(lambda: leader.leads, "one beat leads")
    return leader, follower


def in_line(stage: Beats) -> dict[int, int]:
    """Return the candidates' process ids with their places, the leader's first, as of one revision."""
    found = stage.bench.client.prefix(stage.bench.keys.prefix("elections", "beat")).kvs
    places = {int(json.loads(kv.value)["pid"]): kv.create_revision for kv in found}
    return dict(sorted(places.items(), key=lambda each: each[1]))


def assert_no_message_twice(stage: Beats) -> None:
    counted = Counter(message.occurrence for message in stage.messages())
    assert set(counted.values()) <= {1}, counted


@pytest.mark.covers("T8")
def test_a_beat_publishes_each_run_once_under_its_planned_time(stage: Beats) -> None:
    stage.start(TEST_SCHEDULE={"work": 1.0, 'tricky/name "50 %"': 1.0})
    messages = stage.wait_for_messages(5)
    assert {message.header.job for message in messages} == {"work", 'tricky/name "50 %"'}
    for message in messages:
        assert message.task_id == task_id(stage.bench.namespace, message.occurrence, 1)
        assert message.headers.get("celery_beat_task", celery.VERSION[:2] < (5, 7))
        late = datetime.now(UTC) - message.occurrence.nominal
        assert timedelta(0) <= late < timedelta(minutes=1)
    assert stage.opened()[messages[0].occurrence].published == 1
    assert_no_message_twice(stage)


@pytest.mark.covers("B15")
def test_a_pause_holds_at_once_outlives_the_beat_and_leaves_no_backlog(stage: Beats) -> None:
    actor = Actor(by="ann", via="test", reason="mail moves")
    beat = stage.start()
    stage.wait_for_messages(1)
    with Client([stage.bench.store.url], namespace=stage.bench.namespace, timeout=30) as client:
        schedules.pause(client, "work", actor=actor)
        open_then = set(stage.opened())
        until(lambda: ended(stage) & {Verdict.SKIPPED}, "one is skipped")
        by_hand = schedules.trigger(client, "work", actor=actor)
        until(lambda: by_hand in {each.occurrence for each in stage.messages()}, "the start by hand")
        beat.stop()
        skipped = len(stage.bench.client.prefix(stage.bench.keys.prefix("done", "work")).kvs)
        stage.start()
        done = stage.bench.keys.prefix("done", "work")
        until(lambda: len(stage.bench.client.prefix(done).kvs) > skipped, "the next beat skips too")
        assert set(stage.opened()) == {*open_then, by_hand}
        schedules.resume(client, "work", actor=actor)
    stage.wait_for_messages(len(open_then) + 2)
    assert ended(stage) <= {Verdict.SKIPPED, Verdict.MISSED}  # missed: between the two beats
    assert_no_message_twice(stage)


def ended(stage: Beats) -> set[Verdict]:
    found = stage.bench.client.prefix(stage.bench.keys.prefix("done", "work")).kvs
    return {decode(kv.value, Done).verdict for kv in found}


def take_over(stage: Beats, end: Callable[[BeatProcess], Any], ttl_s: int) -> int:
    """End the leading beat, and wait until the other one leads. Return the exit code of the first."""
    two_beats(stage, TEST_TTL=ttl_s)
    stage.wait_for_messages(2)
    leader, follower = two_beats(stage)  # on a busy host, another beat may lead by now
    client = stage.bench.client
    places = client.prefix(stage.bench.keys.prefix("elections", "beat")).kvs
    assert {client.time_to_live(each.lease).grantedTTL for each in places} == {ttl_s}
    led = follower.terms
    end(leader)
    until(lambda: follower.terms > led, "the other beat leads")
    return leader.process.wait(PATIENCE_S)


@pytest.mark.covers("X2", "B1", "P3")
def test_when_the_leader_is_killed_another_beat_goes_on_when_its_lease_ends(stage: Beats) -> None:
    take_over(stage, BeatProcess.kill, TTL_S)
    stage.wait_for_messages(len(stage.messages()) + 2)
    assert_every_second_once(stage)  # the runs between the two beats are missed
    assert_no_message_twice(stage)


@pytest.mark.covers("T1", "B2")
def test_when_the_leader_is_stopped_politely_another_goes_on_before_its_lease_ends(stage: Beats) -> None:
    assert take_over(stage, BeatProcess.stop, HOUR_S) == 0
    stage.wait_for_messages(len(stage.messages()) + 2)
    assert_every_second_once(stage)
    assert_no_message_twice(stage)


def test_a_follower_that_is_stopped_leaves_the_queue_at_once(stage: Beats) -> None:
    """Otherwise the next takeover would wait until the stopped candidate's lease expires."""
    leader, follower = two_beats(stage, TEST_TTL=LONG_TTL_S)
    assert follower.stop() == 0
    until(lambda: in_line(stage).keys() == {leader.process.pid}, "only the leader's key is left", 10)


@pytest.mark.covers("B7", "P6")
def test_a_leader_that_was_frozen_plans_nothing_more(stage: Beats) -> None:
    """It is stopped until its lease expires. Then it still believes that it leads, but its fence is gone."""
    leader, follower = two_beats(stage)
    stage.wait_for_messages(1)
    leader.process.send_signal(signal.SIGSTOP)
    until(lambda: follower.leads, "the other beat leads")
    stage.wait_for_messages(len(stage.messages()) + 1)
    leader.process.send_signal(signal.SIGCONT)
    until(lambda: "is no longer the leader" in leader.log, "the frozen one follows")
    stage.wait_for_messages(len(stage.messages()) + 2)
    assert leader.process.poll() is None
    assert_every_second_once(stage)
    assert_no_message_twice(stage)


@pytest.mark.covers("B3", "no_quorum", "P12")
def test_without_the_store_nothing_is_published_and_with_it_again_it_goes_on(bench: Bench) -> None:
    with etcd(kind="etcd-now") as nodes, beats(Bench(bench.directory, nodes[0], bench.broker)) as stage:
        jobs = {"owed": {"catch_up": {"all": 50}}}
        beat = stage.start(TEST_SCHEDULE={"work": 1.0, "owed": 1.0}, TEST_JOBS=jobs)
        stage.wait_for_messages(2)
        before = len(beat.log)
        nodes[0].pause()
        until(lambda: "while the store does not answer" in beat.log[before:], "the beat says so")
        sent = len(stage.messages())
        until(lambda: "lease" in (said := beat.log[before:]) and "is lost" in said, "the lead lapses")
        assert len(stage.messages()) == sent
        nodes[0].resume()
        until(lambda: "this beat leads" in beat.log[before:], "it leads again")
        stage.wait_for_messages(sent + 4)
        assert beat.process.poll() is None
        assert_every_second_once(stage)
        assert_no_message_twice(stage)
        assert_the_latest_is_caught_up(stage)


@pytest.mark.parametrize("kind", KINDS)
def test_a_lone_beat_leads_again_after_the_store_was_killed(
    kind: Kind, tmp_path: Path, redis_url: str
) -> None:
    """tests/simulation/fleet/test_delays.py shows that it does not wait for its own old lease to expire."""
    with running(kind, tmp_path / "store") as cluster:
        (node,) = cluster.nodes
        with beats(Bench(tmp_path, node, redis_url)) as stage:
            beat = stage.start(TEST_SCHEDULE={"work": 0.5}, TEST_TTL=TTL_S)
            until(lambda: beat.leads, "it leads")
            before = len(beat.log)
            node.kill()
            until(lambda: "is lost" in beat.log[before:], "its lease has ended")
            node.start()
            node.wait_until_ready()
            back = datetime.now(UTC)
            until(lambda: any(each > back for each in planned(stage)), "it plans again")


def assert_the_latest_is_caught_up(stage: Beats) -> None:
    """The latest run of "work" is caught up, by the default policy, and all runs of "owed"."""
    looks: dict[datetime, list[datetime]] = {}
    for each in verdicts(stage):
        assert (each.verdict, each.reason) == (
            Verdict.MISSED,
            "no beat led when it was due; catch_up is last",
        )
        looks.setdefault(each.finished, []).append(each.nominal)
    assert looks
    started = stage.opened()
    for look, missed in looks.items():
        latest = max(missed) + timedelta(seconds=1)
        assert Occurrence("work", latest) in started
        assert look - latest < timedelta(seconds=1)
        assert {Occurrence("owed", each) for each in missed} <= started.keys()


@pytest.mark.covers("T17")
def test_a_misspelt_policy_ends_beat_with_a_suggestion(stage: Beats) -> None:
    beat = stage.start(TEST_JOBS={"work": {"overlpa": "allow"}})
    assert beat.process.wait(PATIENCE_S) != 0
    assert "did you mean 'overlap'?" in beat.log


# --- with workers ---


def verdicts(stage: Beats) -> list[Done]:
    keys, client = stage.bench.keys, stage.bench.client
    return [decode(kv.value, Done) for kv in client.prefix(keys.prefix("done", "work")).kvs]


def told(stage: Beats, verdict: Verdict) -> dict[str, str]:
    """Return the reasons of the runs that ended with this verdict, by planned time."""
    return {each.occurrence.stamp: each.reason for each in verdicts(stage) if each.verdict is verdict}


# --- the roll-out: a run must never happen more often than under stock beat ---


@pytest.mark.covers("C11")
def test_beat_first_each_is_published_once_and_the_unguarded_worker_is_named(stage: Beats) -> None:
    stage.bench.worker(app="tests.celery.beat_app")
    beat = stage.start(TEST_SCHEDULE={"work": 1.0}, TEST_JOBS={"work": {"start_deadline": 1}})
    until(lambda: len(told(stage, Verdict.UNCLAIMED)) >= 2, "two verdicts")
    assert "w1@test answers but does not guard" in beat.log
    beat.stop()
    unclaimed = told(stage, Verdict.UNCLAIMED)
    assert all("w1@test" in reason for reason in unclaimed.values())
    ran = runs_per_occurrence(stage)
    assert set(ran.values()) == {1}
    # On a busy host, a run may be planned too late, or no worker may answer. Its verdict says so.
    others = {**told(stage, Verdict.LATE), **told(stage, Verdict.MISSED)}
    assert len(verdicts(stage)) == len(unclaimed) + len(others)
    assert all("too busy to answer" in others[stamp] for stamp in ran if stamp in others)


@pytest.mark.covers("C11")
def test_half_upgraded_each_runs_once_wherever_it_lands(stage: Beats) -> None:
    stage.bench.worker(app="tests.celery.beat_app")
    stage.bench.worker(app="tests.celery.beat_app", TEST_GUARD="1")
    jobs = {"work": {"start_deadline": 1, "overlap": "allow"}}
    beat = stage.start(TEST_SCHEDULE={"work": 0.5}, TEST_JOBS=jobs)
    until(lambda: len({line["worker"] for line in stage.bench.journal()}) == 2, "both had some")
    both = {Verdict.RAN, Verdict.UNCLAIMED}
    until(lambda: {each.verdict for each in verdicts(stage)} >= both, "both kinds of verdict")
    beat.stop()
    assert set(runs_per_occurrence(stage).values()) == {1}
    ran = {each.occurrence.stamp for each in verdicts(stage) if each.verdict is Verdict.RAN}
    by = {line["nominal"]: line["worker"] for line in stage.bench.journal()}
    assert {by[stamp] for stamp in ran} == {"w2@test"}


@pytest.mark.covers("C11")
def test_what_the_last_unguarded_worker_ran_is_never_sent_again(stage: Beats) -> None:
    """It was not claimed. Once all workers guard, its message would look lost."""
    old = stage.bench.worker(app="tests.celery.beat_app")
    beat = stage.start(TEST_SCHEDULE={"work": 1.0}, TEST_JOBS={"work": {"start_deadline": 3600}})
    until(stage.bench.journal, "a run")
    until(lambda: "w1@test answers but does not guard" in beat.log, "they have met")
    old.stop()
    ran = {line["nominal"] for line in stage.bench.journal()}

    def noted() -> bool:
        found = stage.bench.client.prefix(stage.bench.keys.prefix("open", "work")).kvs
        opened = [decode(kv.value, Open) for kv in found]
        return ran == {each.occurrence.stamp for each in opened if each.unguarded == "w1@test"} & ran

    until(noted, "the next leader would know, too")


@pytest.mark.covers("C7")
def test_workers_first_each_run_of_a_stock_beat_runs_once(stage: Beats) -> None:
    stage.bench.worker(app="tests.celery.beat_app", TEST_GUARD="1")
    stage.start(TEST_STOCK_BEAT="1", TEST_SCHEDULE={"work": 0.5})
    until(lambda: len(stage.bench.journal()) >= 4, "runs")
    assert set(Counter(line["id"] for line in stage.bench.journal()).values()) == {1}
