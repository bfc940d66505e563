"""Damaged or foreign files: the operator gets one sentence, and no node starts with less than it stored."""

import errno
import random
import resource
import shutil
import sqlite3
from contextlib import closing
from pathlib import Path

import pytest

from jobguard_store.__main__ import end
from jobguard_store.errors import (
    DatabaseDamaged,
    DatabaseInUse,
    DatabaseNewer,
    DatabaseUnusable,
    StartupError,
)
from jobguard_store.machine.commands import Compact, DeleteRange, GrantLease, Put, Range
from jobguard_store.machine.results import HistoricRange
from jobguard_store.raft.messages import Entry, EntryKind, HardState
from jobguard_store.storage import open_sqlite
from jobguard_store.storage.database import Database, Identity, Loaded
from jobguard_store.storage.file_errors import DiskFull, explained
from jobguard_store.storage.write_batch import Batch
from tests.store.machine.digest import digest_of
from tests.store.storage.member import Member, sql


@pytest.fixture(scope="module")
def _written(tmp_path_factory: pytest.TempPathFactory) -> Path:
    path = tmp_path_factory.mktemp("written") / "node.sqlite"
    member = Member(path)
    member.database.write_identity(Identity(cluster_id=1, member_id=2, name="m1", initial_members=()))
    member.do(GrantLease(7, 60), Put(b"leased", b"v", lease=7))
    member.put(*(f"key{number % 20}" for number in range(100)))
    member.do(Put(b"big", random.Random(1).randbytes(20_000)), DeleteRange(b"key3"))
    member.flush()
    member.do(Compact(30))
    member.flush()
    member.sweep()
    member.put("late")  # what the next start finds in history alone
    member.flush()
    member.database.close()
    return path


@pytest.fixture
def written(_written: Path, path: Path) -> Path:
    """Return the file of a member that has run for a while and stopped."""
    shutil.copytree(_written.parent, path.parent)
    return path


def start(path: Path) -> Loaded:
    """Start as a node does, and also check the pages that a start leaves for later."""
    database = Database.open(path)
    try:
        loaded = database.load()
        with closing(database.inspection()) as inspection:
            inspection.walk()
        return loaded
    finally:
        database.close()


def refusal(path: Path, kind: type[StartupError] = DatabaseDamaged) -> str:
    """Return the sentence with which a start fails. It is one line with the file's name and what to do."""
    with pytest.raises(kind) as refused:
        start(path)
    sentence = str(refused.value)
    assert str(path) in sentence
    assert "\n" not in sentence
    if kind is DatabaseDamaged:
        assert "member replace" in sentence
    return sentence


# --- the file as a whole ------------------------------------------------------------------------------


def test_an_empty_file(path: Path) -> None:
    path.parent.mkdir(parents=True)
    path.touch()
    assert "it is empty" in refusal(path)


def test_a_failed_first_start_leaves_no_damaged_file(path: Path, monkeypatch: pytest.MonkeyPatch) -> None:
    """The disk was full. Once there is space, the next start is a first start again."""
    with monkeypatch.context() as full:
        full.setattr(open_sqlite, "upgrade", lambda tx: tx.exec_driver_sql("PRAGMA max_page_count = 1"))
        with pytest.raises(StartupError):
            Database.open(path)
    assert not path.exists()
    Database.open(path).close()


def test_a_file_that_is_no_database(path: Path) -> None:
    path.parent.mkdir(parents=True)
    path.write_bytes(b"name,age\n" * 1000)
    assert "not a SQLite database" in refusal(path)


def test_the_database_of_another_program_is_left_as_it_was(path: Path) -> None:
    path.parent.mkdir(parents=True)
    sql(path, "CREATE TABLE log (message TEXT)")
    before = path.read_bytes()
    assert "another program" in refusal(path)
    assert path.read_bytes() == before


@pytest.mark.parametrize("kept", [0.02, 0.3, 0.5, 0.9])
def test_a_truncated_file(written: Path, kept: float) -> None:
    content = written.read_bytes()
    written.write_bytes(content[: int(len(content) * kept)])
    refusal(written)


def test_a_wal_without_its_database(member: Member, tmp_path: Path) -> None:
    """SQLite would make a new file and delete the log, with every commit since the last checkpoint."""
    member.put("k")
    member.flush()
    copy = tmp_path / "copy.sqlite"
    shutil.copy(f"{member.path}-wal", f"{copy}-wal")
    assert "is gone" in refusal(copy)
    assert not copy.exists()


@pytest.mark.slow
@pytest.mark.covers("R21")
def test_garbage_in_any_page_is_noticed(written: Path) -> None:
    content = written.read_bytes()
    garbage = random.Random(7)
    for page in range(len(content) // 4096):
        written.write_bytes(content[: page * 4096] + garbage.randbytes(4096) + content[(page + 1) * 4096 :])
        refusal(written)


def test_a_damaged_long_value_is_noticed_at_the_start(written: Path) -> None:
    """Only history holds it, and a start does not check the pages of history."""
    sql(written, "UPDATE history SET value = substr(value, 2) WHERE key = CAST('big' AS BLOB)")
    with closing(Database.open(written)) as database, pytest.raises(DatabaseDamaged, match="of key b'big'"):
        database.load()


@pytest.mark.covers("R21")
@pytest.mark.slow
def test_a_flipped_bit_is_noticed_or_changes_nothing(written: Path) -> None:
    """Some bits do not matter, in free space or in history. None of them may change the node's state."""
    content = written.read_bytes()
    sound = start(written)
    choice = random.Random(8)
    for _ in range(150):
        flipped = bytearray(content)
        flipped[choice.randrange(len(content))] ^= 1 << choice.randrange(8)
        written.write_bytes(flipped)
        for name in ("-wal", "-shm"):
            Path(f"{written}{name}").unlink(missing_ok=True)
        try:
            found = start(written)
        except StartupError:
            continue
        assert digest_of(found.machine) == digest_of(sound.machine)
        for name in ("identity", "hard_state", "entries", "applied_index"):
            assert getattr(found, name) == getattr(sound, name)


# --- the write-ahead log --------------------------------------------------------------------------------


@pytest.fixture
def crashed(member: Member, tmp_path: Path) -> Path:
    """Return the files of a member that was killed. Five commits are only in its write-ahead log."""
    for term in range(1, 6):
        member.database.write(Batch(hard_state=HardState(term, 1), entries=[noop(term)]))
    copy = tmp_path / "crashed.sqlite"
    shutil.copy(member.path, copy)
    shutil.copy(f"{member.path}-wal", f"{copy}-wal")
    return copy


def noop(index: int) -> Entry:
    return Entry(index, index, EntryKind.NOOP, b"")


def commits(wal: Path) -> list[int]:
    """Return where the last frame of each commit begins. Frames with other salts are from an earlier log."""
    content = wal.read_bytes()
    frames = range(32, len(content), 24 + 4096)
    starts = [start for start in frames if content[start + 8 : start + 16] == content[16:24]]
    return [start for start in starts if content[start + 4 : start + 8] != bytes(4)]


def damage(wal: Path, offset: int) -> None:
    content = bytearray(wal.read_bytes())
    content[offset] ^= 0xFF
    wal.write_bytes(content)


def test_a_crash_loses_nothing_that_was_committed(crashed: Path) -> None:
    assert start(crashed).hard_state == HardState(5, 1)


def test_a_commit_that_the_crash_cut_off_is_dropped(crashed: Path) -> None:
    """Its fsync had not returned, so no client had an answer."""
    wal = Path(f"{crashed}-wal")
    wal.write_bytes(wal.read_bytes()[: commits(wal)[-1] + 1000])
    assert start(crashed).hard_state == HardState(4, 1)


def test_a_torn_last_commit_is_dropped(crashed: Path) -> None:
    wal = Path(f"{crashed}-wal")
    damage(wal, commits(wal)[-1] + 1000)
    assert start(crashed).hard_state == HardState(4, 1)


@pytest.mark.covers("R21")
@pytest.mark.parametrize("commit", [-2, -3, -5])
def test_a_damaged_frame_before_acknowledged_commits_is_noticed(crashed: Path, commit: int) -> None:
    """SQLite would ignore these commits without a word, and the node could vote again in an old term."""
    wal = Path(f"{crashed}-wal")
    damage(wal, commits(wal)[commit] + 1000)
    assert "commits behind" in refusal(crashed)
    assert "commits behind" in refusal(crashed), "the next start must find it, too"


def test_a_damaged_wal_header_is_noticed(crashed: Path) -> None:
    damage(Path(f"{crashed}-wal"), 17)
    assert "header" in refusal(crashed)


def checkpoint(member: Member) -> None:
    """Checkpoint as a node does, and write another commit after it."""
    member.database._checkpoint()
    member.put("acknowledged")
    member.flush()


def test_a_member_whose_wal_was_deleted_after_a_crash_runs_on_another_disk(
    member: Member, tmp_path: Path
) -> None:
    """It has forgotten what it acknowledged, so its peers must reject it. Its count of starts goes on."""
    checkpoint(member)
    copy = tmp_path / "crashed.sqlite"
    shutil.copy(member.path, copy)
    assert start(copy).disk != member.loaded.disk


def test_a_member_that_crashed_runs_on_the_same_disk(member: Member, tmp_path: Path) -> None:
    checkpoint(member)
    copy = tmp_path / "crashed.sqlite"
    shutil.copy(member.path, copy)
    shutil.copy(f"{member.path}-wal", f"{copy}-wal")
    assert start(copy).disk == member.loaded.disk
    assert not open_sqlite.has_wal(copy)
    assert start(copy).disk == member.loaded.disk


def test_a_start_that_fails_leaves_the_wal_of_a_crash(
    member: Member, tmp_path: Path, monkeypatch: pytest.MonkeyPatch
) -> None:
    """Otherwise the next start would not notice the damage."""
    checkpoint(member)
    copy = tmp_path / "crashed.sqlite"
    shutil.copy(member.path, copy)
    shutil.copy(f"{member.path}-wal", f"{copy}-wal")
    with monkeypatch.context() as full:
        full.setattr(open_sqlite, "upgrade", lambda tx: tx.exec_driver_sql("PRAGMA no_such_table('").all())
        with pytest.raises(StartupError):
            Database.open(copy)
    assert start(copy).disk == member.loaded.disk


def test_a_member_that_stops_with_its_disk_full_keeps_the_wal(
    member: Member, monkeypatch: pytest.MonkeyPatch
) -> None:
    """It cannot store that the file is complete without it."""
    checkpoint(member)
    disk = member.loaded.disk
    with monkeypatch.context() as full:

        def refuse(_database: Database, _life: int) -> None:
            raise DiskFull

        full.setattr(Database, "_note_running", refuse)
        member.database.close()
    assert open_sqlite.has_wal(member.path)
    member.database = Database.open(member.path)
    assert member.database.load().disk == disk


# --- rows that no batch can have written ----------------------------------------------------------------


@pytest.mark.covers("R22")
@pytest.mark.parametrize(
    ("statement", "reason"),
    [
        ('DELETE FROM log WHERE "index" = 40', "log entry 40 is missing"),
        ('DELETE FROM log WHERE "index" = 1', "log entry 1 is missing"),
        ('DELETE FROM log WHERE "index" > 90', "the log ends at 90"),
        ("DELETE FROM log", "the log ends at 0"),
        ("UPDATE log SET data = x'00' WHERE \"index\" = 5", "log entry 5 has a wrong checksum"),
        ('UPDATE log SET term = 2 WHERE "index" = 5', "log entry 5 has a wrong checksum"),
        ("UPDATE live SET value = x'00' WHERE key = x'626967'", "has a wrong checksum"),
        ("UPDATE live SET lease = 8 WHERE lease = 7", "has a wrong checksum"),
        ("DELETE FROM history WHERE key = x'6c617465'", "history lacks a revision between"),
        (
            "UPDATE history SET value = x'00' WHERE key = x'6c617465'",
            "of key b'late' has a wrong checksum",
        ),
        ("DELETE FROM leases", "lease 7 has keys but no row"),
        ("UPDATE leases SET ttl = 1", "lease 7 has a wrong checksum"),
        ("DELETE FROM meta", "meta has 0 rows"),
        ("UPDATE meta SET term = 9", "meta has a wrong checksum"),
        ("UPDATE meta SET voted_for = '3'", "meta has a wrong checksum"),
        ("DROP TABLE live", "no such table"),
        ("DELETE FROM alembic_version", "which schema"),
    ],
)
def test_rows_that_do_not_add_up(written: Path, statement: str, reason: str) -> None:
    sql(written, statement)
    assert reason in refusal(written)


def test_a_database_without_its_tables(written: Path) -> None:
    tables = ["log", "history", "versions", "live", "leases", "alarms", "meta", "lives", "alembic_version"]
    tables += ["auth", "users", "roles"]
    sql(written, *(f"DROP TABLE {table}" for table in tables))
    assert "tables are gone" in refusal(written)


def test_a_damaged_row_of_history_is_not_returned(written: Path) -> None:
    sql(written, "UPDATE history SET value = x'00' WHERE mod_revision = 50")
    member = Member(written)
    try:
        with pytest.raises(DatabaseDamaged, match="revision 50 of key"):
            member.database.changes(b"\0", b"\0", 40, 60)
    finally:
        member.database.close()


@pytest.mark.covers("R21")
@pytest.mark.parametrize("harm", ["UPDATE history SET value = x'00'", "DELETE FROM history"])
@pytest.mark.parametrize("range_end", [b"", b"l"])
def test_damaged_history_is_an_error_and_not_an_empty_answer(
    written: Path, harm: str, range_end: bytes
) -> None:
    """The index names a row that is damaged or missing. No read may then succeed, of one key or of many."""
    sql(written, "DROP TRIGGER versions_follow", f"{harm} WHERE mod_revision = 50")
    [(key,)] = sql(written, "SELECT key FROM versions WHERE mod_revision = 50")
    with closing(Database.open(written)) as database:
        database.load()
        with pytest.raises(DatabaseDamaged, match="has a wrong checksum"):
            database.range_at(HistoricRange(60, Range(key, range_end, revision=50), 50), ())


# --- newer, in use, unusable --------------------------------------------------------------------------------


def test_the_schema_of_a_newer_build(written: Path) -> None:
    sql(written, "UPDATE alembic_version SET version_num = '0042'")
    assert "schema 0042" in refusal(written, DatabaseNewer)


def test_a_command_of_a_newer_build_that_is_still_to_be_applied(member: Member) -> None:
    newer = Entry(1, 1, EntryKind.NORMAL, b"\x02something")
    member.database.write(Batch(hard_state=HardState(1, None), entries=[newer]))
    member.database.close()
    assert "log entry 1 holds an unknown command" in refusal(member.path, DatabaseNewer)
    member.database = Database.open(member.path)


def test_two_nodes_on_one_file(member: Member) -> None:
    assert "in use" in refusal(member.path, DatabaseInUse)
    member.put("k")
    member.flush()  # and the first one does not care


def test_a_refused_start_leaves_the_file_free_for_the_next(written: Path) -> None:
    [(schema,)] = sql(written, "SELECT version_num FROM alembic_version")
    sql(written, "UPDATE alembic_version SET version_num = '0042'")
    refusal(written, DatabaseNewer)
    sql(written, f"UPDATE alembic_version SET version_num = '{schema}'")
    assert start(written).applied_index == 106


def test_a_folder_where_the_file_should_be(path: Path) -> None:
    path.mkdir(parents=True)
    refusal(path, DatabaseUnusable)


def test_a_folder_of_another_user(path: Path) -> None:
    """Raised by hand, because the tests may run as root, who may write everywhere."""
    with (
        pytest.raises(DatabaseUnusable, match=r"^/var/lib/jobguard is not writable .* change its owner$"),
        explained(path),
    ):
        raise PermissionError(errno.EACCES, "Permission denied", "/var/lib/jobguard")


@pytest.mark.covers("R25")
def test_no_space_for_what_sqlite_keeps_beside_the_file(written: Path) -> None:
    """A clean stop deletes SQLite's -shm file of 32 KiB. A disk without space for it gives another error."""
    _, hard = limits = resource.getrlimit(resource.RLIMIT_FSIZE)
    resource.setrlimit(resource.RLIMIT_FSIZE, (16 << 10, hard))
    try:
        sentence = refusal(written, DatabaseUnusable)
    finally:
        resource.setrlimit(resource.RLIMIT_FSIZE, limits)
    assert "has no space left on its disk" in sentence
    start(written)


def test_an_error_of_the_disk_is_not_called_internal(
    monkeypatch: pytest.MonkeyPatch, caplog: pytest.LogCaptureFixture
) -> None:
    monkeypatch.setattr("os._exit", lambda _: None)
    monkeypatch.setattr("logging.shutdown", lambda: None)
    of_sqlite = sqlite3.OperationalError("disk I/O error")
    of_sqlite.sqlite_errorcode = sqlite3.SQLITE_IOERR_FSYNC
    for error in (of_sqlite, OSError(errno.EIO, "Input/output error"), OSError(errno.EBADF, "Bad file")):
        end(error)
    assert ["the disk is failing" in message for message in caplog.messages] == [True, True, False]
