"""Sum up how the runs of a job have ended, so that nothing that reads the summary needs the history.

A minutely job has 1,440 verdicts a day. To say how it stands, `status` reads one `JobSummary` instead, such
as "failed twice in a row, last succeeded at 10:03, usually takes 4 s". `add` puts each new verdict into it.

The leading beat keeps one small summary per job. So a failed job is still known as failed after any number of
runs of other jobs, and when its history is trimmed.
"""

from collections.abc import Iterable, Sequence
from datetime import date, datetime, timedelta
from math import exp, log
from statistics import median

import msgspec
from msgspec.structs import replace

from jobguard.etcd.txn import prefix_end
from jobguard.etcd.wire import RangeRequest, int64
from jobguard.inputs.excerpts import cut
from jobguard.runs.keys import Keys
from jobguard.runs.periods import present_after, speaks_for_job
from jobguard.runs.records.encoding import Record
from jobguard.runs.records.run import NOT_STARTED, Done, Ground, Verdict
from jobguard.runs.summary.hours import Hours, counted
from jobguard.runs.summary.setbacks import Recent, What, after_verdict
from jobguard.system.struct_types import build_decoders, structs_in

LATEST = 15
"""How many durations a summary keeps. Their median is how long a run usually takes."""
DAYS = 90
_TEXT_MAX = 500
_STEPS = 10
"""Durations of one day are counted in steps of 10 %: e^(1/10)."""
_WEEK = timedelta(days=7)
_MONTH = timedelta(days=30)
# With these, the last weekly and the last monthly peak are still known when the next one comes.
EACH_DAY_KEPT = timedelta(days=8)
_PEAKS_KEPT = timedelta(days=35)
# A `Pace` needs this many days with runs, both in the week and in the month.
_ENOUGH = 3
_Date = date
_LEFT_OUT = (What.MISSED, What.PAUSED, What.HELD)


class Day(msgspec.Struct, frozen=True, kw_only=True, omit_defaults=True):
    """How the runs that ended on one day (in UTC) have ended, and how long they took.

    `bad` counts runs that failed, were lost, missed, late and so on. `other` counts skipped and released
    runs. Of the successful runs, half took at most `median` seconds, and 95 % at most `slow` seconds.
    """

    date: _Date
    ran: int = 0
    bad: int = 0
    other: int = 0
    median: float | None = None
    slow: float | None = None


class Today(Day, frozen=True, kw_only=True, omit_defaults=True):
    # This counts the runs in each step of duration (see `_STEPS`).
    took: dict[int, int] = {}

    def closed(self) -> Day:
        middle = _quantile(self.took, 0.5)
        slow = _quantile(self.took, 0.95)
        return Day(date=self.date, ran=self.ran, bad=self.bad, other=self.other, median=middle, slow=slow)


class Pace(msgspec.Struct, frozen=True, kw_only=True):
    """How many seconds a run took on the last seven days, and on the 30 days before them.

    `lately` and `before` are the medians of these days. On nine of ten days before,
    a run took `at_most` seconds.
    """

    lately: float
    before: float
    at_most: float


class Blocked(msgspec.Struct, frozen=True, kw_only=True):
    """The latest runs of a job, which were all skipped although their work was wanted."""

    count: int
    # This is when the first of them was skipped, to the second.
    since: datetime
    last: Done


class JobSummary(Record, frozen=True, kw_only=True):
    """The state of a job after its latest verdict, stored under summaries/<job>.

    - `last` is the latest verdict that speaks for the job (see periods.py), without its result.
    - `succeeded_at` is the time of the last success.
    - `succeeded_for` is the latest planned time that has succeeded.
    - `bad` counts the runs in a row that have ended badly, up to `last`.
    - `bad_since` is when the first of them ended, or when it was due if it was late.
    - `skipped` counts the runs that were skipped since a started run last ended.
    - `took` has the seconds that the latest successful runs took, the oldest first.
    - `longest` has the longest duration of each recent day.
    - `retried` has the seconds that the runs in `took` spent retrying. It is empty if none retried.
    - `today` is the day of the latest verdict, and `pace` covers the days before it.
    - `ended` counts all the job's runs by their verdict.
    """

    last: Done | None = None
    succeeded_at: datetime | None = None
    succeeded_for: datetime | None = None
    bad: int = 0
    bad_since: datetime | None = None
    skipped: int = 0
    blocked: Blocked | None = None
    took: list[float] = []
    longest: dict[date, float] = {}
    retried: list[float] = []
    today: Today | None = None
    ended: dict[str, int] = {}
    pace: Pace | None = None
    recent: Recent | None = None
    # If this is None, `unneeded_at` is not known either.
    hours: Hours | None = None
    # When a run was last skipped because the task's option `once` was met already.
    unneeded_at: datetime | None = None
    # This is the latest planned time of an ended run that no operator started.
    present: datetime | None = None


class JobDays(Record, frozen=True, kw_only=True):
    """The days before a summary's `today`, the oldest first, stored under days/<job>."""

    days: list[Day] = []

    def followed_by(self, days: Sequence[Day]) -> JobDays:
        return JobDays(days=[*self.days, *days][-DAYS:])


class Totals(msgspec.Struct, frozen=True, kw_only=True, omit_defaults=True):
    """How long a job's successful runs took until their last subtask had ended. A summary cannot know that.

    `took` has two durations for each of the latest runs with subtasks: as in `JobSummary.took`, and in total.
    The other fields are like the summary's, but count only runs with subtasks.
    """

    took: list[tuple[float, float]] = []
    today: Today | None = None
    days: list[Day] = []
    pace: Pace | None = None

    def plus(self, done: Done, last_ended: datetime) -> Totals:
        whole = replace(done, finished=max(done.finished, last_ended))
        own_s = _seconds(done)
        total_s = _seconds(whole)
        if own_s is None or total_s is None:
            return self
        today = _add_to_day(self.today, whole)
        days = self.days
        new_pace = self.pace
        if self.today and self.today.date != today.date:
            days = [*days, self.today.closed()][-DAYS:]
            new_pace = pace(days, today.date)
        return Totals(took=[*self.took, (own_s, total_s)][-LATEST:], today=today, days=days, pace=new_pace)

    def of(self, summary: JobSummary) -> list[float]:
        """Return the total durations of a job's latest runs. Empty unless most of them have subtasks."""
        waiting = list(self.took)
        totals = list[float]()
        for own_s in reversed(summary.took):
            # Match each run to its total by its own duration. Runs from before this record are left out.
            if pair := next((durations for durations in reversed(waiting) if durations[0] == own_s), None):
                waiting.remove(pair)
            if pair or waiting:
                totals.append(pair[1] if pair else own_s)
        return totals if 2 * (len(self.took) - len(waiting)) >= len(totals) else []


class Summarised(Record, frozen=True, kw_only=True):
    """Up to which revision of the store the summaries count all verdicts, stored under the key summarised."""

    revision: int

    def until(self, written_at: int) -> int:
        """Return `revision`, but at most `written_at`, the revision at which this record was written.

        An imported record may have the former store's revision, which may lie far ahead.
        """
        return min(self.revision, written_at)


def add(summary: JobSummary, done: Done) -> JobSummary:
    """Return the summary with one more verdict. Add verdicts in the order of their revisions."""
    today = _add_to_day(summary.today, done)
    verdict = str(done.verdict)
    bad = not done.is_fine
    ran = done.verdict is Verdict.RAN
    summary = replace(
        summary,
        today=today,
        ended={**summary.ended, verdict: summary.ended.get(verdict, 0) + done.count},
        recent=after_verdict(_recent(summary), done),
        hours=counted(summary.hours, done),
        present=present_after(done, summary.present),
        succeeded_for=max(filter(None, (summary.succeeded_for, done.nominal if ran else None)), default=None),
    )
    if done.verdict is Verdict.SKIPPED:
        return replace(
            summary,
            skipped=summary.skipped + done.count,
            blocked=_blocked(summary.blocked, done),
            unneeded_at=done.finished if done.read_reason()[0] is Ground.NOT_WANTED else summary.unneeded_at,
        )
    if done.verdict not in NOT_STARTED:
        summary = replace(summary, skipped=0, blocked=None)
    if summary.last and not speaks_for_job(done, summary.last, summary.present):
        return summary
    seconds = _seconds(done)
    began = done.nominal if done.verdict is Verdict.LATE else done.finished
    error, reason, detail = (text and cut(text, _TEXT_MAX) for text in (done.error, done.reason, done.detail))
    return replace(
        summary,
        last=replace(done, result=None, encrypted_result=None, error=error, reason=reason, detail=detail),
        succeeded_at=done.finished if ran else summary.succeeded_at,
        bad=summary.bad + done.count if bad else 0,
        bad_since=(summary.bad_since or began) if bad else None,
        took=summary.took if seconds is None else [*summary.took, seconds][-LATEST:],
        longest=_longest(summary.longest, today.date, seconds),
        retried=with_retried(summary.retried, done.retried_s) if ran else summary.retried,
        blocked=None,
    )


def without_left_out_after(summary: JobSummary, now: datetime) -> JobSummary:
    """Return the summary without the runs that a beat has left out while its clock was ahead of `now`.

    `ended` keeps them, because it is a counter of the metrics, which must never fall.
    """
    if summary.last and summary.last.verdict is Verdict.MISSED and summary.last.finished > now:
        summary = replace(summary, last=None, bad=0, bad_since=None)
    if summary.recent is None:
        return summary
    setbacks = summary.recent.setbacks
    wrong = [setback for setback in setbacks if setback.at > now and setback.what in _LEFT_OUT]
    if today := summary.today:
        missed = sum(
            setback.runs
            for setback in wrong
            if (setback.what, setback.at.date()) == (What.MISSED, today.date)
        )
        today = replace(today, bad=max(today.bad - missed, 0))
    kept = [setback for setback in setbacks if setback not in wrong]
    return replace(summary, today=today, recent=replace(summary.recent, setbacks=kept))


def _recent(summary: JobSummary) -> Recent | None:
    """Return the job's recent record. If the summary has none, its last bad run begins one."""
    if summary.recent is None and summary.last and not summary.last.is_fine:
        return after_verdict(None, summary.last)
    return summary.recent


def with_retried(latest: list[float], seconds: float) -> list[float]:
    """Add how long one more run was retrying. A job that does not retry stores nothing."""
    kept = [*latest, seconds][-LATEST:]
    return kept if any(kept) else []


def _blocked(before: Blocked | None, done: Done) -> Blocked | None:
    if done.read_reason()[0] in (Ground.PAUSED, Ground.HELD, Ground.NOT_WANTED, Ground.SUPERSEDED):
        return None
    count, since = (before.count, before.since) if before else (0, done.finished.replace(microsecond=0))
    return Blocked(count=count + 1, since=since, last=replace(done, reason=done.reason[:_TEXT_MAX]))


def summed_up(summary: JobSummary, dones: Iterable[Done]) -> tuple[JobSummary, list[Day]]:
    """Return the summary with more verdicts, and the days that have ended meanwhile."""
    ended: list[Day] = []
    for done in dones:
        today = summary.today
        summary = add(summary, done)
        if today and summary.today and today.date != summary.today.date:
            ended.append(today.closed())
    return summary, ended


def pace(days: Iterable[Day], today: date) -> Pace | None:
    """Compare the week before `today` with the month before that week, if runs returned on enough days."""
    took = [(today - day.date, day.median) for day in days if day.median is not None]
    lately = [seconds for ago, seconds in took if timedelta() < ago <= _WEEK]
    before = sorted(seconds for ago, seconds in took if _WEEK < ago <= _WEEK + _MONTH)
    if min(len(lately), len(before)) < _ENOUGH:
        return None
    return Pace(lately=median(lately), before=median(before), at_most=before[(len(before) * 9 - 1) // 10])


def with_pace(summary: JobSummary, ended: JobDays) -> JobSummary:
    """Return the summary after a day has ended."""
    assert summary.today
    return replace(summary, pace=pace(ended.days, summary.today.date))


def ended_after(keys: Keys, revision: int, *, limit: int, newest: bool = False) -> RangeRequest:
    """Ask for the verdicts written after `revision`, the oldest or the `newest` first."""
    prefix = keys.prefix("done")
    return RangeRequest(
        key=prefix,
        range_end=prefix_end(prefix),
        limit=int64(limit),
        sort_target="MOD",
        sort_order="DESCEND" if newest else "ASCEND",
        min_mod_revision=int64(revision + 1),
        uncounted=True,
    )


def _add_to_day(today: Today | None, done: Done) -> Today:
    # The clocks of two hosts may differ. So once a day has begun, a run that ended just before it counts for
    # the new day.
    day = done.finished.date()
    if today is None or day > today.date:
        today = Today(date=day)
    seconds = _seconds(done)
    ran = done.verdict is Verdict.RAN
    fine = done.is_fine
    return Today(
        date=today.date,
        ran=today.ran + ran,
        bad=today.bad + (0 if fine else done.count),
        other=today.other + (done.count if fine and not ran else 0),
        took=today.took if seconds is None else _counted(today.took, seconds),
    )


def _seconds(done: Done) -> float | None:
    if done.verdict is not Verdict.RAN or done.started is None:
        return None
    return max(round((done.finished - done.started).total_seconds(), 3), 0.0)


def _longest(before: dict[date, float], today: date, seconds: float | None) -> dict[date, float]:
    """Keep each day's longest run for 8 days, or for 35 days if no later run has taken as long."""
    kept = {}
    later = 0.0
    for day, took in sorted(before.items(), reverse=True):
        if today - day <= (_PEAKS_KEPT if took > later else EACH_DAY_KEPT):
            kept[day] = took
            later = max(took, later)
    return kept if seconds is None else {**kept, today: max(seconds, kept.get(today, 0.0))}


def _counted(took: dict[int, int], seconds: float) -> dict[int, int]:
    step = round(_STEPS * log(max(seconds, 0.001)))
    return {**took, step: took.get(step, 0) + 1}


def _quantile(took: dict[int, int], part: float) -> float | None:
    left = part * sum(took.values())
    for step in sorted(took):
        left -= took[step]
        if left <= 0:
            return float(f"{exp(step / _STEPS):.3g}")
    return None


def usual(took: Sequence[float]) -> float | None:
    """Return the upper median of some durations, in seconds."""
    return sorted(took)[len(took) // 2] if took else None


build_decoders(*structs_in(globals()))
