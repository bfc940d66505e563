"""Receive snapshots that peers send, check them, and offer them to this node.

A peer sends a snapshot when its log has forgotten entries that this node lacks. This node keeps its own
database until the whole snapshot has arrived and matches its digest.
"""

import asyncio
import contextlib
import errno
import logging
import shutil
from collections.abc import Awaitable, Callable
from hashlib import sha256
from pathlib import Path
from typing import BinaryIO

from jobguard_store.cluster.messages import (
    SnapshotEnd,
    SnapshotHello,
    SnapshotPart,
    SnapshotTaken,
    Unwelcome,
    Welcome,
)
from jobguard_store.cluster.transport import BadFrame, read_frame, write_frame
from jobguard_store.errors import ServerStopped
from jobguard_store.raft.messages import SnapshotOffer
from jobguard_store.storage import open_sqlite
from jobguard_store.storage.file_errors import DiskFull
from jobguard_store.storage.snapshot import Staged, Unfit, stage

log = logging.getLogger("jobguard_store.arrivals")

# After so long a silence, the sender counts as gone.
SILENT_S = 30.0


class SnapshotReceiver:
    """Receives one snapshot at a time, into the file `path`, and rejects others meanwhile."""

    def __init__(
        self, path: Path, welcome: Welcome, take: Callable[[Staged, SnapshotOffer], Awaitable[None]]
    ) -> None:
        """`take` is called with each snapshot, and returns once this node uses it or does not need it."""
        self._path = path
        self._welcome = welcome
        self._take = take
        self._busy = False

    async def receive(
        self, delivery: SnapshotHello, reader: asyncio.StreamReader, writer: asyncio.StreamWriter
    ) -> None:
        """Receive the snapshot that `delivery` announces, and answer whether this node has taken it."""
        sender = delivery.hello.sender
        if self._busy:
            _answer(writer, Unwelcome(reason="it is taking in another snapshot"))
            return
        self._busy = True
        answer: SnapshotTaken | Unwelcome | None = None
        try:
            await self._receive(delivery, reader, writer)
            answer = SnapshotTaken()
        except (EOFError, ConnectionError, TimeoutError, BadFrame) as error:
            log.warning(
                "a snapshot from member %x was interrupted: %s", sender, str(error) or type(error).__name__
            )
        except ServerStopped:
            pass
        except (_NotAsAnnounced, Unfit, DiskFull, OSError) as error:
            log.warning("a snapshot from member %x was dropped: %s", sender, error)
            answer = Unwelcome(reason=_reason(error))
        finally:
            await asyncio.to_thread(open_sqlite.remove, self._path)
            self._busy = False
        if answer is not None:
            _answer(writer, answer)

    async def _receive(
        self, delivery: SnapshotHello, reader: asyncio.StreamReader, writer: asyncio.StreamWriter
    ) -> None:
        offer = delivery.offer
        if offer.sender != delivery.hello.sender or offer.to != self._welcome.sender:
            raise _NotAsAnnounced("it names another sender or receiver than its connection")
        if shutil.disk_usage(self._path.parent).free < delivery.size:
            raise DiskFull
        log.info("member %x sends a snapshot up to entry %d", offer.sender, offer.snapshot.last.index)
        write_frame(writer, self._welcome)
        await self._store(delivery.size, reader)
        staged = await asyncio.to_thread(stage, self._path, offer.snapshot)
        await self._take(staged, offer)

    async def _store(self, size: int, reader: asyncio.StreamReader) -> None:
        await asyncio.to_thread(open_sqlite.remove, self._path)
        digest = sha256()
        # The file is not opened on a thread, which would leave it open if this task were cancelled meanwhile.
        with self._path.open("wb", buffering=0) as state:
            while isinstance(message := await _next(reader), SnapshotPart):
                size -= len(message.data)
                if size < 0:
                    raise _NotAsAnnounced("more came than was announced")
                digest.update(message.data)
                await asyncio.to_thread(_write, state, message.data)
        if not isinstance(message, SnapshotEnd):
            raise BadFrame(f"{type(message).__name__} in the middle of a snapshot")
        if size or message.digest != digest.digest():
            raise _NotAsAnnounced("what came is not what was sent")


def _answer(writer: asyncio.StreamWriter, answer: SnapshotTaken | Unwelcome) -> None:
    with contextlib.suppress(ConnectionError):
        write_frame(writer, answer)


class _NotAsAnnounced(Exception):
    """The sender does not send what it announced."""


async def _next(reader: asyncio.StreamReader) -> object:
    async with asyncio.timeout(SILENT_S):
        message: object = await read_frame(reader)
        return message


def _write(state: BinaryIO, data: bytes) -> None:
    while data:
        data = data[state.write(data) :]


def _reason(error: Exception) -> str:
    full = isinstance(error, DiskFull) or getattr(error, "errno", None) in (errno.ENOSPC, errno.EDQUOT)
    return "its disk is full" if full else str(error)
