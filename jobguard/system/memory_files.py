"""Share small named files between processes, inside one file that is in memory and in no folder.

    index: a name for each slot │ slot 0: content, copy │ slot 1: content, copy │ …

The file is sparse, so only what was written takes memory. It ends with the last process that has it open.

Any process may be frozen or killed at any step, so reading and writing wait for no other process. A new file
gets its content before its name. A change is written twice, each time with a checksum, so one copy is whole.

Invariant: processes that change the same file, or change and remove it, hold `locked(name)` meanwhile.
"""

import errno
import hashlib
import os
import re
import struct
import tempfile
import time
import weakref
import zlib
from collections.abc import Callable, Iterator
from contextlib import AbstractContextManager, contextmanager, suppress
from functools import lru_cache

from jobguard.system.posix import IS_POSIX

if IS_POSIX:
    import fcntl

# A name has _ENTRY bytes in the index, and each copy of a file has _ROOM bytes.
_ENTRY = 64
_SLOTS = 1 << 17
_INDEX = _SLOTS * _ENTRY
_ROOM = 1 << 20
# A copy begins with the length of the content, and the checksum of name and content.
_HEAD = struct.Struct("<II")
_FIRST_READ = 1024
# A reader tries the two copies in this order.
_COPIES = (0, 1) * 1000
_PAUSE_S = 0.0005


class MemoryFiles:
    """The files inside one open file. A process has only one such object for it, because of POSIX locks."""

    def __init__(self, descriptor: int) -> None:
        self._file = descriptor
        # This is the index as it was last read.
        self._index = b""
        # The threads of a process share its POSIX locks, so they exclude each other here, by pid and byte.
        self._locks: dict[tuple[int, int], object] = {}
        # If the file were closed earlier, a thread that is still at work would write into another file.
        weakref.finalize(self, os.close, descriptor).atexit = False

    def names(self, prefix: str = "") -> list[str]:
        """Return the rest of each name that begins with `prefix`."""
        encoded = re.findall(b"/" + re.escape(prefix.encode()) + rb"([^ \0]*) ", self._read_index())
        return [name.decode() for name in encoded]

    def has(self, name: str) -> bool:
        return self._find(_entry(name)) is not None

    def read(self, name: str) -> bytes | None:
        """Return a file's content, or None if there is no such file."""
        entry = _entry(name)
        for copy in _COPIES:
            if (slot := self._find(entry)) is None:
                return None
            start = os.pread(self._file, _FIRST_READ, _place(slot, copy)).ljust(_HEAD.size)
            length, checksum = _HEAD.unpack_from(start)
            content = start[_HEAD.size : _HEAD.size + length]
            if len(content) < length < _ROOM:
                content = os.pread(self._file, length, _place(slot, copy) + _HEAD.size)
            if zlib.crc32(entry + content) == checksum:
                return content
        raise OSError(errno.EIO, f"neither copy of {name} is whole")

    def write(self, name: str, content: bytes = b"") -> None:
        entry = _entry(name)
        whole = _HEAD.pack(len(content), zlib.crc32(entry + content)) + content
        if len(whole) > _ROOM:
            raise OSError(errno.EFBIG, f"{name} has {len(content)} bytes, and there is no room for so many")
        if (slot := self._find(entry)) is None:
            self._create(entry, whole)
        else:
            os.pwrite(self._file, whole, _place(slot, 1))
            os.pwrite(self._file, whole, _place(slot, 0))

    def writer(self, name: str) -> Callable[[bytes], None]:
        """Create a small file, and return a faster `write` for it, which need not look for its place."""
        self.write(name)
        entry = _entry(name)
        slot = self._find(entry) or 0
        file = self._file
        at = slot * _ENTRY
        first = _place(slot, 1)
        second = _place(slot, 0)
        checksum = zlib.crc32(entry)

        def write(content: bytes) -> None:
            if os.pread(file, _ENTRY, at) != entry:
                self.write(name, content)
                return
            whole = _HEAD.pack(len(content), zlib.crc32(content, checksum)) + content
            os.pwrite(file, whole, first)
            os.pwrite(file, whole, second)

        return write

    def remove(self, name: str) -> None:
        entry = _entry(name)
        # Two processes may have created the same name at once.
        while (slot := self._find(entry)) is not None:
            os.pwrite(self._file, bytes(_ENTRY), slot * _ENTRY)

    def locked(self, name: str, *, wait: bool = True) -> AbstractContextManager[None]:
        """Lock a name during a `with` block. Without `wait`, raises BlockingIOError if it is locked."""
        digest = hashlib.blake2b(name.encode(), digest_size=7).digest()
        return self._locked(_SLOTS + int.from_bytes(digest), wait)

    def _read_index(self) -> bytes:
        used = -((_INDEX - os.fstat(self._file).st_size) // (2 * _ROOM))
        self._index = index = os.pread(self._file, max(used, 0) * _ENTRY, 0)
        return index

    def _find(self, entry: bytes) -> int | None:
        at = self._index.find(entry)
        if at < 0 or os.pread(self._file, _ENTRY, at) != entry:
            at = self._read_index().find(entry)
        return at // _ENTRY if at >= 0 else None

    def _create(self, entry: bytes, whole: bytes) -> None:
        taken = self._index[::_ENTRY].ljust(_SLOTS, b"\0")
        slot = -1
        while (slot := taken.find(0, slot + 1)) >= 0:
            # If the slot is locked, another process is taking it.
            with suppress(BlockingIOError), self._locked(slot, wait=False):
                if not any(os.pread(self._file, _ENTRY, slot * _ENTRY)):
                    os.pwrite(self._file, whole, _place(slot, 0))
                    os.pwrite(self._file, entry, slot * _ENTRY)
                    return
        raise OSError(errno.ENOSPC, f"there are {_SLOTS} files already")

    @contextmanager
    def _locked(self, byte: int, wait: bool) -> Iterator[None]:
        key = (os.getpid(), byte)
        ours = object()
        try:
            while self._locks.setdefault(key, ours) is not ours or not self._try_lock(byte):
                if not wait:
                    raise BlockingIOError
                # Sleeping lets other greenlets run.
                time.sleep(_PAUSE_S)
            yield
        finally:
            if self._locks.get(key) is ours:
                try:
                    fcntl.lockf(self._file, fcntl.LOCK_UN, 1, byte)
                finally:
                    # A signal handler may raise during the unlock, as for a soft time limit.
                    del self._locks[key]

    def _try_lock(self, byte: int) -> bool:
        try:
            fcntl.lockf(self._file, fcntl.LOCK_EX | fcntl.LOCK_NB, 1, byte)
        except BlockingIOError, PermissionError:
            # POSIX allows both errors for a lock that is taken.
            return False
        return True


@lru_cache(maxsize=16)
def _entry(name: str) -> bytes:
    entry = f"/{name} ".encode().ljust(_ENTRY)
    assert len(entry) == _ENTRY, name
    return entry


def _place(slot: int, copy: int) -> int:
    return _INDEX + (2 * slot + copy) * _ROOM


def new_file(name: str, *, for_spawned: bool) -> tuple[int, str]:
    """Make an empty file. Return its descriptor, and a path for spawned processes if `for_spawned`.

    The file is in a folder only if it needs a path and /proc has none, as on macOS or after a `setuid`.
    """
    has_proc = os.path.isdir("/proc/self/fd") and os.stat("/proc/self/fd").st_uid == os.geteuid()
    if hasattr(os, "memfd_create") and (has_proc or not for_spawned):
        descriptor = os.memfd_create(name)
    else:
        folder = "/dev/shm" if os.access("/dev/shm", os.W_OK) else None
        descriptor, path = tempfile.mkstemp(prefix=f"{name}-", dir=folder)
        if for_spawned and not has_proc:
            return descriptor, path
        os.unlink(path)
    return descriptor, f"/proc/{os.getpid()}/fd/{descriptor}"
