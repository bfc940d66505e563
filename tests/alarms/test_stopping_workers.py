"""A worker that is finishing its tasks is a busy worker, for its own queues."""

from functools import partial

from msgspec.structs import replace

from jobguard.alarms.changes import Alert
from jobguard.alarms.incidents import Causes
from jobguard.observe.facts.workers import route
from jobguard.observe.health.attention import job_concerns
from jobguard.observe.health.jobs.judge import judge
from jobguard.runs.records.run import Ground, Verdict
from jobguard.runs.records.worker import Worker, task_digests
from jobguard.runs.summary.job_summary import JobSummary, add
from tests.alarms.judged_jobs import facts
from tests.runs.summary.verdicts import at, run

WORKING = Worker(worker="w1", host="h", pid=1, since=at(0), queues=("celery",), tasks=task_digests(["t"]))
FINISHING = replace(WORKING, queues=(), last_queues=("celery",), shutting_down=True)


def first_alarm(*phases: tuple[float, list[Worker]]) -> tuple[float, Alert] | None:
    """Return the minute and the message of the first alarm about a minutely job, whose runs are all dropped.

    Each phase has the minute until which it lasts, and its workers.
    """
    causes, summary = Causes(), add(JobSummary(), run(0, started=at(0)))
    for second in range(60, round(phases[-1][0] * 60), 5):
        minute = second / 60
        workers = next(each for until, each in phases if minute < until)
        if second % 60 == 0 and minute > 1:
            summary = add(summary, run(minute - 1, Verdict.LATE, ground=Ground.NO_WORKER, queue="celery"))
        job = judge(facts("poll", 1, summary, minute), partial(route, workers=workers), at(minute))
        for step in causes.steps([*job_concerns([job])], {job.job: job}, {}, at(minute)):
            assert isinstance(step.report, Alert)
            return minute, step.report
    return None


def test_a_restart_that_waits_for_a_long_task_raises_no_alarm() -> None:
    assert first_alarm((8, [FINISHING]), (8.75, [])) is None


def test_an_alarm_comes_a_minute_after_the_worker_has_gone_without_a_successor() -> None:
    found = first_alarm((8, [FINISHING]), (12, []))
    assert found
    assert (found[0], found[1].concern.fix[:29]) == (9, "start a worker with -Q celery")


def test_a_worker_that_never_finishes_raises_an_alarm_after_an_hour() -> None:
    found = first_alarm((65, [FINISHING]))
    assert found
    assert 61 < found[0] < 63
    assert "start a worker" not in found[1].concern.fix


def test_a_stopping_worker_excuses_no_other_queue() -> None:
    found = first_alarm((8, [replace(FINISHING, last_queues=("exports",))]))
    assert found
    assert found[0] < 4


def test_the_alarm_for_a_queue_without_a_worker_says_what_to_do_if_workers_start_on_demand() -> None:
    found = first_alarm((8, []))
    assert found
    assert "alert_if_waiting if workers start on demand" in found[1].concern.fix


def test_the_successor_may_know_a_new_task_but_a_worker_that_stays_must() -> None:
    waiting = route("new", "celery", [FINISHING])
    assert (waiting.problem, waiting.is_served) == ("", True)
    assert waiting.text == "The run waits for a new worker, while w1 is shutting down."
    unknown = route("new", "celery", [FINISHING, replace(WORKING, worker="w2")])
    assert (unknown.problem, unknown.is_served) == ("unknown task", False)
