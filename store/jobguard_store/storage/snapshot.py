"""Copy the store's state into a snapshot file for a peer or a backup, and check such a file when it arrives.

A snapshot file is a node's file without the rows that belong to the node: votes, identity, log and known
members. So a newer build can migrate an older build's snapshot, just as it migrates its own file. An older
build notices what it cannot read. The tables that are sorted by key are in the snapshot, too, so the receiver
need not build them again.

Like a node's own file, the format must stay readable forever.
"""

import sqlite3
from collections.abc import Iterator
from contextlib import contextmanager
from dataclasses import dataclass, replace
from pathlib import Path
from urllib.parse import quote

from sqlalchemy import Connection, func, select
from sqlalchemy.exc import DBAPIError

from jobguard_store.machine.apply import Machine
from jobguard_store.machine.results import Alarm
from jobguard_store.raft.configuration import Configuration
from jobguard_store.raft.messages import EntryId, Snapshot
from jobguard_store.storage import index_by_key, machine_state, meta, open_sqlite, tables
from jobguard_store.storage.file_errors import Damage, DiskFull, Newer, sqlite_code
from jobguard_store.storage.meta import Life, Meta
from jobguard_store.storage.tables import driver

_OF_THE_STATE = (
    *("alembic_version", "history", "versions", "live", "leases", "alarms"),
    *("auth", "users", "roles"),
)
# SQLite does this many steps in some milliseconds.
_STEPS_BETWEEN_LOOKS = 1_000_000

UNSOUND = (Damage, Newer, sqlite3.Error, DBAPIError, KeyError, TypeError, ValueError)
"""Reading a damaged file may raise any of these errors."""


class Unfit(Exception):
    """The snapshot file that arrived is torn, damaged or from a newer build. Nothing was changed."""


# --- where it is cut ----------------------------------------------------------------------------------


class Cut:
    """Copies the store's state at one moment to a file, while the node keeps working."""

    def __init__(self, source: Path, target: Path) -> None:
        """Begin a read transaction on `source`, which decides the moment of the copy. Raises DiskFull."""
        self._target = target
        self._engine = open_sqlite.reader_engine(source)
        self._source = self._engine.connect()
        try:
            with _explained():
                self._make(("table",), new=True)
                # These come before the transaction, which SQLAlchemy begins with its first statement.
                driver(self._source).execute("ATTACH ? AS leaving", (f"file:{quote(str(target))}?mode=rw",))
                for setting in ("journal_mode = OFF", "synchronous = OFF"):
                    driver(self._source).execute(f"PRAGMA leaving.{setting}").fetchall()
                self._source.begin()
                self._row = meta.read(self._source)
        except BaseException:
            self.close()
            raise

    @property
    def applied_index(self) -> int:
        return self._row.applied_index

    def copy(self, name: Snapshot) -> None:
        """Write the snapshot file. Raises DiskFull.

        `name` must consist of the log entry at `applied_index`, and the members at that entry.
        """
        assert name.last.index == self.applied_index
        with _explained():
            for table in _OF_THE_STATE:
                self._source.exec_driver_sql(f"INSERT INTO leaving.{table} SELECT * FROM main.{table}")
            # A long command may be only partly written (see `node.journal`).
            unfinished = "DELETE FROM leaving.history WHERE mod_revision > ?"
            self._source.exec_driver_sql(unfinished, (self._row.revision,))
            self._source.commit()
            driver(self._source).execute("DETACH leaving")
            # Triggers are created last, because they must not fire for the copied rows.
            self._make(("trigger",))
            with _writing(self._target) as tx:
                meta.create(tx, meta.with_state_of(meta.NEW, replace(self._row, **meta.base_columns(name))))

    def interrupt(self) -> None:
        """Make a `copy` that runs on another thread raise an error soon."""
        driver(self._source).interrupt()

    def close(self) -> None:
        self._source.close()
        self._engine.dispose()

    def _make(self, kinds: tuple[str, ...], *, new: bool = False) -> None:
        """Create the source database's tables or triggers in the snapshot file."""
        schema = "SELECT type, sql FROM main.sqlite_master WHERE sql IS NOT NULL"
        made = driver(self._source).execute(schema).fetchall()
        if new:
            open_sqlite.remove(self._target)
        with _writing(self._target) as tx:
            if new:
                tx.exec_driver_sql(f"PRAGMA application_id = {open_sqlite.APPLICATION_ID}")
            for kind, statement in made:
                if kind in kinds:
                    tx.exec_driver_sql(statement)


def write_from_memory(target: Path, name: Snapshot, machine: Machine) -> None:
    """Write a snapshot file without reading the node's own, so without older revisions. Raises DiskFull."""
    open_sqlite.remove(target)
    with _explained(), _writing(target) as tx:
        open_sqlite.upgrade(tx)
        machine_state.write_whole(tx, machine)
        columns = meta.new_cluster_columns(name, machine.revision)
        meta.create(tx, replace(meta.NEW, applied_index=name.last.index, **columns))


class RestoreCheck:
    """Checks a new snapshot file as `stage` will, but without the memory for its keys."""

    def __init__(self, path: Path) -> None:
        self._path = path
        self._is_interrupted = False

    def run(self) -> None:
        """Raises DiskFull, or one of `UNSOUND`."""
        with _explained(), _writing(self._path) as tx:
            driver(tx).set_progress_handler(lambda: self._is_interrupted, _STEPS_BETWEEN_LOOKS)
            open_sqlite.check(tx)
            row = _verified(tx, _own_name(tx))
            machine_state.check_loadable(tx, row.revision, row.compact_revision)

    def interrupt(self) -> None:
        """Make a `run` on another thread raise an error soon."""
        self._is_interrupted = True


# --- where it arrives ---------------------------------------------------------------------------------


@dataclass(frozen=True, slots=True)
class Staged:
    """A snapshot file that has arrived and been checked completely, with the state machine loaded from it."""

    path: Path
    name: Snapshot
    row: Meta
    machine: Machine


def stage(path: Path, name: Snapshot | None) -> Staged:
    """Check a snapshot file that has arrived, migrate it to this build's schema, and load it.

    The file must hold the snapshot `name`, or any snapshot if `name` is None. Raises Unfit, DiskFull.
    """
    engine = open_sqlite.private_engine(path)
    try:
        with _explained():
            with engine.connect() as connection:
                if open_sqlite.recognise(driver(connection)):
                    raise Damage("it is empty")
            with engine.begin() as tx:
                open_sqlite.check(tx)
            with engine.begin() as tx:
                open_sqlite.upgrade(tx)
            with engine.begin() as tx:
                name = name or _own_name(tx)
                row = _verified(tx, name)
                return Staged(path, name, row, machine_state.load(tx, row.revision, row.compact_revision))
    except DBAPIError as error:
        raise Unfit(str(error.orig)) from error
    except UNSOUND as error:
        raise Unfit(str(error)) from error
    finally:
        engine.dispose()


def _own_name(tx: Connection) -> Snapshot:
    row = meta.read(tx)
    configuration = Configuration.decode((row.base_configuration or "").encode())
    return Snapshot(EntryId(row.base_term, row.base_index), configuration)


def _verified(tx: Connection, name: Snapshot) -> Meta:
    row = _indexed(tx, _checked(tx, name))
    machine_state.verify(tx)
    return row


def _checked(tx: Connection, name: Snapshot) -> Meta:
    row = meta.read(tx)
    said = meta.with_state_of(meta.NEW, replace(row, **meta.base_columns(name)))
    if row != said or row.applied_index != name.last.index:
        raise Damage("it is not the snapshot that was announced")
    for table in (tables.log, tables.lives):
        if tx.execute(select(func.count()).select_from(table)).scalar():
            raise Damage(f"its table {table.name} is not empty")
    return row


def _indexed(tx: Connection, row: Meta) -> Meta:
    index_by_key.index_all(tx, row.indexed_revision, row.revision)
    complete = replace(row, indexed_revision=row.revision)
    meta.write(tx, complete)
    return complete


def add_node_rows(
    staged: Staged, row: Meta, met: dict[int, Life], alarms: dict[Alarm, bool] | None = None
) -> None:
    """Add this node's own rows to a snapshot file that has arrived, and make the file durable.

    `met` has the latest known start of each other member. When a new cluster begins, `alarms` replace those
    in the snapshot, which are about members of the old cluster.
    """
    with _explained(), _writing(staged.path) as tx:
        meta.write(tx, row)
        if alarms is not None:
            machine_state.write_alarms(tx, alarms)
        for member, life in met.items():
            meta.remember_life(tx, member, life)
    open_sqlite.sync(staged.path)


@contextmanager
def _writing(path: Path) -> Iterator[Connection]:
    """Close the file also after an error. Otherwise it would keep its room on a full disk."""
    engine = open_sqlite.private_engine(path)
    try:
        with engine.begin() as tx:
            yield tx
    finally:
        engine.dispose()


@contextmanager
def _explained() -> Iterator[None]:
    try:
        yield
    except (sqlite3.Error, DBAPIError) as error:
        if sqlite_code(error) == sqlite3.SQLITE_FULL:
            raise DiskFull(str(error)) from error
        raise
