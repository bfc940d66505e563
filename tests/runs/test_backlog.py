"""Which runs wait behind work for another period, and for how long."""

from datetime import UTC, datetime, timedelta
from typing import Any

import pytest

from jobguard.runs.backlog import OPEN_MAX, Backlog
from jobguard.runs.records.run import Open

START = datetime(2026, 11, 24, tzinfo=UTC)
HOUR, DAY = timedelta(hours=1), timedelta(days=1)


def run(hour: int = 0, **facts: Any) -> Open:
    return Open(n=1, job="bill", nominal=START + hour * HOUR, task="t", **{"r": 0, "period_s": 3600, **facts})


def play(minutes: int, overlap: str = "skip") -> tuple[list[int], list[Open]]:
    """Backfill ten runs of an hourly job. Return the hours skipped in 20 days, and the runs left waiting."""
    waiting = [run(hour, trigger="backfill", overlap="wait") for hour in range(-10, 0)]
    running, since, took = waiting.pop(0), START, timedelta(minutes=minutes)
    skipped = []
    for hour in range(1, 20 * 24):
        now = START + hour * HOUR
        while waiting and since + took <= now:
            running, since = waiting.pop(0), since + took
        backlog = Backlog([(running, since), *((each, None) for each in waiting)], took.total_seconds())
        if since + took <= now:
            running, since = run(hour), now
        elif (new := backlog.admit(run(hour, overlap=overlap), now)) and new.takes_turns:
            waiting.append(new)
        else:
            skipped.append(hour)
    return skipped, waiting


@pytest.mark.parametrize("minutes", [10, 35, 55])
def test_a_job_that_fits_into_its_period_catches_up_and_loses_no_run(minutes: int) -> None:
    assert play(minutes) == ([], [])
    assert play(minutes, "wait") == ([], []), "also with queue-one"


@pytest.mark.parametrize("minutes", [61, 70, 200])
def test_the_backlog_of_a_slow_job_ends_too(minutes: int) -> None:
    skipped, waiting = play(minutes)
    assert skipped[0] * 60 >= 10 * minutes, "no run is skipped behind the backfill"
    assert waiting == []


@pytest.mark.parametrize(("retry", "running"), [(1, timedelta()), (0, HOUR)])
def test_a_late_run_that_retries_or_hangs_is_in_the_way_like_any_other(
    retry: int, running: timedelta
) -> None:
    assert Backlog([(run(overlap="wait", r=retry), START)]).admit(run(1), START + running) is None


REPEAT = run(-1, trigger="backfill", overlap="wait"), START


def test_runs_do_not_pile_up_without_end_behind_a_repeat_that_hangs() -> None:
    waiting = [(run(hour, overlap="wait"), None) for hour in range(OPEN_MAX - 1)]
    assert Backlog([REPEAT, *waiting[1:]]).admit(run(OPEN_MAX), START + DAY)
    assert not Backlog([REPEAT, *waiting]).admit(run(OPEN_MAX), START + DAY)


def test_a_run_waits_for_a_day_unless_the_user_has_set_a_limit() -> None:
    due, expires, backlog = run(deadline=START + HOUR), START + 2 * HOUR, Backlog([REPEAT])
    assert backlog.admit(due, START).deadline == START + DAY
    assert Backlog([REPEAT], start_deadline_s=3600).admit(due, START).deadline == START + HOUR
    assert backlog.admit(run(deadline=expires, expires=expires), START).deadline == expires
    assert backlog.admit(due, START, START + timedelta(seconds=9)).deadline == START + timedelta(seconds=9)


def test_no_run_joins_if_the_wait_for_a_worker_and_the_run_together_take_a_period() -> None:
    """Each run of a backlog is sent only in its turn, so it waits in a busy queue for itself."""
    now = START + timedelta(minutes=40)
    ahead = [(run(overlap="wait", published_at=START), now)]
    assert Backlog(ahead, usual_s=600).admit(run(1), now).takes_turns
    assert Backlog(ahead, usual_s=1800).admit(run(1), now) is None


def test_behind_a_backlog_that_has_no_worker_a_run_keeps_its_place_and_its_deadline() -> None:
    backlog = Backlog([(run(overlap="wait", published_at=START), None)])
    admitted = backlog.admit(run(2, deadline=START + 3 * HOUR), START + 2 * HOUR)
    assert (admitted.takes_turns, admitted.deadline) == (True, START + 3 * HOUR)


@pytest.mark.parametrize("running", [[], [(run(overlap="wait"), START)]])
def test_queue_one_still_lets_only_one_run_wait_for_a_slow_run_or_a_worker(running: list[Any]) -> None:
    assert Backlog(running).admit(run(1, overlap="wait"), START + HOUR)
    backlog = Backlog([*running, (run(1, overlap="wait"), None)])
    assert backlog.admit(run(2, overlap="wait"), START + 2 * HOUR) is None


def test_a_run_that_may_wait_longer_than_a_period_passes_a_backlog_that_a_busy_queue_holds_up() -> None:
    """In the backlog it would be sent one period before its deadline, and so would each later run."""
    due = run(1, period_s=10, deadline=START + timedelta(seconds=75))
    backlog = Backlog([(run(overlap="wait", period_s=10, published_at=START), None)])
    assert backlog.admit(due, START + timedelta(seconds=5)).takes_turns
    assert backlog.admit(due, START + timedelta(seconds=15)) == due


def test_no_run_joins_a_backlog_that_a_later_run_has_passed() -> None:
    ahead = [(run(overlap="wait", published_at=START + 2 * HOUR), None)]
    backlog = Backlog(ahead, start_deadline_s=3 * 3600, succeeded_for=START + HOUR)
    assert backlog.admit(run(2), START + 2 * HOUR) == run(2)
