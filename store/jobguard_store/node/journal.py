"""Decide what this node writes to its file and when, and write it on a thread of its own.

New log entries are written at once. The rows that applied entries change wait a little, because one fsync can
serve them and newer log entries together. Once 32 entries have been applied, their rows are written with the
next log entries. After 0.5 s, all rows are written in any case. A crash loses nothing, because the next start
applies the log entries again.

One command may change a million rows. They are written in parts, so that new log entries need not wait for
all of them. Rows of later commands wait for the last part. The more rows wait, the larger the parts become,
so that the command is finished even under load. Only the last part notes in the file that the command is
applied. If the node crashes before the last part is written, the next start removes the other parts and
applies the command again.

Invariant: the writer never gets a row before the log entry that made it.
"""

import asyncio
import contextlib
import logging
import threading
from collections.abc import Callable, Sequence
from dataclasses import dataclass
from functools import partial
from queue import Empty, SimpleQueue
from typing import Any

from jobguard_store.machine.results import ChangeEvent, Rows
from jobguard_store.raft.messages import EntryId, HardState, Message, Ready, Snapshot
from jobguard_store.storage.database import Database, Identity
from jobguard_store.storage.file_errors import DiskFull, Locked
from jobguard_store.storage.machine_state import SWEEP_ROWS
from jobguard_store.storage.meta import Life
from jobguard_store.storage.snapshot import Staged
from jobguard_store.storage.write_batch import Batch

log = logging.getLogger("jobguard_store.writer")

DISK_FULL_RETRY_S = 1.0
# Each such flush is a commit of its own, so it must be rare while entries keep coming.
IDLE_FLUSH_S = 0.5
# Once so many entries are applied, their rows go with the next log entries. Waiting longer saves little.
ENTRIES_WITH_ROWS_MIN = 32
# A transaction takes so many rows of one command. A put behind them waits for some hundredths of a second.
PART_EVENTS = 1000
# Writing so many bytes of a value takes as long as writing one row.
ROW_BYTES = 1024
# A step that takes longer has waited for a full disk or a locked file, which is no reason to pause.
SWEEP_PAUSE_MAX_S = 0.25
NOTHING = Ready()


@dataclass(frozen=True, slots=True)
class QueuedBatch:
    """A batch to write, and the messages to send once it and all batches before it are on the disk.

    `hard_state` is the term and vote in the batch, and `last` is its last log entry.
    """

    batch: Batch
    hard_state: HardState | None
    last: EntryId | None
    messages: tuple[Message, ...]


class Journal:
    """Collects what this node's file has to store, and hands it to the writer thread in batches."""

    def __init__(self, database: Database, writer: Writer) -> None:
        self._database = database
        self._writer = writer
        self._loop = asyncio.get_running_loop()
        # `_rows` wait to be written. They come from `_applied` entries, and count as `_waiting` rows, where a
        # long value counts as several. `_too_many` says that one of the commands has more than PART_EVENTS
        # rows.
        self._rows = Batch()
        self._applied = 0
        self._waiting = 0
        self._too_many = False
        # While such a command is written in parts, the writer has `_part`, and `_rest` is still to come.
        self._rest: Batch | None = None
        self._part: Batch | None = None
        self._no_rest = asyncio.Event()
        self._no_rest.set()
        self._in_flight = 0
        self._one_sweep = asyncio.Lock()
        self._sweeps_begun = self._last_finished_sweep = 0
        # This counts the rows that were handed to the writer since the sweep last looked.
        self._new_rows = 0
        # This is the last entry whose rows have become durable since the start.
        self.durable_applied = 0
        self.disk_full = False
        self._flush_due = False
        self._closed = False

    def persist(self, ready: Ready) -> tuple[Message, ...]:
        """Hand the log entries and votes in `ready` to the writer. Return the messages that can be sent now.

        The messages tell peers that votes and entries are on this node's disk. So if anything still has to be
        written, they are sent after the write, and this method returns none.
        """
        if ready.hard_state is not None or ready.entries:
            with_rows = self._applied >= ENTRIES_WITH_ROWS_MIN and self._rest is None
            batch = self._take_rows() if with_rows else Batch()
            batch.hard_state = ready.hard_state
            batch.append(ready.entries)
            self._put(batch, ready)
        elif self._in_flight and ready.messages_after_persist:
            self._put(Batch(), ready)
        else:
            return ready.messages_after_persist
        return ()

    def applied(self, index: int, rows: Rows | None = None) -> None:
        """Note that log entry `index` is applied, and have the rows that it changed written soon."""
        self._rows.apply(index, rows)
        self._applied += 1
        if rows is not None:
            self._count(rows.events)
        if not self._flush_due:
            self._flush_due = True
            self._loop.call_later(IDLE_FLUSH_S, self.flush)

    def _count(self, events: Sequence[ChangeEvent]) -> None:
        if len(events) > PART_EVENTS:
            self._too_many = True
            # The command's other rows are written later, in parts.
            self._waiting += PART_EVENTS
        else:
            self._waiting += len(events) + sum([len(event.record.value) for event in events]) // ROW_BYTES

    def flush(self) -> None:
        self._flush_due = False
        # While a long command is written in parts, other rows wait. `durable` calls this again after the last
        # part.
        if self._rows and self._rest is None and not self._closed:
            self._put(self._take_rows(), NOTHING)

    def durable(self, queued: QueuedBatch) -> None:
        """Note that a batch is on the disk, and hand the writer the next part if a command has several."""
        self._in_flight -= 1
        if queued.batch.applied_index is not None:
            self.durable_applied = queued.batch.applied_index
        if queued.batch is self._part:
            self._put(self._next_part(), NOTHING)
            if self._rest is None:
                self._no_rest.set()
                self.flush()

    async def flushed(self) -> int:
        """Wait until everything applied so far is in the file, and in the file's index of events by key.

        Return the last revision that the index includes.
        """
        await self._all_parts()
        revision = await self._writer.call(lambda: self._database.revision)
        while self._database.indexed_revision < revision:
            await self._writer.call(self._database.index)
        return self._database.indexed_revision

    async def _all_parts(self) -> None:
        # The first pass waits for a command that is written in parts, the second for all other rows.
        for _ in range(2):
            self.flush()
            await self._no_rest.wait()

    async def remember(self, member: int, life: Life) -> None:
        """Store which disk `member` runs on. Raises DiskFull.

        If the member ever comes back with another disk, it has lost its data, and this node rejects it.
        """
        await self._writer.call(lambda: self._database.remember(member, life))

    async def write_identity(self, identity: Identity) -> None:
        """Store this founder's identity, with the id that the founders have agreed on. Raises DiskFull."""
        await self._writer.call(lambda: self._database.write_identity(identity))

    async def expel(self, reason: str) -> None:
        """Store that this node must never start again, and why. Raises DiskFull."""
        await self._writer.call(lambda: self._database.expel(reason))

    async def sweep(self) -> None:
        """Delete compacted revisions, and give free pages back to the file system, a small part at a time.

        Only one sweep runs at a time. The next one serves all callers that have arrived meanwhile.
        """
        needed = self._sweeps_begun + 1
        async with self._one_sweep:
            if self._last_finished_sweep >= needed:
                return
            self._sweeps_begun += 1
            await self._all_parts()
            database = self._database
            # If the disk is full, the next compaction or the next start does the rest.
            with contextlib.suppress(DiskFull):
                # Leave later compactions to the next sweep, or this one might never end.
                goal = await self._writer.call(lambda: database.compact_revision)
                await self._between_writes(lambda: database.swept_revision < goal and database.compact())
                await self._between_writes(database.reclaim)
            self._last_finished_sweep = self._sweeps_begun

    async def _between_writes(self, step: Callable[[], bool]) -> None:
        """Repeat a sweep's `step` on the writer's thread until it returns false.

        A write waits for the current step, and a large compaction takes minutes. So while clients add only a
        few rows, pause after each step for as long as it took. If they add many, take several steps in a row,
        so that they cannot outrun the sweep.
        """

        def take(steps: int) -> bool:
            return all(step() for _ in range(steps))

        steps = 1
        began = self._loop.time()
        self._new_rows = 0
        while await self._writer.call(partial(take, steps)):
            new_rows = self._new_rows
            self._new_rows = 0
            if steps == 1 and 0 < new_rows < SWEEP_ROWS // 2:
                await asyncio.sleep(min(self._loop.time() - began, SWEEP_PAUSE_MAX_S))
            steps = 1 + new_rows // SWEEP_ROWS
            began = self._loop.time()

    async def trim(self, base: Snapshot | None = None) -> None:
        """Delete the log entries that the snapshot `base` covers from the file, a small part at a time.

        Without `base`, finish earlier deletions.
        """
        # If the disk is full, the next call or the next start does the rest.
        with contextlib.suppress(DiskFull):
            if base is not None:
                await self._writer.call(lambda: self._database.rebase(base))
            while await self._writer.call(self._database.trim):
                pass

    async def adopt(self, staged: Staged, hard_state: HardState | None) -> None:
        """Replace this node's file by a snapshot, once the writer has written all batches that it has."""
        # Drop the rows that the writer does not have yet, because the snapshot contains their changes. To
        # write them first might take long, and this member could not answer its peers meanwhile. If the node
        # crashes before the snapshot is in place, the next start makes the rows again from the log.
        self._rows = Batch()
        self._applied = 0
        self._waiting = 0
        self._too_many = False
        self._rest = self._part = None
        self._no_rest.clear()
        while True:
            try:
                await self._writer.call(lambda: self._database.adopt(staged, hard_state))
            except DiskFull:
                await asyncio.sleep(DISK_FULL_RETRY_S)
            else:
                self.durable_applied = staged.name.last.index
                self._no_rest.set()
                return

    def disk_filled(self, full: bool) -> None:
        self.disk_full = full

    def abandon(self) -> None:
        """Write nothing more, because an unexpected error has ended the node."""
        self._closed = True

    async def close(self) -> None:
        # Write all rows that wait, and the rest of a command in parts, so that the next start replays less.
        for rows in (self._rest, self._rows):
            if rows and not self._closed:
                self._put(rows, NOTHING)
        self._closed = True
        await self._writer.stop(self._database.close)

    def _take_rows(self) -> Batch:
        rows = self._rows
        self._rows = Batch()
        self._applied = 0
        self._waiting = 0
        if not self._too_many:
            return rows
        self._too_many = False
        self._rest = rows
        self._no_rest.clear()
        return self._next_part()

    def _next_part(self) -> Batch:
        rest = self._rest
        assert rest is not None
        count = max(PART_EVENTS, self._waiting)
        if len(rest.events) <= count:
            self._rest = self._part = None
            return rest
        self._part = Batch(events=rest.events[:count])
        del rest.events[:count]
        return self._part

    def _put(self, batch: Batch, ready: Ready) -> None:
        last = ready.entries[-1].id if ready.entries else None
        self._in_flight += 1
        self._new_rows += len(batch.events)
        self._writer.put(QueuedBatch(batch, ready.hard_state, last, ready.messages_after_persist))


@dataclass(frozen=True, slots=True)
class _Call:
    work: Callable[[], Any]
    future: asyncio.Future[Any]


class _Stop:
    """Ends the writer's thread, as the last item of its queue."""


class Writer:
    """The only thread that writes to this node's file.

    While one transaction waits for its fsync, the next batches gather, and then become one transaction
    together. So an idle node commits at once, and a busy one commits many batches with one fsync, without any
    timer.

    Invariant: batches are written in the order in which they were put. After a batch that could not be
    written, no other is written.
    """

    # Each write has an object of its own here while it lasts. Any thread may read it.
    current_write: object | None = None

    def __init__(self) -> None:
        self._loop = asyncio.get_running_loop()
        self._queue: SimpleQueue[QueuedBatch | _Call | _Stop] = SimpleQueue()
        self._stopping = threading.Event()
        self._begun = self._gave_up = False
        # A daemon thread, so that a process that must end does not wait for a disk that hangs.
        self._thread = threading.Thread(target=self._run, name="writer", daemon=True)
        self._thread.start()

    def begin(
        self,
        write: Callable[[Batch], None],
        *,
        on_durable: Callable[[list[QueuedBatch]], None],
        on_full: Callable[[bool], None],
        on_failed: Callable[[BaseException], None],
    ) -> None:
        """Begin to accept batches, which the thread passes to `write`.

        `on_durable` gets the batches that are on the disk. `on_full` is notified when the disk is full, and
        when it no longer is. `on_failed` gets any unexpected error, and has to end the process.
        """
        self._write_batch = write
        self._on_durable = on_durable
        self._on_full = on_full
        self._on_failed = on_failed
        self._begun = True

    def put(self, queued: QueuedBatch) -> None:
        self._queue.put(queued)

    async def call[T](self, work: Callable[[], T]) -> T:
        """Run `work` on the writer's thread, between two batches. Raises what `work` raises, and DiskFull."""
        future: asyncio.Future[T] = self._loop.create_future()
        self._queue.put(_Call(work, future))
        return await future

    async def stop(self, last: Callable[[], None] | None = None) -> None:
        """Write what is queued, end the thread, and then call `last`.

        If the disk is full, or another program has locked the file, the queued batches stay unwritten.
        """
        self._stopping.set()
        self._queue.put(_Stop())
        await asyncio.to_thread(self._thread.join)
        if last is not None:
            await asyncio.to_thread(last)

    # --- on the thread ----------------------------------------------------------------------------

    def _run(self) -> None:
        try:
            while not isinstance(item := self._commit_what_waits(self._queue.get()), _Stop):
                if item is not None:
                    self._carry_out(item)
        except BaseException as error:  # noqa: BLE001 - it ends the process: what reached the disk is unknown
            self._notify(self._on_failed, error)

    def _commit_what_waits(self, item: QueuedBatch | _Call | _Stop | None) -> _Call | _Stop | None:
        """Write `item` and the batches that follow it in the queue, in one transaction.

        Return the first item that is no batch, which may be `item` itself. Return None if there is none.
        """
        together: list[QueuedBatch] = []
        while isinstance(item, QueuedBatch):
            together.append(item)
            item = self._next_or_none()
        if together and not self._gave_up:
            batch = together[0].batch
            for queued in together[1:]:
                batch.merge(queued.batch)
            if not batch or self._write(batch):
                self._notify(self._on_durable, together)
        return item

    def _next_or_none(self) -> QueuedBatch | _Call | _Stop | None:
        try:
            return self._queue.get_nowait()
        except Empty:
            return None

    def _write(self, batch: Batch) -> bool:
        """Write `batch`, trying again while the disk is full. Return False if the node stops first."""
        full = False
        while True:
            try:
                self._watched(lambda: self._write_batch(batch))
            except DiskFull:
                if self._gave_up:
                    return False
                if not full:
                    full = True
                    log.error("the disk is full: nothing is accepted until there is space again")
                    self._notify(self._on_full, True)
                if self._stopping.wait(DISK_FULL_RETRY_S):
                    # Later batches might find space. They must not be written behind this gap: one may hold
                    # the applied index of rows that are missing.
                    self._gave_up = True
                    return False
            else:
                if full:
                    log.warning("there is space on the disk again")
                    self._notify(self._on_full, False)
                return True

    def _watched[T](self, work: Callable[[], T]) -> T:
        self.current_write = object()
        try:
            return self._when_unlocked(work)
        finally:
            self.current_write = None

    def _when_unlocked[T](self, work: Callable[[], T]) -> T:
        """Run `work`. If another program has locked the file, try again until it is unlocked."""
        locked = False
        # This is no busy loop, because SQLite waits for the lock. Meanwhile the node behaves as if its disk
        # hung: heartbeats and lease renewals continue, and a leader hands over to a healthy follower.
        while True:
            try:
                result = work()
            except Locked as error:
                if not locked:
                    locked = True
                    log.error(
                        "the node's file %s: nothing is written until that program ends or commits", error
                    )
                if self._stopping.is_set():
                    self._gave_up = True
                    raise DiskFull("the node stops") from None
            else:
                if locked:
                    log.warning("no other program has the file locked any more")
                return result

    def _carry_out(self, call: _Call) -> None:
        try:
            if self._gave_up:
                raise DiskFull("the node stops")
            result = self._watched(call.work)
        except Exception as error:
            self._notify(_fail, call.future, error)
            # After a failed commit or fsync no batch may follow, because it would pass for durable.
            if self._begun and not isinstance(error, DiskFull):
                raise
        else:
            self._notify(_succeed, call.future, result)

    def _notify(self, what: Callable[..., None], *arguments: Any) -> None:
        # RuntimeError: the loop is closed, because the process is ending.
        with contextlib.suppress(RuntimeError):
            self._loop.call_soon_threadsafe(what, *arguments)


def _succeed(future: asyncio.Future[Any], result: Any) -> None:
    if not future.done():
        future.set_result(result)


def _fail(future: asyncio.Future[Any], error: Exception) -> None:
    if not future.done():
        future.set_exception(error)
