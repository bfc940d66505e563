"""Open this member's file, and check that it fits the flags."""

import logging
from dataclasses import dataclass

from jobguard_store.cluster.identity import NO_CLUSTER, check_same_cluster, founding_identity
from jobguard_store.cluster.joining import free_place, join, refuse_former_data
from jobguard_store.config import NEW, NodeConfig
from jobguard_store.errors import StartupError
from jobguard_store.node.journal import Writer
from jobguard_store.storage import open_sqlite
from jobguard_store.storage.database import Database, Identity, Loaded
from jobguard_store.storage.file_errors import DiskFull, explained, network_file_system
from jobguard_store.storage.missing_wal import missing_wal

log = logging.getLogger("jobguard_store")


@dataclass(frozen=True, slots=True)
class Opened:
    identity: Identity
    loaded: Loaded
    database: Database
    writer: Writer


async def open_file(config: NodeConfig) -> Opened:
    """Open this node's file, or make a new one. Raises StartupError, and then leaves nothing open."""
    if kind := network_file_system(config.data_dir):
        text = "%s is on a network file system (%s), which can damage it: use a local disk or a block volume"
        log.warning(text, config.data_dir.absolute(), kind)
    # Peers reject a member that has lost its write-ahead log. The only voter has none that could.
    if (missing := missing_wal(config.database_path)) and missing.is_alone:
        raise StartupError(str(missing))
    # Everything runs on the writer's thread, which the connection belongs to.
    writer = Writer()
    database = None
    try:
        database = await writer.call(lambda: Database.open(config.database_path))
        loaded = await writer.call(database.load)
        place = None
        if loaded.expelled is not None:
            place = await _place_of_successor(config, loaded)
            await writer.call(database.close)
            _set_aside(config, loaded)
            database = await writer.call(lambda: Database.open(config.database_path))
            loaded = await writer.call(database.load)
        identity = loaded.identity
        begins = "resuming where it stopped"
        if identity is None:
            identity = own = place or await _first_identity(config)
            # The identity must be on disk before any peer hears of it.
            if own.cluster_id != NO_CLUSTER:
                await writer.call(lambda: database.write_identity(own))
            begins = "new and empty"
        else:
            await refuse_former_data(config, identity)
        check_same_cluster(identity, config)
        cluster = "a new cluster" if identity.cluster_id == NO_CLUSTER else f"cluster {identity.cluster_id:x}"
        who = identity.name, cluster, config.data_dir.absolute()
        log.info("%s: member %s of %s has its data in %s", begins, *who)
    except BaseException as error:
        await writer.stop(database.close if database is not None else None)
        if isinstance(error, DiskFull):
            raise StartupError(f"the disk of {config.data_dir} is full: make room first.") from None
        raise
    return Opened(identity, loaded, database, writer)


async def _first_identity(config: NodeConfig) -> Identity:
    if config.initial_cluster_state != NEW:
        return await join(config)
    return await free_place(config) or founding_identity(config)


async def _place_of_successor(config: NodeConfig, loaded: Loaded) -> Identity:
    """Return the identity of the member that replaces this expelled one. Raises StartupError without one."""
    old = loaded.identity
    new = await free_place(config)
    if old is None or new is None or new.cluster_id != old.cluster_id or new.member_id == old.member_id:
        raise StartupError(loaded.expelled)
    check_same_cluster(old, config)
    return new


def _set_aside(config: NodeConfig, loaded: Loaded) -> None:
    """Move the file of an expelled member into a folder of its own. Only an operator deletes data."""
    assert loaded.identity is not None
    folder = config.data_dir / f"replaced-{loaded.identity.member_id:x}"
    with explained(config.database_path):
        open_sqlite.move(config.database_path, folder)
    log.warning("this node was replaced: its old data is in %s, which you may delete", folder.absolute())
