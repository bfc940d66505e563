"""Remember on this host that an outage of the store was reported, so that *Recovered* follows a restart.

After a change of the database's password, the restart is the repair. The process that has sent the alarm
cannot tell its successor through the store, so it leaves an empty file on its host. It keeps that
file locked while it lives, because until then it sends *Recovered* itself.
"""

import logging
import os
import socket
from pathlib import Path

from jobguard.client import Client
from jobguard.system import host_files
from jobguard.system.posix import IS_POSIX

if IS_POSIX:
    import fcntl

logger = logging.getLogger("jobguard.alarms")


class OutageNote:
    """The note for one store, namespace and `channel`. There are none on Windows."""

    def __init__(self, client: Client, channel: str) -> None:
        about = host_files.store_of_outage(socket.gethostname(), client.urls, client.namespace, channel)
        self._name = f"jobguard-outage-{about}"
        self._held: list[int] = []

    def leave(self) -> None:
        if not IS_POSIX:
            return
        try:
            self._held.append(self._open(os.O_CREAT))
            fcntl.flock(self._held[-1], fcntl.LOCK_SH | fcntl.LOCK_NB)
        except OSError as error:
            logger.warning("jobguard: no Recovered will follow if this process is restarted: %s", error)

    def release(self) -> None:
        """Let any process take the note."""
        while self._held:
            os.close(self._held.pop())

    def take(self) -> bool:
        """Remove the note unless a process holds it. Return whether there was such a note."""
        if not IS_POSIX:
            return False
        try:
            with open(self._open(), "rb") as note:
                fcntl.flock(note, fcntl.LOCK_EX | fcntl.LOCK_NB)
                self._path().unlink()
        except OSError:
            return False
        return True

    def _open(self, flags: int = 0) -> int:
        # Any user may have put a link or a pipe there.
        return os.open(self._path(), os.O_RDONLY | os.O_NOFOLLOW | os.O_NONBLOCK | flags, 0o600)

    def _path(self) -> Path:
        return host_files.state_folder() / self._name
