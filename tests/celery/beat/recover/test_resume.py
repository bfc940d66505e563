"""What the leading beat does with runs that have checkpoints, and what a run knows about the runs before."""

import dataclasses
from datetime import timedelta

import msgspec
import pytest
from celery import Celery

from jobguard import Client, schedules
from jobguard.body.checkpoints import StoredProgress, last_success
from jobguard.celery.beat.plan.planner import Planner
from jobguard.celery.beat.recover.subtask_watch import SubtaskWatch
from jobguard.celery.beat.schedule.job import stored_job
from jobguard.history.trim import Trimmer
from jobguard.observe import run_id
from jobguard.operate.audited import Actor
from jobguard.operate.definition import Definition
from jobguard.operate.manual_runs import run_again
from jobguard.runs import checkpoints, claims, recovery
from jobguard.runs.keys import Occurrence
from jobguard.runs.records.encoding import encode
from jobguard.runs.records.run import Attempt, Done, Verdict
from jobguard.runs.records.subtasks import Failing, OpenAccount, Origin, Tally
from jobguard.runs.summary import job_summary
from jobguard.runs.summary.job_summary import JobSummary
from tests.celery.stage import START, Stage, job, operators

ANN = Actor(by="ann", via="test", reason="why not")
RUN = Occurrence("work", START + timedelta(minutes=1))


def begin(stage: Stage, **policy: object) -> Planner:
    leader = stage.term(job(**policy))  # type: ignore[arg-type]
    stage.at(60)
    leader.plan_due()
    return leader


def die_at(stage: Stage, leader: Planner, value: int, *, reads: bool = True) -> float | None:
    """Let the open attempt store a checkpoint and die. Return the pause before the next, if one follows."""
    claimed = stage.claim(1, n=stage.open()[0].n)
    progress = StoredProgress(
        client=stage.client,
        keys=stage.keys,
        run=RUN,
        claim=stage.keys.active(RUN),
        token=claimed.token,
        check=lambda: None,
        lost=claimed.open.record.lost,
        found=checkpoints.of_run(claimed.checkpoint, claimed.open.create_revision),
    )
    if reads:
        progress.last_checkpoint()
    progress.checkpoint(value, None, None)
    stage.lapse(1)
    stage.recover(leader)
    return next(((each.due - stage.now).total_seconds() for each in stage.open()), None)


def test_progress_resets_the_pause_and_the_count_of_reruns(stage: Stage) -> None:
    leader = begin(stage)
    pauses = [die_at(stage, leader, value) for value in (1, 2, 3, 4, 4, 4, 5, 5, 5, 5)]
    assert pauses == [0, 0, 0, 0, 10, 60, 0, 10, 60, None]
    assert [(done.verdict, done.lost) for done in stage.done()] == [(Verdict.LOST, 9)]


def test_reruns_end_however_much_progress_a_run_makes(stage: Stage, monkeypatch: pytest.MonkeyPatch) -> None:
    monkeypatch.setattr(recovery, "RESUMES_MAX", 2)
    leader = begin(stage)
    assert [die_at(stage, leader, value) for value in (1, 2, 3)] == [0, 0, None]


def test_a_body_that_only_reports_progress_is_not_started_again(stage: Stage) -> None:
    assert die_at(stage, begin(stage), 1, reads=False) is None


def test_progress_of_a_body_that_starts_over_resets_nothing(stage: Stage) -> None:
    leader = begin(stage, reruns=2)
    assert [die_at(stage, leader, value, reads=False) for value in (1, 2, 3)] == [0, 10, None]


def test_on_lost_fail_holds_for_a_resumable_run(stage: Stage) -> None:
    assert die_at(stage, begin(stage, on_lost="fail"), 1) is None


@pytest.mark.parametrize(("policy", "on_lost"), [({}, None), ({"on_lost": "fail"}, 0)])
def test_a_changed_schedule_still_knows_whether_fail_was_chosen(
    stage: Stage, policy: dict[str, str], on_lost: int | None
) -> None:
    with operators(stage) as client:
        schedules.add(client, "work", Definition(task="t", every_seconds=60, policy=policy), actor=ANN)
        before = schedules.get(client, "work")
        schedules.change(client, "work", msgspec.structs.replace(before, every_seconds=30), actor=ANN)
    stored = stage.schedule()
    assert stored
    assert (before.policy["on_lost"], stored.policy["on_lost"]) == ("fail", "fail")  # as older builds read it
    assert stored_job(stored).policy.on_lost == on_lost


def test_a_run_that_is_started_again_finds_the_checkpoint_in_its_claim(stage: Stage) -> None:
    die_at(stage, begin(stage, on_lost="fail"), 7)
    with operators(stage) as operator:
        again = run_again(operator, run_id(RUN), actor=ANN)
    assert again
    attempt = Attempt(n=1, r=0, host="h1", pid=7, nonce="again", since=START)
    claimed = claims.claim(stage.keys, again, attempt, lease=0).send(stage.client)
    assert isinstance(claimed, claims.Claimed)
    found = checkpoints.of_run(claimed.checkpoint, claimed.open.create_revision)
    assert found
    assert found.value == "7"


def trim(stage: Stage, leader: Planner) -> None:
    with Client(stage.client.urls, namespace=stage.keys.namespace, timeout=30) as client:
        Trimmer(client).round(leader.store.fence, jobs=1)


def test_a_checkpoint_goes_when_the_verdict_has_gone(stage: Stage) -> None:
    leader, key = begin(stage), stage.keys.checkpoint(RUN)
    for _ in range(4):  # it is open, and then lost
        die_at(stage, leader, 1)
        trim(stage, leader)
        assert stage.client.get(key)
    stage.client.delete(stage.keys.done(RUN))
    trim(stage, leader)
    assert not stage.client.get(key)


def test_the_leader_deletes_records_of_subtasks_whose_run_or_job_has_gone(stage: Stage) -> None:
    leader, keys, gone = begin(stage), stage.keys, Occurrence("gone", START)
    at = START - timedelta(days=2)
    failing = encode(Failing(nominal=at, sent=1, failed=1, error="boom", since=at, at=at))
    for run in (RUN, gone):
        stage.client.put(keys.subtasks(run), encode(Tally()))
        stage.client.put(keys.failed_subtasks(run.job), failing)
        origin = Origin(ns=keys.namespace, job=run.job, nominal=run.stamp)
        stage.client.put(keys.open_account(run), encode(OpenAccount(origin=origin)))
    trim(stage, leader)
    with (
        Celery(set_as_current=False, broker="memory://") as app,
        Client(stage.client.urls, namespace=keys.namespace) as client,
    ):
        store = dataclasses.replace(leader.definitions.store, client=client)
        app.conf.worker_enable_remote_control = False
        SubtaskWatch(app, all_guarded=True).round(store)
    left = [
        kv.key
        for part in ("subtasks", "failed-subtasks", "open-accounts")
        for kv in stage.client.prefix(keys.prefix(part)).kvs
    ]
    assert left == [keys.subtasks(RUN), keys.failed_subtasks(RUN.job), keys.open_account(RUN)]


def verdict_at(minutes: float, verdict: Verdict, microseconds: int = 0) -> Done:
    nominal = START + timedelta(minutes=minutes, microseconds=microseconds)
    return Done(job="work", nominal=nominal, verdict=verdict, nonce="n", finished=START)


def test_the_last_success_is_the_latest_earlier_planned_time_that_ran(stage: Stage) -> None:
    first, repeated, later = (verdict_at(*at, Verdict.RAN, us) for *at, us in ((1, 0), (2, 1), (9, 0)))
    failed = [verdict_at(minute, Verdict.FAILED) for minute in (2, 3, 4, 5)]
    for done in (first, repeated, later, *failed):
        stage.client.put(stage.keys.done(done.occurrence), encode(done))

    def before(minutes: float, microseconds: int = 0) -> object:
        run = verdict_at(minutes, Verdict.RAN, microseconds).occurrence
        return last_success(stage.client, stage.keys, run)

    assert before(1) is None
    assert before(6) == repeated.nominal, "a backfill sees only what was planned before it"
    assert before(9, microseconds=1) == repeated.nominal, "a run that is started again does the same work"
    assert before(9.01) == later.nominal


def test_the_last_success_outlasts_its_verdict(stage: Stage) -> None:
    verdicts = [verdict_at(2, Verdict.RAN), verdict_at(1, Verdict.RAN), verdict_at(3, Verdict.FAILED)]
    stage.client.put(stage.keys.summary("work"), encode(job_summary.summed_up(JobSummary(), verdicts)[0]))
    assert last_success(stage.client, stage.keys, verdicts[2].occurrence) == verdicts[0].nominal
    assert last_success(stage.client, stage.keys, verdicts[1].occurrence) is None
