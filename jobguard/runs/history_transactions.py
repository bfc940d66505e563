"""Build the transactions that summarise and trim the history."""

from collections.abc import Mapping, Sequence

from jobguard.etcd.txn import (
    compare_absent,
    compare_mod,
    compare_none,
    delete_op,
    delete_prefix_op,
    prefix_end,
    put_op,
)
from jobguard.etcd.wire import Compare, KeyValue, RequestOp
from jobguard.runs.call_limits import Completed
from jobguard.runs.job_summary import JobDays, JobSummary, Summarised
from jobguard.runs.keys import REPEATS, RUN_RECORDS, Keys, Occurrence
from jobguard.runs.records.encoding import encode
from jobguard.runs.transaction_parts import Fence, Led, Seen, Transaction, nested, only_if, put_as_leader


def trim(
    keys: Keys, fence: Fence | None, occurrences: Sequence[Occurrence], *, forget_job: bool = False
) -> Transaction[bool]:
    """Delete the records of up to 60 ended runs of one job, and its summary if the job is to be forgotten.

    If a message of such a run comes late, it is still rejected, because workers start only open runs.
    """
    job = occurrences[0].job
    opened = keys.prefix("open", job)
    nothing_open = compare_none(opened, prefix_end(opened))
    # When an operator removes a schedule, a copy stays under removed/<job> for the runs that are still open.
    unused = nested((nothing_open,), (delete_op(keys.removed(job)),))
    of_job = keys.summary, keys.days, keys.subtask_days, keys.outstanding_subtasks
    return only_if(
        (fence.holds(),) if fence else (),
        *(_delete_run(keys, each) for each in occurrences),
        *(delete_op(key(job)) for key in of_job if forget_job),
        unused,
    )


def _delete_run(keys: Keys, run: Occurrence) -> RequestOp:
    # A stamp ends in Z, so it is no prefix of another. Nested operations do not add up to etcd's limit.
    return nested((), tuple(delete_prefix_op(keys.key(part, run.job, run.stamp)) for part in RUN_RECORDS))


def summarise(
    keys: Keys,
    fence: Fence,
    seen: Seen[Summarised],
    newest: KeyValue,
    summaries: Mapping[str, JobSummary],
    days: Mapping[str, JobDays],
) -> Transaction[Led]:
    """Replace the summaries of up to 60 jobs, which now count all verdicts up to the `newest`.

    If that verdict is gone, the store was restored from an older backup, and nothing is written.
    """
    mark = Summarised(revision=int(newest.mod_revision))
    unchanged, writes = _counted_as_seen(keys, seen, newest), _put_summaries(keys, summaries, days)
    return put_as_leader(fence, keys.summarised(), mark, unchanged, writes)


def summarise_on_host(
    keys: Keys,
    seen: Seen[Summarised],
    newest: KeyValue,
    summaries: Mapping[str, JobSummary],
    days: Mapping[str, JobDays],
) -> Transaction[bool]:
    """Replace summaries as `summarise` does, in a process that is no leading beat."""
    mark = put_op(keys.summarised(), encode(Summarised(revision=int(newest.mod_revision))))
    return only_if(_counted_as_seen(keys, seen, newest), mark, *_put_summaries(keys, summaries, days))


def _counted_as_seen(keys: Keys, seen: Seen[Summarised], newest: KeyValue) -> list[Compare]:
    return [compare_mod(keys.summarised(), seen.mod_revision), compare_mod(newest.key, newest.mod_revision)]


def _put_summaries(
    keys: Keys, summaries: Mapping[str, JobSummary], days: Mapping[str, JobDays]
) -> list[RequestOp]:
    return [
        *(put_op(keys.summary(job), encode(each)) for job, each in summaries.items()),
        *(put_op(keys.days(job), encode(each)) for job, each in days.items()),
    ]


def forget(fence: Fence, entries: Sequence[bytes]) -> Transaction[bool]:
    """Delete up to 120 keys, such as entries of the audit log."""
    return only_if((fence.holds(),), *(delete_op(each) for each in entries))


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
