"""A node says that its disk hangs, and tells that apart from a disk that is too slow."""

import asyncio
import threading
from functools import partial
from itertools import count
from pathlib import Path

import pytest

from jobguard_store.api.cluster import node_report
from jobguard_store.api.health import PROBES, health
from jobguard_store.api.metrics import metrics
from jobguard_store.counters import clock
from jobguard_store.errors import DiskHangs
from jobguard_store.node import hanging_disk
from jobguard_store.node.hanging_disk import DiskWatch, slow_fsync_s
from jobguard_store.node.journal import Writer
from jobguard_store.node.node import Node
from jobguard_store.storage.database import Database
from jobguard_store.storage.write_batch import Batch
from tests.harness.members import eventually, members, put, soon
from tests.harness.patience import ANSWER_S


def test_one_write_of_ten_seconds_is_a_hang_and_is_logged_once(caplog: pytest.LogCaptureFixture) -> None:
    watch = DiskWatch(tick_s=1.0)
    write = object()
    for second in range(61):
        watch.tick(write)
        assert watch.hangs == (second >= 10)
    watch.tick(object())
    assert not watch.hangs
    assert caplog.messages == [
        "the disk hangs: a write has not ended after 10 s",
        "the disk works again, after a write that took 60 s",
    ]


def test_a_disk_that_is_idle_or_always_busy_with_slow_writes_does_not_hang() -> None:
    watch = DiskWatch(tick_s=1.0)
    for write in (None, None, object(), object(), object()):
        for _ in range(9):
            watch.tick(write)
            assert not watch.hangs


async def test_each_piece_of_work_between_batches_is_watched_as_a_write_of_its_own() -> None:
    writer = Writer()
    try:
        first, second = [await writer.call(lambda: writer.current_write) for _ in range(2)]
    finally:
        await writer.stop()
    assert None not in (first, second)
    assert first is not second
    assert writer.current_write is None


async def test_a_node_whose_disk_hangs_is_unhealthy_but_alive(
    tmp_path: Path, monkeypatch: pytest.MonkeyPatch
) -> None:
    disk_works = threading.Event()
    write = Database.write

    def write_when_it_works(database: Database, batch: Batch) -> None:
        disk_works.wait(ANSWER_S)
        write(database, batch)

    monkeypatch.setattr(Database, "write", write_when_it_works)
    disk_works.set()
    async with members(tmp_path, 1) as alone:
        node = alone[0]
        await alone.settled()
        disk_works.clear()
        waiting = asyncio.ensure_future(put(node, "a", "1"))
        with monkeypatch.context() as patch:
            patch.setattr(hanging_disk, "HANGS_AFTER_S", 0.0)
            await eventually(lambda: node_report(node).disk_hangs, "the report")
            patch.setattr(Node, "authentication_is_on", True)
            with pytest.raises(DiskHangs):
                await soon(node.authenticate("app", "secret"))
        assert node.status().errors == ("its disk hangs",)
        assert b"\njobguard_disk_hangs 1\n" in (await metrics(node, b""))[2]
        status, _, body = await health(node, b"")
        assert (status, b"DISK HANGS" in body) == (503, True)
        assert (await PROBES["/livez"](node, b""))[0] == 200
        assert (await health(node, b"serializable=true"))[0] == 200

        disk_works.set()
        await waiting
        await eventually(lambda: not node.disk_hangs, "the end of the hang")
        assert (await health(node, b""))[0] == 200


@pytest.mark.parametrize(
    ("durations_s", "idle_s", "expected"),
    [
        ((1.5, 2.0, 1.5), 0, 1.5),
        ((1.5, 1.5), 0, 0),
        ((0.8, 0.8, 0.8), 0, 0),
        pytest.param((0.01, 30.0, 0.01), 0, 0, id="the process was paused"),
        pytest.param((1.5, 1.5, 1.5), 61, 0, id="long ago"),
    ],
)
def test_a_disk_is_too_slow_if_each_of_its_latest_fsyncs_took_a_second(
    durations_s: tuple[float, ...], idle_s: float, expected: float
) -> None:
    latest = [(100 - seconds, 100) for seconds in durations_s]
    assert slow_fsync_s(latest, 100 + idle_s) == expected


async def test_a_node_reports_its_slow_fsyncs(tmp_path: Path, monkeypatch: pytest.MonkeyPatch) -> None:
    async with members(tmp_path, 1) as alone:
        monkeypatch.setattr("jobguard_store.storage.database.clock", partial(next, count(clock(), 1.5)))
        for _ in range(3):
            await put(alone[0], "a", "1")
        assert node_report(alone[0]).slow_fsync_s == 1.5
