"""Decide until when a subtask may be silent, and whether it is then lost or has only not reported.

A digest has sent 412 mails, and an hour later three have still not reported. If every worker of their queue
has jobguard, nothing can have run them unseen, and they are *lost*. A worker without jobguard may instead
have sent them in silence. Then they have only *not reported*.

A lost subtask wakes a person. So the leading beat says "lost" only with evidence that no other worker has
done the work: it has watched the workers since the send, and all that consumed the queue would have reported.

A subtask that is only slow is given up at the same time, so that it raises an alarm and holds up no run. But
people see it as outstanding for as long as a worker has it, or it waits in a busy queue: see
`counting.still_running_on` and `counting.is_queued`.

A run's `Tally` has a `Series` for the subtasks that one worker has sent to one queue. Here, `name` is always
that of a series, and `bits` has one bit for each of its subtasks. A `Holding` says which subtasks a worker
has. The `Lookout` says which queues had workers that cannot report.
"""

from collections.abc import Collection, Iterator, Mapping, Set
from dataclasses import dataclass, field
from datetime import datetime, timedelta

from msgspec.structs import replace

from jobguard.runs.records.subtasks import Cause, Holding, Lookout, Series, Tally
from jobguard.runs.subtasks.counting import (
    EXPIRED,
    FAILURES_MAX,
    latest,
    packed,
    silent,
    unpacked,
    waiting_bits,
    with_series,
)

ALL_QUEUES = ""
GIVEN_UP_WITHIN = timedelta(minutes=2)
"""The leading beat gives up an overdue subtask within this time, unless that beat is old or has no broker."""
# A subtask that starts just before it expires gets this long to report.
_EXPIRY_GRACE = timedelta(seconds=10)
_QUEUES_MAX = 200


@dataclass(frozen=True, slots=True)
class Sight:
    """What the leading beat knows of the workers and the queues.

    - `served` has the queues with a worker that reports subtasks.
    - `lengths` has the lengths of the subtasks' queues.
    - `dead` names workers by `Worker.incarnation`.
    - `missing` names those that have no lease and do not answer, but do not count as dead yet.
    """

    lookout: Lookout
    served: Set[str] = frozenset()
    lengths: Mapping[str | None, int | None] = field(default_factory=dict)
    dead: Set[str] = frozenset()
    missing: Set[str] = frozenset()


def updated_lookout(before: Lookout, present: Collection[str], now: datetime) -> Lookout:
    """Update the lookout. `present` has the queues that now have a worker which cannot report subtasks."""
    until = before.until | {queue: now for queue in before.present if queue not in present}
    if len(until) > _QUEUES_MAX:
        until = {ALL_QUEUES: now}
    return replace(before, at=now, present=tuple(sorted(present)), until=until)


def deadlines(tally: Tally) -> Iterator[tuple[str, datetime, datetime]]:
    """Yield each series with waiting subtasks, and when the wait for their reports begins and ends."""
    if not (tally.waiting and tally.reported_at):
        return
    running = {name for holding in tally.holders.values() for name, _ in holding.running}
    for name, series in tally.senders.items():
        if waiting_bits(series):
            since = latest(tally.reported_at, series.due, tally.redelivered_by)
            assert since
            until = since + timedelta(seconds=tally.timeout_s)
            if series.expires and name not in running and not series.doubt:
                until = min(until, series.expires + _EXPIRY_GRACE)
            yield name, since, until


def is_overdue(tally: Tally, now: datetime) -> bool:
    """Whether all waiting subtasks are overdue, and no beat has given them up yet."""
    return bool(tally.waiting) and all(until <= now for _, _, until in deadlines(tally))


def give_up_overdue(tally: Tally, sight: Sight, now: datetime) -> Tally:
    """Give up the subtasks that a dead worker was running, and those whose patience has ended."""
    for worker in sorted(sight.dead & tally.holders.keys()):
        tally = _after_death(tally, worker, now)
    # Wait for a missing worker. If it turns out to be dead, the broker delivers its messages again.
    if not sight.missing.isdisjoint(tally.holders):
        return tally
    senders = dict(tally.senders)
    for name, _, until in deadlines(tally):
        if until <= now:
            senders[name] = _after_patience(name, tally, sight, now)
    return with_series(tally, senders)


def _after_death(tally: Tally, worker: str, now: datetime) -> Tally:
    holders = dict(tally.holders)
    holding = holders.pop(worker)
    senders = {name: _without_worker(name, series, holding) for name, series in tally.senders.items()}
    back_by = latest(tally.redelivered_by, now + timedelta(seconds=holding.redelivery_s))
    return with_series(replace(tally, holders=holders, redelivered_by=back_by), senders)


def _without_worker(name: str, series: Series, holding: Holding) -> Series:
    if series.task in holding.acks_late:
        return replace(series, doubt=f"{holding.worker} may have finished them before it died or was cut off")
    why = f"the worker {holding.worker} died or was cut off"
    return _lost_on(holding, name, series, why, Cause.VANISHED)


def _lost_on(holding: Holding, name: str, series: Series, why: str, cause: Cause) -> Series:
    """Give up the subtasks of a series that a worker was running, and keep their task ids."""
    waiting = waiting_bits(series)
    places = zip(holding.running, holding.task_ids, strict=True)
    ids = {number: id for (sender, number), id in places if sender == name and waiting >> number & 1}
    series = _lost(series, sum(1 << number for number in ids), why, cause)
    return replace(series, task_ids=(*series.task_ids, *ids.values())[:FAILURES_MAX])


def _after_patience(name: str, tally: Tally, sight: Sight, now: datetime) -> Series:
    """Give up the waiting subtasks of a series.

    A reason why another worker may have done the work comes before a reason to call it lost. Only messages
    that are still in a queue without a worker are lost whatever has happened before.
    """
    series = tally.senders[name]
    runs_on = _running_holder(tally, name)
    bits = waiting_bits(series)
    queue = f"queue {series.queue!r}" if series.queue else "its queue"
    is_served = not series.queue or series.queue in sight.served
    has_backlog = bool(sight.lengths.get(series.queue))
    has_expired = series.expires is not None and series.expires <= now
    may_have_started = bool(runs_on or series.doubt)
    was_seen_by_worker = bool(series.ended or series.lost or series.doubt)

    if _has_other_workers(series, sight.lookout.present):
        return _unreported(series, bits, f"a worker that cannot report may be consuming {queue}")
    if has_backlog and not is_served:
        return _lost(series, bits, f"no worker consumes {queue}", Cause.NO_WORKER)
    if doubt := _doubt(series, sight.lookout, queue):
        return _unreported(series, bits, doubt)
    if has_expired and not may_have_started:
        return _lost(series, bits, EXPIRED, Cause.EXPIRED)
    if runs_on:
        why = f"{runs_on.worker} was still at work when subtasks_timeout had passed"
        # The running subtasks keep their task ids. Then the others of the series are given up, too.
        return _lost(_lost_on(runs_on, name, series, why, Cause.STILL_RUNNING), bits, why)
    if series.doubt and is_served:
        return _unreported(series, bits, series.doubt)
    if has_backlog:
        return _lost(series, bits, f"they wait behind other work in {queue}", Cause.QUEUED)
    if holder := _busy_holder(tally, now):
        why = f"{holder.worker} has received them, and is busy with other work"
        return _lost(series, bits, why, Cause.RECEIVED)
    if not (is_served or was_seen_by_worker):
        return _unreported(series, bits, f"a worker that jobguard cannot see may have emptied {queue}")
    return _lost(series, bits, f"no worker of {queue} finished the work within subtasks_timeout")


def _running_holder(tally: Tally, name: str) -> Holding | None:
    """Return a worker that is running a subtask of this series."""
    return next((holding for holding in tally.holders.values() if name in dict(holding.running)), None)


def _busy_holder(tally: Tally, now: datetime) -> Holding | None:
    """Return a worker that has received due subtasks, and starts none.

    It does not say which ones it has. So there is no such worker if it may only be holding a later one.
    """
    if any(series.due and series.due > now for series in tally.senders.values()):
        return None
    return next((holding for holding in tally.holders.values() if not holding.running), None)


def _doubt(series: Series, lookout: Lookout, queue: str) -> str:
    """Return why a worker that is gone now may have done subtasks of a series without a report."""
    if series.began is None:
        return "a worker that sent or ran them was killed, or has no jobguard"
    if series.began < lookout.since:
        return "they were sent before a beat began to watch the workers"
    if _has_other_workers(series, [name for name, until in lookout.until.items() if until >= series.began]):
        return f"a worker that cannot report was consuming {queue}"
    return ""


def _has_other_workers(series: Series, queues: Collection[str]) -> bool:
    return series.queue in queues or ALL_QUEUES in queues if series.queue else bool(queues)


def _lost(series: Series, bits: int, why: str, cause: Cause = Cause.VANISHED) -> Series:
    if not bits:
        return series
    series = series if silent(series, series.lost) else replace(series, why=why, cause=cause, task_ids=())
    return replace(series, lost=packed(unpacked(series.lost) | bits, series))


def _unreported(series: Series, bits: int, why: str) -> Series:
    unreported = packed(unpacked(series.unreported) | bits, series)
    return replace(series, unreported=unreported, why=series.why if series.lost else why)
