"""Keep a worker's latest claims in a folder, in case the database loses them: see runs/replay.py.

    coverage           which claims the journal has; only the worker's main process writes it
    <token>-<nonce>    a claim, and how it has ended

The folder is in memory. It outlives a worker that is killed, so the next worker on that host can replay it.
It does not outlive the host, whose disk could lack the last writes, too.

Invariant: no body starts before its claim is in the journal, or the journal is marked as incomplete.
"""

import os
import re
import shutil
import tempfile
import time
from collections.abc import Collection, Iterator
from contextlib import suppress
from dataclasses import dataclass
from pathlib import Path

from celery.utils.log import get_logger

from jobguard.runs.records.encoding import Record, decode, encode
from jobguard.runs.records.failover import Coverage, JournalEntry
from jobguard.system import host_files
from jobguard.system.posix import IS_POSIX

if IS_POSIX:
    import fcntl

logger = get_logger(__name__)

ROOT = host_files.IN_MEMORY
_PREFIX = "jobguard-claims-"
# The journal of a dead worker is kept for this long.
_KEPT_S = 3600.0
_CLAIM = re.compile(r"(\d+)-([^.]*)")


@dataclass(frozen=True, slots=True)
class ClaimJournal:
    folder: Path

    @classmethod
    def make(cls, url: str, namespace: str) -> ClaimJournal:
        """Make a journal that counts as in use while this process or a fork of it lives. Raises OSError."""
        store = host_files.store_of_journal(url, namespace)
        folder = tempfile.mkdtemp(prefix=f"{_PREFIX}{store}-", dir=ROOT)
        made = cls(Path(folder))
        made._lock()
        made._write("coverage", Coverage())
        return made

    def begin_again(self) -> None:
        """Make an empty folder under the same name, which the pool processes know. Raises OSError.

        The journal is incomplete until `cover` is called.
        """
        self.remove()
        self.folder.mkdir(mode=0o700)
        self._lock()

    def _lock(self) -> None:
        fcntl.flock(os.open(self.folder, os.O_RDONLY), fcntl.LOCK_EX)

    def note(self, entry: JournalEntry) -> None:
        self._write_or_give_up(_name(entry), entry)

    def cover(self, coverage: Coverage) -> None:
        self._write_or_give_up("coverage", coverage)

    def _write_or_give_up(self, name: str, record: Record) -> None:
        try:
            self._write(name, record)
        except FileNotFoundError:
            # The journal was removed after an earlier error, or has vanished. The main process begins a new
            # one.
            pass
        except OSError as error:
            logger.warning("jobguard: this worker's journal of its claims cannot be written: %s", error)
            self.remove()

    def _write(self, name: str, record: Record) -> None:
        # Each run writes twice. With `Path` and `open`, that took a tenth of a pool process's time.
        path = f"{self.folder}/{name}"
        left = encode(record)
        draft = os.open(f"{path}.new", os.O_WRONLY | os.O_CREAT | os.O_TRUNC, 0o600)
        try:
            while left:
                left = left[os.write(draft, left) :]
        finally:
            os.close(draft)
        os.replace(f"{path}.new", path)

    def coverage(self) -> Coverage | None:
        """Return None if the journal is incomplete."""
        try:
            return decode((self.folder / "coverage").read_bytes(), Coverage)
        except FileNotFoundError:
            return None

    def entries(self) -> list[JournalEntry]:
        """Return the claims, the oldest first. Call `coverage` afterwards, to learn whether these are all."""
        try:
            claims = sorted(self._claims(), key=lambda claim: int(claim[1]))
            return [decode((self.folder / claim[0]).read_bytes(), JournalEntry) for claim in claims]
        except FileNotFoundError:
            return []

    def names(self) -> dict[str, str]:
        """Return the names of the claims' files, each with the claim's nonce."""
        return {claim[0]: claim[2] for claim in self._claims()}

    def _claims(self) -> list[re.Match[str]]:
        try:
            return [claim for name in os.listdir(self.folder) if (claim := _CLAIM.fullmatch(name))]
        except FileNotFoundError:
            return []

    def ending(self, entry: JournalEntry) -> bytes:
        try:
            return decode((self.folder / _name(entry)).read_bytes(), JournalEntry).ending
        except FileNotFoundError:
            return b""

    def size(self) -> int:
        """Count the files, and touch the folder, so that other workers do not remove it as old."""
        try:
            os.utime(self.folder)
            return len(os.listdir(self.folder))
        except FileNotFoundError:
            return 0

    def forget(self, names: Collection[str]) -> None:
        for name in names:
            with suppress(FileNotFoundError):
                os.unlink(f"{self.folder}/{name}")

    def remove(self) -> None:
        # Rename the folder first, so that no process writes into a journal that is half removed.
        with suppress(FileNotFoundError):
            shutil.rmtree(self.folder.rename(f"{self.folder}.gone"), ignore_errors=True)

    def of_dead_workers(self) -> list[ClaimJournal]:
        """Return the journals that dead workers of the same store and namespace have left on this host."""
        store = self.folder.name.rpartition("-")[0]
        return [journal for journal in _abandoned() if journal.folder.name.startswith(store)]


def _name(entry: JournalEntry) -> str:
    """Name a claim's file. With the nonce, the main process need not read it to know whether it has ended."""
    return f"{entry.token}-{entry.attempt.nonce}"


def remove_old_journals() -> None:
    for journal in _abandoned():
        with suppress(FileNotFoundError):
            if journal.folder.stat().st_mtime < time.time() - _KEPT_S:
                journal.remove()


def _abandoned() -> Iterator[ClaimJournal]:
    """Yield this user's journals that no process can write to any more."""
    for folder in ROOT.glob(f"{_PREFIX}*"):
        try:
            descriptor = os.open(folder, os.O_RDONLY | os.O_DIRECTORY | os.O_NOFOLLOW)
        # The folder belongs to another user, or is gone.
        except OSError:
            continue
        status = host_files.status_if_unlocked(descriptor)
        if status is not None and status.st_uid == os.geteuid() and not folder.suffix:
            yield ClaimJournal(folder)
