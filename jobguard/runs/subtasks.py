"""Count the tasks that a run has sent, and how they have ended.

A worker gives each subtask that it sends a number, and puts it into the message. The store has one record
for each run, the tally, with two bits for each number: "ended" and "failed". The worker that runs a subtask
reports its outcome by setting these bits.

Invariant: the counts are the same if reports are repeated or arrive in another order. So no subtask counts
twice, even if the broker delivers it twice.
"""

import zlib
from collections.abc import Iterable, Sequence
from dataclasses import dataclass, field
from datetime import date, datetime, timedelta
from fractions import Fraction
from typing import Annotated, Any

import msgspec
from msgspec.structs import replace

from jobguard.etcd.txn import compare_mod, delete_op, get_op, prefix_end, put_op
from jobguard.etcd.wire import KeyValue, RangeRequest, RequestOp, TxnResponse, int64
from jobguard.runs.job_summary import DAYS
from jobguard.runs.keys import Keys, Occurrence, moment
from jobguard.runs.records.encoding import Record, decode, encode, readable
from jobguard.runs.records.run import Done, Verdict
from jobguard.runs.same_error import error_pattern
from jobguard.runs.transaction_parts import Seen, Transaction, first, kvs, only_if, see
from jobguard.system.struct_types import build_decoders, structs_in

SUBTASK = "jobguard_subtask"
"""The message header of a subtask: a `Subtask` as JSON text."""

DEPTH_MAX = 100
NUMBERS_MAX = 1_000_000  # of one sender
SENDERS_MAX = 500
ERRORS_MAX, FAILURES_MAX, ERROR_TEXT_MAX = 10, 25, 300
RETIRED_FOR = timedelta(days=1)
"""How long a bad run stays a problem if it ended after its job was removed or disabled."""
_LATEST = 60  # how many of a job's latest runs are searched for a success
_REPORTED_WITHIN = timedelta(seconds=10)
"""A run that still has no tally this long after its end has sent no subtasks."""
_FAILED = (Verdict.FAILED, Verdict.LOST)
_Timeout = Annotated[float, msgspec.Meta(gt=0, le=1e10)]


class Origin(Record, frozen=True, kw_only=True):
    """The run that a subtask belongs to, and that run's policies for subtasks."""

    ns: str
    job: str
    nominal: str
    tolerated: Annotated[str, msgspec.Meta(pattern=r"^\d+(\.\d+)?%?$")] = "0"  # failures: "3" or "0.5%"
    timeout_s: _Timeout = 3600.0  # the policy `subtasks_timeout`
    waits: bool = False  # the run stays open until its subtasks have ended, and fails if they do

    @property
    def occurrence(self) -> Occurrence:
        return Occurrence(self.job, moment(self.nominal))


class Subtask(Record, frozen=True, kw_only=True):
    """The header of a subtask's message. `sender` and `number` identify the subtask, also in its retries."""

    origin: Origin
    n: int  # the attempt of the run that has sent it, directly or through other subtasks
    task_id: str  # a message with another id has only copied this header, and is no subtask
    sender: str  # the worker's counter that has numbered it; empty if the run does not count it
    number: Annotated[int, msgspec.Meta(ge=0, lt=NUMBERS_MAX)]
    depth: int = 1  # 1 if the run's body has sent it
    workflow: str = ""  # the run's task id, if its task has replaced itself with a workflow


def read_subtask(header: object, task_id: str) -> Subtask | None:
    """Read a subtask's header. Return None if it is missing, unreadable, or copied from another task."""
    try:
        found = decode(header.encode(), Subtask) if isinstance(header, str) else None
        return found if found and found.origin.occurrence and found.task_id == task_id else None
    except (msgspec.DecodeError, ValueError):
        return None


class SenderBits(msgspec.Struct, frozen=True, kw_only=True, omit_defaults=True):
    """The subtasks that one worker has sent for a run.

    `ended` and `failed` are bitmaps, compressed with zlib. Subtask i has bit i % 8 of byte i // 8.
    """

    sent: int = 0
    ended: bytes = b""
    failed: bytes = b""


class SubtaskError(msgspec.Struct, frozen=True, kw_only=True):
    """Subtasks of one task that failed for the same reason, with the first error and the first task ids."""

    task: str
    error: str
    count: int
    task_ids: list[str]


class WorkflowEnd(msgspec.Struct, frozen=True, kw_only=True):
    """The step that has ended a workflow. Attempt `n` of the run had replaced itself with that workflow."""

    n: int
    task: str
    error: str


class Tally(Record, frozen=True, kw_only=True):
    """The counts and errors of one run's subtasks, stored under subtasks/<job>/<nominal>."""

    sent: int = 0
    succeeded: int = 0
    failed: int = 0
    tolerated: str = "0"  # as in Origin
    timeout_s: _Timeout = 3600.0  # as in Origin
    cut: bool = False  # the counts are incomplete, because the run has reached a limit such as DEPTH_MAX
    last_ended: datetime | None = None
    reported_at: datetime | None = None  # the time of the last report, by the store's clock
    failed_on: date | None = None  # the day under which the run counts in `FailedDays`
    workflow: WorkflowEnd | None = None
    errors: list[SubtaskError] = []
    senders: dict[str, SenderBits] = {}

    @property
    def outstanding(self) -> int:
        return self.sent - self.succeeded - self.failed

    @property
    def has_too_many_failed(self) -> bool:
        number = Fraction(self.tolerated.removesuffix("%"))
        return self.failed > (number * self.sent / 100 if self.tolerated.endswith("%") else number)

    def is_silent(self, now: datetime) -> bool:
        """Whether no report has come for `timeout_s`. Outstanding subtasks then count as not reported."""
        return self.reported_at is not None and (now - self.reported_at).total_seconds() >= self.timeout_s

    def text(self, *, is_silent: bool = False) -> str:
        """Return the counts as a phrase: "3 of 412 subtasks failed, and 20 are outstanding"."""
        every, left = of_subtasks(self.sent), self.outstanding
        has, are = ("has", "is") if left == 1 else ("have", "are")
        rest = f"{has} not reported" if is_silent else f"{are} outstanding"
        if self.failed:
            return f"{self.failed:,} {every} failed" + (f", and {left:,} {rest}" if left else "")
        return f"{left:,} {every} {rest}" if left else f"{self.succeeded:,} {every} succeeded"


def of_subtasks(sent: int) -> str:
    return f"of {sent:,} subtask{'s' * (sent != 1)}"


class FailedDays(Record, frozen=True, kw_only=True):
    """How many runs of a job had too many failed subtasks on each day, stored under subtask-days/<job>.

    The job's summary counts these runs as successes, and their tallies may be trimmed within hours.
    """

    runs: dict[date, int] = {}

    def plus(self, day: date, count: int) -> "FailedDays":
        runs = self.runs | {day: self.runs.get(day, 0) + count}
        return FailedDays(runs={each: runs[each] for each in sorted(runs)[-DAYS:] if runs[each] > 0})


class Failing(Record, frozen=True, kw_only=True):
    """A job's latest run with too many failed subtasks, stored under failed-subtasks/<job>.

    The job is unhealthy while this record exists, so a health check need not read tallies. The leading beat
    deletes it: see `is_cured`.
    """

    nominal: datetime
    sent: int
    failed: int
    error: str  # the most frequent one
    since: datetime
    at: datetime  # of the last failure
    in_a_row: int = 1  # runs
    succeeded_at: datetime | None = None  # the job's last success before these runs, if it was recent


class Outstanding(Record, frozen=True, kw_only=True):
    """A job's latest run, if it has outstanding subtasks. It is stored under outstanding-subtasks/<job>."""

    nominal: datetime
    tally: Tally  # without its bitmaps and errors
    quiet_since: datetime  # no subtask of any run of the job has ended since then


@dataclass(frozen=True, slots=True)
class SubtaskEnd:
    """The final outcome of one delivery of a subtask."""

    subtask: Subtask
    task: str
    at: datetime
    error: str = ""  # empty if it has succeeded


@dataclass(slots=True)
class Report:
    """What a worker knows about the subtasks of one run, and has not stored yet."""

    sent: dict[str, int] = field(default_factory=dict)  # by sender
    cut: bool = False
    ended: list[SubtaskEnd] = field(default_factory=list)
    workflow: SubtaskEnd | None = None  # the subtask that has ended the run's workflow


# --- deciding ---


def added(tally: Tally, report: Report) -> Tally:
    """Add a report to a tally. A subtask that was delivered twice has failed if either delivery has."""
    by_sender: dict[str, list[SubtaskEnd]] = {name: [] for name in report.sent}
    for each in report.ended:
        by_sender.setdefault(each.subtask.sender, []).append(each)
    senders, failures, cut = dict(tally.senders), list[SubtaskEnd](), tally.cut or report.cut
    sent, ended, news = tally.sent, tally.succeeded + tally.failed, list[SubtaskEnd]()
    for name, outcomes in by_sender.items():
        if name not in senders and len(senders) >= SENDERS_MAX:
            cut = True
            continue
        before = senders.get(name, SenderBits())
        # An outcome for number 9 proves that ten were sent, even if the sender was killed before it reported.
        count = max(before.sent, report.sent.get(name, 0), *(each.subtask.number + 1 for each in outcomes))
        ended_bits, new = _with_bits(before.ended, count, outcomes)
        failed_bits, failed = _with_bits(before.failed, count, [each for each in outcomes if each.error])
        senders[name] = SenderBits(sent=count, ended=ended_bits, failed=failed_bits)
        sent, ended = sent + count - before.sent, ended + len(new)
        news += new
        failures += failed
    end, workflow = report.workflow, tally.workflow
    if end and not (workflow and workflow.n >= end.subtask.n):
        workflow = WorkflowEnd(n=end.subtask.n, task=end.task, error=end.error)
    return replace(
        tally,
        workflow=workflow,
        sent=sent,
        succeeded=ended - tally.failed - len(failures),
        failed=tally.failed + len(failures),
        cut=cut,
        last_ended=max(filter(None, (tally.last_ended, *(each.at for each in news))), default=None),
        errors=_grouped(tally.errors, failures),
        senders=senders,
    )


def _with_bits(packed: bytes, size: int, outcomes: Iterable[SubtaskEnd]) -> tuple[bytes, list[SubtaskEnd]]:
    """Set the bits of these outcomes. Also return the outcomes whose bits were not set before."""
    bits, new = bytearray(zlib.decompress(packed) if packed else b"").ljust((size + 7) // 8, b"\0"), []
    for each in outcomes:
        byte, bit = divmod(each.subtask.number, 8)
        if not bits[byte] >> bit & 1:
            bits[byte] |= 1 << bit
            new.append(each)
    return zlib.compress(bits) if new else packed, new


def _grouped(known: Sequence[SubtaskError], failures: Iterable[SubtaskEnd]) -> list[SubtaskError]:
    groups = {(each.task, error_pattern(each.error)): each for each in known}
    named = sum(len(each.task_ids) for each in known)
    for each in failures:
        key = each.task, error_pattern(each.error)
        if key not in groups and len(groups) >= ERRORS_MAX:
            continue
        group = groups.get(key) or SubtaskError(task=each.task, error=each.error, count=0, task_ids=[])
        ids = [each.subtask.task_id] if named < FAILURES_MAX or not group.task_ids else []
        groups[key] = replace(group, count=group.count + 1, task_ids=group.task_ids + ids)
        named += len(ids)
    return sorted(groups.values(), key=lambda each: -each.count)


def _failing(seen: "Stored", run: Occurrence, tally: Tally, failed_at: datetime | None) -> Failing | None:
    """Return the job's new `Failing` record, if it has one. `failed_at` is set after new failures."""
    was = seen.failing.record if seen.failing else None
    is_ours = was is not None and was.nominal == run.nominal
    if not tally.has_too_many_failed:
        return None if is_ours else was  # a share is tolerated again once more subtasks are sent
    counts: dict[str, Any] = {"sent": tally.sent, "failed": tally.failed, "error": tally.errors[0].error}
    if failed_at is None:
        return replace(was, **counts) if was and is_ours else was
    if was is None:
        return Failing(
            nominal=run.nominal, since=failed_at, at=failed_at, succeeded_at=seen.succeeded_at, **counts
        )
    in_a_row = was.in_a_row + (run.nominal > was.nominal)
    return replace(was, nominal=run.nominal, at=failed_at, in_a_row=in_a_row, **counts)


def _outstanding(
    was: Outstanding | None, run: Occurrence, tally: Tally, report: Report, now: datetime
) -> Outstanding | None:
    """Return the job's new `Outstanding` record, if it has one."""
    if was and was.nominal > run.nominal:
        return replace(was, quiet_since=now) if report.ended else was
    # The silence continues if the next run comes within two timeouts, so that frequent jobs time out, too.
    is_quiet = was and not report.ended and not was.tally.is_silent(now - timedelta(seconds=tally.timeout_s))
    counts, since = replace(tally, senders={}, errors=[]), was.quiet_since if was and is_quiet else now
    return Outstanding(nominal=run.nominal, tally=counts, quiet_since=since) if tally.outstanding else None


# --- transactions ---


@dataclass(frozen=True, slots=True)
class Stored:
    """What a worker reads before it stores a report."""

    is_open: bool
    done_revision: int
    has_failed: bool  # the run's own verdict is failed or lost
    succeeded_at: datetime | None  # the last success of another run; read only if a subtask has failed
    tally: Seen[Tally] | None
    failing: Seen[Failing] | None
    days: Seen[FailedDays] | None
    outstanding: Seen[Outstanding] | None
    now: datetime


def look(keys: Keys, run: Occurrence, now: datetime, *, has_failures: bool = False) -> Transaction[Stored]:
    """Read the records that `store` needs. Pass `has_failures` if the report has a failed subtask."""

    def read(answer: TxnResponse) -> Stored:
        opened, done, tally, failing, days, left = (first(answer, position) for position in range(6))
        records = see(tally, Tally), see(failing, Failing), see(days, FailedDays), see(left, Outstanding)
        has_failed = any(each.verdict in _FAILED for each in readable(kvs(answer, 1), Done))
        latest = readable(kvs(answer, 6) if has_failures else (), Done)
        ran = (each for each in latest if each.verdict is Verdict.RAN)
        ran_at = max((each.finished for each in ran if each.occurrence != run), default=None)
        return Stored(opened is not None, done.mod_revision if done else 0, has_failed, ran_at, *records, now)

    of_job = keys.failed_subtasks(run.job), keys.subtask_days(run.job), keys.outstanding_subtasks(run.job)
    asked = keys.open(run), keys.done(run), keys.subtasks(run), *of_job
    history = [_latest(keys.prefix("done", run.job), _LATEST)] if has_failures else []
    return Transaction((), (*map(get_op, asked), *history), (), read)


def _latest(prefix: bytes, limit: int) -> RequestOp:
    every = RangeRequest(key=prefix, range_end=prefix_end(prefix), limit=int64(limit))
    return RequestOp(request_range=replace(every, sort_target="KEY", sort_order="DESCEND"))


def store(keys: Keys, origin: Origin, seen: Stored, report: Report) -> Transaction[bool]:
    """Store a report. The transaction fails if a record has changed since `look`, or the run was trimmed."""
    run, empty = origin.occurrence, Tally(tolerated=origin.tolerated, timeout_s=origin.timeout_s)
    before = seen.tally.record if seen.tally else empty
    tally = replace(added(before, report), reported_at=seen.now)
    compare, writes = [compare_mod(keys.done(run), seen.done_revision)], []

    def put(key: bytes, was: Seen[Any] | None, record: Record | None) -> None:
        compare.append(compare_mod(key, was.mod_revision if was else 0))
        writes.append(put_op(key, encode(record)) if record else delete_op(key))

    # The run's own verdict raises the alarm if the run has failed, or will fail because of these subtasks.
    is_awaited = (origin.waits and seen.is_open) or (report.workflow and report.workflow.error)
    if not (seen.has_failed or is_awaited):
        is_news = tally.failed > before.failed
        failed_at = max(each.at for each in report.ended if each.error) if is_news else None
        if (failing := _failing(seen, run, tally, failed_at)) != (seen.failing and seen.failing.record):
            put(keys.failed_subtasks(run.job), seen.failing, failing)
        days = seen.days.record if seen.days else FailedDays()
        if failed_at and tally.has_too_many_failed and not tally.failed_on:
            tally = replace(tally, failed_on=seen.now.date())
            put(keys.subtask_days(run.job), seen.days, days.plus(seen.now.date(), 1))
        elif tally.failed_on and not tally.has_too_many_failed:
            put(keys.subtask_days(run.job), seen.days, days.plus(tally.failed_on, -1))
            tally = replace(tally, failed_on=None)
    left = seen.outstanding.record if seen.outstanding else None
    if not origin.waits and (outstanding := _outstanding(left, run, tally, report, seen.now)) != left:
        put(keys.outstanding_subtasks(run.job), seen.outstanding, outstanding)
    put(keys.subtasks(run), seen.tally, tally)
    return only_if(compare, *writes)


def is_cured(keys: Keys, record: KeyValue, now: datetime) -> Transaction[bool]:
    """Ask whether a job's `Failing` record can be deleted.

    It can if a later run has succeeded with its subtasks, or if the job was removed long ago. It also can if
    its only run has failed itself, because that verdict keeps the job unhealthy.
    """
    job, failing = keys.parts(record.key)[1], decode(record.value, Failing)

    def read(answer: TxnResponse) -> bool:
        tallies = {keys.occurrence(kv.key): decode(kv.value, Tally) for kv in kvs(answer, 2)}
        dones = list(readable(kvs(answer, 1), Done))
        last = next((each for each in dones if each.verdict is not Verdict.SKIPPED), None)
        if last and last.nominal == failing.nominal and last.verdict in _FAILED and failing.in_a_row == 1:
            return True
        for age, done in enumerate(dones, 1):
            tally = tallies.get(done.occurrence, Tally())
            # A few subtasks that never report must not keep a job from recovering.
            is_over = not tally.outstanding or (tally.succeeded and tally.is_silent(now)) or age == _LATEST
            is_later = done.nominal != failing.nominal and failing.at < done.finished < now - _REPORTED_WITHIN
            if is_over and is_later and done.verdict is Verdict.RAN and not tally.has_too_many_failed:
                return True
        return first(answer, 0) is None and now - failing.at >= RETIRED_FOR

    history = _latest(keys.prefix("done", job), _LATEST), _latest(keys.prefix("subtasks", job), 2 * _LATEST)
    return Transaction((), (get_op(keys.schedule(job)), *history), (), read)


build_decoders(*structs_in(globals()))
