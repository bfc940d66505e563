"""The rows that belong to a node, and not to the store's state.

The single row of the table `meta` has this node's identity and votes, and says how far its log and state
reach. The table `lives` says which disk each other member ran on.
"""

from dataclasses import dataclass, fields, replace
from typing import Any
from zlib import crc32

import msgspec
from sqlalchemy import Connection, insert, select

from jobguard_store.raft.messages import Snapshot
from jobguard_store.storage import tables
from jobguard_store.storage.file_errors import Damage
from jobguard_store.storage.tables import insert_rows, lives


@dataclass(frozen=True, slots=True, kw_only=True)
class Meta:
    """The row of the table `meta`. Ids are hexadecimal, because SQLite's integers are signed."""

    cluster_id: str | None
    member_id: str | None
    name: str | None
    initial_members: str | None
    boot: int
    term: int
    voted_for: str | None
    base_index: int
    base_term: int
    applied_index: int
    revision: int
    compact_revision: int
    swept_revision: int
    disk: int | None
    expelled: str | None
    indexed_revision: int
    base_configuration: str | None


_NAMES = tuple(field.name for field in fields(Meta))
_COLUMNS = tuple(tables.meta.c[name] for name in (*_NAMES, "checksum"))
_WRITE = f"UPDATE meta SET {', '.join(f'{column.name} = ?' for column in _COLUMNS)}"


def read(tx: Connection) -> Meta:
    rows = tx.execute(select(*_COLUMNS)).all()
    if len(rows) != 1:
        raise Damage(f"its table meta has {len(rows)} rows, not one")
    *values, noted = rows[0]
    if checksum(values) != noted:
        raise Damage("its table meta has a wrong checksum")
    return Meta(**dict(zip(_NAMES, values, strict=True)))


NEW = Meta(
    cluster_id=None,
    member_id=None,
    name=None,
    initial_members=None,
    boot=0,
    term=0,
    voted_for=None,
    base_index=0,
    base_term=0,
    applied_index=0,
    revision=1,
    compact_revision=-1,
    swept_revision=-1,
    disk=None,
    expelled=None,
    indexed_revision=1,
    base_configuration=None,
)
"""The row of a node that has never run."""

# These columns describe the state, and go with a snapshot. All others belong to the node.
_OF_THE_STATE = (
    "base_index",
    "base_term",
    "applied_index",
    "revision",
    "compact_revision",
    "swept_revision",
    "indexed_revision",
    "base_configuration",
)


def with_state_of(node: Meta, state: Meta) -> Meta:
    """Return the row `node`, but take the columns that describe the store's state from `state`."""
    return replace(node, **{name: getattr(state, name) for name in _OF_THE_STATE})


def base_columns(snapshot: Snapshot) -> dict[str, Any]:
    """Return the columns that let the Raft log begin after the last entry in `snapshot`."""
    return {
        "base_index": snapshot.last.index,
        "base_term": snapshot.last.term,
        "base_configuration": snapshot.configuration.encode().decode(),
    }


def new_cluster_columns(snapshot: Snapshot, revision: int) -> dict[str, Any]:
    return {
        **base_columns(snapshot),
        "revision": revision,
        "compact_revision": revision,
        "indexed_revision": revision,
    }


def create(tx: Connection, row: Meta = NEW) -> None:
    values = [getattr(row, name) for name in _NAMES]
    columns = dict(zip(_NAMES, values, strict=True))
    tx.execute(insert(tables.meta).values(id=1, **columns, checksum=checksum(values)))


def write(tx: Connection, meta: Meta) -> None:
    values = [getattr(meta, name) for name in _NAMES]
    tables.driver(tx).execute(_WRITE, (*values, checksum(values)))


def checksum(values: list[Any]) -> int:
    """Return the checksum of a row. A migration that adds a column must update the stored checksum."""
    return crc32(msgspec.msgpack.encode(values))


def to_hex(number: int | None) -> str | None:
    return None if number is None else f"{number:x}"


def from_hex(text: str | None) -> int | None:
    return None if text is None else int(text, 16)


# --- the other members' disks -------------------------------------------------------------------------------


@dataclass(frozen=True, slots=True)
class Life:
    """One start of a member. The three numbers tell a restart from a lost or copied disk.

    `disk` is a random number that stays the same as long as the member keeps its data. `boot` counts the
    starts with that data. `nonce` is a random number of this start alone. `cluster.members` compares them.
    """

    disk: int
    boot: int
    nonce: int


def remember_life(tx: Connection, member: int, life: Life) -> None:
    values = (f"{member:x}", life.disk, life.boot, life.nonce, life_checksum(member, life))
    insert_rows(tx, lives, values, replace=True)


def load_lives(tx: Connection) -> dict[int, Life]:
    by_member = {}
    for member_id, disk, boot, nonce, noted in tx.execute(select(lives)):
        member = int(member_id, 16)
        life = Life(disk, boot, nonce)
        if life_checksum(member, life) != noted:
            raise Damage(f"what it knows about member {member:x} has a wrong checksum")
        by_member[member] = life
    return by_member


def life_checksum(member: int, life: Life) -> int:
    return crc32(b"%d %d %d %d" % (member, life.disk, life.boot, life.nonce))
