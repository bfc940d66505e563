"""Keep a job's recent record: which of its runs have gone wrong lately, and how its failures are spread.

A later success hides a bad verdict, but it does not do that run's work. So the record has two parts. The
`setbacks` say what is undone, for the daily report and for the end of an alarm. The `failures` are the facts
from which `health/episode` tells a job that is broken from a job that fails now and then.

A job's summary has the record of its verdicts, and `FailedDays` has the record of its subtasks. A build
before 0.5.0 drops either when it writes. Then the next failure is a first one, and raises an alarm.
"""

from collections.abc import Iterable
from datetime import datetime, timedelta
from enum import StrEnum
from hashlib import sha256

import msgspec
from msgspec.structs import replace

from jobguard.runs.keys import Occurrence
from jobguard.runs.records.run import Done, Ground, Verdict
from jobguard.runs.same_error import error_pattern
from jobguard.system.struct_types import build_decoders, structs_in

QUIET = timedelta(days=1)
"""An episode ends when the job has succeeded, and has had no failure for so long."""
TOO_LONG = timedelta(hours=3)
"""A job that goes without a success for so long cannot count on its next run."""
CAUSES_MAX = 3
"""If a job has more causes than these in a day, its error differs each time, and a new one is no news."""
KEPT = timedelta(days=2)
"""For how long setbacks are kept. That is longer than from one report to the next, which may be delayed."""

_FEW, _SETBACKS_MAX, _ERROR_MAX = 3, 40, 200


class What(StrEnum):
    """How a run has gone wrong. Later releases may add to these."""

    FAILED = "failed"
    LOST = "lost"
    DROPPED = "dropped"  # no worker started it in time
    MISSED = "missed"  # no beat led, or no host started it
    PAUSED = "paused"
    HELD = "held"  # skipped in a deploy's hold
    STOPPED = "stopped"  # by an operator
    UNKNOWN = "unknown"  # it may have run
    SUBTASKS = "subtasks"  # some of them failed or were lost
    RERUN = "rerun"  # an attempt was lost, and its rerun did the work


_BY_GROUND = {
    Ground.PAUSED: What.PAUSED,
    Ground.HELD: What.HELD,
    Ground.RESTORED: What.UNKNOWN,
    Ground.BROADCAST: None,
}
_BY_VERDICT = {
    Verdict.FAILED: What.FAILED,
    Verdict.LOST: What.LOST,
    Verdict.LATE: What.DROPPED,
    Verdict.EXPIRED: What.DROPPED,
    Verdict.MISSED: What.MISSED,
    Verdict.RELEASED: What.STOPPED,
    Verdict.UNCLAIMED: What.UNKNOWN,
}


class Setback(msgspec.Struct, frozen=True, kw_only=True, omit_defaults=True):
    """Some `runs` of a job that have gone wrong in the same way, and that no repeat has made up for.

    `what` is failed, lost, dropped, missed, paused, held, stopped, unknown, subtasks or rerun. The first run
    was `due` at that time, and the last one at `until`. `at` is when the last one went wrong.
    """

    what: str
    due: datetime
    at: datetime
    until: datetime | None = None
    runs: int = 1
    is_more: bool = False  # than `runs`, because a beat has missed too many to count
    subtasks: int = 0
    error: str = ""  # only a job's latest setback of each kind keeps it

    @property
    def last_due(self) -> datetime:
        return self.until or self.due

    def and_then(self, later: "Setback") -> "Setback":
        return Setback(
            what=self.what,
            due=min(self.due, later.due),
            at=max(self.at, later.at),
            until=max(self.last_due, later.last_due),
            runs=self.runs + later.runs,
            is_more=self.is_more or later.is_more,
            subtasks=self.subtasks + later.subtasks,
            error=later.error or self.error,
        )


class Failures(msgspec.Struct, frozen=True, kw_only=True, omit_defaults=True):
    """The failed and lost runs of one episode. A *streak* is some of them with no success in between."""

    since: datetime
    at: datetime  # of the latest failure
    streak_since: datetime
    failed: int = 0
    succeeded: int = 0  # before the latest failure
    succeeded_after: int = 0
    streaks: int = 0
    streak: int = 0  # the length of the latest one
    longest: list[tuple[int, datetime]] = []  # of the day before it, two at most: their lengths and ends
    is_frequent: bool = False  # a run had succeeded shortly before the latest streak
    relapses: int = 0  # the frequent streaks that began with a known cause
    usual_cause: str = ""  # of the first relapse
    usual_error: str = ""
    causes: dict[str, tuple[datetime, datetime]] = {}  # when each was first and last seen; the latest is last

    def is_over(self, now: datetime) -> bool:
        return self.succeeded_after > 0 and now - self.at >= QUIET

    @property
    def has_varying_causes(self) -> bool:
        return len(self.causes) > CAUSES_MAX


class Recent(msgspec.Struct, frozen=True, kw_only=True, omit_defaults=True):
    """A job's recent record. A job that has been healthy for days has none."""

    setbacks: list[Setback] = []  # the oldest first
    failures: Failures | None = None
    succeeded_at: datetime | None = None


def after_verdict(recent: Recent | None, done: Done) -> Recent | None:
    """Return the record with one more verdict."""
    run = _as_repeat(recent, done)
    if done.verdict is Verdict.RAN:
        recent = after_success(recent, run, done.finished)
        what = What.RERUN if done.lost else None
    else:
        what = _BY_GROUND.get(done.read_reason()[0], _BY_VERDICT.get(done.verdict))
    if what is None:
        return recent
    recent, error = recent or Recent(), ""
    if what in (What.FAILED, What.LOST):
        detail = done.read_reason()[1]
        error = done.error or detail
        # The detail of a run that has waited for its subtasks has only their counts.
        cause = error if done.read_reason()[0] is Ground.SUBTASKS else detail
        recent = after_failure(recent, done.job, f"{what} {cause}", error, done.finished)
    if repeats_setback(recent, run):
        return recent
    new = Setback(what=what, due=done.nominal, at=done.finished, until=done.until, error=error)
    new = replace(new, runs=max(done.count, 1), is_more=not done.count)
    for last in recent.setbacks[-1:]:  # a job that always fails needs only one setback for each hour
        is_unbroken = not recent.succeeded_at or recent.succeeded_at < last.at
        # A job that runs each second would fill the record, which is written again after each verdict.
        is_crowded = len(recent.setbacks) >= _FEW and new.at - last.at < timedelta(minutes=1)
        if last.what == what and (is_unbroken or is_crowded) and _hour(last) == _hour(new):
            recent, new = replace(recent, setbacks=recent.setbacks[:-1]), last.and_then(new)
    return with_setback(recent, new)


def _as_repeat(recent: Recent | None, done: Done) -> Occurrence:
    """Take a run that an operator has started after a bad one for its repeat. It is meant to do that work."""
    run = done.occurrence
    if recent and recent.setbacks and done.trigger == "manual" and run == run.original:
        last = recent.setbacks[-1]
        if last.what != What.RERUN and not (recent.succeeded_at and recent.succeeded_at >= last.at):
            return Occurrence(run.job, last.last_due + timedelta.resolution)
    return run


def after_success(recent: Recent | None, run: Occurrence, at: datetime) -> Recent | None:
    """Return the record after a run has done its work. If it is a repeat, that work is no longer undone."""
    if recent is None:
        return None
    setbacks, failures = recent.setbacks, recent.failures
    if (made_up := _setback_of(recent, run)) is not None:
        left = [replace(made_up, runs=made_up.runs - 1)] if made_up.runs > 1 else []
        setbacks = [new for each in setbacks for new in (left if each is made_up else [each])]
    # By the success before this one, so that the end of a monthly job's alarm can still name its runs.
    if recent.succeeded_at and all(recent.succeeded_at - each.at > KEPT for each in setbacks):
        setbacks = []
    if failures:
        failures = replace(failures, succeeded_after=failures.succeeded_after + 1)
        failures = None if failures.is_over(at) else failures
    return Recent(setbacks=setbacks, failures=failures, succeeded_at=at) if setbacks or failures else None


def after_failure(recent: Recent, job: str, cause: str, error: str, at: datetime) -> Recent:
    """Return the record with one more failure. Like failures have the same `cause`, but for its ids."""
    was = recent.failures
    if was is None or was.is_over(at):
        was = Failures(since=at, at=at, streak_since=at)
    cause = sha256(error_pattern(cause, job).encode(errors="replace")).hexdigest()[:12]
    causes = {
        each: seen for each, seen in was.causes.items() if at - seen[1] < QUIET or not was.succeeded_after
    }
    if was.succeeded_after or not was.streaks:
        is_frequent = bool(was.streaks and recent.succeeded_at and at - recent.succeeded_at < TOO_LONG)
        if is_frequent and (cause in causes or len(causes) >= CAUSES_MAX):
            was = replace(was, relapses=was.relapses + 1, usual_cause=was.usual_cause or cause)
            was = replace(was, usual_error=error[:_ERROR_MAX])
        earlier = (each for each in (*was.longest, (was.streak, was.at)) if each[0] and at - each[1] < QUIET)
        was = replace(was, longest=sorted(earlier)[-2:])
        was = replace(was, streaks=was.streaks + 1, streak=0, streak_since=at, is_frequent=is_frequent)
    causes[cause] = causes.pop(cause, (at, at))[0], at
    failures = replace(
        was,
        at=at,
        failed=was.failed + 1,
        succeeded=was.succeeded + was.succeeded_after,
        succeeded_after=0,
        streak=was.streak + 1,
        causes=dict(list(causes.items())[-CAUSES_MAX - 2 :]),
    )
    return replace(recent, failures=failures)


def with_setback(recent: Recent, new: Setback) -> Recent:
    setbacks = [replace(each, error="") if each.what == new.what else each for each in recent.setbacks]
    setbacks.append(replace(new, error=new.error[:_ERROR_MAX]))
    return replace(recent, setbacks=_folded(setbacks) if len(setbacks) > _SETBACKS_MAX else setbacks)


def repeats_setback(recent: Recent, run: Occurrence) -> bool:
    """Whether a run repeats a setback. If it goes wrong, too, it leaves no more work undone."""
    return _setback_of(recent, run) is not None


def _setback_of(recent: Recent, run: Occurrence) -> Setback | None:
    """Return the setback that a run repeats, if it is a repeat."""
    original = run.original.nominal
    if original == run.nominal:
        return None
    undone = (each for each in recent.setbacks if each.what != What.RERUN)
    found = (each for each in undone if each.due <= original <= each.last_due)
    return min(found, key=lambda each: each.runs, default=None)


def _folded(setbacks: list[Setback]) -> list[Setback]:
    """Make one of two setbacks. Choose those whose times a report needs least: old ones, or of one hour."""
    before: dict[str, int] = {}
    pairs = []
    for position, each in enumerate(setbacks):
        if (earlier := before.get(each.what)) is not None:
            is_old = setbacks[-1].at - each.at > KEPT * 0.6
            pairs.append((not is_old, _hour(each) != _hour(setbacks[earlier]), earlier, position))
        before[each.what] = position
    *_, earlier, later = min(pairs)
    both = setbacks[earlier].and_then(setbacks[later])
    return [both if n == later else each for n, each in enumerate(setbacks) if n != earlier]


def _hour(setback: Setback) -> float:
    return setback.at.timestamp() // 3600


def by_kind(setbacks: Iterable[Setback]) -> list[Setback]:
    """Add up the setbacks of each kind."""
    sums: dict[str, Setback] = {}
    for each in setbacks:
        sums[each.what] = sums[each.what].and_then(each) if each.what in sums else each
    return [*sums.values()]


build_decoders(*structs_in(globals()))
