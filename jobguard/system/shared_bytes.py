"""A value that a process shares with all processes that are forked from it later.

A killed process would never release a lock, so there is none. A checksum shows whether a write was whole.
"""

import mmap
from struct import Struct
from zlib import crc32

# The value's length and its checksum stand before it.
_HEAD = Struct("II")


class SharedBytes:
    """Bytes in shared memory. A reader gets the value that was written last, by any process."""

    def __init__(self, bytes_max: int) -> None:
        self._bytes_max = bytes_max
        self._memory = mmap.mmap(-1, _HEAD.size + bytes_max)

    def write(self, value: bytes) -> None:
        """Replace the value. If the new one is too long, no value remains."""
        kept = value if len(value) <= self._bytes_max else b""
        self._memory[: _HEAD.size + len(kept)] = _HEAD.pack(len(kept), crc32(kept)) + kept

    def read(self) -> bytes:
        """Return the value, or b"" if there is no whole one."""
        length, checksum = _HEAD.unpack(self._memory[: _HEAD.size])
        value = self._memory[_HEAD.size : _HEAD.size + length]
        return value if crc32(value) == checksum else b""
