"""Decide how much history a namespace keeps, and build the transactions that summarise and trim it.

Each run leaves a few keys behind, so a minutely job would fill any store in the end. The leading beat
therefore adds old verdicts to their job's summary, and deletes them. It keeps those that are still `Needed`,
such as a verdict without which its run would start again.

The budget is a quarter of the store's quota, or a third of what all other data leaves if that is less. So any
number of namespaces can share a store without knowing of each other, and some space always stays free.
"""

from collections.abc import Iterable, Mapping, Sequence
from dataclasses import dataclass
from datetime import UTC, datetime, timedelta

import msgspec

from jobguard.etcd.txn import (
    compare_absent,
    compare_mod,
    compare_none,
    delete_op,
    delete_prefix_op,
    get_op,
    only,
    prefix_end,
    put_op,
    ranges_read,
)
from jobguard.etcd.wire import Compare, KeyValue, RangeRequest, RequestOp, TxnResponse
from jobguard.runs.call_limits import Completed
from jobguard.runs.host_runs import OnceJob
from jobguard.runs.keys import REPEATS, RUN_RECORDS, Keys, Occurrence
from jobguard.runs.periods import is_by_operator
from jobguard.runs.records.encoding import Record, encode
from jobguard.runs.records.run import BY_HAND, FINE, Done
from jobguard.runs.records.schedule import Cursor
from jobguard.runs.summary.job_summary import JobDays, JobSummary, Summarised
from jobguard.runs.transaction_parts import Fence, Seen, Transaction, nested, only_if, see
from jobguard.system.struct_types import build_decoders, structs_in

LONG_AGO = datetime.min.replace(tzinfo=UTC)
SHARE = 1 / 4
# The history always keeps this share. If other data fills the store, deleting it would not help.
_LEAST_SHARE = 1 / 100
# The history grows by at most this many bytes per second, with a wide margin.
_FASTEST_GROWTH = 8 << 20


class HistoryUse(Record, frozen=True, kw_only=True):
    """What the last look at the history found, stored under the key history.

    - `revision` was the store's revision at that look.
    - `weighing`: the process that looked is measuring the history, and perhaps shrinking it.
    - `weighed_at` is when the history was last measured.
    - `jobs` had a history then, and it took `verdict_bytes` for each verdict.
    """

    at: datetime = LONG_AGO
    revision: int = 0
    weighing: bool = False
    weighed_at: datetime = LONG_AGO
    jobs: int = 0
    verdict_bytes: int = 0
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
    return done.verdict in FINE and done.trigger not in BY_HAND


@dataclass(frozen=True, slots=True)
class Needed:
    """Which verdicts of one job are still needed.

    A run that was due later than `after` would start again without its verdict. The summaries count all
    verdicts up to the revision `summarised`. The `unsettled` runs still expect subtasks.
    """

    after: datetime | None
    summarised: int
    by_hosts: bool = False
    unsettled: frozenset[datetime] = frozenset()

    def is_kept(self, nominal: datetime) -> bool:
        return nominal in self.unsettled or self.prevents_duplicate(nominal)

    def prevents_duplicate(self, nominal: datetime) -> bool:
        # No beat plans a run again that an operator has started.
        may_be_planned_again = self.by_hosts or not is_by_operator(nominal)
        return self.after is not None and nominal > self.after and may_be_planned_again

    def unneeded(self, keys: Keys, verdicts: Iterable[KeyValue]) -> list[KeyValue]:
        counted = (kv for kv in verdicts if kv.mod_revision <= self.summarised)
        return [kv for kv in counted if not self.is_kept(keys.occurrence(kv.key).nominal)]


def needed(keys: Keys, job: str) -> Transaction[Needed]:
    def read(answer: TxnResponse) -> Needed:
        marks, of_hosts, cursors, schedules, open_accounts = ranges_read(answer)
        is_planned_by_beat = bool(schedules)
        mark = see(only(marks), Summarised)
        summarised = mark.record.until(mark.mod_revision) if mark else 0
        try:
            once = see(only(of_hosts), OnceJob)
            cursor = see(only(cursors), Cursor)
        # Newer code has written the record, so keep all verdicts.
        except msgspec.DecodeError:
            return Needed(LONG_AGO, summarised, by_hosts=True)
        # The hosts' record counts only if no beat plans the job, because hosts refuse such a job.
        if once and not is_planned_by_beat:
            return Needed(once.record.refuses_until, summarised, by_hosts=True)
        # A run that was sent while the store was down may end before it is planned.
        after = cursor.record.nominal if cursor and is_planned_by_beat else None
        unsettled = frozenset(keys.occurrence(kv.key).nominal for kv in open_accounts)
        return Needed(after, summarised, unsettled=unsettled)

    asked = (keys.summarised(), keys.once(job), keys.cursor(job), keys.schedule(job))
    prefix = keys.prefix("open-accounts", job)
    accounts = RequestOp(request_range=RangeRequest(key=prefix, range_end=prefix_end(prefix), keys_only=True))
    return Transaction((), (*map(get_op, asked), accounts), (), read)


# --- transactions ---


def trim(
    keys: Keys, fence: Fence | None, occurrences: Sequence[Occurrence], *, forget_job: bool = False
) -> Transaction[bool]:
    """Delete the records of up to 60 ended runs of one job, and its summary if the job is to be forgotten.

    If a message of such a run comes late, it is still rejected, because workers start only open runs.
    """
    job = occurrences[0].job
    opened = keys.prefix("open", job)
    nothing_open = compare_none(opened, prefix_end(opened))
    # A schedule under removed/<job> is needed only by runs that are still open.
    unused = nested((nothing_open,), (delete_op(keys.removed(job)),))
    of_job = keys.summary, keys.days, keys.subtask_days, keys.outstanding_subtasks, keys.closed_subtasks
    return only_if(
        (fence.holds(),) if fence else (),
        *(_delete_run(keys, run) for run in occurrences),
        *(delete_op(key(job)) for key in of_job if forget_job),
        unused,
    )


def _delete_run(keys: Keys, run: Occurrence) -> RequestOp:
    # A stamp ends in Z, so it is no prefix of another. Nested operations do not add up to etcd's limit.
    return nested((), tuple(delete_prefix_op(keys.key(part, run.job, run.stamp)) for part in RUN_RECORDS))


def summarise(
    keys: Keys,
    seen: Seen[Summarised],
    newest: KeyValue,
    summaries: Mapping[str, JobSummary],
    days: Mapping[str, JobDays],
) -> Transaction[Seen[Summarised] | None]:
    """Replace the summaries of up to 60 jobs, which now count all verdicts up to the `newest`.

    The result is the new mark, or None if another process has counted since `seen`. It is also None if the
    newest verdict is gone, because then the store was restored from an older backup.
    """
    mark = Summarised(revision=int(newest.mod_revision))
    return Transaction(
        (compare_mod(keys.summarised(), seen.mod_revision), compare_mod(newest.key, newest.mod_revision)),
        (
            put_op(keys.summarised(), encode(mark)),
            *(put_op(keys.summary(job), encode(summary)) for job, summary in summaries.items()),
            *(put_op(keys.days(job), encode(of_job)) for job, of_job in days.items()),
        ),
        (),
        lambda answer: Seen(mark, answer.revision) if answer.succeeded else None,
    )


def forget(fence: Fence, entries: Sequence[bytes]) -> Transaction[bool]:
    """Delete up to 120 keys, such as entries of the audit log."""
    return only_if((fence.holds(),), *(delete_op(entry) for entry in entries))


def forget_calls_within(keys: Keys, run: Occurrence, last: bytes) -> Transaction[bool]:
    """Delete a run's completed calls up to the key `last`, if it and all its repeats are trimmed."""
    gone: list[Compare] = []
    for of in (keys.open, keys.done):
        # A whole second has no fraction in its key. All other times of one millisecond share a prefix.
        repeats = of(Occurrence(run.job, run.original.nominal + REPEATS / 2))[: -len("500Z")]
        gone += compare_absent(of(run.original)), compare_none(repeats, prefix_end(repeats))
    return only_if(gone, delete_op(keys.completed_within(run), last + b"\0"))


def forget_call(keys: Keys, fence: Fence, seen: Seen[Completed]) -> Transaction[bool]:
    """Delete the record of a completed call, unless another call with the same lock name completed since."""
    key = keys.completed(seen.record.name)
    return only_if((fence.holds(), compare_mod(key, seen.mod_revision)), delete_op(key))


build_decoders(*structs_in(globals()))
