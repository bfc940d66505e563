"""Make backups of this node: for `jobguard store backup`, and into a folder at intervals.

The files are the only record of what was done, so a restart neither repeats nor delays a backup.

Invariant: no part of a backup leaves the node before the whole has passed the checks of a restore.
Invariant: only backups of this member and this cluster are deleted. So a store that has come back empty never
replaces the backups from which the old store could be restored.
"""

import asyncio
import contextlib
import logging
import os
import shutil
import tempfile
import time
from collections.abc import AsyncGenerator, Callable, Iterator
from dataclasses import dataclass
from functools import partial
from hashlib import sha256
from pathlib import Path

from jobguard.etcd import wire
from jobguard_store.config import NodeConfig
from jobguard_store.errors import DamagedFile, NoSpace, OutcomeUnknown, StoreError
from jobguard_store.machine.apply import Machine
from jobguard_store.snapshots.to_peers import NameOf, Overtaken, cut_state, interruptible
from jobguard_store.storage import open_sqlite, snapshot
from jobguard_store.storage.database import Database
from jobguard_store.storage.file_errors import is_circumstance

log = logging.getLogger("jobguard_store.backups")

PART_BYTES = 32 << 10  # as in etcd
LOOK_AGAIN_S = 60.0
FIRST_PAUSE_S = 3600
# The folder may be on the node's own disk, where a backup is written twice before it is complete. The third
# copy and the margin leave the store room to grow.
COPIES_OF_ROOM = 3
MARGIN_BYTES = 64 << 20


@dataclass(frozen=True, slots=True)
class BackupPart:
    # So many bytes follow this part, not counting the checksum.
    remaining: int
    data: bytes


class Backups:
    """Makes one backup at a time. That delays neither writes nor peers that wait for a snapshot.

    A backup is a snapshot's file in parts. The last part is the SHA-256 of the file, which reveals a
    truncated copy.
    """

    def __init__(
        self, database: Database, name_of: NameOf, memory: Callable[[], tuple[int, Machine]]
    ) -> None:
        """`memory` returns the index of the last applied entry, and the state after it."""
        self._database = database
        self._memory = memory
        self._name_of = name_of
        self._one_at_a_time = asyncio.Lock()

    async def parts(self, *, from_memory: bool = False) -> AsyncGenerator[BackupPart]:
        """Make a new backup, and yield it in parts. Raises DamagedFile, DiskFull, OSError, Overtaken.

        If the node's file is gone, every backup is made from memory.
        """
        async with self._one_at_a_time, contextlib.AsyncExitStack() as cleanup:
            path = self._database.backup_path
            if await asyncio.to_thread(self._database.is_gone):
                from_memory = True
                path = cleanup.enter_context(_spare_place(path))
            digest = sha256()
            try:
                await (self._copy_memory(path) if from_memory else self._copy_file(path))
                # The file is not opened in a thread, which would leave it open if this task were cancelled
                # meanwhile.
                with path.open("rb") as state:
                    remaining = os.fstat(state.fileno()).st_size
                    while data := await asyncio.to_thread(state.read, PART_BYTES):
                        digest.update(data)
                        remaining -= len(data)
                        yield BackupPart(remaining, data)
                yield BackupPart(0, digest.digest())
            finally:
                await asyncio.to_thread(open_sqlite.remove, path)

    async def _copy_file(self, path: Path) -> None:
        try:
            await cut_state(self._database, path, self._name_of)
            await _check(path)
        except snapshot.UNSOUND as error:
            if is_circumstance(error):
                raise
            log.error("a backup has found damage in this node's file: %s", error)
            raise DamagedFile from error

    async def _copy_memory(self, path: Path) -> None:
        applied_index, machine = self._memory()
        name = self._name_of(applied_index)
        if name is None:
            raise Overtaken("the log was trimmed past it")
        # If the caller leaves, wait for the thread all the same, because the next backup needs its file.
        await interruptible(partial(snapshot.write_from_memory, path, name, machine.copy()), lambda: None)
        await _check(path)


@contextlib.contextmanager
def _spare_place(usual: Path) -> Iterator[Path]:
    """Yield a path for a backup's file. The data folder may be gone, or be a container's only volume."""
    try:
        folder = tempfile.TemporaryDirectory(prefix="jobguard-", dir=usual.parent)
    except OSError:
        folder = tempfile.TemporaryDirectory(prefix="jobguard-")
    with folder:
        yield Path(folder.name, usual.name)


async def _check(path: Path) -> None:
    check = snapshot.RestoreCheck(path)
    await interruptible(check.run, check.interrupt)


class BackupSchedule:
    """Backs this node up into a folder at intervals, and deletes the oldest backups."""

    def __init__(
        self, config: NodeConfig, cluster_id: Callable[[], int], size_bytes: Callable[[], int]
    ) -> None:
        self._config = config
        self._cluster_id = cluster_id
        self._size_bytes = size_bytes
        self._began: float | None = None
        # This is when the newest backup was made.
        self._last: float | None = None
        self._error = ""
        self._needs_operator = False
        self._is_damaged = False

    def note_damage(self) -> None:
        """Report that a backup has found damage, until an automatic one succeeds."""
        self._is_damaged = True
        self._failed("its file is damaged, so do not restart it", needs_operator=True)

    def status(self) -> wire.BackupStatus | None:
        """Report how the backups are going, or None if this node makes none."""
        if self._began is None:
            return None
        now = time.time()
        interval_s = self._config.backup_interval_s
        overdue = now - max(self._began, self._last or 0) > 2 * max(interval_s, LOOK_AGAIN_S)
        return wire.BackupStatus(
            interval_s=interval_s,
            age_s=None if self._last is None else max(0.0, now - self._last),
            error=self._error,
            stopped=self._needs_operator or self._is_damaged or overdue,
            damaged=self._is_damaged,
        )

    async def run(self, parts: Callable[[], AsyncGenerator[BackupPart]]) -> None:
        """Make backups until this is cancelled. Returns at once if the node's flags ask for none."""
        folder = self._config.backup_dir or self._config.data_dir / "backups"
        if not (interval_s := self._config.backup_interval_s):
            return
        self._began = time.time()
        while True:
            try:
                await self._back_up_if_due(folder, parts)
            except DamagedFile:
                self.note_damage()
            except NoSpace:
                self._failed("the disk of its data is full", needs_operator=True)
            except (StoreError, OutcomeUnknown) as error:
                self._failed(str(error), needs_operator=False)
            except OSError as error:
                self._failed(f"{folder} cannot be written: {error.strerror or error}", needs_operator=True)
            except Exception as error:
                # The jobs matter more than a backup, so the node keeps running after any error.
                log.exception("the backup failed")
                self._failed(f"{type(error).__name__}: {error}", needs_operator=True)
            else:
                self._error = ""
                self._needs_operator = False
            await asyncio.sleep(min(interval_s, LOOK_AGAIN_S))

    def _failed(self, error: str, *, needs_operator: bool) -> None:
        if error != self._error:
            log.warning("no backup was made: %s", error)
        self._error = error
        self._needs_operator = needs_operator

    async def _back_up_if_due(self, folder: Path, parts: Callable[[], AsyncGenerator[BackupPart]]) -> None:
        # A backup from the future was made while the clock was wrong, and must not postpone the next one.
        made = await asyncio.to_thread(self._ours, folder)
        self._last = max((at for at in made.values() if at <= time.time() + LOOK_AGAIN_S), default=None)
        is_recent = self._last is not None and time.time() - self._last < self._pause_s(len(made))
        if is_recent and not self._is_damaged:
            return
        unfinished = folder / f".{self._config.name}.part"
        try:
            await asyncio.to_thread(self._make_room, folder, self._size_bytes())
            with await asyncio.to_thread(open, unfinished, "wb", opener=open_sqlite.owner_only) as file:
                async with contextlib.aclosing(parts()) as stream:
                    async for part in stream:
                        await asyncio.to_thread(file.write, part.data)
                await asyncio.to_thread(file.flush)
                await asyncio.to_thread(os.fsync, file.fileno())
            target = folder / f"{time.strftime('%Y%m%dT%H%M%SZ', time.gmtime())}{self._ending()}"
            await asyncio.to_thread(self._keep, unfinished, target)
        finally:
            # The file may have been renamed, or the folder may be unusable.
            with contextlib.suppress(OSError):
                await asyncio.to_thread(unfinished.unlink)
        self._last = time.time()
        self._is_damaged = False
        log.info("backed up to %s", target)

    def _pause_s(self, made: int) -> float:
        """A new cluster's first backup is empty. So the pauses start short, and double up to the interval."""
        if made >= self._config.backup_count:
            return self._config.backup_interval_s
        return min(self._config.backup_interval_s, FIRST_PAUSE_S << (made - 1))

    def _make_room(self, folder: Path, size_bytes: int) -> None:
        folder.mkdir(mode=0o700, parents=True, exist_ok=True)
        # The operator may have lowered the count since the last backup.
        self._delete_oldest(folder, keep=self._config.backup_count)
        needed = COPIES_OF_ROOM * size_bytes + MARGIN_BYTES
        if shutil.disk_usage(folder).free < needed:
            raise OSError(f"less than {needed >> 20} MiB are free; make room, or lower --backup-count")

    def _keep(self, finished: Path, target: Path) -> None:
        os.rename(finished, target)
        open_sqlite.sync_folder(target)
        self._delete_oldest(target.parent, keep=self._config.backup_count - 1, besides=target)

    def _delete_oldest(self, folder: Path, *, keep: int, besides: Path | None = None) -> None:
        newest_first = sorted(self._ours(folder).keys() - {besides}, reverse=True)
        for old in newest_first[keep:]:
            old.unlink(missing_ok=True)

    def _ours(self, folder: Path) -> dict[Path, float]:
        """Return this member's backups of this cluster, each with the time at which it was made."""
        files = folder.iterdir() if folder.is_dir() else ()
        ending = self._ending()
        return {file: file.stat().st_mtime for file in files if file.name.partition("Z")[2] == ending}

    def _ending(self) -> str:
        return f"-{self._config.name}-{self._cluster_id():x}.jobguard"
