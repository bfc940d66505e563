"""Remember which of a job's runs have gone wrong lately, also after later runs have succeeded.

An import fails at 10:00, and succeeds at 10:05. The job is healthy again, but the work of 10:00 is still
undone. So a job's `Recent` record has two parts:

- The `setbacks` count what is undone. `status` shows them, and the daily report needs them if the verdicts
  were trimmed. A successful repeat of the 10:00 run removes its setback.
- The `failures` say how the failures are spread. From them, health/jobs/episode.py tells a broken job from
  one that fails now and then.

A job's summary has this record for its verdicts, and `SubtaskSummary` has another one for its subtasks.
If either is missing, the next failure is a first one, and raises an alarm.
"""

import re
from collections.abc import Iterable, Sequence
from datetime import datetime, timedelta
from enum import StrEnum
from hashlib import sha256

import msgspec
from msgspec.structs import replace

from jobguard.inputs.excerpts import cut
from jobguard.runs.keys import Occurrence, period_of
from jobguard.runs.periods import RunKind, is_repeat, is_undone, kind_of
from jobguard.runs.records.run import Done, Ground, Verdict
from jobguard.runs.summary.same_error import error_pattern
from jobguard.system.struct_types import build_decoders, structs_in

EPISODE_GAP = timedelta(days=1)
"""An episode of failures ends when the job has succeeded, and has had no failure for this long."""
TOO_LONG = timedelta(hours=3)
"""After this long without a success, a job's failures no longer count as routine."""
CAUSES_MAX = 3
"""With more causes than these in a day, a job's errors vary, and only a new class of exception is news."""
KEPT = timedelta(days=2)
"""For how long setbacks are kept. That is longer than from one report to the next, which may be delayed."""
SETTLED = timedelta(seconds=10)
"""A beat that is back has judged all its jobs within this time."""

_CLASSES_MAX = 20
_REPEATED_MAX = 100
_ERROR_MAX = 200
_SHORT_ERROR_MAX = 100
_BY_THE_HOUR = timedelta(hours=36)
_CLASS = re.compile(r"(?:\w+\.)*[A-Z]\w{0,79}(?=[:(]|$)")
# This says when each cause or class of exception was first and last seen.
_FirstAndLast = dict[str, tuple[datetime, datetime]]


class What(StrEnum):
    """How a run has gone wrong. Later releases may add to these.

    - DROPPED: no worker started it in time.
    - MISSED: no beat led, or no host started it.
    - HELD: a deploy's hold skipped it.
    - STOPPED: an operator ended it.
    - UNKNOWN: it may have run.
    - SUBTASKS: some of its subtasks failed or were lost.
    - RERUN: an attempt was lost, and its rerun did the work.
    """

    FAILED = "failed"
    LOST = "lost"
    DROPPED = "dropped"
    MISSED = "missed"
    PAUSED = "paused"
    HELD = "held"
    # Another call has held the task's lock, or a hook has rejected the run.
    REFUSED = "refused"
    STOPPED = "stopped"
    UNKNOWN = "unknown"
    SUBTASKS = "subtasks"
    RERUN = "rerun"


_BY_GROUND = {
    Ground.PAUSED: What.PAUSED,
    Ground.HELD: What.HELD,
    Ground.RESTORED: What.UNKNOWN,
}
_BY_VERDICT = {
    Verdict.FAILED: What.FAILED,
    Verdict.LOST: What.LOST,
    Verdict.LATE: What.DROPPED,
    Verdict.EXPIRED: What.DROPPED,
    Verdict.MISSED: What.MISSED,
    Verdict.SKIPPED: What.REFUSED,
    Verdict.RELEASED: What.STOPPED,
    Verdict.UNCLAIMED: What.UNKNOWN,
}


class Setback(msgspec.Struct, frozen=True, kw_only=True, omit_defaults=True):
    """Some runs of a job that have gone wrong in the same way, and that no repeat has made up for.

    - `what` is failed, lost, dropped, missed, paused, held, refused, stopped, unknown, subtasks or rerun.
    - `due` is the planned time of the first run, and `until` that of the last one.
    - `at` is when the last one went wrong.
    - `runs` counts them. With `is_more`, a beat has missed too many to count, so there are more.
    - `error` is kept only in a job's latest setback of each kind.
    - `repeated` has the planned times in between that a repeat has made up for. `runs` does not count those.
    - `interrupted` says of stopped runs that one of them had started.
    """

    what: str
    due: datetime
    at: datetime
    until: datetime | None = None
    runs: int = 1
    is_more: bool = False
    subtasks: int = 0
    error: str = ""
    repeated: tuple[datetime, ...] = ()
    interrupted: bool = False

    @property
    def last_due(self) -> datetime:
        return self.until or self.due

    @property
    def is_one(self) -> bool:
        """Whether it is exactly the run that was `due` at that time."""
        return self.last_due == self.due and not self.is_more

    def has(self, run: Occurrence) -> bool:
        """Whether a run, or the run that it repeats, is among these."""
        first = period_of(self.due)
        planned = period_of(run.nominal)
        return self.what != What.RERUN and first <= planned <= self.last_due and planned not in self.repeated

    def and_then(self, later: Setback) -> Setback:
        return Setback(
            what=self.what,
            due=min(self.due, later.due),
            at=max(self.at, later.at),
            until=max(self.last_due, later.last_due),
            runs=self.runs + later.runs,
            is_more=self.is_more or later.is_more,
            subtasks=self.subtasks + later.subtasks,
            error=later.error or self.error,
            repeated=self.repeated + later.repeated,
            interrupted=self.interrupted or later.interrupted,
        )


class Failures(msgspec.Struct, frozen=True, kw_only=True, omit_defaults=True):
    """The failed and lost runs of one episode. A *streak* is some of them with no success in between.

    - `at` is the time of the latest failure.
    - `succeeded` counts the successes before it, and `succeeded_after` those since.
    - `streak` is the length of the latest streak.
    - `longest` has the length and the end of the two longest streaks in the day before that one.
    - `is_frequent`: a run succeeded shortly before the latest streak.
    - `relapses` counts the frequent streaks that began with a known cause.
    - `usual_cause` is the cause of the first relapse.
    - `causes` and `classes` say when each cause and each class of exception was first and last seen. The
      latest one comes last.
    """

    since: datetime
    at: datetime
    streak_since: datetime
    failed: int = 0
    succeeded: int = 0
    succeeded_after: int = 0
    streaks: int = 0
    streak: int = 0
    longest: list[tuple[int, datetime]] = []
    is_frequent: bool = False
    relapses: int = 0
    usual_cause: str = ""
    usual_error: str = ""
    causes: dict[str, tuple[datetime, datetime]] = {}
    classes: dict[str, tuple[datetime, datetime]] = {}

    def is_over(self, now: datetime) -> bool:
        return self.succeeded_after > 0 and now - self.at >= EPISODE_GAP

    @property
    def new_since(self) -> datetime | None:
        """When the latest failure's cause was first seen, or its class of exception if the causes vary."""
        seen = self.classes if len(self.causes) > CAUSES_MAX else self.causes
        return [*seen.values()][-1][0] if seen else None


class Recent(msgspec.Struct, frozen=True, kw_only=True, omit_defaults=True):
    """A job's recent setbacks, the oldest first, and its failures. After healthy days, a job has none."""

    setbacks: list[Setback] = []
    failures: Failures | None = None
    succeeded_at: datetime | None = None


def setback_of(done: Done) -> Setback | None:
    """Return what has gone wrong in a run, by its verdict."""
    ground, detail = done.read_reason()
    what = _BY_GROUND.get(ground, _BY_VERDICT.get(done.verdict)) if is_undone(done) else None
    if (what := What.RERUN if done.verdict is Verdict.RAN and done.lost else what) is None:
        return None
    error = done.error or detail if what in (What.FAILED, What.LOST) else ""
    if ground is Ground.NOT_PLANNED:
        error = "an error in the job's planning"
    if ground is Ground.AFTER:
        error = f"no success of {detail}"
    return Setback(
        what=what,
        due=done.nominal,
        at=done.finished,
        until=done.until,
        runs=max(done.count, 1),
        is_more=not done.count,
        error=error[:_ERROR_MAX],
        interrupted=what is What.STOPPED and done.started is not None,
    )


def repeats_one_of(setbacks: Sequence[Setback], done: Done) -> bool:
    return kind_of(done) is RunKind.REPEAT and any(setback.has(done.occurrence) for setback in setbacks)


def made_up(setbacks: Sequence[Setback], repeat: Occurrence) -> list[Setback]:
    """Return the setbacks without the one run whose work a `repeat` has done."""
    repeated = min(
        (setback for setback in setbacks if setback.has(repeat)),
        key=lambda setback: setback.runs,
        default=None,
    )
    if repeated is None or len(repeated.repeated) >= _REPEATED_MAX:
        return list(setbacks)
    rest = replace(repeated, runs=repeated.runs - 1, repeated=(*repeated.repeated, repeat.original.nominal))
    others = {repeated.due, repeated.last_due} - {repeat.original.nominal}
    if rest.runs == len(others) == 1 and not (repeated.repeated or repeated.is_more):
        rest = replace(rest, due=others.pop(), until=None)
    return [
        rest if setback is repeated else setback
        for setback in setbacks
        if setback is not repeated or rest.runs
    ]


def after_verdict(recent: Recent | None, done: Done) -> Recent | None:
    """Return the record with one more verdict."""
    repeats = recent is not None and repeats_one_of(recent.setbacks, done)
    if done.verdict is Verdict.RAN:
        recent = after_success(recent, done.finished, done.occurrence if repeats else None)
    if (new := setback_of(done)) is None:
        return recent
    recent = recent or Recent()
    ground, detail = done.read_reason()
    # A deploy that ends a run is no failure of the job.
    if new.what in (What.FAILED, What.LOST) and ground is not Ground.SHUT_DOWN:
        # The detail of a run that has waited for its subtasks has only their counts.
        cause = done.error or detail if ground is Ground.SUBTASKS else detail
        recent = after_failure(recent, done.job, f"{new.what} {cause}", new.error, done.finished)
    # A failed repeat adds no setback, because the run that it repeats is counted already.
    return recent if repeats_one_of(recent.setbacks, done) else with_setback(recent, new)


def after_success(recent: Recent | None, at: datetime, repeat: Occurrence | None) -> Recent | None:
    """Return the record after a run has done its work. If it is a `repeat`, that work is no longer undone."""
    if recent is None:
        return None
    setbacks = made_up(recent.setbacks, repeat) if repeat else recent.setbacks
    failures = recent.failures
    # Age setbacks by the previous success, so that the end of a monthly job's alarm can still count its runs.
    if recent.succeeded_at:
        setbacks = [setback for setback in setbacks if recent.succeeded_at - setback.at <= KEPT]
    if failures:
        failures = replace(failures, succeeded_after=failures.succeeded_after + 1)
        failures = None if failures.is_over(at) else failures
    return Recent(setbacks=setbacks, failures=failures, succeeded_at=at) if setbacks or failures else None


def after_failure(recent: Recent, job: str, cause: str, error: str, at: datetime) -> Recent:
    """Return the record with one more failure. Causes that differ only in ids and numbers count as one."""
    failures = recent.failures
    if failures is None or failures.is_over(at):
        failures = Failures(since=at, at=at, streak_since=at)
    cause = sha256(error_pattern(cause, job).encode(errors="replace")).hexdigest()[:12]
    if failures.succeeded_after:
        causes = _seen_lately(failures.causes, at)
        failures = replace(failures, causes=causes, classes=_seen_lately(failures.classes, at))
    if failures.succeeded_after or not failures.streaks:
        failures = _with_new_streak(failures, recent.succeeded_at, cause, error, at)
    exception = _CLASS.match(error)
    classes = _seen_again(failures.classes, exception[0], at) if exception else failures.classes
    failures = replace(
        failures,
        at=at,
        failed=failures.failed + 1,
        succeeded=failures.succeeded + failures.succeeded_after,
        succeeded_after=0,
        streak=failures.streak + 1,
        causes=_latest(_seen_again(failures.causes, cause, at), CAUSES_MAX + 2),
        classes=_latest(classes, _CLASSES_MAX),
    )
    return replace(recent, failures=failures)


def _with_new_streak(
    failures: Failures, succeeded_at: datetime | None, cause: str, error: str, at: datetime
) -> Failures:
    """Begin a streak. It is a relapse if the job has just recovered, and now fails in a known way again."""
    is_frequent = bool(failures.streaks and succeeded_at and at - succeeded_at < TOO_LONG)
    is_known = cause in failures.causes or len(failures.causes) >= CAUSES_MAX
    if is_frequent and is_known:
        failures = replace(
            failures,
            relapses=failures.relapses + 1,
            usual_cause=failures.usual_cause or cause,
            usual_error=cut(error, _ERROR_MAX),
        )
    earlier = (*failures.longest, (failures.streak, failures.at))
    of_last_day = [(length, end) for length, end in earlier if length and at - end < EPISODE_GAP]
    return replace(
        failures,
        longest=sorted(of_last_day)[-2:],
        streaks=failures.streaks + 1,
        streak=0,
        streak_since=at,
        is_frequent=is_frequent,
    )


def _seen_lately(times: _FirstAndLast, now: datetime) -> _FirstAndLast:
    return {name: (first, last) for name, (first, last) in times.items() if now - last < EPISODE_GAP}


def _seen_again(times: _FirstAndLast, name: str, now: datetime) -> _FirstAndLast:
    """Move a name to the end, and keep when it was first seen."""
    others = dict(times)
    first, _ = others.pop(name, (now, now))
    return others | {name: (first, now)}


def _latest(times: _FirstAndLast, count: int) -> _FirstAndLast:
    return dict(list(times.items())[-count:])


def with_setback(recent: Recent, new: Setback) -> Recent:
    """Add a setback. The earlier ones are added up by their kind and hour.

    Those of the latest outage stay apart, because they show how long it has lasted. So do repeats, because
    a sum of an old period and today's would seem to cover all periods in between.
    """
    setbacks = [
        replace(setback, error="") if setback.what == new.what else setback for setback in recent.setbacks
    ]
    outage = of_latest_outage([*setbacks, new])
    sums: dict[tuple[str, int, bool, bool], Setback] = {}
    for earlier in setbacks:
        key = (
            earlier.what,
            hour_of(max(earlier.at, new.at - _BY_THE_HOUR)),
            earlier in outage,
            is_repeat(earlier.due),
        )
        sums[key] = sums[key].and_then(earlier) if key in sums else earlier
    error = new.error if len(new.error) <= _SHORT_ERROR_MAX else f"{new.error[:_SHORT_ERROR_MAX]}…"
    return replace(recent, setbacks=[*sums.values(), replace(new, error=error)])


def of_latest_outage(setbacks: Sequence[Setback]) -> list[Setback]:
    """Return the missed runs that a beat found when it last came back."""
    missed = [setback for setback in setbacks if setback.what == What.MISSED]
    latest = max((setback.at for setback in missed), default=None)
    return [setback for setback in missed if latest and latest - setback.at < SETTLED]


def hour_of(moment: datetime) -> int:
    return int(moment.timestamp() // 3600)


def by_kind(setbacks: Iterable[Setback]) -> list[Setback]:
    """Add up the setbacks of each kind."""
    sums: dict[str, Setback] = {}
    for setback in setbacks:
        sums[setback.what] = sums[setback.what].and_then(setback) if setback.what in sums else setback
    return [*sums.values()]


build_decoders(*structs_in(globals()))
