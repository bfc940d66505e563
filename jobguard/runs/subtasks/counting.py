"""Add the workers' reports to a run's tally, and say what its counts mean.

A digest sends 412 mails, each as a task of its own. Workers report them in any order, and some twice. The
tally must still say "3 of 412 subtasks failed".

A worker gives each subtask that it sends a number in a series, and puts both into the message. The tally has
a bit for each number and each way to end. The worker that runs a subtask reports by setting these bits.

Invariant: the counts of numbered subtasks are the same if reports are repeated or arrive in another order. So
none of them counts twice, even if the broker delivers it twice.
"""

import zlib
from collections import Counter, defaultdict
from collections.abc import Iterable, Mapping, Sequence
from dataclasses import dataclass, field
from datetime import datetime
from fractions import Fraction
from typing import NamedTuple

from msgspec.structs import replace

from jobguard.runs.records.subtasks import Cause, Holding, Series, Subtask, SubtaskError, Tally, WorkflowEnd
from jobguard.runs.summary.same_error import error_pattern

SERIES_MAX = 2000
CHORDS_MAX = 1000
ERRORS_MAX = 10
# Each report writes the whole tally again, so it keeps few tracebacks.
TRACEBACKS_MAX = 3
FAILURES_MAX = 25
SLOW = frozenset((Cause.STILL_RUNNING, Cause.RECEIVED, Cause.QUEUED))
TASKS_MAX = 50
EXPIRED = "its message expired before a worker started it"
DROPPED = 'it got no place under its "limit"; remove "wait" and "on_skip" from its task\'s option'
NEVER_SENT = "Celery never sent this callback of a chord; a part has failed, or the worker's log says why"
NOT_PUBLISHED = "Celery could not publish this callback of a chord; the worker's log says why"
_FOLLOW_LOST = "an earlier step of their chain was lost"
CANCELLED = "an earlier step of its chain has failed"


@dataclass(frozen=True, slots=True)
class SubtaskEnd:
    """The final outcome of one delivery of a subtask.

    - `error` is empty after a success, and `cause` is its `Cause`.
    - `cancels` has the tasks of the later steps of its chain, if it has failed.
    - `callback` has the digest and the task of its chord's callback.
    - `is_once`: its task has the option `"window": "run"`.
    - `is_skipped`: it did not run, because another call held its `lock`.
    """

    subtask: Subtask
    task: str
    at: datetime
    error: str = ""
    cause: str = ""
    cancels: tuple[str, ...] = ()
    callback: tuple[str, str] | None = None
    is_once: bool = False
    is_skipped: bool = False

    @property
    def error_key(self) -> tuple[str, str]:
        """What is equal for failures that count as one error."""
        return self.task, error_pattern(self.error)


@dataclass(frozen=True, slots=True)
class SubtaskRetry:
    """A delivery of a subtask has asked for retry number `count`."""

    subtask: Subtask
    task: str
    due: datetime
    count: int
    error: str = ""


@dataclass(slots=True)
class SubtaskReport:
    """What a worker knows about the subtasks of one run, and has not stored yet.

    - `sent` has the series that the worker has sent, without bitmaps.
    - `workflow` is the subtask that has ended the run's workflow.
    - `retries` says when the latest retry of each series is due.
    - `retrying` is keyed by a series and a number.
    - `doubts` says, by series, why some of its subtasks may have been finished without a report.
    - `callbacks` has the digests of the callbacks that were sent.
    - `holders` has None for a worker that holds no subtask any more.
    - `tracebacks` has a traceback and the application's last line in it, by `SubtaskEnd.error_key`.
    """

    sent: dict[str, Series] = field(default_factory=dict)
    cut: bool = False
    ended: list[SubtaskEnd] = field(default_factory=list)
    workflow: SubtaskEnd | None = None
    retries: dict[str, datetime] = field(default_factory=dict)
    retrying: dict[tuple[str, int], SubtaskRetry] = field(default_factory=dict)
    doubts: dict[str, str] = field(default_factory=dict)
    callbacks: set[str] = field(default_factory=set)
    holders: dict[str, Holding | None] = field(default_factory=dict)
    tracebacks: dict[tuple[str, str], tuple[str, str]] = field(default_factory=dict)


# --- bitmaps ---


def unpacked(packed: bytes) -> int:
    return int.from_bytes(zlib.decompress(packed), "little") if packed else 0


def packed(bits: int, series: Series) -> bytes:
    return zlib.compress(bits.to_bytes((series.sent + 7) // 8, "little")) if bits else b""


def waiting_bits(series: Series) -> int:
    settled = unpacked(series.ended) | unpacked(series.lost) | unpacked(series.unreported)
    return ((1 << series.sent) - 1) & ~settled


def silent(series: Series, given_up: bytes) -> int:
    """Count the subtasks that were given up, and have not reported since."""
    return (unpacked(given_up) & ~unpacked(series.ended)).bit_count() if given_up else 0


def _skipped(series: Series) -> int:
    return (unpacked(series.skipped) & ~unpacked(series.failed)).bit_count() if series.skipped else 0


def _with_bits(before: bytes, size: int, outcomes: Iterable[SubtaskEnd]) -> tuple[bytes, list[SubtaskEnd]]:
    """Set the bits of these outcomes. Also return the outcomes whose bits were not set before."""
    bits = bytearray(zlib.decompress(before) if before else b"").ljust((size + 7) // 8, b"\0")
    new = []
    for end in outcomes:
        byte, bit = divmod(end.subtask.number, 8)
        if not bits[byte] >> bit & 1:
            bits[byte] |= 1 << bit
            new.append(end)
    return zlib.compress(bits) if new else before, new


# --- adding a report ---


def added(tally: Tally, report: SubtaskReport) -> Tally:
    """Add a report to a tally. A subtask that was delivered twice has failed if either delivery has."""
    senders, is_cut = _with_sends(tally.senders, report)
    newly_sent = _total_sent(senders) - _total_sent(tally.senders)
    by_series, unnumbered = _by_series(report.ended, senders)
    news = list(unnumbered)
    failures = list(unnumbered)
    for name, outcomes in by_series.items():
        senders[name], new_ends, new_failures = _with_outcomes(senders[name], outcomes)
        news += new_ends
        failures += new_failures
    cancelled = [task for failure in failures for task in failure.cancels]
    holders = {**tally.holders, **report.holders}
    once_tasks = {end.task for end in report.ended if end.is_once}
    tally = replace(
        tally,
        workflow=_latest_workflow(tally.workflow, report.workflow),
        sent=tally.sent + newly_sent + len(unnumbered) + len(cancelled),
        succeeded=tally.succeeded + len(news) - len(failures),
        failed=tally.failed + len(failures) + len(cancelled),
        dropped=sum(unpacked(series.dropped).bit_count() for series in senders.values()),
        skipped=sum(map(_skipped, senders.values())),
        cut=tally.cut or report.cut or is_cut,
        last_ended=latest(tally.last_ended, *(end.at for end in news)),
        errors=_with_tracebacks(_grouped(tally.errors, failures), report),
        holders={worker: holding for worker, holding in holders.items() if holding},
        once=sorted(once_tasks.union(tally.once))[:TASKS_MAX],
        cancelled=_plus(tally.cancelled, cancelled),
        unnumbered=_plus(tally.unnumbered, [failure.task for failure in unnumbered]),
        chords=_with_chords(tally.chords, report),
    )
    return with_series(tally, senders)


def _total_sent(senders: Mapping[str, Series]) -> int:
    return sum(series.sent for series in senders.values())


def _by_series(
    ends: Iterable[SubtaskEnd], senders: Mapping[str, Series]
) -> tuple[dict[str, list[SubtaskEnd]], list[SubtaskEnd]]:
    """Group outcomes by their series. Of those that have none, return only the failures."""
    by_series: dict[str, list[SubtaskEnd]] = defaultdict(list)
    for end in ends:
        by_series[end.subtask.sender if end.subtask.sender in senders else ""].append(end)
    unnumbered = [end for end in by_series.pop("", ()) if end.error]
    return by_series, unnumbered


def _with_outcomes(
    series: Series, ends: Sequence[SubtaskEnd]
) -> tuple[Series, list[SubtaskEnd], list[SubtaskEnd]]:
    """Set the bits of some outcomes in their series. Also return the new outcomes, and the new failures."""
    size = series.sent
    ended, new_ends = _with_bits(series.ended, size, ends)
    failed, new_failures = _with_bits(series.failed, size, [end for end in ends if end.error])
    dropped, _ = _with_bits(series.dropped, size, [end for end in ends if end.cause == Cause.DROPPED])
    skipped, _ = _with_bits(series.skipped, size, [end for end in ends if end.is_skipped])
    task = series.task or ends[0].task
    series = replace(series, ended=ended, failed=failed, dropped=dropped, skipped=skipped, task=task)
    return series, new_ends, new_failures


def _latest_workflow(known: WorkflowEnd | None, end: SubtaskEnd | None) -> WorkflowEnd | None:
    """Return the end of the latest attempt's workflow. Within one attempt, the first report counts."""
    if end is None or (known and known.n >= end.subtask.n):
        return known
    return WorkflowEnd(n=end.subtask.n, task=end.task, error=end.error)


def with_series(tally: Tally, senders: dict[str, Series]) -> Tally:
    """Put new series into a tally, and count its lost and unreported subtasks again.

    If a step of a chain is lost, its later steps are never sent. These `lost_steps` count as sent and lost.
    """
    lost = sum(silent(series, series.lost) for series in senders.values())
    unreported = sum(silent(series, series.unreported) for series in senders.values())
    steps = sum(silent(series, series.lost) * series.steps_after for series in senders.values())
    if not all(series.began for series in senders.values()):
        # A series without `began` comes from a worker that never reported. It may have these very steps.
        steps = 0
    sent = tally.sent - tally.lost_steps + steps
    return replace(
        tally, senders=senders, sent=sent, lost=lost + steps, lost_steps=steps, unreported=unreported
    )


def latest(*times: datetime | None) -> datetime | None:
    return max(filter(None, times), default=None)


def _with_sends(known: Mapping[str, Series], report: SubtaskReport) -> tuple[dict[str, Series], bool]:
    """Return the series with all that a report says was sent, and whether some of it has no series."""
    # News of number 9 proves that ten were sent, even if the sending worker was killed before it reported.
    counts = Counter({name: series.sent for name, series in report.sent.items()})
    running = (place for holding in report.holders.values() if holding for place in holding.running)
    for name, number in (*running, *((end.subtask.sender, end.subtask.number) for end in report.ended)):
        counts[name] = max(counts[name], number + 1)
    senders = dict(known)
    is_cut = False
    for name in {**counts, **report.retries, **report.doubts}:
        if not name or (name not in senders and len(senders) >= SERIES_MAX):
            is_cut = True
            continue
        series = senders.get(name, Series())
        if said := report.sent.get(name):
            series = replace(
                series,
                task=said.task or series.task,
                queue=said.queue or series.queue,
                began=said.began or series.began,
                due=latest(series.due, said.due),
                expires=latest(series.expires, said.expires),
                steps_after=said.steps_after or series.steps_after,
                behind_once=said.behind_once or series.behind_once,
            )
        due = latest(series.due, report.retries.get(name))
        doubt = report.doubts.get(name, series.doubt)
        senders[name] = replace(series, sent=max(series.sent, counts[name]), due=due, doubt=doubt)
    return senders, is_cut


def _with_chords(known: Mapping[str, str], report: SubtaskReport) -> dict[str, str]:
    chords = dict(known)
    for digest in sorted(report.callbacks):
        if digest in chords or len(chords) < CHORDS_MAX:
            chords[digest] = ""
    for end in report.ended:
        # A full table drops the news that a callback was sent, so a new entry could wrongly look unsent.
        # After a failed part, the callback is really never sent. So these parts get more room.
        if end.callback and len(chords) < (2 * CHORDS_MAX if end.error else CHORDS_MAX):
            chords.setdefault(*end.callback)
    return chords


def _plus(counts: Mapping[str, int], tasks: Sequence[str]) -> dict[str, int]:
    return dict((Counter(counts) + Counter(tasks)).most_common(TASKS_MAX))


def _grouped(known: Sequence[SubtaskError], failures: Iterable[SubtaskEnd]) -> list[SubtaskError]:
    groups = {(error.task, error_pattern(error.error)): error for error in known}
    named = sum(len(error.task_ids) for error in known)
    for failure in failures:
        key = failure.error_key
        if key not in groups and len(groups) >= ERRORS_MAX and failure.cause != Cause.NO_CALLBACK:
            continue
        group = groups.get(key) or SubtaskError(
            task=failure.task, error=failure.error, count=0, task_ids=[], cause=failure.cause
        )
        has_room = named < FAILURES_MAX or not group.task_ids
        ids = [failure.subtask.task_id] if has_room and failure.subtask.task_id else []
        groups[key] = replace(group, count=group.count + 1, task_ids=group.task_ids + ids)
        named += len(ids)
    return sorted(groups.values(), key=lambda error: -error.count)


def _with_tracebacks(errors: Sequence[SubtaskError], report: SubtaskReport) -> list[SubtaskError]:
    """Give each error its line, and the first few their traceback. An error keeps what it has."""
    room = TRACEBACKS_MAX - sum(bool(error.traceback) for error in errors)
    completed = list(errors)
    for position, error in enumerate(errors):
        reported = report.tracebacks.get((error.task, error_pattern(error.error)))
        if reported and not (error.traceback or error.failed_in):
            traceback, place = reported
            completed[position] = replace(error, failed_in=place, traceback=traceback if room > 0 else "")
            room -= 1
    return completed


def concluded(tally: Tally, *, has_task_ended: bool, now: datetime) -> Tally:
    """Set `sending` and `unsent`, which can be decided only when no task can send further subtasks.

    A chord's last part sends the callback before it reports. So a callback that is still owed then is never
    sent, unless a worker that does not report all this has sent it.
    """
    is_over = has_task_ended and not tally.waiting
    is_paused = has_task_ended and (now - (tally.last_sent or now)).total_seconds() >= tally.timeout_s
    knows_all = not (tally.unreported or tally.cut) and all(series.began for series in tally.senders.values())
    return replace(
        tally,
        sending=tally.tolerated.endswith("%") and not (is_over or is_paused),
        unsent=sorted(filter(None, tally.chords.values())) if is_over and knows_all else [],
        holders=tally.holders if tally.waiting or is_only_slow(tally) else {},
    )


# --- what the counts mean ---


def has_too_many_failed(tally: Tally) -> bool:
    """Whether more subtasks have failed or are lost than the job allows. It never allows a lost callback."""
    lacks_callback = bool(tally.unsent) or any(error.cause == Cause.NO_CALLBACK for error in tally.errors)
    return lacks_callback or _is_too_many(tally, tally.failed + tally.lost)


def is_loss(tally: Tally) -> bool:
    """Whether lost subtasks are the problem, and not failed ones."""
    return tally.lost > 0 and not _is_too_many(tally, tally.failed)


def is_only_slow(tally: Tally) -> bool:
    """Whether all lost subtasks were given up only because workers were still at work."""
    causes = _causes_of_loss(tally)
    return bool(causes) and causes <= SLOW


def is_queued(tally: Tally) -> bool:
    """Whether all lost subtasks wait in a busy queue, and no worker has received one yet."""
    return _causes_of_loss(tally) == {Cause.QUEUED} and not tally.holders


def _causes_of_loss(tally: Tally) -> set[str]:
    return {series.cause for series in tally.senders.values() if silent(series, series.lost)}


def still_running_on(tally: Tally) -> tuple[str, ...]:
    """Return the workers that have yet to finish the lost subtasks, if those are only slow.

    No beat follows these workers any more. So the subtasks are lost after all once none of them is connected.
    """
    return tuple(sorted(tally.holders)) if is_only_slow(tally) else ()


def with_lost_as_waiting(tally: Tally) -> Tally:
    return with_series(tally, {name: replace(series, lost=b"") for name, series in tally.senders.items()})


def _is_too_many(tally: Tally, count: int) -> bool:
    number = Fraction(tally.tolerated.removesuffix("%"))
    if tally.tolerated.endswith("%"):
        return not tally.sending and count > number * tally.sent / 100
    return count > number


class Counts(NamedTuple):
    """The counts of one task's subtasks.

    `undone` ones failed or were lost. `out_of_reach` ones have not succeeded, and a repeat of the run would
    not send them (see `Series.behind_once`).
    """

    sent: int = 0
    succeeded: int = 0
    undone: int = 0
    unreported: int = 0
    out_of_reach: int = 0


def by_task(tally: Tally) -> dict[str, Counts]:
    """Return the counts of each task. Subtasks whose task was not reported have the task ""."""
    rows: dict[str, list[Counts]] = defaultdict(list)
    for series in tally.senders.values():
        failed = unpacked(series.failed).bit_count()
        unreported = silent(series, series.unreported)
        succeeded = unpacked(series.ended).bit_count() - failed - _skipped(series)
        undone = failed + silent(series, series.lost)
        out_of_reach = (undone + unreported) * series.behind_once
        rows[series.task].append(Counts(series.sent, succeeded, undone, unreported, out_of_reach))
    for task, count in (*tally.cancelled.items(), *tally.unnumbered.items(), *Counter(tally.unsent).items()):
        rows[task].append(Counts(sent=count, undone=count))
    return {task: Counts(*map(sum, zip(*counts, strict=True))) for task, counts in rows.items()}


def reasons(tally: Tally) -> list[SubtaskError]:
    """Return why subtasks have failed or are lost, with the main cause first."""

    def each_of(why: str, counts: Mapping[str, int], cause: str = "") -> list[SubtaskError]:
        return [
            SubtaskError(task=task, error=why, count=n, task_ids=[], cause=cause)
            for task, n in counts.items()
        ]

    groups: dict[tuple[str, str], SubtaskError] = {}
    for series in tally.senders.values():
        if count := silent(series, series.lost):
            none = SubtaskError(
                task=series.task, error=series.why, count=0, task_ids=[], cause=series.cause, is_lost=True
            )
            group = groups.get(key := (series.task, series.why), none)
            ids = [*group.task_ids, *series.task_ids][:FAILURES_MAX]
            groups[key] = replace(group, count=group.count + count, task_ids=ids)
    lost = list(groups.values())[:ERRORS_MAX]
    if count := tally.lost_steps:
        lost.append(
            SubtaskError(task="later steps", error=_FOLLOW_LOST, count=count, task_ids=[], is_lost=True)
        )
    unsent = each_of(NEVER_SENT, Counter(tally.unsent), Cause.NO_CALLBACK)
    cancelled = each_of(CANCELLED, tally.cancelled)
    if is_loss(tally):
        return [*lost, *tally.errors, *unsent, *cancelled]
    return [*tally.errors, *lost, *unsent, *cancelled]


def text(tally: Tally, *, is_overdue: bool = False) -> str:
    """Return the counts as a phrase: "3 of 412 subtasks failed, and 20 are outstanding".

    With `is_overdue`, the waiting subtasks count as not reported.
    """
    sent = tally.sent + len(tally.unsent)
    every = f"of {sent:,} subtask{'s' * (sent != 1)}"
    groups = (
        (tally.failed - tally.dropped + len(tally.unsent), "failed", "failed"),
        (tally.dropped, "was dropped", "were dropped"),
        (tally.lost, "was lost", "were lost"),
        (tally.unreported + tally.waiting * is_overdue, "has not reported", "have not reported"),
        (tally.waiting * (not is_overdue), "is outstanding", "are outstanding"),
    )
    parts = [(count, one if count == 1 else many) for count, one, many in groups if count]
    (count, how), *others = parts or [(tally.succeeded - tally.skipped, "succeeded")]
    if tally.skipped:
        others.append((tally.skipped, "was skipped" if tally.skipped == 1 else "were skipped"))
    phrases = [f"{count:,} {every} {how}", *(f"{count:,} {how}" for count, how in others)]
    if tally.cut:
        phrases.append("the counts are incomplete")
    return ", and ".join(filter(None, (", ".join(phrases[:-1]), phrases[-1])))
