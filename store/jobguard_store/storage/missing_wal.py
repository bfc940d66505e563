"""Notice that a node has crashed and that its write-ahead log is missing, without changing any file.

While a node runs, its database holds the number of that start (see `Database._note_running`). A clean stop
clears it. If the number is there but the log is not, the log was deleted, and acknowledged writes are lost.
Or another program has opened the database, and SQLite has merged the log into it. The files look the same in
both cases, so only the operator can tell.

Invariant: the log can be put back for as long as no writer has opened the database.
"""

import shlex
from dataclasses import dataclass
from pathlib import Path

import msgspec
from sqlalchemy import Connection, select
from sqlalchemy.exc import DBAPIError

from jobguard_store.raft.configuration import Configuration
from jobguard_store.raft.messages import EntryKind
from jobguard_store.storage import meta, open_sqlite
from jobguard_store.storage.file_errors import Damage, explained, is_circumstance
from jobguard_store.storage.tables import log


@dataclass(frozen=True, slots=True)
class MissingWal:
    """The database that lacks its log. The node `is_alone` if it is the only voter that its file names."""

    database: Path
    is_alone: bool

    def __str__(self) -> str:
        recover = f"jobguard store recover --data-dir {shlex.quote(str(self.database.parent.absolute()))}"
        return (
            f"{self.database.absolute()}-wal is missing after a crash, and had acknowledged writes: put that "
            f"file back. If it is lost, run `{recover} --force-new-cluster`. If it vanished because a "
            f"program such as sqlite3 opened {self.database.name}, nothing is lost: run `{recover} "
            "--keep-cluster`."
        )


def was_running(tx: Connection, row: meta.Meta) -> bool:
    """Whether the node's last start has not ended with a clean stop."""
    # A new or restored file has counted no start. A number below the count proves nothing: the last start
    # has not stored its number.
    return row.boot > 0 and tx.exec_driver_sql("PRAGMA user_version").scalar() == row.boot


def missing_wal(base_path: Path) -> MissingWal | None:
    """Return None unless the node's log is missing after a crash. Raises StartupError."""
    with explained(base_path):
        if not base_path.parent.is_dir():
            return None
        path = open_sqlite.generation(base_path, open_sqlite.newest_generation(base_path))
        if not path.exists() or open_sqlite.has_wal(path) or not open_sqlite.noted_start(path):
            return None
    engine = open_sqlite.frozen_engine(path)
    with explained(path):
        try:
            with engine.begin() as tx:
                row = meta.read(tx)
                return MissingWal(path, _is_only_voter(tx, row)) if was_running(tx, row) else None
        except (Damage, DBAPIError, ValueError) as error:
            if is_circumstance(error):
                raise
            # After a crash within a checkpoint, the database is complete only with its log.
            raise Damage(f"{path.name}-wal is missing after a crash: first try to put it back") from error
        finally:
            engine.dispose()


def _is_only_voter(tx: Connection, row: meta.Meta) -> bool:
    changes = select(log.c.data).where(log.c.kind == EntryKind.CONFIG, log.c.index > row.base_index)
    newest = tx.scalar(changes.order_by(log.c.index.desc()).limit(1))
    if stored := newest or (row.base_configuration or "").encode():
        voters = Configuration.decode(stored).voters
    else:
        voters = tuple(founder["id"] for founder in msgspec.json.decode(row.initial_members or "[]"))
    return voters == (meta.from_hex(row.member_id),)


def accept_as_merged(base_path: Path, missing: MissingWal) -> None:
    """Mark the database as complete without its log, as a clean stop does. Raises StartupError."""
    with explained(missing.database), open_sqlite.lock(base_path):
        engine = open_sqlite.writer_engine(missing.database)
        try:
            with engine.begin() as tx:
                tx.exec_driver_sql("PRAGMA user_version = 0")
        finally:
            open_sqlite.close_keeping_wal(missing.database, engine.dispose)
