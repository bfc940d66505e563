"""Say which period a run serves, and whether that period's work is done, owed or given up.

jobguard records runs, but its promises are about work. Each planned time begins a *period*, which has one
piece of work. Most runs serve the present period. A repeat or a backfill serves its original run's period.

Say that the digest fails on Monday and on Tuesday. An operator then repeats Monday's run, and it succeeds.
That is the job's latest verdict, but Tuesday's digest is still owed. So Tuesday's failure still
`speaks_for_job`. A job's summary keeps that one verdict, and health, `status` and alarms go by it.

A run's key has only its job and its planned time, so the time also says why the run exists:

    02:00:00          the regular run
    02:00:00.000001   its first repeat
    09:41:07.312      a run that an operator has triggered
    09:41:07.312001   the first repeat of that run

Invariant: owed work stays its job's problem until a run has done that work, or a later period's.
"""

from datetime import datetime
from enum import Enum, IntEnum, auto

from jobguard.runs.keys import period_of
from jobguard.runs.records.run import NOT_STARTED, Done, Ground, Open, Verdict


class RunKind(Enum):
    """Why a run exists. Each run of a backfill is a REPEAT."""

    REGULAR = auto()
    CATCH_UP = auto()
    TRIGGERED = auto()
    REPEAT = auto()


class Work(IntEnum):
    """What has become of a period's work, the best first. Only a person's stop or policy gives work up."""

    DONE = auto()
    GIVEN_UP = auto()
    OWED = auto()


def kind_of(run: Open | Done) -> RunKind:
    if run.trigger == "catch-up":
        return RunKind.CATCH_UP
    if run.trigger == "backfill" or (run.trigger != "schedule" and is_repeat(run.nominal)):
        return RunKind.REPEAT
    return RunKind.TRIGGERED if run.trigger == "manual" else RunKind.REGULAR


def is_repeat(nominal: datetime) -> bool:
    """Whether a planned time is that of a repeat. Prefer `kind_of` if the run's record is at hand."""
    return nominal != period_of(nominal)


def is_repeat_of(nominal: datetime, earlier: datetime) -> bool:
    """Whether a run does the work of an `earlier` one again, which may itself be a repeat."""
    return period_of(nominal) <= earlier < nominal


def is_by_operator(nominal: datetime) -> bool:
    """Whether a planned time is that of a triggered run or a repeat.

    Crontabs are due at whole seconds. The runs of an interval such as 1/3 s are mistaken for an operator's.
    """
    return nominal.microsecond != 0


def is_of_same_backfill(one: datetime, other: datetime) -> bool:
    """Whether two runs within a backfill's window belong to the same backfill of that window."""
    return one.microsecond == other.microsecond


def is_other_work(one: datetime, other: datetime) -> bool:
    """Whether two planned times belong to different periods, and at least one of them is a repeat's."""
    # An interval such as 1/3 s gives times with microseconds, too. So only repeats of whole seconds count.
    has_repeat = any(nominal.microsecond and not period_of(nominal).microsecond for nominal in (one, other))
    return has_repeat and period_of(one) != period_of(other)


def work_of(done: Done) -> Work:
    if done.verdict is Verdict.RAN or done.read_reason()[0] in (Ground.BROADCAST, Ground.NOT_WANTED):
        return Work.DONE
    return Work.GIVEN_UP if done.is_fine else Work.OWED


def is_overlapped(done: Done) -> bool:
    """Whether a run was skipped behind another run of its job, which does the work in its place."""
    grounds = Ground.IN_THE_WAY, Ground.LOCKED, Ground.SUPERSEDED
    return done.verdict is Verdict.SKIPPED and done.read_reason()[0] in grounds


def is_undone(done: Done) -> bool:
    """Whether a run has left its work undone, be it owed or given up. `status` and the pages list these."""
    return work_of(done) is not Work.DONE and not is_overlapped(done)


def present_after(done: Done, present: datetime | None) -> datetime | None:
    """Return the job's present period after a verdict. Runs that an operator starts begin none."""
    if kind_of(done) in (RunKind.TRIGGERED, RunKind.REPEAT):
        return present
    return max(done.nominal, present or done.nominal)


def speaks_for_job(done: Done, last: Done, present: datetime | None) -> bool:
    """Whether a verdict says how its job is doing, in place of the `last` one that did."""
    work = work_of(done)
    before = work_of(last)
    # A stop does no work. So a job stays failed if an operator repeats its failed run, and stops the repeat.
    if work is Work.GIVEN_UP:
        return before is not Work.OWED
    # A triggered run has a time of its own, but serves the present period.
    is_earlier = period_of(done.nominal) < period_of(min(last.nominal, present or last.nominal))
    # A repeat of Monday's run does not do Tuesday's work. So it can only make the job's state worse.
    if kind_of(done) is RunKind.REPEAT and is_earlier:
        return before is Work.DONE or work > before
    # A run that never started is no news once a later run has ended.
    is_unstarted = done.trigger in ("schedule", "host") and done.verdict in NOT_STARTED
    return not (is_unstarted and done.nominal < last.nominal)
