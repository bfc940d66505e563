"""Define the records by which workers make up for the writes that a failover of PostgreSQL has lost."""

from datetime import datetime

import msgspec

from jobguard.runs.records.encoding import Record
from jobguard.runs.records.run import Attempt, Open
from jobguard.system.struct_types import build_decoders, structs_in


class Loss(msgspec.Struct, frozen=True, kw_only=True):
    """What the database has kept of a former cluster."""

    cluster: str
    kept: int  # its last revision that was not lost
    leases: tuple[int, ...]  # of the workers at that revision
    joins: int  # how often workers had joined by then
    has_unguarded: bool  # workers without jobguard took messages, too


class Failover(Record, frozen=True, kw_only=True):
    """How the database became the present cluster, stored under the key failover."""

    cluster: str
    at: datetime
    losses: tuple[Loss, ...]  # more than one if failovers have followed each other before a beat led
    is_replayed: bool = False  # the store has the claims of these clusters again
    intact: tuple[str, ...] = ()  # earlier clusters, whose claims it has kept

    @property
    def formers(self) -> tuple[str, ...]:
        return (*self.intact, *(loss.cluster for loss in self.losses))

    def has_lost(self, entry: "JournalEntry") -> bool:
        return any(entry.cluster == loss.cluster and entry.token > loss.kept for loss in self.losses)


class Join(msgspec.Struct, frozen=True):
    """A lease that a worker has got. Joins are numbered, so a gap shows that a worker is missing."""

    cluster: str
    lease: int
    number: int


class Coverage(Record, frozen=True, kw_only=True):
    """Which claims a worker's journal has. Once they are replayed, it is stored under replayed/<cluster>/."""

    joins: tuple[Join, ...] = ()
    latest_joins: dict[str, int] = {}  # by cluster: the highest number that the worker has seen
    forgotten: int = 0  # the journal may lack writes up to this revision


class JournalEntry(Record, frozen=True, kw_only=True):
    """A claim that the store has confirmed to a worker."""

    cluster: str
    token: int
    run: Open
    attempt: Attempt
    ending: bytes = b""  # the transaction that ends the claim
    is_given_back: bool = False


build_decoders(*structs_in(globals()))
