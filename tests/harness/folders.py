"""Keep the temporary files of the tests in memory, on a machine that has plenty of it.

Nodes sync their files all the time, which on a disk also costs processor time. A killed process loses the
same in both places. `TMPDIR=/tmp make test` uses the disk all the same.
"""

import os
import tempfile
from functools import cache
from pathlib import Path

IN_MEMORY = Path("/dev/shm")
_CHOSEN = Path(os.environ.get("TMPDIR", "/tmp"))  # by the user, or by the test that has started this process
ON_DISK = Path("/tmp") if _CHOSEN == IN_MEMORY else _CHOSEN
"""For a test that depends on how long a sync takes, and for large files that are never synced."""
_ENOUGH = 6 << 30  # a real etcd reserves 128 MiB for its log


def prefer_memory() -> None:
    """Choose the temporary folder of this process and of all that it starts."""
    if "TMPDIR" in os.environ or not IN_MEMORY.is_dir():
        return
    memory = os.statvfs(IN_MEMORY)
    if memory.f_bavail * memory.f_frsize >= _ENOUGH and not memory.f_flag & os.ST_NOEXEC:
        os.environ["TMPDIR"] = tempfile.tempdir = str(IN_MEMORY)


@cache
def fastest() -> Path:
    """Return where a simulation keeps its few small files: in memory, if a folder can be made there."""
    try:
        os.rmdir(tempfile.mkdtemp(dir=IN_MEMORY))
    except OSError:
        return ON_DISK
    return IN_MEMORY
