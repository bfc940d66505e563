"""A small file for each beat on this host, with its role and the time at which its loop last ran.

`jobguard health` reads these files, so it can answer while the store is unreachable. The files are
memory-mapped, so a beat never waits for the disk.

A beat holds a lock on its file as long as it lives. A process id could not show that a beat lives, because
containers that share a folder may use the same ids, and the system gives the id of an ended process to
another one.
"""

import os
import tempfile
from collections.abc import Sequence
from contextlib import suppress
from pathlib import Path
from struct import Struct
from typing import Literal

import msgspec

from jobguard.system import host_files
from jobguard.system.clock import boottime
from jobguard.system.mapped_file import MappedRecord
from jobguard.system.posix import IS_POSIX

if IS_POSIX:
    import fcntl

STALLED_S = 30.0
"""A beat that has finished no tick for so long hangs. If it leads, it gives up its leadership."""

BeatState = Literal[
    "stalled", "scheduler hangs", "two stores", "no quorum", "no store", "stands back", "wrong clock",
    "no broker", "no schedule", "failing", "follower", "leader",
]  # fmt: skip
"""What a beat says about itself, the worst first. Only `jobguard health` finds "no quorum", of nodes."""

_PREFIX = "jobguard-beat-"
# This is enough for a Beat with its longest texts.
_SIZE = 4096
_TEXT_MAX = 300


class Beat(msgspec.Struct, frozen=True, kw_only=True):
    """The state of a Celery beat when its loop last ran. `at` is that time, by `boottime()`."""

    pid: int
    namespace: str
    at: float
    trouble: str = ""
    # The previous release's `jobguard health` cannot read the file without this field.
    role: Literal["leader", "follower"]
    state: BeatState
    # These identify the beat's store. The id is 0 until the store has answered.
    cluster_id: int = 0
    urls_checksum: int = 0

    def has_other_store(self, cluster_id: int, urls: Sequence[str]) -> bool:
        """Return whether the beat surely uses another store than this one, whose id is 0 if it is unknown.

        Both the id and the URLs must differ, because a store has many URLs, and a failover changes its id.
        A beat that has met two stores may well belong to this one.
        """
        if self.state == "two stores":
            return False
        is_other_cluster = bool(cluster_id) and self.cluster_id not in (0, cluster_id)
        return is_other_cluster and not self.has_urls(urls)

    def has_urls(self, urls: Sequence[str]) -> bool:
        return self.urls_checksum == host_files.store_of_pulse(urls)


class Pulse:
    """Writes what this process's beat does to a file, for `jobguard health`."""

    def __init__(self, namespace: str, urls: Sequence[str] = ()) -> None:
        self._namespace = namespace
        self._urls_checksum = host_files.store_of_pulse(urls)
        self._path: Path | None = None
        self._record: MappedRecord | None = None
        self._failed = False

    def tick(self, state: BeatState, trouble: str = "", cluster_id: int = 0) -> None:
        """Record that the beat's loop has run once more. `trouble` says why it is unhealthy, or is empty."""
        # The constructor opens no file, because Celery also makes schedulers that only print a banner.
        if self._record is None and not self._failed:
            try:
                self._open()
            except OSError:
                self._failed = True
        if self._record is None:
            return
        beat = Beat(
            pid=os.getpid(),
            namespace=self._namespace[:_TEXT_MAX],
            at=boottime(),
            trouble=trouble[:_TEXT_MAX],
            role="leader" if state == "leader" else "follower",
            state=state,
            # msgspec rejects a subclass of int.
            cluster_id=int(cluster_id),
            urls_checksum=self._urls_checksum,
        )
        self._record.pack(msgspec.json.encode(beat))

    def _open(self) -> None:
        folder = host_files.temporary_folder()
        descriptor, name = tempfile.mkstemp(prefix=f"{_PREFIX}{os.getpid()}-", dir=folder)
        # The lock is held until the process ends.
        fcntl.flock(descriptor, fcntl.LOCK_EX)
        # A probe may run as another user.
        os.fchmod(descriptor, 0o644)
        self._path = Path(name)
        self._record = MappedRecord(self._path, Struct(f"{_SIZE}s"), create=True)

    def close(self) -> None:
        # A signal handler may call this, even twice.
        if self._path is not None:
            self._path.unlink(missing_ok=True)


def beats(namespace: str) -> list[Beat]:
    """Read the records of the beats that run on this host in `namespace`."""
    pulses = []
    for path in sorted(host_files.temporary_folder().glob(f"{_PREFIX}*")):
        try:
            beat = _read(path)
        except OSError, ValueError:
            # The file is not readable, or is just being made or removed.
            continue
        if beat is not None and beat.namespace == namespace[:_TEXT_MAX]:
            pulses.append(beat)
    return pulses


def _read(path: Path) -> Beat | None:
    if _is_abandoned(path):
        path.unlink(missing_ok=True)
        return None
    record = MappedRecord(path, Struct(f"{_SIZE}s"), create=False, writes=False).unpack()
    if record is None or not isinstance(record[0], bytes):
        return None
    with suppress(msgspec.DecodeError):
        return msgspec.json.decode(record[0].rstrip(b"\0"), type=Beat)
    return None


def _is_abandoned(path: Path) -> bool:
    status = host_files.status_if_unlocked(os.open(path, os.O_RDONLY | os.O_CLOEXEC))
    # If the lock is free, the beat has ended. But if the file is empty, its beat has only just made it, and
    # may not have locked it yet.
    return status is not None and status.st_size > 0
