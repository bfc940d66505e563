"""A run that waits for a stalled worker raises an alarm within minutes. A busy worker keeps its hour."""

from functools import partial

import pytest
from msgspec.structs import replace

from jobguard.alarms.changes import Alert, AllClear
from jobguard.alarms.incidents import Causes
from jobguard.observe import Cluster
from jobguard.observe.facts.beats import Schedulers
from jobguard.observe.facts.locks import Leader
from jobguard.observe.facts.workers import route
from jobguard.observe.health.attention import attention, job_concerns
from jobguard.observe.health.jobs.job_health import JobHealth
from jobguard.observe.health.jobs.judge import judge
from jobguard.observe.health.jobs.lateness import Late
from jobguard.observe.problems import Kind
from jobguard.runs.records.alarm import Alarm
from jobguard.runs.records.run import Ground, Verdict
from jobguard.runs.records.schedule import Obstacle, Unfit
from jobguard.runs.records.worker import Worker, task_digests
from jobguard.runs.summary.job_summary import JobSummary, add
from tests.alarms.judged_jobs import facts
from tests.runs.summary.verdicts import at, run

IDLE = Worker(worker="w2", host="h", pid=2, since=at(0), queues=("celery",), tasks=task_digests(["t"]))
FULL = replace(IDLE, worker="w3", full=True)
STALLED = replace(IDLE, worker="w1", stall="waits for the result backend", full=True)
STUCK = replace(STALLED, queues=(), last_queues=("celery",), stall="hangs", full=False)
DAY = 1440


def with_waiting_run(second: int, workers: list[Worker]) -> JobHealth:
    waits = {"kind": Kind.NOT_STARTED, "state": "not started", "task": "t", "queue": "celery"}
    late = Late(job="j", nominal_time=at(DAY), seconds=second, waited_seconds=second, why="x", **waits)
    minute = DAY + second / 60
    known = facts("j", DAY, JobSummary(), minute, late=[late])
    return judge(known, partial(route, workers=workers), at(minute))


def first_alarm(workers: list[Worker], *, from_s: float = 0) -> tuple[int, Alert]:
    """Return the second and the first alarm of a nightly run that waits. Until `from_s`, w1 seems idle."""
    causes = Causes()
    for second in (*range(35, 300, 5), *range(3590, 3700, 5)):
        listed = workers if second >= from_s else [replace(IDLE, worker="w1")]
        job = with_waiting_run(second, listed)
        for step in causes.steps([*job_concerns([job])], {job.job: job}, {}, at(DAY + second / 60)):
            assert isinstance(step.report, Alert)
            return second, step.report
    raise AssertionError("no alarm has come")


@pytest.mark.parametrize("workers", [[STALLED], [STUCK], [STALLED, IDLE]])
def test_the_alarm_names_the_worker_and_advises_its_restart_first(workers: list[Worker]) -> None:
    second, alert = first_alarm(workers)
    assert second == 100
    assert alert.concern.text.startswith(f"The worker w1 {workers[0].stall}, so the run due at")
    assert alert.concern.fix.startswith("restart that worker.")


def test_a_worker_that_is_cut_off_gets_no_time_to_restart_on_top() -> None:
    assert first_alarm([STUCK], from_s=120)[0] == 125


@pytest.mark.parametrize(
    "workers",
    [[FULL], [IDLE], [FULL, IDLE], [STALLED, FULL], [IDLE, replace(STALLED, queues=("other",))]],
    ids=["busy", "no evidence", "prefetched", "a healthy one is busy", "of another queue"],
)
def test_other_workers_keep_their_hour(workers: list[Worker]) -> None:
    assert first_alarm(workers)[0] > 3600


def test_a_stalled_worker_that_starts_a_run_now_and_then_raises_one_alarm_until_it_is_restarted() -> None:
    """Each call of a hanging result backend times out, and its process then takes another task."""
    causes, summary = Causes(), JobSummary()
    alarms: dict[str, Alarm] = {}
    messages = []
    for second in range(0, 1500, 5):
        minute = second / 60
        workers = [STALLED] if 1.5 < minute < 20 else [IDLE]
        if second % 60 == 0:
            is_dropped = minute % 2 == 1 and minute < 20
            dropped = run(minute, Verdict.LATE, ground=Ground.NO_WORKER, queue="celery")
            summary = add(summary, dropped if is_dropped else run(minute, started=at(minute)))
        job = judge(facts("poll", 1, summary, minute), partial(route, workers=workers), at(minute))
        for step in causes.steps([*job_concerns([job])], {job.job: job}, alarms, at(minute)):
            alarms = {step.keep.cause: step.keep} if step.keep else {}
            messages.append((int(minute), type(step.report)))
    assert messages == [(2, Alert), (20, AllClear)]


def with_earlier_drop() -> JobHealth:
    summary = add(JobSummary(), run(0, Verdict.LATE, ground=Ground.NO_WORKER, queue="celery"))
    summary = add(summary, run(1, started=at(1)))
    return judge(facts("j", 1, summary, 3), partial(route, workers=[STUCK]), at(3))


def urgent_concerns(job: JobHealth, obstacle: Obstacle) -> dict[Kind, list[str]]:
    store = Cluster(health="well", summary="", leader="s1", term=1, members=[], revision=9)
    leader = Leader(election="beat", host="h", pid=1, fencing_token=1, standing_by=[])
    beats = Schedulers(unfit=Unfit(leader=1, error="refused", obstacle=obstacle))
    found = attention(store, [leader], [job], schedulers=beats)
    return {concern.kind: concern.jobs for concern in found if concern.urgent}


@pytest.mark.parametrize(
    "job", [with_waiting_run(120, [STUCK]), with_earlier_drop()], ids=["waits", "was dropped"]
)
def test_while_the_broker_is_down_a_cut_off_worker_is_no_problem_of_its_own(job: JobHealth) -> None:
    assert urgent_concerns(job, Obstacle.BROKER) == {Kind.NO_BROKER: ["j"]}
    assert urgent_concerns(job, Obstacle.SCHEDULER) == {Kind.UNREADABLE: [], job.kind: ["j"]}
