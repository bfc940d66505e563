"""Share one record between processes through a memory-mapped file, without system calls or locks.

The file holds two copies of the record, each with a checksum, which are written one after the other. If the
writer is stopped in the middle of one copy, the other is whole. So a reader still finds a record.
"""

import mmap
import os
import struct
import zlib
from pathlib import Path
from typing import Any


class MappedRecord:
    """A record in a memory-mapped file. Only one thread may write it."""

    _READS_MAX = 1000

    def __init__(self, path: Path, record: struct.Struct, *, create: bool, writes: bool = True) -> None:
        """Open the file, or create it. A reader needs `writes=False` if the file belongs to another user."""
        self._record = record
        self._check = struct.Struct("<I")
        self._size = record.size + self._check.size
        flags = (os.O_RDWR if writes else os.O_RDONLY) | (os.O_CREAT if create else 0)
        descriptor = os.open(path, flags | os.O_CLOEXEC, 0o600)
        try:
            # Write all bytes now, because a page that finds the disk full later raises SIGBUS.
            if create:
                os.pwrite(descriptor, bytes(2 * self._size), 0)
            access = mmap.ACCESS_WRITE if writes else mmap.ACCESS_READ
            self._memory = mmap.mmap(descriptor, 2 * self._size, access=access)
        finally:
            os.close(descriptor)

    def pack(self, *fields: object) -> None:
        record = self._record.pack(*fields)
        whole = record + self._check.pack(zlib.crc32(record))
        self._memory[: self._size] = whole
        self._memory[self._size :] = whole

    def unpack(self) -> tuple[Any, ...] | None:
        """Return the record that was written last; None if neither copy is whole."""
        for start in (0, self._size) * self._READS_MAX:
            copy = self._memory[start : start + self._size]
            record = copy[: self._record.size]
            if self._check.unpack(copy[self._record.size :]) == (zlib.crc32(record),):
                return self._record.unpack(record)
        return None
