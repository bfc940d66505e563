"""Tell for certain that another process of this host has ended.

A host name does not prove that two processes see the same pids, because containers and cloned machines may
share it. So Linux must also report the same boot and the same pid namespace.
"""

import hashlib
import os
import socket
from pathlib import Path

_BOOT_ID = Path("/proc/sys/kernel/random/boot_id")
_PID_NAMESPACE = Path("/proc/self/ns/pid")


def pid_space() -> str | None:
    """Return a name that only processes with the same pids have, or None if the system does not tell."""
    try:
        facts = socket.gethostname(), _BOOT_ID.read_text(), _PID_NAMESPACE.stat().st_ino
    except OSError:
        return None
    return hashlib.blake2b(repr(facts).encode(), digest_size=8).hexdigest()


def has_ended(pid: int) -> bool:
    """Whether no process of this `pid_space` has that pid. A frozen process has not ended."""
    try:
        os.kill(pid, 0)
    except ProcessLookupError:
        return True
    except PermissionError:
        # The process belongs to another user.
        return False
    return False
