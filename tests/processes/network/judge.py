"""Judge what the clients did under one fault, and whether that fault had any effect. This module is pure."""

from collections import Counter
from collections.abc import Iterator
from dataclasses import dataclass
from itertools import pairwise
from typing import Literal

Kind = Literal["wrote", "saw", "took", "lost"]

# A client has recovered if it works within this time before the fault ends.
RECOVERED_S = 5.0
# A writer pauses for 0.5 s. A refused connection adds milliseconds, and a silent node adds seconds.
DISTURBED_S = 1.0
# A watch leaves a silent node after 3.5 s. Without the node's pulse, it would take 12 s.
STALE_MAX_S = 9.0

_ROW = "{:<38}{:<22}{:<22}{:<12}{}"
TABLE_HEAD = _ROW.format("fault", "writers waited", "stale configuration", "locks lost", "runs that ran")


@dataclass(frozen=True, slots=True)
class Event:
    """One line of a client's report. `subject` is a key or a lock, and `at` is on the monotonic clock."""

    client: str
    kind: Kind
    subject: str
    at: float


@dataclass(frozen=True, slots=True)
class Record:
    """All that was observed under one fault. A client has the name of the node at which it starts.

    `hit` are the clients that the fault must disturb.
    `stored` are the keys that the store has at the end.
    `starts` has the planned time of a run once for each start of its body.
    `problems` are the violations that were found by asking the nodes.
    """

    fault: str
    began: float
    ended: float
    dropped_packets: int
    clients: tuple[str, ...]
    hit: tuple[str, ...]
    events: tuple[Event, ...]
    stored: frozenset[str]
    starts: tuple[str, ...]
    verdicts: tuple[str, ...]
    problems: tuple[str, ...]

    def select(self, kind: Kind, client: str | None = None) -> list[Event]:
        return [event for event in self.events if event.kind == kind and client in (None, event.client)]


def longest_wait_s(record: Record, client: str) -> float:
    """Return the longest time during the fault in which a writer got no acknowledgement."""
    times = [write.at for write in record.select("wrote", client) if record.began < write.at < record.ended]
    return max(later - earlier for earlier, later in pairwise([record.began, *times, record.ended]))


def longest_stale_s(record: Record, client: str) -> float:
    """Return the longest time from any acknowledged write until a watcher saw it, or the fault ended."""
    seen_at = {sighting.subject: sighting.at for sighting in record.select("saw", client)}
    writes = [write for write in record.select("wrote") if write.at > record.began]
    delays = [min(seen_at.get(write.subject, record.ended), record.ended) - write.at for write in writes]
    return max([0.0, *delays])


def violations(record: Record) -> list[str]:
    return [*_no_effect(record), *_broken_promises(record), *_slow_recovery(record), *record.problems]


def table_row(record: Record) -> str:
    waits_s = sorted(longest_wait_s(record, client) for client in record.clients)
    waits = ", ".join(f"{wait_s:.1f}" for wait_s in waits_s)
    stale_s = max(longest_stale_s(record, client) for client in record.clients)
    runs = f"{record.verdicts.count('ran')} of {len(record.verdicts)}"
    return _ROW.format(record.fault, f"{waits} s", f"{stale_s:.1f} s", len(record.select("lost")), runs)


def _no_effect(record: Record) -> Iterator[str]:
    if not record.dropped_packets:
        yield "no packet was dropped, so the trial proves nothing"
    for client in record.hit:
        if longest_wait_s(record, client) < DISTURBED_S:
            yield f"writer {client} never had to wait, so the trial proves nothing"


def _broken_promises(record: Record) -> Iterator[str]:
    for write in record.select("wrote"):
        if write.subject not in record.stored:
            yield f"the acknowledged write {write.subject} is missing"
    for loss in record.select("lost"):
        yield f"client {loss.client} lost the lock {loss.subject}"
    # No client releases a lock, so the contender must never get it.
    for lock, holders in Counter(event.subject for event in record.select("took")).items():
        if holders > 1:
            yield f"the lock {lock} went to a second holder"
    for planned, starts in Counter(record.starts).items():
        if starts > 1:
            yield f"the run of {planned} started {starts} times"


def _slow_recovery(record: Record) -> Iterator[str]:
    last_seconds = record.ended - RECOVERED_S
    late_keys = {write.subject for write in record.select("wrote") if last_seconds < write.at < record.ended}
    for client in record.clients:
        written = {write.subject for write in record.select("wrote", client)}
        if not written & late_keys:
            yield f"writer {client} did not recover during the fault"
        seen = {sighting.subject for sighting in record.select("saw", client) if sighting.at < record.ended}
        if not seen & late_keys:
            yield f"watcher {client} did not recover during the fault"
        elif (stale_s := longest_stale_s(record, client)) > STALE_MAX_S:
            yield f"watcher {client} was stale for {stale_s:.1f} s"
