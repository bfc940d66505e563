"""Open a node's SQLite file: lock it, make sure that it is ours, set up connections, and migrate its schema.

Invariant: a file that another program or a newer build has written is never changed.
"""

import fcntl
import os
import re
import sqlite3
import struct
from collections.abc import Callable
from contextlib import closing, suppress
from importlib.resources import files
from pathlib import Path
from typing import IO, Any
from urllib.parse import quote

from sqlalchemy import Connection, Engine, QueuePool, StaticPool, create_engine, event

from jobguard_store.errors import DatabaseInUse
from jobguard_store.storage.file_errors import Damage, Newer, Unusable, explained
from jobguard_store.storage.tables import driver

# These bytes spell "jobg". Every node's file has had them in its header since the first migration.
APPLICATION_ID = 0x6A6F6267
# Every SQLite database begins with these bytes.
SQLITE = b"SQLite format 3\0"
# A database's header has these bytes, and at the offsets 60 and 68 its user version and application id.
_DATABASE_HEADER = struct.Struct(">16s44xI4xI")
READERS_MAX = 4
# The WAL grows while a snapshot is made. When it starts over, it is cut back to so many bytes.
WAL_KEPT = 16 << 20
# The driver keeps so many statements, because `tables.insert_rows` has one per table and number of rows.
_PREPARED = 512


def lock(path: Path) -> IO[bytes]:
    """Lock a node's file until the process ends or closes the returned lock file. Raises DatabaseInUse.

    Two nodes on one file would both write to it, and both vote in its name.
    """
    path.parent.mkdir(mode=0o700, parents=True, exist_ok=True)
    # The lock is on a separate file, because SQLite's own locks last only for a transaction, and disappear
    # when we close any descriptor of the database.
    held = open(f"{path}.lock", "ab")  # noqa: SIM115 — held for as long as the process has the node
    try:
        fcntl.flock(held, fcntl.LOCK_EX | fcntl.LOCK_NB)
    except BlockingIOError:
        held.close()
        raise DatabaseInUse(f"{path} is in use by another process: stop the node that runs on it") from None
    return held


def refuse_other_files(path: Path) -> None:
    """Raise Damage if the file is empty or no SQLite database, or if only its write-ahead log is left."""
    if not path.exists():
        # SQLite would delete a lone WAL, and with it every commit since the last checkpoint.
        if has_wal(path):
            raise Damage(f"it is gone, but {path.name}-wal is there")
        return
    if path.stat().st_size == 0:
        # SQLite would take an empty file for a new database.
        raise Damage("it is empty")
    with open(path, "rb") as head:
        if head.read(len(SQLITE)) != SQLITE:
            raise Damage("it is not a SQLite database")


def has_wal(path: Path) -> bool:
    """Return whether a write-ahead log exists. Ask before opening the database, because that creates one."""
    wal = Path(f"{path}-wal")
    return wal.exists() and wal.stat().st_size > 0


def noted_start(path: Path) -> int:
    """Return the `user_version` in the header of a node's database, or 0 if the file is something else."""
    with open(path, "rb") as file:
        header = file.read(_DATABASE_HEADER.size).ljust(_DATABASE_HEADER.size, b"\0")
    magic, user_version, application_id = _DATABASE_HEADER.unpack(header)
    return int(user_version) if (magic, application_id) == (SQLITE, APPLICATION_ID) else 0


def holds_no_data(file: Path) -> bool:
    """Whether this is one of the files that a clean stop leaves beside the database."""
    return file.name.endswith("-shm") or (file.name.endswith("-wal") and not file.stat().st_size)


def owner_only(path: str, flags: int) -> int:
    """Open a file that only this user may read, as the `opener` of `open`. A backup contains all keys."""
    return os.open(path, flags, mode=0o600)


def sync(path: Path) -> None:
    """Make the content of the file durable, even if another process has written it."""
    with open(path, "rb") as written:
        os.fsync(written.fileno())


def sync_folder(path: Path) -> None:
    """Make the name of a new file durable. Otherwise the file may be gone after a power cut."""
    folder = os.open(path.parent, os.O_RDONLY | os.O_DIRECTORY)
    try:
        os.fsync(folder)
    finally:
        os.close(folder)


# --- generations ------------------------------------------------------------------------------------
# A snapshot from a peer replaces a node's whole file. It gets a new name, as the next generation. If it were
# renamed over the old file, it would inherit the old write-ahead log.


def generation(path: Path, number: int) -> Path:
    """Return the path of a node's file after it was replaced `number` times: node.sqlite, node.1.sqlite, …"""
    return path.with_suffix(f".{number}{path.suffix}") if number else path


def newest_generation(path: Path) -> int:
    """Return how often a peer's snapshot has replaced the node's file, for example 2 for node.2.sqlite."""
    name = re.compile(rf"{re.escape(path.stem)}\.(\d+){re.escape(path.suffix)}")
    matches = (name.fullmatch(file.name) for file in path.parent.iterdir())
    return max((int(match[1]) for match in matches if match), default=0)


def arriving(path: Path) -> Path:
    """Return where a snapshot from a peer is stored until it is checked."""
    return path.with_suffix(f".arriving{path.suffix}")


def leaving(path: Path) -> Path:
    """Return where a snapshot for a peer is stored until it is sent."""
    return path.with_suffix(f".leaving{path.suffix}")


def backing_up(path: Path) -> Path:
    """Return where a snapshot for a backup is stored until it is sent."""
    return path.with_suffix(f".backup{path.suffix}")


def remove(path: Path) -> None:
    for suffix in ("", "-journal", "-wal", "-shm"):
        Path(f"{path}{suffix}").unlink(missing_ok=True)


def move(path: Path, folder: Path) -> None:
    """Move a node's closed file into `folder`. Raises DatabaseInUse."""
    with lock(path):
        folder.mkdir(mode=0o700, exist_ok=True)
        newest = generation(path, newest_generation(path))
        # The database goes last. After a crash in between, a write-ahead log alone would count as damage.
        for suffix in ("-shm", "-wal", ""):
            with suppress(FileNotFoundError):
                os.rename(f"{newest}{suffix}", folder / f"{newest.name}{suffix}")
        sync_folder(folder / newest.name)
        sync_folder(path)


def remove_leftovers(path: Path) -> None:
    for number in range(newest_generation(path)):
        remove(generation(path, number))
    remove(arriving(path))
    remove(leaving(path))
    remove(backing_up(path))


# --- engines ------------------------------------------------------------------------------------------


def writer_engine(path: Path) -> Engine:
    """Return an engine with a single connection, the only one that writes and checkpoints."""
    return _engine("BEGIN IMMEDIATE", lambda: _open_writer(path), poolclass=StaticPool)


def _open_writer(path: Path) -> sqlite3.Connection:
    dbapi = sqlite3.connect(path, check_same_thread=False, cached_statements=_PREPARED, timeout=1)
    try:
        _prepare_writer(_own_transactions(dbapi), path)
    except BaseException:
        close_keeping_wal(path, dbapi.close)
        raise
    return dbapi


def close_keeping_wal(path: Path, close: Callable[[], None]) -> None:
    """Close the writer's connection by calling `close`, but keep the write-ahead log.

    If the file is damaged, the log is the evidence, and the next start must find it.
    """
    # When the last connection closes, SQLite copies the sound part of the log into the database, and deletes
    # the log. So a read-only connection stays open until the writer is closed.
    with suppress(sqlite3.Error), closing(_open_reader(path)) as reader:
        reader.execute("SELECT count(*) FROM sqlite_master").fetchone()
        close()
    # The writer must also be closed if the reader has failed.
    close()


def _prepare_writer(dbapi: sqlite3.Connection, path: Path) -> None:
    new = recognise(dbapi)
    (_busy, accepted_frames, _moved) = dbapi.execute("PRAGMA wal_checkpoint").fetchone()
    _refuse_dropped_commits(Path(f"{path}-wal"), accepted_frames)
    # This must come before WAL mode and the first table, because it is ignored once the file has a page.
    if new:
        dbapi.execute("PRAGMA auto_vacuum = INCREMENTAL")
    (mode,) = dbapi.execute("PRAGMA journal_mode = WAL").fetchone()
    if mode != "wal":
        raise Unusable(f"its file system does not support WAL, only journal_mode {mode}")
    # With NORMAL, clients would get answers before the fsync.
    dbapi.execute("PRAGMA synchronous = FULL")
    # Automatic checkpoints hide their errors, so `Database` makes the checkpoints itself.
    dbapi.execute("PRAGMA wal_autocheckpoint = 0")
    dbapi.execute("PRAGMA cell_size_check = ON")
    dbapi.execute(f"PRAGMA journal_size_limit = {WAL_KEPT}")
    # `index_by_key` has temporary tables, and in a file they would need a journal.
    dbapi.execute("PRAGMA temp_store = MEMORY")
    # The cache has 16 MiB, because keys come in any order.
    dbapi.execute("PRAGMA cache_size = -16384")


def reader_engine(path: Path) -> Engine:
    """Return an engine whose read-only connections may be used on any thread.

    They never checkpoint, because SQLite before 3.51.3 can lose commits when two connections checkpoint.
    """

    return _engine(
        "BEGIN",
        lambda: _open_reader(path),
        poolclass=QueuePool,
        pool_size=READERS_MAX,
        max_overflow=0,
        pool_timeout=None,
    )


def _open_reader(path: Path) -> sqlite3.Connection:
    uri = f"file:{quote(str(path))}?mode=ro"
    return _own_transactions(sqlite3.connect(uri, uri=True, check_same_thread=False, timeout=1))


def frozen_engine(path: Path) -> Engine:
    """Return an engine that reads the database alone. It ignores the write-ahead log, and creates no file."""
    uri = f"file:{quote(str(path))}?immutable=1"
    return _engine("BEGIN", lambda: _own_transactions(sqlite3.connect(uri, uri=True)), poolclass=StaticPool)


def private_engine(path: Path) -> Engine:
    """Return an engine for a file not in use yet. It skips journal and sync, so a crash ruins the file."""

    def connect() -> sqlite3.Connection:
        dbapi = _own_transactions(sqlite3.connect(path, check_same_thread=False))
        try:
            for setting in ("auto_vacuum = INCREMENTAL", "journal_mode = OFF", "synchronous = OFF"):
                dbapi.execute(f"PRAGMA {setting}")
            dbapi.execute("PRAGMA cell_size_check = ON")
        except BaseException:
            dbapi.close()
            raise
        return dbapi

    return _engine("BEGIN IMMEDIATE", connect, poolclass=StaticPool)


def _engine(begin: str, connect: Callable[[], sqlite3.Connection], **pool: Any) -> Engine:
    engine = create_engine("sqlite://", creator=connect, **pool)
    event.listen(engine, "begin", lambda connection: driver(connection).execute(begin))
    return engine


def _own_transactions(dbapi: sqlite3.Connection) -> sqlite3.Connection:
    # Python's driver must not begin and commit transactions by itself. It would commit the first CREATE TABLE
    # of a migration at once. A crash would then leave a file that no later start can migrate.
    dbapi.isolation_level = None
    return dbapi


def recognise(dbapi: sqlite3.Connection) -> bool:
    """Return whether the database is new. Raises Damage if it belongs to another program."""
    (application_id,) = dbapi.execute("PRAGMA application_id").fetchone()
    (tables,) = dbapi.execute("SELECT count(*) FROM sqlite_master").fetchone()
    if application_id != APPLICATION_ID and (application_id or tables):
        raise Damage("it is the database of another program")
    if application_id == APPLICATION_ID and not tables:
        raise Damage("its tables are gone")
    return not tables


# --- checks and schema --------------------------------------------------------------------------------


class Inspection:
    """A check of the whole file while the node runs. A start checks only the pages that it reads.

    The event loop and the writer continue meanwhile. But the write-ahead log grows, because it cannot start
    over until the check ends.
    """

    def __init__(self, path: Path) -> None:
        self._path = path
        self._engine = reader_engine(path)
        with explained(path):
            self._connection = self._engine.connect()

    def walk(self) -> None:
        with explained(self._path), self._connection.begin():
            check(self._connection)

    def interrupt(self) -> None:
        """Make a `walk` that runs on another thread raise an error soon."""
        driver(self._connection).interrupt()

    def close(self) -> None:
        self._connection.close()
        self._engine.dispose()


def check(connection: Connection) -> None:
    """Check all pages of the database. Raises Damage."""
    _check(connection, "1")


def check_for_start(connection: Connection) -> None:
    """Check the pages of all tables except `history` and `versions`. Raises Damage.

    These two may be many times larger, and checking them would make a start too slow. A start reads only some
    rows of `history`, and each row has its own checksum.
    """
    tables = "SELECT name FROM sqlite_master WHERE type = 'table' AND name NOT IN ('history', 'versions')"
    for name in connection.exec_driver_sql(tables).scalars().all():
        _check(connection, name)


def _check(connection: Connection, what: str) -> None:
    finding = connection.exec_driver_sql(f"PRAGMA quick_check({what})").scalar()
    if finding != "ok":
        raise Damage(str(finding).replace("\n", " "))


def upgrade(tx: Connection) -> bool:
    """Create or migrate the tables. Return whether the file was new. Raises Newer for an unknown schema."""
    migrations = files("jobguard_migrations")
    known = sorted(
        script.name[:4] for script in (migrations / "versions").iterdir() if script.name[:4].isdigit()
    )
    new = not tx.exec_driver_sql("SELECT count(*) FROM sqlite_master").scalar()
    if new:
        for statement in (migrations / "schema.sql").read_text().split("\n\n"):
            tx.exec_driver_sql(statement)
    schema = _schema(tx)
    if schema not in known:
        raise Newer(f"schema {schema}, this build knows {known[-1]}")
    if schema != known[-1]:
        if not new:
            # Check first, because the migration would copy damaged rows into sound pages.
            check(tx)
        _migrate(tx, str(migrations))
    return new


def _schema(tx: Connection) -> str:
    named = "SELECT count(*) FROM sqlite_master WHERE name = 'alembic_version'"
    version = (
        tx.exec_driver_sql(named).scalar() and tx.exec_driver_sql("SELECT * FROM alembic_version").scalar()
    )
    if not version:
        raise Damage("it does not say which schema it has")
    return str(version)


def _migrate(tx: Connection, migrations: str) -> None:
    # Most starts have nothing to migrate, and this import would be a fifth of their time.
    from alembic import command
    from alembic.config import Config

    config = Config()
    config.set_main_option("script_location", migrations.replace("%", "%%"))
    config.attributes["connection"] = tx
    command.upgrade(config, "head")


# --- the write-ahead log ------------------------------------------------------------------------------------
# SQLite reports neither the commits that it has dropped nor the length of the log, so both are read here.
#
# After a crash, SQLite reads the log up to the first frame with a wrong checksum, and ignores the rest
# without a word. That is right for a commit that the crash cut off, because no client had an answer yet. But
# if an earlier frame is damaged, the acknowledged commits and votes behind it are lost, too. The two cases
# differ: a commit begins only after the previous one was synced, so a crash cuts off one commit at most.
#
# The log is a header of 32 bytes, then frames of 24 bytes and a page each. Every frame repeats the salts of
# the header, which change whenever the log starts over. The last frame of a commit holds the size of the
# database, all others hold 0.

# The header has the magic number, format, page size, checkpoint number, two salts and two checksums.
_HEADER = struct.Struct(">8I")
# A frame begins with the page number, the size of the database, and two salts.
_FRAME = struct.Struct(">4I8x")
# This is the magic number if checksums use big-endian words. For little-endian words, it is one less.
_BIG_ENDIAN = 0x377F0683


def _refuse_dropped_commits(wal: Path, accepted_frames: int) -> None:
    """Raise Damage if SQLite has dropped more than one commit, because a crash cuts off one at most.

    SQLite accepted only the first `accepted_frames` frames of the log.
    """
    if not wal.exists() or wal.stat().st_size < _HEADER.size:
        return
    with open(wal, "rb") as file:
        header = file.read(_HEADER.size)
        _magic, _format, page_size, _checkpoint, *salts, _one, _two = _HEADER.unpack(header)
        if not _is_sound(header):
            raise Damage(f"the header of {wal.name} has a wrong checksum")
        frame_size = _FRAME.size + page_size
        file.seek(_HEADER.size + accepted_frames * frame_size)
        dropped = 0
        while len(frame := file.read(frame_size)) == frame_size:
            _page, size, *frame_salts = _FRAME.unpack(frame[: _FRAME.size])
            dropped += bool(size) and frame_salts == salts
    if dropped > 1:
        raise Damage(f"{wal.name} has {dropped} commits behind a frame with a wrong checksum")


def _is_sound(header: bytes) -> bool:
    words = struct.unpack(">6I" if header[:4] == _BIG_ENDIAN.to_bytes(4, "big") else "<6I", header[:24])
    one = two = 0
    for first, second in zip(words[::2], words[1::2], strict=True):
        one = (one + first + two) & 0xFFFFFFFF
        two = (two + second + one) & 0xFFFFFFFF
    return (one, two) == struct.unpack(">2I", header[24:])


class WalLength:
    """Reads the length of the write-ahead log, in frames, from SQLite's file that ends in -shm.

    Close it only after SQLite has closed that file. When a process closes any descriptor of a file, it loses
    all its locks on the file, also those of SQLite.
    """

    # The length is at this offset in the header of the -shm file, in the machine's own byte order.
    _MX_FRAME_OFFSET = 16

    def __init__(self, database: Path) -> None:
        self._index = open(f"{database}-shm", "rb", buffering=0)  # noqa: SIM115 — see above

    def frames(self) -> int:
        (frames,) = struct.unpack("=I", os.pread(self._index.fileno(), 4, self._MX_FRAME_OFFSET))
        return int(frames)

    def close(self) -> None:
        self._index.close()
