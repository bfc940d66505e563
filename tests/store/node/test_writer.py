"""The writer keeps the order, writes waiting batches together, and waits while the disk is full."""

import asyncio
import threading
from collections.abc import Callable

import pytest

from jobguard_store.node import journal
from jobguard_store.node.journal import QueuedBatch, Writer
from jobguard_store.raft.messages import Entry, EntryId, EntryKind
from jobguard_store.storage.file_errors import DiskFull, Locked
from jobguard_store.storage.write_batch import Batch
from tests.harness.members import eventually, soon
from tests.harness.patience import ANSWER_S


class Disk:
    """In place of the file. Each write waits until the test lets it through or fails it."""

    def __init__(self) -> None:
        self.batches: list[list[int]] = []
        self.gate = threading.Semaphore(0)
        self.failures: list[BaseException] = []
        self.begun = 0
        self.tries = 0

    def write(self, batch: Batch) -> None:
        self.begun += 1
        self.gate.acquire()
        self.tries += 1
        if self.failures:
            raise self.failures.pop(0)
        self.batches.append([entry.index for entry in batch.entries])


class Desk:
    """A writer, and what it has reported."""

    def __init__(self, write: Callable[[Batch], None]) -> None:
        self.durable: list[list[int]] = []
        self.full: list[bool] = []
        self.failed: list[BaseException] = []
        self.writer = Writer()
        self.writer.begin(
            write, on_durable=self._durable, on_full=self.full.append, on_failed=self.failed.append
        )

    def _durable(self, queued: list[QueuedBatch]) -> None:
        self.durable.append([item.last.index if item.last else 0 for item in queued])

    def put(self, index: int) -> None:
        batch = Batch()
        batch.append([Entry(index, 1, EntryKind.NORMAL, b"")])
        self.writer.put(QueuedBatch(batch, None, EntryId(1, index), ()))


async def test_batches_that_gather_during_a_commit_are_the_next_one() -> None:
    disk = Disk()
    desk = Desk(disk.write)
    desk.put(1)
    disk.gate.release()
    await eventually(lambda: desk.durable == [[1]])
    desk.put(2)
    await eventually(lambda: disk.begun == 2)
    for index in (3, 4, 5):
        desk.put(index)
    desk.writer.put(
        QueuedBatch(Batch(), None, None, ())
    )  # an acknowledgement that waits, and nothing to write
    disk.gate.release(2)
    await eventually(lambda: len(desk.durable) == 3)
    assert disk.batches == [[1], [2], [3, 4, 5]]
    assert desk.durable == [[1], [2], [3, 4, 5, 0]]
    await soon(desk.writer.stop())


async def test_other_work_waits_for_earlier_batches() -> None:
    disk = Disk()
    desk = Desk(disk.write)
    order: list[str] = []
    desk.put(1)
    work = asyncio.ensure_future(desk.writer.call(lambda: order.append("call") or len(disk.batches)))
    await asyncio.sleep(0)
    desk.put(2)
    disk.gate.release(2)
    assert await soon(work) == 1
    await eventually(lambda: desk.durable == [[1], [2]])
    await soon(desk.writer.stop())


async def test_other_work_on_a_full_disk_raises_to_its_caller() -> None:
    disk = Disk()
    desk = Desk(disk.write)
    disk.gate.release()
    with pytest.raises(DiskFull):
        await soon(desk.writer.call(raising(DiskFull())))
    desk.put(1)
    await eventually(lambda: desk.durable == [[1]])
    assert desk.failed == []
    await soon(desk.writer.stop())


@pytest.mark.covers("S7")
async def test_another_error_of_other_work_ends_the_node_before_the_next_batch() -> None:
    """A compaction's commit has failed, so what is on the disk is unknown. No batch may follow."""
    disk = Disk()
    desk = Desk(disk.write)
    disk.gate.release()
    work = asyncio.ensure_future(desk.writer.call(raising(OSError("fsync failed"))))
    await asyncio.sleep(0)
    desk.put(1)
    with pytest.raises(OSError, match="fsync failed"):
        await soon(work)
    await eventually(lambda: desk.failed)
    await soon(desk.writer.stop())
    assert (disk.batches, desk.durable) == ([], [])


async def test_an_error_before_the_first_batch_raises_to_the_caller() -> None:
    """For example, the file cannot be opened."""
    writer = Writer()
    with pytest.raises(OSError, match="not there"):
        await soon(writer.call(raising(OSError("not there"))))
    await soon(writer.stop())


def raising(error: Exception) -> Callable[[], None]:
    def work() -> None:
        raise error

    return work


async def test_a_full_disk_keeps_the_batch_and_tries_again(monkeypatch: pytest.MonkeyPatch) -> None:
    monkeypatch.setattr(journal, "DISK_FULL_RETRY_S", 0.01)
    disk = Disk()
    disk.failures = [DiskFull(), DiskFull()]
    desk = Desk(disk.write)
    desk.put(1)
    disk.gate.release(2)
    await eventually(lambda: desk.full == [True])
    assert desk.durable == []
    disk.gate.release()
    await eventually(lambda: desk.durable == [[1]])
    assert (desk.full, disk.tries, desk.failed) == ([True, False], 3, [])
    await soon(desk.writer.stop())


async def test_while_another_program_writes_to_the_file_the_batch_waits(
    caplog: pytest.LogCaptureFixture,
) -> None:
    """A file that another program had locked once ended the node after a second."""

    refusals = [Locked("is locked")] * 2

    def other_work() -> str:
        if refusals:
            raise refusals.pop()
        return "done"

    disk = Disk()
    disk.failures = [Locked("is locked")] * 3
    desk = Desk(disk.write)
    desk.put(1)
    work = asyncio.ensure_future(desk.writer.call(other_work))
    disk.gate.release(3)
    await eventually(lambda: disk.begun == 4)
    assert (desk.durable, desk.full, desk.failed) == ([], [], [])
    disk.gate.release()
    await eventually(lambda: desk.durable == [[1]])
    assert await soon(work) == "done"
    assert [record.levelname for record in caplog.records] == ["ERROR", "WARNING"] * 2
    await soon(desk.writer.stop())


async def test_a_stopping_node_does_not_wait_for_another_program() -> None:
    disk = Disk()
    disk.failures = [Locked("is locked")]
    desk = Desk(disk.write)
    desk.put(1)
    await eventually(lambda: disk.begun == 1)
    stopping = asyncio.ensure_future(desk.writer.stop())
    await asyncio.sleep(0)  # it has reported that before the next try
    disk.gate.release()
    await soon(stopping)
    assert (desk.durable, desk.failed) == ([], [])


async def test_a_stopping_node_does_not_wait_for_space() -> None:
    disk = Disk()
    disk.failures = [DiskFull()] * 10
    desk = Desk(disk.write)
    desk.put(1)
    disk.gate.release(10)
    await eventually(lambda: desk.full == [True])
    await soon(desk.writer.stop())
    assert desk.durable == []


@pytest.mark.covers("R25")
async def test_nothing_follows_a_batch_that_a_stopping_node_gave_up(monkeypatch: pytest.MonkeyPatch) -> None:
    """A later batch may find space again, and bring the applied index without the missing rows."""
    monkeypatch.setattr(journal, "DISK_FULL_RETRY_S", ANSWER_S)
    disk = Disk()
    disk.failures = [DiskFull()]
    desk = Desk(disk.write)
    disk.gate.release(10)
    desk.put(1)
    await eventually(lambda: desk.full == [True])
    work = asyncio.ensure_future(desk.writer.call(lambda: disk.batches.append([])))
    await asyncio.sleep(0)
    desk.put(2)
    desk.writer.put(
        QueuedBatch(Batch(), None, None, ())
    )  # an acknowledgement that waits, and nothing to write
    await soon(desk.writer.stop())
    assert (disk.batches, desk.durable, desk.failed) == ([], [], [])
    with pytest.raises(DiskFull):
        await soon(work)


@pytest.mark.covers("R24")
async def test_after_another_error_nothing_is_written() -> None:
    disk = Disk()
    disk.failures = [OSError("the disk said no")]
    desk = Desk(disk.write)
    desk.put(1)
    desk.put(2)
    disk.gate.release(3)
    await eventually(lambda: desk.failed)
    desk.put(3)
    await soon(desk.writer.stop())
    assert (disk.batches, desk.durable) == ([], [])
