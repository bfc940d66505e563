"""A node backs itself up when that is due, keeps the newest backups, and reports when it cannot."""

import asyncio
import os
import shutil
import time
from collections.abc import AsyncGenerator
from pathlib import Path

import pytest

from jobguard.etcd import wire
from jobguard_store.backup.schedule import BackupPart, BackupSchedule
from jobguard_store.config import NodeConfig
from jobguard_store.errors import DamagedFile, NoLeader

HOUR = 3600


def first_round(
    folder: Path,
    error: Exception | None = None,
    size_bytes: int = 0,
    hours: int = 1,
    count: int = 2,
    *,
    was_damaged: bool = False,
) -> wire.BackupStatus:
    """Start the schedule of member s1 of cluster c1, and return its status after its first look."""
    config = NodeConfig(name="s1", backup_dir=folder, backup_interval_s=hours * HOUR, backup_count=count)
    schedule = BackupSchedule(config, lambda: 0xC1, lambda: size_bytes)
    if was_damaged:
        schedule.note_damage()

    async def parts() -> AsyncGenerator[BackupPart]:
        yield BackupPart(0, b"state")
        if error:
            raise error

    async def stop(_: float) -> None:
        raise asyncio.CancelledError

    with pytest.MonkeyPatch.context() as patch, pytest.raises(asyncio.CancelledError):  # noqa: PT012
        patch.setattr(asyncio, "sleep", stop)
        asyncio.run(schedule.run(parts))
    status = schedule.status()
    assert status is not None
    return status


def earlier(folder: Path, name: str, age_s: float) -> Path:
    path = folder / f"{name}.jobguard"
    path.touch()
    os.utime(path, (time.time() - age_s,) * 2)
    return path


def test_only_the_oldest_backups_of_this_member_and_cluster_are_deleted(tmp_path: Path) -> None:
    earlier(tmp_path, "20200101T000000Z-s1-c1", 3 * HOUR)
    names = "20200102T000000Z-s1-c1", "20190101T000000Z-s1-c0", "20190101T000000Z-db-s1-c1", "by-hand"
    kept = {earlier(tmp_path, name, 2 * HOUR) for name in names}
    status = first_round(tmp_path)
    (new,) = set(tmp_path.iterdir()) - kept
    assert kept < set(tmp_path.iterdir())
    assert (new.read_bytes(), new.stat().st_mode & 0o777) == (b"state", 0o600)
    assert (status.age_s is not None and status.age_s < HOUR, status.stopped) == (True, False)


def test_a_restart_makes_no_backup_before_one_is_due(tmp_path: Path) -> None:
    recent = earlier(tmp_path, "20200101T000000Z-s1-c1", HOUR / 2)
    assert (first_round(tmp_path).age_s or 0) >= HOUR / 2
    assert list(tmp_path.iterdir()) == [recent]


@pytest.mark.parametrize(
    ("made", "count", "due_after_h"), [(1, 14, 1), (2, 14, 2), (4, 14, 8), (5, 14, 12), (1, 1, 12)]
)
def test_the_first_backups_come_sooner(tmp_path: Path, made: int, count: int, due_after_h: int) -> None:
    for age_h, is_due in ((due_after_h - 0.5, False), (due_after_h + 0.5, True)):
        old = {earlier(tmp_path, f"2020010{day}T000000Z-s1-c1", age_h * HOUR) for day in range(made)}
        first_round(tmp_path, hours=12, count=count)
        assert bool(set(tmp_path.iterdir()) - old) == is_due


def test_backups_from_the_future_neither_postpone_nor_replace_the_next_one(tmp_path: Path) -> None:
    for day in (1, 2):
        earlier(tmp_path, f"2999010{day}T000000Z-s1-c1", -1000 * HOUR)
    first_round(tmp_path)
    assert [each.read_bytes() for each in sorted(tmp_path.iterdir())] == [b"state", b""]


def test_damage_stops_the_backups_at_once_and_removes_no_older_one(tmp_path: Path) -> None:
    old = {earlier(tmp_path, f"2020010{day}T000000Z-s1-c1", 9 * HOUR) for day in (1, 2)}
    status = first_round(tmp_path, DamagedFile())
    assert (status.stopped, status.damaged) == (True, True)
    assert set(tmp_path.iterdir()) == old


@pytest.mark.parametrize("lasts", [True, False])
def test_damage_is_checked_again_although_no_backup_is_due(tmp_path: Path, lasts: bool) -> None:
    earlier(tmp_path, "20200101T000000Z-s1-c1", HOUR / 2)
    status = first_round(tmp_path, DamagedFile() if lasts else None, was_damaged=True)
    assert (status.stopped, status.damaged, "do not restart" in status.error) == (lasts, lasts, lasts)


def test_a_failed_backup_leaves_the_old_ones_and_no_other_file(tmp_path: Path) -> None:
    old = {earlier(tmp_path, f"2020010{day}T000000Z-s1-c1", 9 * HOUR) for day in (1, 2)}
    status = first_round(tmp_path, NoLeader())
    assert (status.error, status.stopped) == (NoLeader.text, False)
    assert set(tmp_path.iterdir()) == old


def test_backups_stop_before_they_fill_the_disk(tmp_path: Path) -> None:
    status = first_round(tmp_path, size_bytes=shutil.disk_usage(tmp_path).total)
    assert (status.stopped, "lower --backup-count" in status.error) == (True, True)
    assert list(tmp_path.iterdir()) == []


def test_a_folder_that_cannot_be_written_is_reported_at_once(tmp_path: Path) -> None:
    (tmp_path / "file").touch()
    status = first_round(tmp_path / "file" / "backups")
    assert (status.stopped, "file/backups cannot be written" in status.error) == (True, True)
