"""Remember which disk each other member ran on, so that this node can tell a restart from a lost disk.

`cluster.members` decides what to do about a lost disk.
"""

from dataclasses import dataclass
from zlib import crc32

from sqlalchemy import Connection, select

from jobguard_store.storage.file_errors import Damage
from jobguard_store.storage.tables import insert_rows, lives


@dataclass(frozen=True, slots=True)
class Life:
    """One start of a member. The three numbers tell a restart from a lost or copied disk.

    `disk` is a random number that stays the same as long as the member keeps its data. `boot` counts the
    starts with that data. `nonce` is a random number of this start alone.
    """

    disk: int
    boot: int
    nonce: int


def remember(tx: Connection, member: int, life: Life) -> None:
    values = (f"{member:x}", life.disk, life.boot, life.nonce, checksum(member, life))
    insert_rows(tx, lives, values, replace=True)


def load(tx: Connection) -> dict[int, Life]:
    found = {}
    for member_id, disk, boot, nonce, noted in tx.execute(select(lives)):
        member, life = int(member_id, 16), Life(disk, boot, nonce)
        if checksum(member, life) != noted:
            raise Damage(f"what it knows about member {member:x} has a wrong checksum")
        found[member] = life
    return found


def checksum(member: int, life: Life) -> int:
    return crc32(b"%d %d %d %d" % (member, life.disk, life.boot, life.nonce))
