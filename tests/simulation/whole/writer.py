"""The store's writer without its thread: the world says when it does its next step.

Everything else is the store's own code.
"""

import asyncio
import threading
from collections import deque
from collections.abc import Callable
from dataclasses import dataclass
from queue import Empty
from typing import Any

from jobguard_store.node.journal import DISK_FULL_RETRY_S, QueuedBatch, Writer, _Call, _fail, _Stop
from jobguard_store.storage.file_errors import DiskFull
from jobguard_store.storage.write_batch import Batch
from tests.simulation.whole.loop import Loop


@dataclass
class Disk:
    """How a machine's disk behaves now."""

    delay: float = 0.0
    full: bool = False


class Queue:
    """In place of the queue that the writer's thread waits for."""

    def __init__(self, comes: Callable[[], None]) -> None:
        self.items: deque[Any] = deque()
        self._comes = comes

    def put(self, item: Any) -> None:
        self.items.append(item)
        self._comes()

    def get_nowait(self) -> Any:
        if not self.items:
            raise Empty
        return self.items.popleft()


class SteppedWriter(Writer):
    def __init__(self) -> None:
        loop = asyncio.get_running_loop()
        assert isinstance(loop, Loop)
        self._loop = loop
        self._disk = loop.world.hosts[loop.name].disk
        self._queue: Any = Queue(self._wake)
        self._stopping = threading.Event()
        self._thread: Any = self
        self._begun = self._gave_up = self._due = self._ended = self._reported_full = False

    def begin(self, write: Callable[[Batch], None], **told: Any) -> None:
        """Accept batches. A node that stops with a full disk gives up one batch. Later ones find space."""

        def write_if_there_is_space(batch: Batch) -> None:
            if self._disk.full:
                self._disk = Disk()
                raise DiskFull("simulated")
            write(batch)

        super().begin(write_if_there_is_space, **told)

    def _wake(self) -> None:
        if not self._due:
            self._due = True
            delay = self._disk.delay * self._loop.random.uniform(0.2, 1.8)
            self._loop.call_later(DISK_FULL_RETRY_S if self._reported_full else delay, self._step)

    def _step(self) -> None:
        self._due = False
        if self._ended:
            return
        if self._disk.full != self._reported_full and self._begun:
            self._reported_full = self._disk.full
            self._notify(self._on_full, self._reported_full)
        try:
            self._do(self._queue.items)
        except BaseException as error:  # noqa: BLE001 - as on the thread
            self._ended = True
            self._notify(self._on_failed, error)
        if self._queue.items:
            self._wake()

    def _do(self, items: deque[Any]) -> None:
        """Do the next item. While the disk is full, batches wait, as on the thread, until the node stops."""
        if not self._disk.full or self._stopping.is_set():
            item = self._commit_what_waits(items.popleft())
            self._ended = isinstance(item, _Stop)
            if isinstance(item, _Call):
                self._carry_out(item)
        elif isinstance(items[0], _Call):
            self._notify(_fail, items.popleft().future, DiskFull("simulated"))
        elif all(isinstance(item, QueuedBatch) for item in items):
            items.append(None)  # what waits now is one transaction, and what comes later belongs to the next

    def join(self) -> None:
        """Finish the queue, in place of the thread's `join`."""
        while self._queue.items and not self._ended:
            self._step()
