"""What may have run before a restore is decided from records and clocks alone."""

from datetime import UTC, datetime, timedelta

import pytest

from jobguard.jobs.times import CLOCK_LIMIT_S
from jobguard.runs import restore
from jobguard.runs.records.schedule import Cursor, Identity, StoredSchedule

NOW = datetime(2026, 11, 24, 2, tzinfo=UTC)


def at(seconds: float) -> datetime:
    return NOW + timedelta(seconds=seconds)


@pytest.mark.parametrize(
    ("written_in", "replaced", "offset", "until"),
    [
        ("new", None, 3.0, None),
        ("", None, None, None),  # by older code
        ("old", None, None, 0),
        ("old", -60, 3.0, 3),
        ("old", None, -3.0, 0),
        ("new", -60, 3.0, -57),
        ("", -60, -3.0, -60),
    ],
)
def test_runs_may_have_started_until_the_restore_was_noticed_by_the_later_clock(
    written_in: str, replaced: int | None, offset: float | None, until: int | None
) -> None:
    cursor = Cursor(nominal=at(-3600), nonce="", cluster=written_in)
    replaced_at = 0.0 if replaced is None else at(replaced).timestamp()
    found = restore.may_have_run_until(
        cursor, "new", restore.DatabasePast(), replaced_at=replaced_at, clock_offset=offset, now=NOW
    )
    assert found == (None if until is None else at(until))


@pytest.mark.parametrize(
    ("former", "cluster", "made", "from_backup"),
    [("old", "new", -1, True), ("old", "new", 0, False), ("", "new", -1, False), ("", "old", 1, True)],
)
def test_a_job_without_a_cursor_may_have_run_unless_it_was_made_after_the_restore_was_noted(
    former: str, cluster: str, made: int, from_backup: bool
) -> None:
    schedule = StoredSchedule(job="j", task="t", text="", fingerprint="", since=at(made))
    cursor = restore.first_cursor(schedule, Identity(id="i", since=NOW, former=former, cluster=cluster))
    assert (cursor.nominal, restore.is_from_backup(cursor, "new")) == (at(made), from_backup)


@pytest.mark.parametrize(
    ("former", "noticed", "start"), [("old", 2, 2), ("old", -2, 0), ("old", CLOCK_LIMIT_S + 2, 0), ("", 2, 0)]
)
def test_new_times_begin_after_the_restore_on_a_host_that_is_behind(
    former: str, noticed: float, start: int
) -> None:
    assert restore.start_of_new_times(Identity(id="i", since=at(noticed), former=former), NOW) == at(start)


@pytest.mark.parametrize(
    ("replaced", "began", "stray", "former"),
    [(0, None, False, True), (-1, 0, False, False), (-1, 0, True, True), (-1, -1, True, False)],
)
def test_a_message_is_of_the_former_store_if_it_was_due_before_this_one_came(
    replaced: int, began: int | None, stray: bool, former: bool
) -> None:
    since, replaced_at = None if began is None else at(began), at(replaced).timestamp()
    assert restore.is_of_former_store(NOW, replaced_at=replaced_at, began=since, stray=stray) is former
