"""Which verdict says how a job is doing, after operators have repeated, triggered and stopped its runs."""

from datetime import UTC, datetime, timedelta

import pytest

from jobguard.runs.periods import RunKind, is_other_work, kind_of
from jobguard.runs.records.run import Done, Verdict
from jobguard.runs.summary.job_summary import JobSummary, summed_up

MONDAY = datetime(2026, 12, 21, 2, tzinfo=UTC)
TUESDAY, AGAIN = MONDAY + timedelta(days=1), timedelta(microseconds=1)
RUNS = {
    "monday": (MONDAY, "schedule"),
    "tuesday": (TUESDAY, "schedule"),
    "monday again": (MONDAY + AGAIN, "manual"),
    "monday backfilled": (MONDAY + AGAIN, "backfill"),
    "tuesday again": (TUESDAY + AGAIN, "manual"),
    "triggered": (TUESDAY + timedelta(hours=7, milliseconds=5), "manual"),
    "odd interval": (MONDAY + timedelta(seconds=1 / 3), "schedule"),
}


def ended(text: str) -> Done:
    run, _, verdict = text.rpartition(" ")
    nominal, trigger = RUNS[run]
    return Done(
        job="j", nominal=nominal, trigger=trigger, verdict=Verdict(verdict), nonce="", finished=TUESDAY
    )


@pytest.mark.parametrize(
    ("story", "speaks"),
    [
        ("tuesday failed, tuesday again released", "tuesday failed"),
        ("monday failed, tuesday released", "monday failed"),
        ("tuesday failed, monday again ran", "tuesday failed"),
        ("tuesday failed, monday backfilled ran", "tuesday failed"),
        ("tuesday failed, monday again failed", "tuesday failed"),
        ("tuesday failed, tuesday again ran", "tuesday again ran"),
        ("tuesday failed, triggered ran", "triggered ran"),
        ("tuesday failed, triggered failed, tuesday again ran", "tuesday again ran"),
        ("tuesday failed, triggered failed, monday again ran", "triggered failed"),
        ("tuesday released, monday again ran", "tuesday released"),
        ("tuesday released, monday again failed", "monday again failed"),
        ("tuesday ran, monday again failed", "monday again failed"),
        ("tuesday ran, monday late", "tuesday ran"),
        # On a long queue, each run that gets a worker is older than the last one that was dropped.
        ("tuesday late, monday ran", "monday ran"),
    ],
)
def test_the_verdict_that_speaks_for_a_job(story: str, speaks: str) -> None:
    summary, _ = summed_up(JobSummary(), map(ended, story.split(", ")))
    assert summary.last == ended(speaks)


def test_the_repeat_of_an_earlier_day_is_the_last_success_although_the_job_stays_failed() -> None:
    summary, _ = summed_up(JobSummary(), map(ended, ("monday failed", "tuesday failed", "monday again ran")))
    assert summary.succeeded_for == MONDAY + AGAIN


def test_the_microseconds_of_an_interval_make_no_repeat() -> None:
    odd = ended("odd interval ran")
    assert (kind_of(odd), is_other_work(odd.nominal, TUESDAY)) == (RunKind.REGULAR, False)


def test_only_the_repeat_of_another_period_does_other_work() -> None:
    others = MONDAY + AGAIN, TUESDAY + AGAIN, MONDAY
    assert [is_other_work(TUESDAY, each) for each in others] == [True, False, False]
