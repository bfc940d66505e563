"""Cut a snapshot from one member's file, and stage it at another."""

from contextlib import closing
from pathlib import Path

from jobguard_store.raft.configuration import Configuration
from jobguard_store.raft.messages import EntryId, Snapshot
from jobguard_store.storage.snapshot import Staged, stage
from tests.store.storage.member import TERM, Member

FOUNDERS = Configuration.of((1, 2, 3))


def name_of(index: int) -> Snapshot:
    return Snapshot(EntryId(TERM, index), FOUNDERS)


def cut(member: Member, target: Path) -> Snapshot:
    """Make a snapshot as a sender does, and move the file to where a receiver stores it."""
    with closing(member.database.cut(member.database.leaving_path)) as begun:
        name = name_of(begun.applied_index)
        begun.copy(name)
    target.parent.mkdir(exist_ok=True)
    member.database.leaving_path.rename(target)
    return name


def transfer(member: Member, other: Member) -> Staged:
    name = cut(member, other.database.arriving_path)
    return stage(other.database.arriving_path, name)
