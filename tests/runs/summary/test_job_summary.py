"""What a job's summary says after a series of verdicts."""

from datetime import UTC, date, datetime, timedelta

import msgspec
import pytest

from jobguard.runs.records.encoding import decode, encode
from jobguard.runs.records.run import Done, Verdict
from jobguard.runs.summary.job_summary import (
    DAYS,
    LATEST,
    Day,
    JobDays,
    JobSummary,
    Pace,
    add,
    pace,
    summed_up,
    usual,
)

NIGHT = datetime(2026, 12, 24, 2, 30, tzinfo=UTC)


def ended(verdict: Verdict, minute: float, seconds: float = 8, **more: object) -> Done:
    at = NIGHT + timedelta(minutes=minute)
    return Done(
        job="digest",
        nominal=at,
        verdict=verdict,
        nonce="n",
        started=at,
        finished=at + timedelta(seconds=seconds),
        **more,  # type: ignore[arg-type]
    )


def after(*dones: Done) -> JobSummary:
    return summed_up(JobSummary(), dones)[0]


def test_failures_in_a_row_are_counted_until_a_run_returns() -> None:
    failed = after(*(ended(Verdict.FAILED, minute, error="no route") for minute in range(3)))
    assert (failed.bad, failed.bad_since) == (3, NIGHT + timedelta(seconds=8))
    assert failed.last
    assert failed.last.error == "no route"
    well = add(failed, ended(Verdict.RAN, 4))
    assert (well.bad, well.bad_since, well.succeeded_at) == (0, None, NIGHT + timedelta(minutes=4, seconds=8))


def test_all_runs_are_counted_by_their_verdicts() -> None:
    summary = after(
        *(ended(Verdict.RAN, minute) for minute in range(LATEST + 5)),
        ended(Verdict.MISSED, 30, count=7),
        ended(Verdict.SKIPPED, 31),
    )
    assert decode(encode(summary), JobSummary).ended == {"ran": LATEST + 5, "missed": 7, "skipped": 1}


def test_skipped_runs_do_not_hide_the_failure_before_them() -> None:
    summary = after(ended(Verdict.FAILED, 0), *(ended(Verdict.SKIPPED, minute) for minute in range(1, 5)))
    assert summary.last
    assert summary.last.verdict is Verdict.FAILED
    assert (summary.bad, summary.skipped) == (1, 4)
    assert after(ended(Verdict.SKIPPED, 0), ended(Verdict.RAN, 1)).skipped == 0


@pytest.mark.parametrize("verdict", [Verdict.UNCLAIMED, Verdict.LATE, Verdict.MISSED])
def test_a_run_that_was_given_up_after_a_later_one_has_ended_changes_nothing(verdict: Verdict) -> None:
    """Otherwise a job would be in trouble and well by turns, once its old runs are given up one by one."""
    summary = after(ended(Verdict.RAN, 5), ended(verdict, 1))
    assert summary.last
    assert (summary.last.verdict, summary.bad) == (Verdict.RAN, 0)
    assert summary.ended == {"ran": 1, str(verdict): 1}
    assert after(ended(Verdict.RAN, 5), ended(verdict, 1, trigger="backfill")).bad == 1
    assert after(ended(Verdict.RAN, 5), ended(Verdict.FAILED, 1)).bad == 1


def test_a_backfill_of_an_earlier_day_does_not_end_todays_failure_but_its_repeat_does() -> None:
    failed, earlier = ended(Verdict.FAILED, 0), ended(Verdict.RAN, -1440, trigger="backfill")
    assert after(failed, earlier).last == failed
    assert after(failed, earlier, ended(Verdict.RAN, 1e-7, trigger="manual")).bad == 0


def test_no_backfill_ends_todays_failure_after_another_failure() -> None:
    failed, earlier = ended(Verdict.FAILED, 0), ended(Verdict.RAN, -1440, trigger="backfill")
    assert after(failed, ended(Verdict.FAILED, -2880, trigger="backfill"), earlier).last == failed
    repeat = ended(Verdict.FAILED, 1e-7, trigger="manual")
    assert after(failed, repeat, earlier).last == repeat


def test_the_latest_durations_say_what_is_usual() -> None:
    summary = after(*(ended(Verdict.RAN, minute, seconds=minute) for minute in range(LATEST + 5)))
    assert summary.took == [float(each) for each in range(5, LATEST + 5)]
    assert usual(summary.took) == 12
    assert usual([]) is None
    assert after(ended(Verdict.FAILED, 0)).took == []


def test_each_day_is_kept_for_ninety_days() -> None:
    one_day = [ended(Verdict.RAN, 0, seconds=100), ended(Verdict.FAILED, 1), ended(Verdict.SKIPPED, 2)]
    slow = [ended(Verdict.RAN, 1440, seconds=300), *(ended(Verdict.RAN, 1441, seconds=10) for _ in range(9))]
    _, days = summed_up(JobSummary(), [*one_day, *slow, ended(Verdict.RAN, 2880)])
    assert [(day.date.day, day.ran, day.bad, day.other) for day in days] == [(24, 1, 1, 1), (25, 10, 0, 0)]
    assert [day.median for day in days] == pytest.approx([100, 10], rel=0.06)
    assert days[1].slow == pytest.approx(300, rel=0.06)
    kept = JobDays(days=days * 45).followed_by([days[0]])
    assert len(kept.days) == DAYS
    assert kept.days[-1] == days[0]


def test_a_week_is_compared_with_the_month_before_it() -> None:
    today = date(2026, 12, 24)

    def days(*ranges: tuple[range, float]) -> list[Day]:
        return [
            Day(date=today - timedelta(days=ago), ran=1, median=took) for span, took in ranges for ago in span
        ]

    # What is older than the month, and the day that has not ended, do not count.
    known = days((range(38, 60), 1), (range(8, 38), 60), (range(1, 8), 150), (range(1), 9000))
    assert pace(known, today) == Pace(lately=150, before=60, at_most=60)
    # Three of thirty days were slow, and then four.
    for slow, at_most in ((3, 60), (4, 600)):
        known = days((range(8, 8 + slow), 600), (range(8 + slow, 38), 60), (range(1, 8), 150))
        assert pace(known, today) == Pace(lately=150, before=60, at_most=at_most)
    assert pace(days((range(8, 38), 60), (range(1, 3), 150)), today) is None
    assert pace(days((range(8, 10), 60), (range(1, 8), 150)), today) is None


def test_later_verdicts_of_the_day_keep_the_pace() -> None:
    summary = msgspec.structs.replace(after(ended(Verdict.RAN, 0)), pace=Pace(lately=9, before=3, at_most=4))
    for verdict in (Verdict.RAN, Verdict.SKIPPED, Verdict.FAILED):
        summary = add(summary, ended(verdict, 1))
        assert summary.pace == Pace(lately=9, before=3, at_most=4)


def test_a_summary_stays_small_and_survives_the_store() -> None:
    summary = after(*(ended(Verdict.FAILED, 0, error="x" * 9000, result="y" * 9000) for _ in range(50)))
    stored = encode(summary)
    assert len(stored) < 1400
    assert decode(stored, JobSummary) == summary


def test_a_clock_that_is_behind_does_not_end_the_day_twice() -> None:
    late = ended(Verdict.RAN, 21.5 * 60 - 0.2, seconds=1)
    _, days = summed_up(JobSummary(), [ended(Verdict.RAN, 21.5 * 60), late, ended(Verdict.RAN, 1441 + 1290)])
    assert [(day.date.day, day.ran) for day in days] == [(25, 2)]


def test_the_last_bad_run_of_an_older_build_stays_undone_after_a_success() -> None:
    older = msgspec.structs.replace(after(ended(Verdict.FAILED, 0)), recent=None)
    recent = add(older, ended(Verdict.RAN, 1)).recent
    assert recent
    assert [(each.what, each.due) for each in recent.setbacks] == [("failed", NIGHT)]


@pytest.mark.parametrize(("days", "longest_s"), [(31, 900), (36, 1)])
def test_the_run_of_a_months_end_is_remembered_until_the_next(days: int, longest_s: int) -> None:
    summary = after(*(ended(Verdict.RAN, day * 1440, 1 if day else 900) for day in range(days + 1)))
    assert max(summary.longest.values()) == longest_s
    assert len(summary.longest) <= 10
