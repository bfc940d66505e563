"""Send snapshots to peers that lack entries which this node's log has forgotten.

The state is first copied to a file, while the node keeps writing. The copy is sent over a connection of its
own. If anything fails, the next attempt begins with a new copy.
"""

import asyncio
import contextlib
import logging
import os
from collections.abc import AsyncIterator, Callable
from dataclasses import replace
from functools import partial
from hashlib import sha256
from pathlib import Path

from jobguard_store.cluster.messages import (
    SnapshotEnd,
    SnapshotHello,
    SnapshotPart,
    SnapshotTaken,
    Unwelcome,
    Welcome,
)
from jobguard_store.cluster.transport import (
    HANDSHAKE_S,
    BadFrame,
    Transport,
    close_when_unacknowledged,
    read_frame,
    write_frame,
)
from jobguard_store.errors import TooOld
from jobguard_store.raft.core import Raft
from jobguard_store.raft.messages import EntryId, Snapshot, SnapshotOffer
from jobguard_store.storage import open_sqlite
from jobguard_store.storage.database import Database
from jobguard_store.storage.file_errors import DiskFull

log = logging.getLogger("jobguard_store.departures")

PART_BYTES = 256 << 10
# A receiver that takes in nothing for so long counts as gone.
STALLED_S = 30.0
# Once the receiver has the whole snapshot, it may take this long to check it and to switch to it.
SWITCHES_S = 300.0
# An attempt costs both sides much, and the cause may last, such as a full disk.
RETRY_S = 5.0


class SnapshotSender:
    """Sends one snapshot at a time. Other peers wait, and then get a new copy of the state."""

    def __init__(
        self, database: Database, transport: Transport, raft: Raft, *, on_ended: Callable[[], None]
    ) -> None:
        self._database = database
        self._transport = transport
        self._raft = raft
        self._on_ended = on_ended
        self._one_at_a_time = asyncio.Lock()

    async def send(self, offer: SnapshotOffer) -> None:
        """Send the current state to the peer that `offer` names, and tell Raft whether it arrived."""
        try:
            async with self._one_at_a_time:
                last = await self._send(offer)
        except (OSError, EOFError, TimeoutError, BadFrame, DiskFull, Overtaken, TooOld, _Rejected) as error:
            log.warning("member %x did not get a snapshot: %s", offer.to, str(error) or type(error).__name__)
            await asyncio.sleep(RETRY_S)
            self._raft.snapshot_failed(offer.to)
        else:
            log.info("member %x has a snapshot up to entry %d", offer.to, last.index)
            self._raft.snapshot_sent(offer.to, last.index)
        self._on_ended()

    async def _send(self, offer: SnapshotOffer) -> EntryId:
        path = self._database.leaving_path
        try:
            name = await cut_state(self._database, path, self._raft.snapshot_at)
            async with self._connection(offer.to) as (reader, writer):
                await self._transfer(path, replace(offer, snapshot=name), reader, writer)
        finally:
            await asyncio.to_thread(open_sqlite.remove, path)
        return name.last

    @contextlib.asynccontextmanager
    async def _connection(
        self, peer: int
    ) -> AsyncIterator[tuple[asyncio.StreamReader, asyncio.StreamWriter]]:
        reader, writer = await self._dial(peer)
        try:
            close_when_unacknowledged(writer.transport)
            yield reader, writer
        finally:
            writer.transport.abort()

    async def _dial(self, peer: int) -> tuple[asyncio.StreamReader, asyncio.StreamWriter]:
        error: Exception = ConnectionError("it has no address")
        for address in self._transport.addresses(peer):
            try:
                async with asyncio.timeout(HANDSHAKE_S):
                    return await asyncio.open_connection(
                        address.host, address.port, ssl=self._transport.tls.context(tls=address.tls)
                    )
            except (OSError, TimeoutError) as failure:
                error = failure
            except UnicodeError as wrong:
                error = ConnectionError(f"{address.host!r} is no host: {wrong}")
        raise error

    async def _transfer(
        self, path: Path, offer: SnapshotOffer, reader: asyncio.StreamReader, writer: asyncio.StreamWriter
    ) -> None:
        """Offer the file at `path`, send it if it is welcome, and wait until the peer has switched to it."""
        hello = replace(self._transport.hello, to=offer.to)
        digest = sha256()
        # The file is not opened on a thread, which would leave it open if this task were cancelled meanwhile.
        with path.open("rb") as state:
            size = os.fstat(state.fileno()).st_size
            write_frame(writer, SnapshotHello(hello=hello, offer=offer, size=size))
            welcome = await _expect(Welcome, reader, HANDSHAKE_S)
            if welcome.level < (level := offer.snapshot.configuration.level):
                raise TooOld(f"member {offer.to:x}", level, welcome.level)
            while part := await asyncio.to_thread(state.read, PART_BYTES):
                digest.update(part)
                write_frame(writer, SnapshotPart(data=part))
                async with asyncio.timeout(STALLED_S):
                    await writer.drain()
        write_frame(writer, SnapshotEnd(digest=digest.digest()))
        await _expect(SnapshotTaken, reader, SWITCHES_S)


class _Rejected(Exception):
    """The peer has rejected the snapshot. The message is the peer's reason."""


async def _expect[Reply](expected: type[Reply], reader: asyncio.StreamReader, within_s: float) -> Reply:
    async with asyncio.timeout(within_s):
        message = await read_frame(reader)
    if isinstance(message, Unwelcome):
        raise _Rejected(message.reason)
    if not isinstance(message, expected):
        raise BadFrame(f"{type(message).__name__} in place of {expected.__name__}")
    return message


# --- copying the state of a running node, also for backups --------------------------------------------------

NameOf = Callable[[int], Snapshot | None]
"""Returns Raft's name of the state after an entry, or None if the log has forgotten that entry."""


class Overtaken(Exception):
    """While the snapshot was being made, the log forgot the snapshot's last entry.

    Raft identifies a snapshot by the index and term of that entry. Without them, the snapshot is useless.
    """


async def cut_state(database: Database, target: Path, name_of: NameOf) -> Snapshot:
    """Write the current state to the new file `target`. Raises Overtaken, DiskFull.

    Returns the snapshot's last log entry, and the cluster's members at that entry. Writes continue meanwhile.
    """
    cutting = asyncio.ensure_future(asyncio.to_thread(database.cut, target))
    try:
        cut = await asyncio.shield(cutting)
    except asyncio.CancelledError:
        # Wait for the thread, because it still writes to `target`, which the next snapshot needs.
        await asyncio.wait((cutting,))
        if cutting.exception() is None:
            await asyncio.to_thread(cutting.result().close)
        raise
    try:
        name = name_of(cut.applied_index)
        if name is None:
            raise Overtaken("the log was trimmed past it")
        await interruptible(partial(cut.copy, name), cut.interrupt)
    finally:
        await asyncio.to_thread(cut.close)
    return name


async def interruptible(work: Callable[[], None], interrupt: Callable[[], None]) -> None:
    """Run `work` on a thread. If the caller is cancelled, call `interrupt` until `work` has ended."""
    working = asyncio.ensure_future(asyncio.to_thread(work))
    try:
        await asyncio.shield(working)
    finally:
        while not working.done():
            # An interrupt ends only the SQL statement that is running, and another may follow.
            interrupt()
            await asyncio.wait((working,), timeout=0.1)
        # An interrupted statement raises an error. Retrieve it, or the loop would report it as unhandled.
        working.exception()
