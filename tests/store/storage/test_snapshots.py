"""A snapshot from one member replaces another member's state, whenever that one crashes."""

import asyncio
import shutil
import sqlite3
import subprocess
import sys
import threading
from collections.abc import Iterator
from contextlib import closing
from pathlib import Path

import pytest
from hypothesis import given, settings
from hypothesis import strategies as st

from jobguard_store.machine.commands import (
    AlarmKind,
    Command,
    Compact,
    DeleteRange,
    GrantLease,
    Put,
    RaiseAlarm,
    Range,
)
from jobguard_store.machine.results import HistoricRange
from jobguard_store.raft.configuration import Configuration
from jobguard_store.raft.messages import HardState, Snapshot
from jobguard_store.snapshots.to_peers import cut_state
from jobguard_store.storage import meta
from jobguard_store.storage.database import Database, Identity
from jobguard_store.storage.file_errors import DiskFull
from jobguard_store.storage.meta import Life
from jobguard_store.storage.snapshot import Cut, Unfit, stage
from jobguard_store.storage.tables import driver
from jobguard_store.storage.write_batch import Batch
from tests.harness.patience import in_time
from tests.store.machine.commands import histories
from tests.store.machine.digest import digest_of
from tests.store.storage.member import TERM, Member, member_on_a_new_file, sql
from tests.store.storage.transfers import FOUNDERS, cut, name_of, transfer


@pytest.fixture
def other(tmp_path: Path) -> Iterator[Member]:
    """Return a member that lags behind."""
    member = Member(tmp_path / "m2.jobguard" / "node.sqlite")
    member.database.write_identity(Identity(7, 2, "m2", ()))
    member.database.remember(1, Life(disk=5, boot=1, nonce=8))
    member.put("old", "older")
    member.flush()
    yield member
    member.database.close()


def test_a_snapshot_made_between_the_parts_of_a_command_has_none_of_them(
    member: Member, other: Member
) -> None:
    member.put("a", "b")
    member.flush()
    before = digest_of(member.machine)
    member.do(DeleteRange(b"a", b"c"))
    member.database.write(Batch(entries=member.batch.entries, events=member.batch.events[:1]))
    assert digest_of(transfer(member, other).machine) == before


def test_a_snapshot_includes_the_alarms(member: Member, other: Member) -> None:
    member.do(RaiseAlarm(2, AlarmKind.NOSPACE), RaiseAlarm(3, AlarmKind.CORRUPT, by_hand=True))
    member.flush()
    staged = transfer(member, other)
    assert staged.machine.alarms == member.machine.alarms
    other.database.adopt(staged, HardState(9, 2))
    other.restart()
    assert digest_of(other.machine) == digest_of(member.machine)


def test_the_receiver_gets_the_state_and_keeps_its_identity(member: Member, other: Member) -> None:
    member.do(GrantLease(5, 60), Put(b"leased", b"x", 5))
    member.put("a", "b", "a")
    member.do(Compact(3))
    member.flush()
    disk, boot = other.loaded.disk, other.loaded.boot
    staged = transfer(member, other)
    assert digest_of(staged.machine) == digest_of(member.machine)
    other.database.adopt(staged, HardState(9, 2))
    member.index_all()
    assert other.database.hash_kv(5) == member.database.hash_kv(5)

    other.restart()
    loaded = other.loaded
    assert digest_of(other.machine) == digest_of(member.machine)
    assert (loaded.identity, loaded.disk, loaded.boot) == (Identity(7, 2, "m2", ()), disk, boot + 1)
    assert (loaded.hard_state, loaded.lives) == (HardState(9, 2), {1: Life(5, 1, 8)})
    assert (loaded.base, loaded.configuration) == (staged.name.last, FOUNDERS)
    assert (loaded.entries, loaded.applied_index) == ([], staged.name.last.index)
    assert sorted(each.name for each in other.path.parent.iterdir()) == [
        "node.1.sqlite",
        "node.1.sqlite-shm",
        "node.1.sqlite-wal",
        "node.sqlite.lock",
    ]
    other.put("later")
    other.flush()
    other.restart()
    assert other.machine.revision == member.machine.revision + 1


def test_a_wal_deleted_after_a_snapshot_was_installed_is_noticed(
    member: Member, other: Member, tmp_path: Path
) -> None:
    member.put("a", "b", "c")
    member.flush()
    other.database.adopt(transfer(member, other), HardState(9, 2))
    crashed = tmp_path / "crashed.sqlite"
    shutil.copy(other.path.with_name("node.1.sqlite"), crashed)
    with closing(Database.open(crashed)) as found:
        assert found.load().disk != other.loaded.disk


@pytest.mark.slow
@pytest.mark.covers("S2")
@settings(max_examples=25, deadline=None)
@given(histories, st.data())
def test_every_state_can_be_sent(history: list[Command], data: st.DataObject) -> None:
    with member_on_a_new_file() as member, member_on_a_new_file() as other:
        for command in history:
            member.do(command)
            match data.draw(st.integers(0, 4), label="flush, index, sweep or go on"):
                case 0:
                    member.flush()
                case 1:
                    member.flush()
                    member.database.index()
                case 2:
                    member.flush()
                    member.sweep()
        member.flush()
        other.database.adopt(transfer(member, other), HardState(TERM))
        other.restart()
        assert digest_of(other.machine) == digest_of(member.machine)
        member.index_all()
        revision = member.machine.revision
        if revision >= member.machine.compact_revision:
            assert other.database.hash_kv(revision) == member.database.hash_kv(revision)


def test_a_snapshot_has_nothing_of_its_senders_identity(member: Member, tmp_path: Path) -> None:
    member.database.write_identity(Identity(7, 1, "the sender's own name", ()))
    member.database.remember(2, Life(disk=5, boot=1, nonce=8))
    member.put("k")
    member.flush()
    name = cut(member, tmp_path / "cut.sqlite")
    assert b"sender" not in (tmp_path / "cut.sqlite").read_bytes()
    assert sql(tmp_path / "cut.sqlite", "SELECT count(*) FROM log") == [(0,)]
    assert sql(tmp_path / "cut.sqlite", "SELECT count(*) FROM lives") == [(0,)]
    own = "SELECT term, voted_for, boot, disk FROM meta"
    assert sql(tmp_path / "cut.sqlite", own) == [(0, None, 0, None)]
    assert digest_of(stage(tmp_path / "cut.sqlite", name).machine) == digest_of(member.machine)


def test_a_snapshot_shows_one_moment_while_writes_go_on(member: Member, tmp_path: Path) -> None:
    member.put(*(f"k{number}" for number in range(300)))
    member.flush()
    then = digest_of(member.machine)
    begun = member.database.cut(member.database.leaving_path)
    member.put("later")
    member.flush()
    begun.copy(name_of(begun.applied_index))
    begun.close()
    assert begun.applied_index == 300
    assert digest_of(stage(member.database.leaving_path, name_of(300)).machine) == then


def test_a_cut_can_be_interrupted(member: Member) -> None:
    member.put("k")
    member.flush()
    begun = member.database.cut(member.database.leaving_path)
    begun.interrupt()
    begun.close()
    member.put("later")
    member.flush()


def test_a_cut_ends_soon_though_an_interrupt_comes_between_two_statements(
    member: Member, monkeypatch: pytest.MonkeyPatch
) -> None:
    """SQLite ignores such an interrupt, and a stop once waited for the rest of the copy."""
    member.put("k")
    member.flush()
    copying, interrupted, real = threading.Event(), threading.Event(), Cut.interrupt
    whole: list[Snapshot] = []

    def copy(self: Cut, name: Snapshot) -> None:
        copying.set()
        in_time(interrupted.wait(10))
        numbers = "WITH RECURSIVE n(i) AS (SELECT 1 UNION ALL SELECT i + 1 FROM n WHERE i < 50000000)"
        driver(self._source).execute(f"{numbers} SELECT count(*) FROM n").fetchall()
        whole.append(name)

    def interrupt(self: Cut) -> None:
        real(self)
        interrupted.set()

    async def stopped() -> None:
        cutting = asyncio.create_task(cut_state(member.database, member.database.leaving_path, name_of))
        await asyncio.to_thread(copying.wait, 10)
        cutting.cancel()
        await asyncio.wait((cutting,))
        assert cutting.cancelled()

    monkeypatch.setattr(Cut, "copy", copy)
    monkeypatch.setattr(Cut, "interrupt", interrupt)
    asyncio.run(stopped())
    assert not whole


@pytest.mark.slow
def test_readers_go_on_while_a_snapshot_is_installed(member: Member, other: Member) -> None:
    """A reader of the old generation finishes there, and the next one reads the new generation."""
    member.put("old", "older", "a")
    member.flush()
    asked = HistoricRange(2, Range(b"old"), 2)
    staged = transfer(member, other)
    with other.database._reading() as tx:
        other.database.adopt(staged, None)
        assert tx.exec_driver_sql("SELECT count(*) FROM history").scalar() == 2
    assert [kv.key for kv in other.database.range_at(asked).kvs] == [b"old"]
    stop = threading.Event()
    errors: list[BaseException] = []

    def read() -> None:
        while not stop.is_set():
            try:
                assert [kv.key for kv in other.database.range_at(asked).kvs] == [b"old"]
            except BaseException as error:  # noqa: BLE001 - it fails the test, in the other thread
                errors.append(error)
                return

    threads = [threading.Thread(target=read) for _ in range(3)]
    for thread in threads:
        thread.start()
    for number in range(10):
        member.put(f"k{number}")
        member.flush()
        other.database.adopt(transfer(member, other), None)
    stop.set()
    for thread in threads:
        thread.join(10)
    assert errors == []
    assert not list(other.path.parent.glob("node.[0-9].sqlite*")), "only the eleventh generation is there"


@pytest.mark.parametrize(
    ("harm", "said"),
    [
        ("UPDATE live SET value = x'00'", "has a wrong checksum"),
        ("UPDATE history SET value = x'00'", "has a wrong checksum"),
        ("UPDATE meta SET revision = revision + 1", "meta has a wrong checksum"),
        ("INSERT INTO log VALUES (1, 1, 0, x'', 0)", "its table log is not empty"),
        ("UPDATE alembic_version SET version_num = '9999'", "schema 9999"),
        ("DROP TABLE live", "no such table: live"),
    ],
)
def test_a_damaged_snapshot_is_rejected(member: Member, other: Member, harm: str, said: str) -> None:
    member.put("a", "b")
    member.flush()
    member.index_all()
    name = cut(member, other.database.arriving_path)
    sql(other.database.arriving_path, harm)
    with pytest.raises(Unfit, match=said):
        stage(other.database.arriving_path, name)


def test_garbage_and_other_snapshots_are_rejected(member: Member, other: Member) -> None:
    member.put("a", "b")
    member.flush()
    arriving = other.database.arriving_path
    name = cut(member, arriving)
    with pytest.raises(Unfit, match="not the snapshot that was announced"):
        stage(arriving, name_of(name.last.index + 1))
    with pytest.raises(Unfit, match="not the snapshot that was announced"):
        stage(arriving, Snapshot(name.last, Configuration.of((1, 2))))
    whole = arriving.read_bytes()
    for garbage in (b"", b"x" * 5000, whole[: len(whole) // 2]):
        arriving.write_bytes(garbage)
        with pytest.raises(Unfit):
            stage(arriving, name)


ADOPT = """
import itertools, os, shutil, signal, sys
from pathlib import Path
from jobguard_store.raft.configuration import Configuration
from jobguard_store.raft.messages import EntryId, HardState, Snapshot
from jobguard_store.storage import open_sqlite, snapshot
from jobguard_store.storage.database import Database

# Copies of `folder` in `crashed`, each after a crash one step later than the one before; the last after
# none. A step is a line of one of these functions.
folder, arrived, crashed = map(Path, sys.argv[1:4])
name = Snapshot(EntryId(3, int(sys.argv[4])), Configuration.of((1, 2, 3)))
functions = Database.adopt, Database._use, snapshot.add_node_rows, open_sqlite.remove
watched = {function.__code__ for function in functions}

def adopt(path, fatal):
    database = Database.open(path)
    database.load()
    shutil.copy(arrived, database.arriving_path)
    staged = snapshot.stage(database.arriving_path, name)
    steps = itertools.count(1)

    def step(frame, event, argument):
        if frame.f_code not in watched:
            return None
        if event == "line" and next(steps) == fatal:
            os.kill(os.getpid(), signal.SIGKILL)
        return step

    sys.settrace(step)
    database.adopt(staged, HardState(9, 2))
    os._exit(0)

for fatal in itertools.count(1):
    shutil.copytree(folder, crashed / f"{fatal:03}")
    child = os.fork() or adopt(crashed / f"{fatal:03}" / "node.sqlite", fatal)
    if os.waitpid(child, 0)[1] != signal.SIGKILL:
        break
"""


@pytest.mark.covers("R13")
@pytest.mark.release
def test_a_crash_at_any_step_leaves_the_old_state_or_the_new(
    member: Member, other: Member, tmp_path: Path
) -> None:
    member.put(*(f"k{number}" for number in range(50)))
    member.flush()
    arrived = tmp_path / "cut.sqlite"
    name = cut(member, arrived)
    before, after = digest_of(other.machine), digest_of(member.machine)
    other.database.close()
    crashed = tmp_path / "crashed"
    told = [str(each) for each in (other.path.parent, arrived, crashed, name.last.index)]
    subprocess.run([sys.executable, "-c", ADOPT, *told], timeout=280, check=True)

    outcomes = []
    for folder in sorted(crashed.iterdir()):
        found = Member(folder / "node.sqlite")
        loaded = found.loaded
        outcomes.append(digest_of(found.machine))
        assert (loaded.identity, loaded.lives) == (Identity(7, 2, "m2", ()), {1: Life(5, 1, 8)})
        assert loaded.disk == other.loaded.disk
        if outcomes[-1] == after:
            assert (loaded.hard_state, loaded.base, loaded.applied_index) == (HardState(9, 2), name.last, 50)
        else:
            assert (outcomes[-1], loaded.hard_state.term, loaded.applied_index) == (before, TERM, 2)
        names = {each.name.removesuffix("-wal").removesuffix("-shm") for each in folder.iterdir()}
        assert len(names) == 2, "one generation and the lock"
        found.put("goes on")
        found.flush()
        found.database.close()
    assert len(outcomes) > 20
    assert outcomes == sorted(outcomes, key=lambda outcome: outcome == after), "once new it stays"
    assert (outcomes[0], outcomes[-1]) == (before, after)


def test_a_full_disk_while_a_snapshot_is_made_or_installed(
    member: Member, other: Member, monkeypatch: pytest.MonkeyPatch
) -> None:
    member.put("a", "b", "c")
    member.flush()
    staged = transfer(member, other)

    def full(*_: object) -> None:
        error = sqlite3.OperationalError("database or disk is full")
        error.sqlite_errorcode = sqlite3.SQLITE_FULL
        raise error

    with monkeypatch.context() as patched:
        patched.setattr(meta, "remember_life", full)
        with pytest.raises(DiskFull):
            other.database.adopt(staged, None)
    with monkeypatch.context() as patched:
        patched.setattr(meta, "create", full)
        with pytest.raises(DiskFull):
            cut(member, member.path.with_name("cut.sqlite"))
    still_open = {each.resolve() for each in Path("/proc/self/fd").iterdir()}
    assert member.database.leaving_path.resolve() not in still_open
    before = digest_of(other.machine)
    other.database.adopt(staged, None)
    other.restart()
    assert digest_of(other.machine) == digest_of(member.machine) != before
