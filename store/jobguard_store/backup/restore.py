"""Create a new cluster from a backup, or from the data of the only member that is left.

Clients of the old cluster may have seen writes that are missing in the new one. So the new cluster has other
ids, and all earlier history counts as compacted. A client that resumes a watch gets an error, and reads
again.

Invariant: the new cluster's revision starts far beyond any that the old one can have reached. So new fencing
tokens are larger than all old ones.
"""

import os
import shutil
from collections.abc import Iterator
from contextlib import closing, contextmanager, nullcontext
from dataclasses import dataclass, replace
from hashlib import sha256
from pathlib import Path
from tempfile import TemporaryDirectory, mkdtemp

from sqlalchemy.exc import DBAPIError

from jobguard_store.cluster.identity import new_id, restored_identity
from jobguard_store.cluster.members import about, founders
from jobguard_store.config import NodeConfig
from jobguard_store.errors import StartupError, TooOld
from jobguard_store.machine.apply import Machine
from jobguard_store.machine.commands import LEVEL, decode
from jobguard_store.raft.configuration import Configuration, Member
from jobguard_store.raft.messages import EntryId, EntryKind, Snapshot
from jobguard_store.storage import meta, open_sqlite, snapshot
from jobguard_store.storage.database import Database, Loaded
from jobguard_store.storage.file_errors import DiskFull, explained
from jobguard_store.storage.meta import to_hex
from jobguard_store.storage.missing_wal import MissingWal, accept_as_merged, missing_wal
from jobguard_store.storage.write_batch import Batch

REVISIONS_SKIPPED = 1_000_000_000
"""More than a store makes in a day with ten thousand writes a second, so enough for nightly backups."""
REVISIONS_SKIPPED_MAX = 10**15
"""Small enough to restore a store some thousands of times before its revisions reach 2^63."""

_DIGEST_BYTES = sha256().digest_size
_COPY_BYTES = 1 << 20
_BATCH_ENTRIES = 1000
_UNFINISHED = "recover was interrupted: run jobguard store recover --force-new-cluster again."


# --- from a backup ------------------------------------------------------------------------------------


@dataclass(frozen=True, slots=True)
class NewCluster:
    cluster_id: int
    revision: int
    keys: int
    leases: int
    # If a restore has replaced data, the old data is in this folder.
    set_aside: Path | None = None


def restore(
    backup: Path, config: NodeConfig, skipped: int = REVISIONS_SKIPPED, *, set_aside: bool = False
) -> NewCluster:
    """Create the database file of one member of a new cluster. All its members need the same `backup`.

    The new cluster's revision starts `skipped` above the backup's. If this is interrupted, call it again.
    With `set_aside`, the node's present data is moved into a folder of its own, once the backup is checked.
    """
    base = config.database_path
    try:
        if not set_aside and _is_in_use(base):
            raise StartupError(
                f"{config.data_dir} is not empty: add --replace, which moves the old data to a subfolder."
            )
        with open_sqlite.lock(base):
            return _restore(backup, config, skipped)
    except snapshot.Unfit as unfit:
        raise StartupError(f"{backup} is not a backup that this build can restore ({unfit}).") from unfit
    except DiskFull:
        raise StartupError(f"the disk of {config.data_dir} is too small for {backup}.") from None
    except OSError as error:
        raise StartupError(f"{backup} cannot be restored: {error}.") from error
    except DBAPIError as error:
        raise StartupError(f"{backup} cannot be restored: {error.orig}.") from error


def _is_in_use(base: Path) -> bool:
    """Whether the folder of `base` holds more than backups and the leftovers of an interrupted restore."""
    allowed = (*_files_of_a_restore(base), base.parent / "backups")
    present = base.parent.iterdir() if base.parent.exists() else ()
    return any(path not in allowed and not open_sqlite.holds_no_data(path) for path in present)


def _files_of_a_restore(base: Path) -> tuple[Path, Path]:
    return Path(f"{base}.lock"), open_sqlite.arriving(base)


def _set_aside(base: Path) -> Path | None:
    """Move all generations of the node's file into a new folder, and return it. They may be damaged."""
    files = set(base.parent.glob(f"{base.stem}.*")) - set(_files_of_a_restore(base))
    if all(map(open_sqlite.holds_no_data, files)):
        return None
    folder = Path(mkdtemp(prefix="replaced-", dir=base.parent))
    # The reverse order moves each write-ahead log before its database.
    for file in sorted(files, reverse=True):
        os.rename(file, folder / file.name)
    open_sqlite.sync_folder(folder / base.name)
    return folder


def _restore(backup: Path, config: NodeConfig, skipped: int) -> NewCluster:
    base = config.database_path
    arrived = open_sqlite.arriving(base)
    try:
        digest = _copy(backup, arrived)
        staged = snapshot.stage(arrived, None)
        identity = restored_identity(config, digest, skipped)
        level = staged.name.configuration.level
        if level > LEVEL:
            raise TooOld(str(backup), level, LEVEL)
        name = replace(staged.name, configuration=replace(founders(identity), level=level))
        revision = staged.row.revision + skipped
        row = replace(
            meta.with_state_of(meta.NEW, staged.row),
            cluster_id=to_hex(identity.cluster_id),
            member_id=to_hex(identity.member_id),
            name=identity.name,
            # The members are in the Raft configuration instead.
            initial_members="[]",
            term=staged.name.last.term,
            **meta.new_cluster_columns(name, revision),
        )
        snapshot.add_node_rows(staged, row, {}, alarms={})
        aside = _set_aside(base)
        os.rename(arrived, base)
        open_sqlite.sync_folder(base)
    finally:
        open_sqlite.remove(arrived)
    machine = staged.machine
    return NewCluster(identity.cluster_id, revision, len(machine.keys), len(machine.leases), aside)


def _copy(backup: Path, target: Path) -> bytes:
    """Copy a backup up to its checksum, and return the checksum. Raises StartupError if it is wrong."""
    digest = sha256()
    with backup.open("rb") as source, target.open("wb") as copy:
        left = os.fstat(source.fileno()).st_size - _DIGEST_BYTES
        while left > 0 and (data := source.read(min(left, _COPY_BYTES))):
            left -= len(data)
            digest.update(data)
            copy.write(data)
        if left or source.read() != digest.digest():
            raise StartupError(
                f"{backup} is incomplete or damaged, because its checksum does not match: use another copy."
            )
    return digest.digest()


# --- from the member that is left ---------------------------------------------------------------------


@dataclass(frozen=True, slots=True)
class Survivor:
    """What a stopped member's data holds, for an operator who looks for the most advanced member.

    If the other members have rejected this member, `expelled` says why. If it has crashed and its write-ahead
    log is gone, that is the `missing_wal`.
    """

    name: str
    member_id: int
    cluster_id: int
    others: tuple[str, ...]
    term: int
    last: EntryId
    applied: int
    revision: int
    keys: int
    leases: int
    expelled: str | None
    missing_wal: MissingWal | None


def examine(data_dir: Path) -> Survivor:
    """Read a stopped member's data without changing it."""
    missing = missing_wal(NodeConfig(data_dir=data_dir).database_path)
    # Once a database has been opened without its log, the log no longer fits it.
    with _copy_of(missing.database) if missing else nullcontext(data_dir) as folder:
        return _examine(folder, missing)


@contextmanager
def _copy_of(database: Path) -> Iterator[Path]:
    with TemporaryDirectory(prefix="jobguard-") as folder:
        try:
            shutil.copy(database, folder)
        except OSError as error:
            raise StartupError(
                f"{database} cannot be copied to {folder} ({error.strerror}): set TMPDIR to another folder."
            ) from error
        yield Path(folder)


def _examine(data_dir: Path, missing: MissingWal | None) -> Survivor:
    with _opened(data_dir) as (_, loaded):
        identity = loaded.identity
        assert identity is not None
        configuration = _configurations(loaded)[-1]
        machine = loaded.machine
        _apply_the_rest(loaded, Batch())
        others = (member for member in configuration.members if member.id != identity.member_id)
        return Survivor(
            name=identity.name,
            member_id=identity.member_id,
            cluster_id=identity.cluster_id,
            others=tuple(sorted(about(member).name or f"{member.id:x}" for member in others)),
            term=loaded.hard_state.term,
            last=_last(loaded),
            applied=loaded.applied_index,
            revision=machine.revision,
            keys=len(machine.keys),
            leases=len(machine.leases),
            expelled=loaded.expelled,
            missing_wal=missing,
        )


def keep_cluster(data_dir: Path) -> None:
    """Let the only node start without its write-ahead log, because SQLite has merged that into its file."""
    base = NodeConfig(data_dir=data_dir).database_path
    missing = missing_wal(base)
    if missing is None:
        raise StartupError(f"{data_dir} lacks no -wal file, so --keep-cluster is not needed: start the node.")
    if not missing.is_alone:
        raise StartupError(
            "--keep-cluster is for a store's only node: run `jobguard cluster member replace` for this one."
        )
    accept_as_merged(base, missing)


def recover(data_dir: Path, skipped: int = REVISIONS_SKIPPED) -> NewCluster:
    """Make a stopped member the only member of a new cluster."""
    with _opened(data_dir) as (database, loaded):
        identity = loaded.identity
        assert identity is not None
        # Applying an entry that was never committed makes this member unfit for the old cluster. So it is
        # marked first, in case this is interrupted.
        database.expel(_UNFINISHED)
        # Apply all entries of the log, because any of them may have been committed.
        _apply_the_rest(loaded, Batch(), database)
        while database.index():
            pass
        configurations = _configurations(loaded)
        newest = configurations[-1]
        ours = [
            member
            for configuration in configurations
            if (member := configuration.member(identity.member_id)) is not None
        ]
        # The data has our peer URLs, even if this member has been removed since.
        data = ours[-1].data if ours else b""
        gone = {*newest.removed, *newest.ids} - {identity.member_id}
        us = Member(identity.member_id, True, data)
        alone = Configuration((us,), tuple(sorted(gone)), newest.level)
        cluster_id = new_id()
        revision = loaded.machine.revision + skipped
        database.start_new_cluster(cluster_id, Snapshot(_last(loaded), alone), revision)
        while database.trim():
            pass
        machine = loaded.machine
        return NewCluster(cluster_id, revision, len(machine.keys), len(machine.leases))


@contextmanager
def _opened(data_dir: Path) -> Iterator[tuple[Database, Loaded]]:
    base = NodeConfig(data_dir=data_dir).database_path
    with explained(base):
        there = (
            data_dir.is_dir() and open_sqlite.generation(base, open_sqlite.newest_generation(base)).exists()
        )
    if not there:
        raise StartupError(f"{data_dir} holds no member: --data-dir must be that of the surviving member.")
    database = Database.open(base)
    try:
        with explained(base):
            loaded = database.load()
            with closing(database.inspection()) as inspection:
                # Check the whole file now, because the new cluster will have no other copy.
                inspection.walk()
            if loaded.identity is None:
                raise StartupError(f"{data_dir} holds a member that never was in a cluster.")
            if (level := _configurations(loaded)[-1].level) > LEVEL:
                raise TooOld(str(data_dir), level, LEVEL)
            yield database, loaded
    except DiskFull:
        raise StartupError(f"the disk of {data_dir} is full: make room first.") from None
    finally:
        database.close()


def _last(loaded: Loaded) -> EntryId:
    return loaded.entries[-1].id if loaded.entries else loaded.base


def _configurations(loaded: Loaded) -> list[Configuration]:
    """Return the configurations in the member's data, with the newest last. Some may not be applied yet."""
    assert loaded.identity is not None
    logged = [Configuration.decode(entry.data) for entry in loaded.entries if entry.kind is EntryKind.CONFIG]
    return [loaded.configuration or founders(loaded.identity), *logged]


def _apply_the_rest(loaded: Loaded, batch: Batch, database: Database | None = None) -> None:
    """Apply the unapplied log entries to the state in memory, and to `database` if it is given."""
    machine: Machine = loaded.machine
    for entry in loaded.entries[loaded.applied_index - loaded.base.index :]:
        rows = None
        if entry.kind is EntryKind.NORMAL:
            origin, command = decode(entry.data)
            rows = machine.apply(command, entry.term, origin.caller).rows
        batch.apply(entry.index, rows)
        if database is not None and len(batch.events) >= _BATCH_ENTRIES:
            database.write(batch)
            batch = Batch()
    if database is not None and batch:
        database.write(batch)
