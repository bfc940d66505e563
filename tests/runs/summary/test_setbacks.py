"""A job's recent record says what stays undone, whatever has succeeded since."""

from datetime import timedelta
from functools import reduce
from random import Random

import msgspec

from jobguard.runs.records.run import Done, Ground, Verdict
from jobguard.runs.summary.setbacks import Recent, after_verdict, by_kind
from tests.runs.summary.verdicts import DAY, FAILED, HOUR, RAN, START, at, repeat, run


def record(*runs: Done) -> Recent | None:
    return reduce(after_verdict, runs, None)


def undone(*runs: Done) -> dict[str, int]:
    return {each.what: each.runs for each in by_kind((record(*runs) or Recent()).setbacks)}


def test_a_healthy_job_has_no_record() -> None:
    overlap = run(1, Verdict.SKIPPED, ground=Ground.IN_THE_WAY)
    assert record(run(0), overlap, run(2, Verdict.UNCLAIMED, ground=Ground.BROADCAST)) is None


def test_a_later_success_leaves_each_kind_of_undone_run_in_the_record() -> None:
    assert undone(
        *(run(0, FAILED), run(1, Verdict.LOST), run(2, Verdict.LATE), run(3, Verdict.EXPIRED)),
        run(4, Verdict.MISSED, count=7, until=at(10)),
        run(11, Verdict.MISSED, ground=Ground.RESTORED),
        run(12, Verdict.SKIPPED, ground=Ground.PAUSED),
        *(run(13, Verdict.RELEASED), run(14, lost=1), run(15)),
    ) == {
        "failed": 1,
        "lost": 1,
        "dropped": 2,
        "missed": 7,
        "unknown": 1,
        "paused": 1,
        "stopped": 1,
        "rerun": 1,
    }


def test_only_a_repeat_that_succeeds_makes_up_for_a_run() -> None:
    twice = run(0, FAILED), run(1, FAILED), run(2)
    assert undone(*twice, repeat(5, of=2)) == {"failed": 2}
    assert undone(*twice, repeat(5, of=1, verdict=FAILED)) == {"failed": 2}
    assert undone(*twice, repeat(5, of=1)) == {"failed": 1}
    assert undone(*twice, repeat(5, of=1), repeat(6, of=0)) == {}


def test_a_repeat_makes_up_for_exactly_its_own_run() -> None:
    recent = record(run(0, FAILED), run(1, FAILED), repeat(5, of=0))
    assert recent
    assert [(each.due, each.is_one) for each in recent.setbacks] == [(at(1), True)]
    recent = record(*(run(minute, FAILED) for minute in range(3)), repeat(5, of=0))
    assert recent
    assert [each.due for each in recent.setbacks if each.is_one] == [at(1), at(2)]
    once_more = run(41, nominal=at(3) + 2 * timedelta.resolution, trigger="manual")
    assert undone(*(run(minute, FAILED) for minute in range(30)), repeat(40, of=3), once_more) == {
        "failed": 29
    }
    assert undone(run(0, FAILED), run(5, trigger="manual")) == {"failed": 1}


def test_the_record_ends_after_two_good_days_but_not_before_the_first_success() -> None:
    assert record(run(0, FAILED), *(run(hour * HOUR) for hour in range(1, 48)))
    assert record(run(0, FAILED), *(run(hour * HOUR) for hour in range(1, 52))) is None
    assert undone(run(0, FAILED), run(30 * DAY)) == {"failed": 1}


def test_a_job_that_fails_now_and_then_keeps_a_small_record_with_exact_counts_for_each_hour() -> None:
    draw = Random(1)
    runs = [run(minute, FAILED if draw.random() < 0.2 else RAN) for minute in range(4 * DAY)]
    recent = record(*runs)
    assert recent
    assert len(msgspec.json.encode(recent)) < 6000
    for since in (START, at(3 * DAY), at(4 * DAY - HOUR)):
        failed = sum(each.verdict is FAILED and each.finished >= since for each in runs)
        assert sum(each.runs for each in recent.setbacks if each.at >= since) == failed


def test_a_job_that_loses_every_other_run_of_each_second_keeps_a_short_record() -> None:
    recent = record(*(run(second / 60, Verdict.LATE if second % 2 else RAN) for second in range(600)))
    assert recent
    assert [each.runs for each in recent.setbacks] == [299, 1]
