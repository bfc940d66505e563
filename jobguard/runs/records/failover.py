"""Define the records by which workers make up for the writes that a failover of PostgreSQL has lost.

A worker notes each of its claims as a `JournalEntry` on its own disk. After a failover, the leading beat
stores a `Failover`, which says up to which revision the database has kept its writes. The workers then write
their later claims again. runs/replay.py has the rules.
"""

from datetime import datetime

import msgspec

from jobguard.runs.records.encoding import Record
from jobguard.runs.records.run import Attempt, Open
from jobguard.system.struct_types import build_decoders, structs_in


class Loss(msgspec.Struct, frozen=True, kw_only=True):
    """What the database has kept of a former cluster.

    `kept` is the cluster's last revision that was not lost. At that revision, the workers had these `leases`,
    and had joined `joins` times. With `has_unguarded`, workers without jobguard took messages, too.
    `beats` has the `Deploy.registered` of each beat in the election, which no other process shares.
    """

    cluster: str
    kept: int
    leases: tuple[int, ...]
    joins: int
    has_unguarded: bool
    beats: tuple[datetime, ...] = ()


class Failover(Record, frozen=True, kw_only=True):
    """How the database became the present cluster, stored under the key failover.

    There are several `losses` if failovers followed each other before a beat led. `is_replayed` says that the
    workers have written the lost claims of those clusters again. `intact` names earlier clusters whose claims
    the store has kept.
    """

    cluster: str
    at: datetime
    losses: tuple[Loss, ...]
    is_replayed: bool = False
    intact: tuple[str, ...] = ()

    @property
    def formers(self) -> tuple[str, ...]:
        return (*self.intact, *(loss.cluster for loss in self.losses))

    def has_lost(self, entry: JournalEntry) -> bool:
        return any(entry.cluster == loss.cluster and entry.token > loss.kept for loss in self.losses)


class Join(msgspec.Struct, frozen=True):
    """A worker got a `lease` in a `cluster`. Joins are numbered, so a gap shows that a worker is missing."""

    cluster: str
    lease: int
    number: int


class Coverage(Record, frozen=True, kw_only=True):
    """Which claims a worker's journal has. It is stored under replayed/<cluster>/ after the replay.

    - `joins` are those of this worker.
    - `latest_joins` has the highest number of any worker's join that it has seen, by cluster.
    - `forgotten` is the revision up to which the journal may lack claims.
    """

    joins: tuple[Join, ...] = ()
    latest_joins: dict[str, int] = {}
    forgotten: int = 0


class JournalEntry(Record, frozen=True, kw_only=True):
    """A claim that the store has confirmed to a worker. `ending` is the transaction that ends the claim."""

    cluster: str
    token: int
    run: Open
    attempt: Attempt
    ending: bytes = b""
    is_given_back: bool = False


build_decoders(*structs_in(globals()))
