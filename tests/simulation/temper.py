"""Choose what goes wrong in a history, and how often."""

import random
from dataclasses import dataclass

from jobguard_store.raft.leader import Limits

SHORT, LONG = 400, 4_000


@dataclass(frozen=True, slots=True, kw_only=True)
class Temper:
    """The settings of one history. Most histories have mainly one kind of trouble."""

    voters: int
    election_ticks: int  # with short timeouts, candidates often get in each other's way
    limits: Limits  # small limits split what is usually sent together
    crash_rate: float  # between two steps of a Ready
    leader_crash_max: int  # how soon a new leader crashes, or 0; leads to figure 8
    duplicate_rate: float
    late_rate: float
    hint_rate: float
    chaos_pause: int
    slow_disk: int = 0  # how slow the first node's disk may be, or 0 for like the others
    client_pause: int = 25  # the longest time between two requests of clients
    drift_max: int = 0  # how far a node's tick may differ from ten
    compact_rate: float = 0.0  # per tick: the log is trimmed, so a slow peer needs a snapshot
    change_pause: int = 0  # time between changes of the members, or 0 for none
    transfer_rate: float = 0.0  # per request of a client
    trouble: int = LONG  # how long the trouble lasts before everything heals

    @classmethod
    def draw(cls, random: random.Random) -> Temper:
        return cls(
            voters=random.choice((1, 2, 3, 3, 3, 3, 5, 5, 5)),
            election_ticks=random.choice((2, 3, 10)),
            limits=Limits(
                append_entries=random.choice((1, 2, 4096)),
                in_flight=random.choice((1, 3, 128)),
                in_flight_bytes=random.choice((1, 20, 1 << 20)),
                committed=random.choice((1, 5, 1024)),
            ),
            crash_rate=random.choice((0.0, 0.0003, 0.003)),
            leader_crash_max=random.choice((0, 0, 15, 60)),
            duplicate_rate=random.choice((0.0, 0.02, 0.2)),
            late_rate=random.choice((0.0, 0.02, 0.1)),
            hint_rate=random.choice((0.0, 0.5, 1.0)),
            chaos_pause=random.choice((60, 150, 400)),
            slow_disk=random.choice((0, 0, 60, 300)),
            client_pause=random.choice((5, 25, 25)),
            drift_max=random.choice((0, 0, 1, 4)),
            compact_rate=random.choice((0.0, 0.03, 0.3)),
            change_pause=random.choice((0, 0, 30, 100, 300)),
            transfer_rate=random.choice((0.0, 0.0, 0.02, 0.2)),
            # Per step, short histories find as much as long ones, and there are more different beginnings.
            trouble=random.choice((SHORT, SHORT, SHORT, SHORT, SHORT, SHORT, 1_000, LONG)),
        )
