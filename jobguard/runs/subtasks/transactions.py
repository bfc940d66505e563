"""Bring a run's account up to date in the store, with all that follows from it for the run's job.

Say that a worker reports the failure of a digest's last subtask. One transaction then updates the run's
tally, settles its account, and makes the failure a problem of the job.

Workers do this with their reports, and the leading beat with what it knows of workers and queues. Both call
`look`, and then `store`, which fails if a record has changed in between.
"""

from dataclasses import dataclass
from datetime import date, datetime, timedelta
from typing import Any

from msgspec.structs import replace

from jobguard.etcd.txn import compare_mod, delete_op, get_op, keys_read, prefix_end, put_op, ranges_read
from jobguard.etcd.wire import Compare, RangeRequest, RequestOp, TxnResponse, int64
from jobguard.runs.keys import Keys, Occurrence
from jobguard.runs.records.encoding import Record, encode, first_readable, readable
from jobguard.runs.records.run import Done, Open, Verdict
from jobguard.runs.records.subtasks import Failing, OpenAccount, Origin, SubtaskSummary, Tally
from jobguard.runs.subtasks import problems, retries
from jobguard.runs.subtasks.counting import SubtaskReport, added, concluded, has_too_many_failed, text
from jobguard.runs.subtasks.patience import Sight, deadlines, give_up_overdue
from jobguard.runs.summary.job_summary import DAYS, Totals, with_retried
from jobguard.runs.summary.setbacks import Recent
from jobguard.runs.transaction_parts import Fence, Seen, Transaction, only_if, see

# This many of a job's latest runs are searched for a success.
_LATEST = 60


@dataclass(frozen=True, slots=True)
class Stored:
    """The records of a run and its job, as `look` has read them for `store`.

    - `has_task_ended`: the run has its verdict, or waits only for its subtasks.
    - `has_failed`: the run's own verdict is failed or lost.
    - `succeeded_at` is the last success of an earlier run. It is read only with `may_fail`.
    """

    is_open: bool
    has_task_ended: bool
    done_revision: int
    has_failed: bool
    succeeded_at: datetime | None
    tally: Seen[Tally] | None
    account: Seen[OpenAccount] | None
    failing: Seen[Failing] | None
    unreported: Seen[Failing] | None
    days: Seen[SubtaskSummary] | None
    now: datetime
    verdict: Done | None = None

    @property
    def is_known(self) -> bool:
        """Whether the store has the run. It may be trimmed, or may have run without the store."""
        return self.is_open or bool(self.done_revision)


def look(keys: Keys, run: Occurrence, now: datetime, *, may_fail: bool = False) -> Transaction[Stored]:
    """Read the records that `store` needs. Pass `may_fail` if the run is likely to become a problem now."""

    def read(answer: TxnResponse) -> Stored:
        opened, done, tally, account, failing, unreported, days, *_ = keys_read(answer)
        *_, verdicts = ranges_read(answer)
        record = first_readable([opened], Open)
        verdict = first_readable([done], Done)
        latest = readable(verdicts if may_fail else (), Done)
        ran = (
            earlier.finished
            for earlier in latest
            if earlier.verdict is Verdict.RAN and earlier.nominal < run.nominal
        )
        return Stored(
            is_open=opened is not None,
            has_task_ended=opened is None or bool(record and record.waiting),
            done_revision=done.mod_revision if done else 0,
            has_failed=verdict is not None and verdict.verdict in (Verdict.FAILED, Verdict.LOST),
            succeeded_at=max(ran, default=None),
            tally=see(tally, Tally),
            account=see(account, OpenAccount),
            failing=see(failing, Failing),
            unreported=see(unreported, Failing),
            days=see(days, SubtaskSummary),
            now=now,
            verdict=verdict,
        )

    of_run = keys.open(run), keys.done(run), keys.subtasks(run), keys.open_account(run)
    of_job = keys.failed_subtasks(run.job), keys.unreported_subtasks(run.job), keys.subtask_days(run.job)
    history = [_before(keys, run)] if may_fail else []
    return Transaction((), (*map(get_op, (*of_run, *of_job)), *history), (), read)


def _before(keys: Keys, run: Occurrence) -> RequestOp:
    prefix = keys.prefix("done", run.job)
    every = RangeRequest(key=prefix, range_end=prefix_end(prefix), limit=int64(_LATEST))
    return RequestOp(request_range=replace(every, sort_target="KEY", sort_order="DESCEND", uncounted=True))


def store(
    keys: Keys,
    origin: Origin,
    seen: Stored,
    report: SubtaskReport,
    sight: Sight | None = None,
    fence: Fence | None = None,
) -> Transaction[bool]:
    """Store a report. With a `sight`, also give up the subtasks that can no longer be expected."""
    run = origin.occurrence
    before = _record(seen.tally) or Tally(tolerated=origin.tolerated, timeout_s=origin.timeout_s)
    tally = _up_to_date(seen, before, report, sight)

    # A run that waits has no problem before its subtasks have ended. Its verdict then raises the alarm.
    is_judged = not (origin.waits and seen.is_open) or (seen.has_task_ended and not tally.waiting)
    failing, unreported = _problems(seen, run, before, tally, is_judged=is_judged)
    tally = replace(tally, is_problem=is_judged and has_too_many_failed(tally))

    days, tally = _counted_by_day(seen, tally, fails_itself=_fails_itself(seen, origin))
    days = _with_recent(days, _recent(seen, origin, before, tally, failing))
    account = _open_account(seen, origin, tally, days.retried if days else [])
    is_settled_now = account is None and (seen.account or not seen.tally)
    if is_settled_now:
        days = _with_settled_run(days, run, tally, seen.verdict)

    of_run = [
        _Change(keys.subtasks(run), seen.tally, tally),
        _Change(keys.open_account(run), seen.account, account),
    ]
    of_job = [
        _Change(keys.failed_subtasks(run.job), seen.failing, failing),
        _Change(keys.unreported_subtasks(run.job), seen.unreported, unreported),
        _Change(keys.subtask_days(run.job), seen.days, days),
    ]
    # Compare the job's records only if they change, so that its other runs do not conflict with this one.
    compared = [*of_run, *(change for change in of_job if change.is_needed)]
    compare = [compare_mod(keys.done(run), seen.done_revision), *([fence.holds()] if fence else ())]
    compare += [change.compare() for change in compared]
    return only_if(compare, *(change.write() for change in compared if change.is_needed))


@dataclass(frozen=True, slots=True)
class _Change:
    """A key with the record that was `seen` there, and the `record` that it should have, if any."""

    key: bytes
    seen: Seen[Any] | None
    record: Record | None

    @property
    def is_needed(self) -> bool:
        return self.record != (self.seen.record if self.seen else None)

    def compare(self) -> Compare:
        return compare_mod(self.key, self.seen.mod_revision if self.seen else 0)

    def write(self) -> RequestOp:
        return put_op(self.key, encode(self.record)) if self.record else delete_op(self.key)


def _record[R: Record](seen: Seen[R] | None) -> R | None:
    return seen.record if seen else None


def _up_to_date(seen: Stored, before: Tally, report: SubtaskReport, sight: Sight | None) -> Tally:
    tally = with_report(before, report, _record(seen.account), seen.now)
    if sight:
        tally = give_up_overdue(tally, sight, seen.now)
    tally = retries.followed(tally, report.retrying.values(), seen.now)
    return concluded(tally, has_task_ended=seen.has_task_ended, now=seen.now)


def _fails_itself(seen: Stored, origin: Origin) -> bool:
    """Whether the run's own verdict reports a failure, or will report that of its subtasks."""
    return seen.has_failed or (seen.is_open and (origin.waits or seen.has_task_ended))


def _recent(
    seen: Stored, origin: Origin, before: Tally, tally: Tally, failing: Failing | None
) -> Recent | None:
    """Return the job's recent record of subtasks, with this run's failure or success."""
    run = origin.occurrence
    recent = seen.days.record.recent if seen.days else None
    if tally.is_problem or before.is_problem:
        fails_itself = _fails_itself(seen, origin)
        recent = problems.with_setback_of(recent, run, before, tally, seen.now, fails_itself=fails_itself)
    has_ended_well = not (tally.is_problem or tally.waiting or seen.is_open)
    if has_ended_well and (seen.account or tally != before):
        recent = problems.with_success_of(recent, run, tally, failing, seen.now)
    return recent


def _with_recent(days: SubtaskSummary | None, recent: Recent | None) -> SubtaskSummary | None:
    return replace(days or SubtaskSummary(), recent=recent) if days or recent else None


def _with_settled_run(
    days: SubtaskSummary | None, run: Occurrence, tally: Tally, verdict: Done | None
) -> SubtaskSummary | None:
    """Add to the job's record how long a run has retried and taken, and whether its subtasks were skipped."""
    before = days or SubtaskSummary()
    after = replace(
        before,
        retried=with_retried(before.retried, tally.retried_s),
        all_skipped=problems.all_skipped(before.all_skipped, run.nominal, tally),
    )
    have_all_ended = tally.succeeded == tally.sent - tally.failed
    if verdict and tally.last_ended and have_all_ended:
        after = replace(after, totals=(before.totals or Totals()).plus(verdict, tally.last_ended))
    # A job gets the record only when there is something to keep.
    return days if after == before else after


def with_report(before: Tally, report: SubtaskReport, account: OpenAccount | None, now: datetime) -> Tally:
    """Add a worker's report, and the counts that the run's task has left in the open account."""
    tally = added(before, report)
    if account and (account.sent or account.cut):
        tally = added(tally, SubtaskReport(sent=account.sent, cut=account.cut))
    has_started = any(holding and holding.running for holding in report.holders.values())
    has_sent = tally.sent > before.sent
    if has_sent or has_started or report.ended or report.retries or before.reported_at is None:
        return replace(tally, reported_at=now, last_sent=now if has_sent else tally.last_sent)
    return tally


def _problems(
    seen: Stored, run: Occurrence, before: Tally, tally: Tally, *, is_judged: bool
) -> tuple[Failing | None, Failing | None]:
    """Return the job's records of failed and of unreported subtasks."""
    is_bad = is_judged and has_too_many_failed(tally)
    failing = _failing(seen, run.nominal, before, tally, is_bad=is_bad)
    unreported = _unreported(seen, run.nominal, before, tally)
    # A run that has ended well may cure the problems of earlier runs.
    if not (seen.is_open or tally.waiting or is_bad):
        failing = problems.cured(failing, run.nominal, tally)
        if not (tally.unreported or tally.cut):
            unreported = problems.cured(unreported, run.nominal, tally)
            failing = problems.with_later_success(failing, seen.verdict)
            unreported = problems.with_later_success(unreported, seen.verdict)
    return failing, unreported


def _failing(seen: Stored, nominal: datetime, before: Tally, tally: Tally, *, is_bad: bool) -> Failing | None:
    """Return the job's record of failed subtasks, with this run's present counts."""
    record = _record(seen.failing)
    if not is_bad:
        return problems.with_present_counts(record, nominal, None)
    undone = problems.with_kind_of_problem(record, problems.describe_failures(nominal, tally, seen.now))
    has_grown = tally.failed + tally.lost > before.failed + before.lost
    if before.is_problem and not has_grown:
        return problems.with_present_counts(record, nominal, undone)
    return problems.with_worse_run(
        record, undone, is_first=not before.is_problem, succeeded_at=seen.succeeded_at
    )


def _unreported(seen: Stored, nominal: datetime, before: Tally, tally: Tally) -> Failing | None:
    """Return the job's record of unreported subtasks, with this run's present counts."""
    record = _record(seen.unreported)
    if not (tally.unreported or tally.cut):
        return problems.with_present_counts(record, nominal, None)
    unknown = problems.describe_unreported(nominal, tally, seen.now)
    has_grown = tally.unreported > before.unreported or tally.cut > before.cut
    if not has_grown:
        return problems.with_present_counts(record, nominal, unknown)
    return problems.with_worse_run(record, unknown, is_first=True, succeeded_at=seen.succeeded_at)


def _counted_by_day(seen: Stored, tally: Tally, *, fails_itself: bool) -> tuple[SubtaskSummary | None, Tally]:
    """Count a run with too many failures once in its job's days, unless its verdict counts it there."""
    days = seen.days.record if seen.days else None
    if tally.is_problem and not (tally.failed_on or fails_itself):
        return _plus(days, seen.now.date(), 1), replace(tally, failed_on=seen.now.date())
    if tally.failed_on and not tally.is_problem:
        return _plus(days, tally.failed_on, -1), replace(tally, failed_on=None)
    return days, tally


def _plus(days: SubtaskSummary | None, day: date, count: int) -> SubtaskSummary:
    runs = dict(days.runs) if days else {}
    runs[day] = runs.get(day, 0) + count
    kept = {kept_day: runs[kept_day] for kept_day in sorted(runs)[-DAYS:] if runs[kept_day] > 0}
    return replace(days or SubtaskSummary(), runs=kept)


def _open_account(seen: Stored, origin: Origin, tally: Tally, usual: list[float]) -> OpenAccount | None:
    if not (waits := list(deadlines(tally))):
        return OpenAccount(origin=origin, retried_until=tally.retried_until) if seen.is_open else None
    look_at = min(until for _, _, until in waits)
    if tally.sending and tally.last_sent and seen.has_task_ended:
        look_at = min(look_at, tally.last_sent + timedelta(seconds=tally.timeout_s))
    quiet_since = min(since for _, since, _ in waits)
    holders = tuple(sorted(tally.holders))
    return OpenAccount(
        origin=origin,
        look_at=look_at,
        quiet_since=quiet_since,
        text=text(tally),
        holders=holders,
        retrying=tally.retrying,
        retried_until=tally.retried_until,
        usually_retried=usual if tally.retrying else [],
    )
