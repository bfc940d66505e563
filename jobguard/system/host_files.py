"""Choose the folder of each file that a process leaves for other processes on its host, and name its store.

    file                  its folder                   who may read it
    claim_journal.py      `IN_MEMORY`, and no other    its owner
    left_outcomes.py      `memory_folder`              its owner
    dead_neighbours.py    `memory_folder`              its owner
    outage_note.py        `state_folder`               its owner
    beat_pulse.py         `temporary_folder`           every user, because a probe may run as another one
    latest_plan.py        that of Celery's schedule    as the umask says

A host may use several stores, so each file has a digest of its store in its name or its content.

Invariant: a released folder or digest stays as it is, so that two releases find each other's files during an
upgrade. That is why the digests are not all alike. tests/released/test_host_files.py pins them.
"""

import hashlib
import os
import stat
import tempfile
import zlib
from collections.abc import Sequence
from pathlib import Path

from jobguard.system.posix import IS_POSIX

if IS_POSIX:
    import fcntl

IN_MEMORY = Path("/dev/shm")


# --- folders --------------------------------------------------------------------------------------


def temporary_folder() -> Path:
    """Return the usual temporary folder. systemd's PrivateTmp empties it at each restart of a service."""
    return Path(tempfile.gettempdir())


def memory_folder() -> Path:
    """Prefer the folder in memory, which outlives a service's restart, but not the host's."""
    return IN_MEMORY if os.access(IN_MEMORY, os.W_OK) else temporary_folder()


def state_folder() -> Path:
    """Prefer the service's StateDirectory, which systemd keeps."""
    first = os.environ.get("STATE_DIRECTORY", "").partition(":")[0]
    return Path(first) if os.access(first, os.W_OK) else temporary_folder()


# --- which store a file is about ------------------------------------------------------------------


def store_of_journal(url: str, namespace: str) -> str:
    """Leave out the cluster, because a journal is needed after a failover has changed it."""
    return short_digest(f"{url} {namespace}".encode())


def store_of_worker(urls: Sequence[str], cluster_id: int, namespace: str) -> str:
    """Include the cluster, so that a restored store gets no outcome and no news of a worker's death."""
    return short_digest(f"{min(urls)} {cluster_id} {namespace}".encode())


def store_of_outage(host: str, urls: Sequence[str], namespace: str, channel: str) -> str:
    return short_digest(repr((host, sorted(urls), namespace, channel)).encode())


def store_of_plan(urls: Sequence[str], namespace: str) -> str:
    return short_digest(repr((sorted(urls), namespace)).encode(), digits=32)


def store_of_pulse(urls: Sequence[str]) -> int:
    """Every user may read a pulse, so it does not have the URLs themselves."""
    return zlib.crc32(repr(sorted(urls)).encode())


def short_digest(data: bytes, digits: int = 16) -> str:
    return hashlib.sha256(data).hexdigest()[:digits]


# --- files in a folder that all users share -------------------------------------------------------


def write_privately(path: Path, content: bytes) -> Path:
    """Write a whole file that only this user can read, and return its path. Raises OSError."""
    descriptor, draft = tempfile.mkstemp(prefix=f"{path.name}.", dir=path.parent)
    with open(descriptor, "wb") as file:
        file.write(content)
    return Path(draft).rename(path)


def is_of_this_user(path: Path) -> bool:
    """Whether this is a private file of this user. Any other user could have put a forged one there."""
    status = path.lstat()
    is_private = not status.st_mode & (stat.S_IRWXG | stat.S_IRWXO)
    return stat.S_ISREG(status.st_mode) and status.st_uid == os.geteuid() and is_private


def status_if_unlocked(descriptor: int) -> os.stat_result | None:
    """Return a file's status, or None if the process that has locked it still lives. Closes `descriptor`."""
    try:
        fcntl.flock(descriptor, fcntl.LOCK_SH | fcntl.LOCK_NB)
        return os.fstat(descriptor)
    except BlockingIOError:
        return None
    finally:
        os.close(descriptor)
