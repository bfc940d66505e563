"""Write to this node's file, on a thread of its own. No other thread writes to it.

While one transaction waits for its fsync, the next batches gather, and then become one transaction together.
So an idle node commits at once, and a busy one commits many batches with one fsync, without any timer.

Invariant: batches are written in the order in which they were put. After a batch that could not be written,
no other is written.
"""

from __future__ import annotations

import asyncio
import contextlib
import logging
import threading
from collections.abc import Callable
from dataclasses import dataclass
from queue import Empty, SimpleQueue
from typing import Any, TypeVar

from jobguard_store.raft.messages import EntryId, HardState, Message
from jobguard_store.storage.file_errors import DiskFull, Locked
from jobguard_store.storage.write_batch import Batch

log = logging.getLogger("jobguard_store.writer")

T = TypeVar("T")
DISK_FULL_RETRY_S = 1.0


@dataclass(frozen=True, slots=True)
class QueuedBatch:
    """A batch to write, and the messages to send once it and all batches before it are on the disk."""

    batch: Batch
    hard_state: HardState | None  # the term and vote in the batch
    last: EntryId | None  # the last log entry in the batch
    messages: tuple[Message, ...]


@dataclass(frozen=True, slots=True)
class _Call:
    work: Callable[[], Any]
    future: asyncio.Future[Any]


class _Stop:
    """Tells the writer's thread to end, as the last item of its queue."""


class Writer:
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

    async def call(self, work: Callable[[], T]) -> T:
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
            self._tell(self._on_failed, error)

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
                self._tell(self._on_durable, together)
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
                self._once_unlocked(lambda: self._write_batch(batch))
            except DiskFull:
                if self._gave_up:
                    return False
                if not full:
                    full = True
                    log.error("the disk is full: nothing is accepted until there is space again")
                    self._tell(self._on_full, True)
                if self._stopping.wait(DISK_FULL_RETRY_S):
                    # Later batches might find space. They must not be written behind this gap: one may hold
                    # the applied index of rows that are missing.
                    self._gave_up = True
                    return False
            else:
                if full:
                    log.warning("there is space on the disk again")
                    self._tell(self._on_full, False)
                return True

    def _once_unlocked(self, work: Callable[[], T]) -> T:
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
            result = self._once_unlocked(call.work)
        except Exception as error:
            self._tell(_fail, call.future, error)
            # After a failed commit or fsync no batch may follow, because it would pass for durable.
            if self._begun and not isinstance(error, DiskFull):
                raise
        else:
            self._tell(_succeed, call.future, result)

    def _tell(self, what: Callable[..., None], *arguments: Any) -> None:
        # RuntimeError: the loop is closed, because the process is ending.
        with contextlib.suppress(RuntimeError):
            self._loop.call_soon_threadsafe(what, *arguments)


def _succeed(future: asyncio.Future[Any], result: Any) -> None:
    if not future.done():
        future.set_result(result)


def _fail(future: asyncio.Future[Any], error: Exception) -> None:
    if not future.done():
        future.set_exception(error)
