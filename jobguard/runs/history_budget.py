"""Decide how much space a namespace's history may take, and which verdicts must stay whatever it takes.

The budget is a quarter of the store's quota, or a third of what all other data leaves if that is less. So any
number of namespaces can share a store without knowing of each other, and some space always stays free.
"""

from collections.abc import Iterable
from dataclasses import dataclass
from datetime import UTC, datetime, timedelta

import msgspec

from jobguard.etcd.txn import get_op
from jobguard.etcd.wire import KeyValue, TxnResponse
from jobguard.host.struct_types import build_decoders, structs_in
from jobguard.runs.job_summary import Summarised
from jobguard.runs.keys import Keys
from jobguard.runs.once import OnceJob
from jobguard.runs.records.encoding import Record
from jobguard.runs.records.run import FINE, Done
from jobguard.runs.records.schedule import Cursor
from jobguard.runs.transaction_parts import Transaction, first, see

LONG_AGO = datetime.min.replace(tzinfo=UTC)
SHARE = 1 / 4
_LEAST_SHARE = 1 / 100  # if other data fills the store, deleting the rest of a small history would not help
_FASTEST_GROWTH = 8 << 20  # bytes per second, with a wide margin


class HistoryUse(Record, frozen=True, kw_only=True):
    """What the last look at the history found, stored under the key history."""

    at: datetime = LONG_AGO
    revision: int = 0  # of the store at that time
    weighing: bool = False  # the process that looked is weighing the history, and perhaps shrinking it
    weighed_at: datetime = LONG_AGO
    jobs: int = 0  # that had a history then
    verdict_bytes: int = 0  # the history's size divided by the number of its verdicts
    # The store's used space says little until this revision is compacted, because it includes deleted data.
    settles_at: int = 0


def budget(quota: int, others: int) -> int:
    """Return how many bytes the history may take in a store in which other data takes `others` bytes."""
    return int(max(min(SHARE * quota, (quota - others) / 3), _LEAST_SHARE * quota))


def look_every(quota: int) -> timedelta:
    """Return how often to check the budget. A small store fills within minutes."""
    return timedelta(seconds=min(max(quota / _FASTEST_GROWTH, 1.0), 60.0))


def weight(kv: KeyValue) -> int:
    """Estimate the bytes that a key takes in the store's file, with indexes and partly filled pages."""
    return (len(kv.key) + len(kv.value)) * 3 // 2 + 150


def is_routine(done: Done) -> bool:
    """Whether a run went as planned, so that its verdict is among the first to be deleted.

    A run that an operator started is not. Its verdict keeps a failed run from being started again twice.
    """
    return done.verdict in FINE and done.trigger not in ("manual", "backfill")


@dataclass(frozen=True, slots=True)
class Needed:
    """Which verdicts of one job are still needed."""

    after: datetime | None  # a run that was due later would start again without its verdict
    summarised: int  # the summaries count all verdicts up to this revision
    by_hosts: bool = False

    def prevents_duplicate(self, nominal: datetime) -> bool:
        # A time with microseconds is an operator's, which no beat plans again.
        return self.after is not None and nominal > self.after and (self.by_hosts or not nominal.microsecond)

    def unneeded(self, keys: Keys, verdicts: Iterable[KeyValue]) -> list[KeyValue]:
        counted = (kv for kv in verdicts if kv.mod_revision <= self.summarised)
        return [kv for kv in counted if not self.prevents_duplicate(keys.occurrence(kv.key).nominal)]


def needed(keys: Keys, job: str) -> Transaction[Needed]:
    def read(answer: TxnResponse) -> Needed:
        mark = see(first(answer, 0), Summarised)
        summarised = mark.record.revision if mark else 0
        try:
            once, cursor = see(first(answer, 1), OnceJob), see(first(answer, 2), Cursor)
        except msgspec.DecodeError:  # newer code wrote it
            return Needed(LONG_AGO, summarised, by_hosts=True)
        if once:
            return Needed(once.record.refuses_until, summarised, by_hosts=True)
        # A run that was sent while the store was down may end before it is planned.
        return Needed(cursor.record.nominal if cursor and first(answer, 3) else None, summarised)

    asked = (keys.summarised(), keys.once(job), keys.cursor(job), keys.schedule(job))
    return Transaction((), tuple(map(get_op, asked)), (), read)


build_decoders(*structs_in(globals()))
