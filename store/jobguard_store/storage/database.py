"""Open, check and load a node's SQLite file, write batches to it, and read its history meanwhile.

Threads: `range_at`, `changes`, `hash_kv`, `cut`, `inspection`, `sizes` and `is_gone` may run on any thread,
and only read. All other methods belong to the writer thread, one call at a time.
"""

import errno
import os
import secrets
import sqlite3
from collections.abc import Iterator, Sequence
from contextlib import ExitStack, contextmanager, suppress
from dataclasses import dataclass, replace
from pathlib import Path
from threading import Lock
from typing import IO, Any

import msgspec
from sqlalchemy import Connection, Engine
from sqlalchemy.exc import OperationalError, SQLAlchemyError

from jobguard_store.counters import Histogram, clock
from jobguard_store.machine.apply import Machine
from jobguard_store.machine.commands import UnknownCommand, decode
from jobguard_store.machine.keyspace import interval
from jobguard_store.machine.results import ChangeEvent, HistoricRange, RangeResult
from jobguard_store.raft.configuration import Configuration
from jobguard_store.raft.messages import Entry, EntryId, EntryKind, HardState, Snapshot
from jobguard_store.storage import history, index_by_key, machine_state, meta, open_sqlite, raft_log, snapshot
from jobguard_store.storage.file_errors import LOCKED, Damage, DiskFull, Locked, Newer, explained, sqlite_code
from jobguard_store.storage.history import Changes, Hash
from jobguard_store.storage.meta import Life, Meta, from_hex, to_hex
from jobguard_store.storage.missing_wal import was_running
from jobguard_store.storage.open_sqlite import WalLength
from jobguard_store.storage.snapshot import Cut, Staged
from jobguard_store.storage.tables import driver, transaction
from jobguard_store.storage.write_batch import Batch

LATEST_FSYNCS = 3


class InitialMember(msgspec.Struct, frozen=True):
    id: int
    name: str
    peer_urls: tuple[str, ...]


@dataclass(frozen=True, slots=True)
class Identity:
    """The ids and names of this node and its cluster, written once at its first start."""

    cluster_id: int
    member_id: int
    name: str
    initial_members: tuple[InitialMember, ...]


@dataclass(frozen=True, slots=True, kw_only=True)
class Loaded:
    """The content of the file at a start. `machine` is the state after the log entry at `applied_index`.

    `configuration` lists the members as of the log's `base`. None stands for the initial members.
    """

    identity: Identity | None
    disk: int
    boot: int
    expelled: str | None
    lives: dict[int, Life]
    hard_state: HardState
    base: EntryId
    configuration: Configuration | None
    entries: list[Entry]
    applied_index: int
    machine: Machine


@dataclass(frozen=True, slots=True)
class Sizes:
    """The size of the file in bytes, and how many of them hold data."""

    total: int
    in_use: int


# These are 4 MiB, which is SQLite's own default.
_CHECKPOINT_FRAMES = 1000
_TRIM_ROWS = 1000
_RECLAIM_PAGES = 256


class Database:
    """A node's SQLite file, locked for this process."""

    def __init__(self, base_path: Path, lock_file: IO[bytes], path: Path, engine: Engine, row: Meta) -> None:
        """Take over the file at `path`, which `open` has locked, checked and migrated."""
        self._base_path = base_path
        self._lock_file = lock_file
        # This lock keeps readers from opening the file while the next generation replaces it.
        self._switching = Lock()
        # These are the log's last index, once the log is loaded, and the position of the last written event.
        self._last_index: int | None = None
        self._last_event = machine_state.Position(0, 0)
        # `fsyncs` times each COMMIT, which appends to the WAL and syncs it. `commits` times whole
        # transactions.
        self.fsyncs = Histogram(0.001, 14)
        self.commits = Histogram(0.001, 14)
        # These are the latest COMMITs, each with its start and its end. Any thread may read them.
        self.latest_fsyncs: tuple[tuple[float, float], ...] = ()
        self._use(path, engine, row)

    def _use(self, path: Path, engine: Engine, row: Meta) -> None:
        self._path = path
        self._readers = open_sqlite.reader_engine(path)
        self._engine = engine
        self._writer = engine.connect()
        with self._writer.begin():
            self._indexing = index_by_key.prepare(self._writer, row.indexed_revision)
        self._wal = WalLength(path)
        # If the file is deleted, no new reader can connect. That error would end the node, and lose its data.
        with ExitStack() as readers:
            for _ in range(open_sqlite.READERS_MAX):
                _begin_reading(readers.enter_context(self._readers.connect()))
        self._opened = open(path, "rb", buffering=0)  # noqa: SIM115 — `_ends` closes it
        # SQLite's connections close first, because closing any descriptor of a file drops SQLite's locks.
        self._ends = (
            *(self._readers.dispose, self._writer.close, self._engine.dispose),
            *(self._wal.close, self._opened.close),
        )
        self._sweeping: tuple[int, machine_state.Position] | None = None
        # Set this last. Other threads read `indexed_revision` from it, and then expect that `_readers` find
        # all rows up to that revision.
        self._meta = row

    @classmethod
    def open(cls, base_path: Path) -> Database:
        """Lock the node's file, then check and migrate it, or create it if there is none.

        Each call counts as one start of the node. Raises DatabaseDamaged, DatabaseNewer, DatabaseInUse or
        DatabaseUnusable.
        """
        with explained(base_path):
            lock_file = open_sqlite.lock(base_path)
            path = open_sqlite.generation(base_path, open_sqlite.newest_generation(base_path))
        engine = open_sqlite.writer_engine(path)
        is_new = False
        try:
            with explained(path):
                open_sqlite.remove_leftovers(base_path)
                open_sqlite.refuse_other_files(path)
                is_new = not path.exists()
                has_wal = open_sqlite.has_wal(path)
                with engine.begin() as tx:
                    open_sqlite.check_for_start(tx)
                with engine.begin() as tx:
                    if open_sqlite.upgrade(tx):
                        meta.create(tx)
                # Delete in slices, because a full disk has no space for a long WAL.
                while _forget_unfinished(engine):
                    with engine.connect() as connection:
                        driver(connection).execute("PRAGMA wal_checkpoint").fetchall()
                with engine.begin() as tx:
                    row = meta.read(tx)
                    is_whole = has_wal or not was_running(tx, row)
                    disk = row.disk if is_whole else None
                    row = replace(row, boot=row.boot + 1, disk=disk or secrets.randbits(63))
                    meta.write(tx, row)
                open_sqlite.sync_folder(path)
                database = cls(base_path, lock_file, path, engine, row)
                with explained(path):
                    database._note_running(row.boot)
                    database._checkpoint()
                return database
        except BaseException as error:
            open_sqlite.close_keeping_wal(path, engine.dispose)
            if is_new and isinstance(error, Exception):
                # The new file may be incomplete, and the next start would call it damaged.
                open_sqlite.remove(path)
            lock_file.close()
            raise

    def load(self) -> Loaded:
        """Read the node's identity, votes, log and state. Raises DatabaseDamaged, DatabaseNewer."""
        with explained(self._path):
            try:
                with self._writer.begin():
                    index_by_key.refuse_gaps(self._writer, self._indexing, self._meta.revision)
                while self.index():
                    pass
                with self._writer.begin():
                    index_by_key.refuse_leftovers(self._writer)
                    loaded = _load(self._writer, self._meta)
            except (TypeError, ValueError) as error:
                # These errors mean that a column holds something that jobguard never writes.
                raise Damage(str(error)) from error
        self._last_index = loaded.entries[-1].index if loaded.entries else loaded.base.index
        return loaded

    def write_identity(self, identity: Identity) -> None:
        """Store this node's identity, which never changes again."""
        assert self._meta.member_id is None, "a node's identity is written once"
        self._commit_meta(
            cluster_id=to_hex(identity.cluster_id),
            member_id=to_hex(identity.member_id),
            name=identity.name,
            initial_members=msgspec.json.encode(identity.initial_members).decode(),
        )
        # Without its WAL, the file must not look like that of a node that has never run.
        self._checkpoint()

    def start_new_cluster(self, cluster_id: int, state: Snapshot, revision: int) -> None:
        """Make this node the only member of a new cluster, which continues with this node's state.

        `state` names the last log entry in that state, and the new cluster's members. The new cluster begins
        at `revision`, which the old cluster must never have reached, and all older revisions are compacted.
        So a watcher of the old cluster cannot mistake the new cluster for it.
        """
        assert state.last.index == self._meta.applied_index, "the snapshot is not the state at the log's end"
        assert self.indexed_revision == self._meta.revision, "index first"
        columns = meta.new_cluster_columns(state, revision)
        row = replace(
            self._meta, cluster_id=to_hex(cluster_id), initial_members="[]", expelled=None, **columns
        )
        with self._committing():
            # The old alarms are about members that are gone.
            machine_state.write_alarms(self._writer, {})
            meta.write(self._writer, row)
        self._meta = row

    def remember(self, member: int, life: Life) -> None:
        """Store what another member last said about its start and its disk. Raises DiskFull.

        So this node notices if that member later comes back without its data.
        """
        with self._committing():
            meta.remember_life(self._writer, member, life)

    def expel(self, reason: str) -> None:
        """Store why this node was expelled, so that it never starts again. Raises DiskFull."""
        self._commit_meta(expelled=reason)

    # --- writing ------------------------------------------------------------------------------------

    def write(self, batch: Batch) -> None:
        """Make one batch durable with one transaction and one fsync.

        After DiskFull or Locked, the batch may be written again. Any other exception, such as a failed fsync,
        must end the process, because only a restart can find out what reached the disk.
        """
        before = self._last_index
        assert before is not None, "load before write"
        last_index = batch.entries[-1].index if batch.entries else before
        row = _row_after(self._meta, batch)
        assert row.applied_index <= last_index, "applied an entry that the log does not hold"
        indexing = self._indexing.written(batch.events)
        last_event = self._last_event
        began = clock()
        with _classified_errors(), transaction(self._writer):
            if batch.entries:
                raft_log.append(self._writer, batch.entries, before)
            if batch.events:
                last_event = machine_state.append_events(self._writer, batch.events, last_event)
            if batch.leases:
                machine_state.write_leases(self._writer, batch.leases)
            if batch.alarms is not None:
                machine_state.write_alarms(self._writer, batch.alarms)
            if batch.auth is not None:
                machine_state.write_auth(self._writer, batch.auth)
            if indexing.arrived >= index_by_key.ARRIVED_ROWS:
                indexing = index_by_key.sort_arrived(self._writer, indexing)
            if indexing.due:
                # Index more rows than this batch adds, so that the index catches up, however much is written.
                rows = max(index_by_key.SLICE_ROWS, 2 * len(batch.events))
                indexing = index_by_key.index_slice(self._writer, indexing, row.revision, rows)
                row = _with_index(row, indexing)
            if row is not self._meta:
                meta.write(self._writer, row)
            executed = clock()
        committed = clock()
        self.fsyncs.observe(committed - executed)
        self.commits.observe(committed - began)
        self.latest_fsyncs = (*self.latest_fsyncs, (executed, committed))[-LATEST_FSYNCS:]
        self._meta = row
        self._last_index = last_index
        self._indexing = indexing
        self._last_event = last_event
        self._maybe_checkpoint()

    def index(self) -> bool:
        """Add some history rows to the tables sorted by key. Return false if these were complete already."""
        if self.indexed_revision == self._meta.revision:
            return False
        with self._committing():
            indexing = index_by_key.index_slice(
                self._writer, self._indexing, self._meta.revision, index_by_key.SLICE_ROWS
            )
            row = _with_index(self._meta, indexing)
            if row is not self._meta:
                meta.write(self._writer, row)
        self._meta = row
        self._indexing = indexing
        self._maybe_checkpoint()
        return True

    def rebase(self, base: Snapshot) -> None:
        """Let the Raft log begin after the snapshot `base`. Older entries stay until `trim` deletes them."""
        if base.last.index > self._meta.base_index:
            assert base.last.index <= self._meta.applied_index, "forgot an entry that is not applied"
            self._commit_meta(**meta.base_columns(base))

    def trim(self) -> bool:
        """Delete up to 1,000 log entries that `rebase` has cut off. Return whether there may be more."""
        with self._committing():
            trimmed = raft_log.trim(self._writer, self._meta.base_index, _TRIM_ROWS)
        self._maybe_checkpoint()
        return trimmed

    def compact(self) -> bool:
        """Delete up to 1,000 rows that compaction made unreadable. Return whether there is more to do."""
        if self._sweeping is None:
            if self._meta.swept_revision >= self._meta.compact_revision:
                return False
            # A sweep keeps its goal. The next sweep serves compactions that come meanwhile.
            self._sweeping = (
                self._meta.compact_revision,
                machine_state.Position(self._meta.swept_revision, -1),
            )
        goal, after = self._sweeping
        # The sweep needs the table `versions` to find the rows, so bring that up to date first.
        if self.indexed_revision < goal:
            self.index()
            return True
        with self._committing():
            rest = machine_state.sweep(self._writer, goal, after)
        self._maybe_checkpoint()
        if rest is None:
            self._commit_meta(swept_revision=goal)
        self._sweeping = (goal, rest) if rest else None
        return True

    def reclaim(self) -> bool:
        """Give up to 256 free pages of the file back to the file system. Return whether there are more."""
        with _classified_errors():
            # Use `executescript`, because Python's `execute` stops this pragma after one page.
            driver(self._writer).executescript(f"PRAGMA incremental_vacuum({_RECLAIM_PAGES})")
            [(more,)] = driver(self._writer).execute("PRAGMA freelist_count")
        self._maybe_checkpoint()
        return bool(more)

    def adopt(self, staged: Staged, hard_state: HardState | None) -> None:
        """Replace this node's state by a peer's snapshot, but keep its identity and votes.

        `hard_state` is stored as well, unless it is None. After DiskFull, the caller may repeat the call.
        """
        row = meta.with_state_of(_row_after(self._meta, Batch(hard_state=hard_state)), staged.row)
        assert row.applied_index >= self._meta.applied_index, "the snapshot is behind our own state"
        assert row.term >= row.base_term, "the snapshot is of a term that we have not entered"
        with self._committing():
            met = meta.load_lives(self._writer)
        snapshot.add_node_rows(staged, row, met)
        path = open_sqlite.generation(self._base_path, open_sqlite.newest_generation(self._base_path) + 1)
        # If the node crashes before this, it starts with its old file, otherwise with the new one. The start
        # deletes the other file.
        os.rename(staged.path, path)
        open_sqlite.sync_folder(path)
        old = self._path
        ends = self._ends
        with self._switching:
            self._use(path, open_sqlite.writer_engine(path), row)
            self._last_index = row.base_index
        # If the disk is full, the next start stores its own number.
        with suppress(DiskFull):
            self._note_running(row.boot)
            # The database file has this boot number already, so the note must get from the WAL into it too.
            self._checkpoint()
        for end in ends:
            end()
        open_sqlite.remove(old)

    @property
    def revision(self) -> int:
        return self._meta.revision

    @property
    def compact_revision(self) -> int:
        return self._meta.compact_revision

    @property
    def swept_revision(self) -> int:
        return self._meta.swept_revision

    @property
    def indexed_revision(self) -> int:
        """The last revision in `versions` and `live`, the tables sorted by key. Any thread may read it."""
        return self._meta.indexed_revision

    def _maybe_checkpoint(self) -> None:
        # SQLite's automatic checkpoints are off, because they ignore a failed fsync of the database. SQLite
        # would then overwrite the log, although the copied pages may not be on disk.
        if self._wal.frames() >= _CHECKPOINT_FRAMES:
            self._checkpoint()

    def _checkpoint(self) -> None:
        try:
            driver(self._writer).execute("PRAGMA wal_checkpoint").fetchall()
        except sqlite3.OperationalError as error:
            if sqlite_code(error) != sqlite3.SQLITE_FULL:
                raise
            # There is no space for the pages, so they stay in the log, and the next batch raises DiskFull.

    def _note_running(self, boot: int) -> None:
        """Store `boot`, the number of this start, while the node runs. Store 0 when it stops.

        So the next start notices if SQLite's write-ahead log was deleted after a crash: the number is still
        there, but the log is not. That needs a checkpoint after this call, or the number would be lost with
        the log. The file then looks sound, but lacks acknowledged changes. So the node draws a new random
        number for its disk, and its peers reject it. A node without peers refuses to start.
        """
        with self._committing():
            self._writer.exec_driver_sql(f"PRAGMA user_version = {boot}")

    def _commit_meta(self, **changed: Any) -> None:
        row = replace(self._meta, **changed)
        with self._committing():
            meta.write(self._writer, row)
        self._meta = row

    @contextmanager
    def _committing(self) -> Iterator[None]:
        with _classified_errors(), self._writer.begin():
            yield

    # --- reading, on other threads ------------------------------------------------------------------

    def range_at(self, asked: HistoricRange, tail: Sequence[ChangeEvent] = ()) -> RangeResult:
        """Answer a read at an older revision. Raises Compacted if that revision was compacted.

        `tail` must have all changes after `indexed_revision`, in order, because the file may lack them. Copy
        them to a tuple on the event loop BEFORE this call. Otherwise, a change that is indexed meanwhile
        would be missed.
        """
        with explained(self._path):
            return history.range_at(self._reading, asked, tail)

    def changes(
        self,
        key: bytes,
        range_end: bytes,
        from_revision: int,
        to_revision: int,
        *,
        limit: int = 1000,
        previous: bool = False,
    ) -> Changes:
        """Read the first changes of a key range between two revisions, both included. Raises Compacted.

        One call reads about `limit` rows. `Changes.through` says how far it came, and where to read on.
        `previous` adds each key's record before the change.
        """
        span = interval(key, range_end)
        with explained(self._path):
            return history.changes(
                self._reading, span, from_revision, to_revision, limit=limit, previous=previous
            )

    def hash_kv(self, revision: int) -> Hash:
        """Return a hash of all keys and their history up to `revision`. Raises Compacted if it is too old."""
        with explained(self._path):
            return history.hash_kv(self._reading, revision)

    def cut(self, target: Path) -> Cut:
        """Begin to copy the current state into a snapshot file at `target`. Raises DiskFull, OSError."""
        if self.is_gone():
            raise FileNotFoundError(errno.ENOENT, "this node's data file is gone")
        with self._switching:
            return Cut(self._path, target)

    def inspection(self) -> open_sqlite.Inspection:
        """Prepare a check of the whole file, which can run while the node works."""
        with self._switching:
            return open_sqlite.Inspection(self._path)

    def is_gone(self) -> bool:
        """Whether the open file was deleted, moved or replaced, so that the next start would not find it."""
        with self._switching:
            try:
                return not os.path.samestat(os.stat(self._path), os.fstat(self._opened.fileno()))
            except OSError as error:
                # Other errors, such as a missing permission, do not show where the file is.
                return error.errno in (errno.ENOENT, errno.ENOTDIR)

    @property
    def leaving_path(self) -> Path:
        return open_sqlite.leaving(self._base_path)

    @property
    def backup_path(self) -> Path:
        return open_sqlite.backing_up(self._base_path)

    @property
    def arriving_path(self) -> Path:
        return open_sqlite.arriving(self._base_path)

    def sizes(self) -> Sizes:
        with self._reading() as tx:
            size, pages, free = (
                tx.exec_driver_sql(f"PRAGMA {name}").scalar_one()
                for name in ("page_size", "page_count", "freelist_count")
            )
        return Sizes(total=size * pages, in_use=size * (pages - free))

    def in_use_without_log(self) -> int | None:
        """Return the bytes in use besides the Raft log, if SQLite can tell. This reads the whole log."""
        with self._reading() as tx:
            if not tx.exec_driver_sql("SELECT sqlite_compileoption_used('ENABLE_DBSTAT_VTAB')").scalar():
                return None
            in_use: int = tx.exec_driver_sql(
                "SELECT page_size * (page_count - freelist_count) - (SELECT sum(pgsize) FROM dbstat "
                "WHERE name = 'log') FROM pragma_page_size, pragma_page_count, pragma_freelist_count"
            ).scalar_one()
        return in_use

    @contextmanager
    def _reading(self) -> Iterator[Connection]:
        # SQLite opens a file step by step, and the file must not be replaced meanwhile.
        with self._switching:
            pool = self._readers.pool
            connection = self._readers.connect()
            _begin_reading(connection)
        try:
            with connection:
                yield connection
        finally:
            # If a snapshot has replaced the file meanwhile, this connection would keep the old one open.
            if pool is not self._readers.pool:
                pool.dispose()

    def close(self) -> None:
        """Move all changes into the database, and leave an empty write-ahead log beside it.

        A copy of the folder then overwrites the log of an earlier copy, which SQLite would replay otherwise.
        The log is SQLite's own, so it belongs to the database's owner, even if root runs this.
        """
        if self._writer.closed:
            return
        # If this fails, the log keeps its changes, as after a crash.
        with suppress(DiskFull, Locked, SQLAlchemyError, sqlite3.Error):
            self._note_running(0)
            driver(self._writer).execute("PRAGMA wal_checkpoint(TRUNCATE)").fetchall()
        self._readers.dispose()
        open_sqlite.close_keeping_wal(self._path, self._close_writer)
        for end in self._ends:
            end()
        self._lock_file.close()

    def _close_writer(self) -> None:
        self._writer.close()
        self._engine.dispose()


@contextmanager
def _classified_errors() -> Iterator[None]:
    try:
        yield
    except (OperationalError, sqlite3.OperationalError) as error:
        if sqlite_code(error) == sqlite3.SQLITE_FULL:
            raise DiskFull(str(error)) from error
        # Only a transaction's first statement fails with this code, because it takes the lock.
        if sqlite_code(error) == sqlite3.SQLITE_BUSY:
            raise Locked(LOCKED) from error
        raise


def _begin_reading(connection: Connection) -> None:
    """Begin a transaction. SQLite opens the write-ahead log only at a connection's first read."""
    connection.begin()
    connection.exec_driver_sql("SELECT id FROM meta").all()


def _forget_unfinished(engine: Engine) -> bool:
    with engine.begin() as tx:
        row = meta.read(tx)
        return machine_state.forget_unfinished(tx, row.revision, row.applied_index)


def _load(tx: Connection, row: Meta) -> Loaded:
    base = EntryId(term=row.base_term, index=row.base_index)
    entries = raft_log.load(tx, base)
    last = entries[-1].id if entries else base
    if not base.index <= row.applied_index <= last.index:
        raise Damage(f"entries up to {row.applied_index} are applied, the log ends at {last.index}")
    if row.term < last.term:
        raise Damage(f"its term is {row.term}, but its log holds entries of term {last.term}")
    for entry in entries[row.applied_index - base.index :]:
        _refuse_unknown(entry)
    return Loaded(
        identity=_identity(row),
        disk=row.disk or 0,
        boot=row.boot,
        expelled=row.expelled,
        lives=meta.load_lives(tx),
        hard_state=HardState(term=row.term, voted_for=from_hex(row.voted_for)),
        base=base,
        configuration=_configuration(row),
        entries=entries,
        applied_index=row.applied_index,
        machine=machine_state.load(tx, row.revision, row.compact_revision),
    )


def _refuse_unknown(entry: Entry) -> None:
    if entry.kind is EntryKind.NORMAL:
        try:
            decode(entry.data)
        except UnknownCommand as unknown:
            raise Newer(f"log entry {entry.index} holds an unknown command, {unknown}") from unknown


def _configuration(row: Meta) -> Configuration | None:
    if row.base_configuration is None:
        return None
    try:
        return Configuration.decode(row.base_configuration.encode())
    except ValueError as error:
        raise Damage(f"who was in the cluster at entry {row.base_index} cannot be read") from error


def _identity(row: Meta) -> Identity | None:
    if row.member_id is None:
        return None
    return Identity(
        cluster_id=int(row.cluster_id or "", 16),
        member_id=int(row.member_id, 16),
        name=row.name or "",
        initial_members=msgspec.json.decode(row.initial_members or "", type=tuple[InitialMember, ...]),
    )


def _row_after(row: Meta, batch: Batch) -> Meta:
    changed: dict[str, Any] = {}
    if batch.hard_state is not None:
        changed["term"] = batch.hard_state.term
        changed["voted_for"] = to_hex(batch.hard_state.voted_for)
    for name in ("applied_index", "revision", "compact_revision"):
        if (value := getattr(batch, name)) is not None:
            changed[name] = value
    return replace(row, **changed) if changed else row


def _with_index(row: Meta, indexing: index_by_key.IndexProgress) -> Meta:
    if indexing.revision == row.indexed_revision:
        return row
    return replace(row, indexed_revision=indexing.revision)
