"""The planned times of a row, from what its scheduler knows and from what is stored."""

from datetime import UTC, datetime, timedelta

import pytest

from jobguard.jobs.rows import Row, RowPast, Settled, settle
from jobguard.jobs.times import At, Every, Times, cron, upcoming

NOW = datetime(2026, 12, 1, 12, 0, 0, 250_000, tzinfo=UTC)
HOURLY, NIGHTLY = Every(timedelta(hours=1)), cron("0 2 * * *")


def at(time: str, day: int = 1) -> datetime:
    return datetime.fromisoformat(f"2026-12-{day:02}T{time}Z")


def runs(settled: Settled) -> list[datetime]:
    return upcoming(settled.times, settled.since, 2)


def new(said: Times, **row: object) -> Settled:
    return settle(said, Row(**row), None, NOW, RowPast(is_new=True))  # type: ignore[arg-type]


def test_an_interval_continues_in_the_rhythm_of_its_last_run() -> None:
    assert runs(new(HOURLY, last_run=at("11:17:04.5"))) == [at("12:17:04"), at("13:17:04")]


def test_an_interval_that_never_ran_is_first_due_one_period_after_it_was_saved() -> None:
    assert runs(new(HOURLY, changed=at("12:00:00.1"))) == [at("13:00"), at("14:00")]


def test_the_rhythm_stays_while_the_last_run_moves() -> None:
    stored = new(HOURLY, last_run=at("11:17")).times
    assert settle(HOURLY, Row(last_run=at("11:59:03")), stored, NOW, RowPast()).times == stored


def test_another_period_counts_from_the_last_run() -> None:
    stored, longer = new(HOURLY, last_run=at("11:17")).times, Every(timedelta(hours=5))
    assert runs(settle(longer, Row(last_run=at("11:17")), stored, NOW, RowPast()))[0] == at("16:17")


def test_a_shortened_interval_that_is_overdue_runs_at_once() -> None:
    """Otherwise the edit would make this gap longer than the old interval."""
    stored, shorter = new(HOURLY, last_run=at("11:05")).times, Every(timedelta(minutes=50))
    settled = settle(shorter, Row(last_run=at("11:05")), stored, NOW, RowPast(planned_until=at("11:05")))
    assert runs(settled) == [at("12:00:01"), at("12:50:01")]


def test_a_run_that_its_row_has_not_counted_yet_does_not_make_it_overdue() -> None:
    stored, shorter = new(HOURLY, last_run=at("11:59")).times, Every(timedelta(minutes=50))
    settled = settle(shorter, Row(last_run=at("10:59")), stored, NOW, RowPast(planned_until=at("11:59")))
    assert runs(settled)[0] == at("12:39")


def test_an_interval_is_first_due_at_its_start() -> None:
    settled = new(HOURLY, changed=at("11:00"), start=at("15:20:01", day=2))
    assert runs(settled) == [at("15:20:01", day=2), at("16:20:01", day=2)]


def test_a_start_of_just_now_makes_an_interval_due_at_once() -> None:
    assert runs(new(HOURLY, start=at("11:59:58.1"), changed=at("11:59:58.2")))[0] == at("11:59:59")


def test_a_start_long_ago_owes_no_run_of_a_new_crontab() -> None:
    settled = new(NIGHTLY, start=NOW - timedelta(days=400), changed=at("11:59"))
    assert runs(settled)[0] == at("02:00", day=2)


def test_a_new_row_owes_only_the_latest_run_that_its_old_beat_missed() -> None:
    assert runs(new(NIGHTLY, last_run=NOW - timedelta(days=9))) == [at("02:00"), at("02:00", day=2)]
    assert runs(new(NIGHTLY, last_run=at("02:00:00.01")))[0] == at("02:00", day=2)


@pytest.mark.parametrize("stored", [NIGHTLY, None], ids=["edited", "enabled again"])
def test_a_known_row_starts_no_extra_run(stored: Times | None) -> None:
    settled = settle(cron("0 3 * * *"), Row(last_run=at("02:00")), stored, NOW, RowPast())
    assert runs(settled)[0] == at("03:00", day=2)


def test_a_last_run_in_the_future_holds_the_job_back() -> None:
    held = new(HOURLY, last_run=at("20:00"))
    assert runs(held)[0] == at("21:00")
    assert settle(HOURLY, Row(last_run=at("21:00")), held.times, at("21:30"), RowPast()).times == held.times


def test_an_overdue_interval_runs_at_once_and_counts_from_then() -> None:
    assert runs(new(HOURLY, last_run=at("10:30"))) == [at("12:00:01"), at("13:00:01")]


def test_a_last_run_that_is_set_back_forces_one_run_however_often_the_row_is_settled() -> None:
    row, stored = Row(last_run=at("10:17"), rewritten=NOW), new(HOURLY, last_run=at("11:17")).times
    forced = settle(HOURLY, row, stored, NOW, RowPast())
    assert runs(forced) == [at("12:00:01"), at("13:00:01")]
    for read in (row, Row(last_run=at("10:17"))):  # the second is how the next leader finds it
        assert settle(HOURLY, read, forced.times, at("12:05"), RowPast()).times == forced.times


def test_no_run_is_due_at_or_after_the_end() -> None:
    assert runs(new(HOURLY, last_run=at("11:30"), until=at("13:30"))) == [at("12:30")]
    assert runs(new(At(at("14:00")), once=True, until=at("13:30"))) == []


def test_a_one_off_has_the_first_time_of_its_schedule() -> None:
    assert runs(new(NIGHTLY, once=True, changed=at("11:00"))) == [at("02:00", day=2)]
    assert runs(new(At(at("14:00")), once=True, start=at("15:00"))) == [at("15:00")]


def test_an_overdue_one_off_is_due_now_and_keeps_that_time() -> None:
    said, row = At(NOW - timedelta(days=3)), Row(once=True)
    first = settle(said, row, None, NOW, RowPast(is_new=True))
    assert runs(first) == [at("12:00:01")]
    assert settle(said, row, first.times, NOW + timedelta(minutes=5), RowPast()).times == first.times


@pytest.mark.parametrize("stored", [at("11:00"), at("18:00")], ids=["after its run", "brought forward"])
def test_a_one_off_that_is_set_to_a_moment_ago_runs_now(stored: datetime) -> None:
    assert runs(settle(At(at("11:59")), Row(once=True), At(stored), NOW, RowPast())) == [at("12:00:01")]
