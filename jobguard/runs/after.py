"""Decide whether a follower's run may start. The leading beat and the health checks both ask here.

Monday's invoices are planned at 03:00, with `after` naming the billing of 02:00. They get no message while
that name is in `awaits`. Billing fails, and is repeated on Tuesday. When the repeat has succeeded, the
invoices start.

Invariant: only a success of the awaited period, or a person, lets a run start. A later period's does not.
Invariant: a run that awaits others is in the way of no run of its own job.
"""

from collections.abc import Iterable, Mapping, Sequence
from dataclasses import dataclass
from datetime import datetime, timedelta

from msgspec.structs import replace

from jobguard.runs.keys import Occurrence, period_of, stamp
from jobguard.runs.periods import RunKind, kind_of
from jobguard.runs.records.run import Done, Ground, Open, Verdict
from jobguard.runs.records.schedule import Control
from jobguard.runs.recovery import DoNothing, End

WAIT_MAX = timedelta(days=7)

After = Mapping[str, datetime | None]
"""The planned time of each job that a run follows. None means that the job has no run that could be meant."""


@dataclass(frozen=True, slots=True)
class Awaited:
    """What has become of one period of a leader.

    `verdicts` are those of its run and that run's repeats. It `is_open` if one of them has not ended, and
    `is_coming` if the beat has yet to plan it. A beat without jobguard may have `sent` it.
    """

    verdicts: Sequence[Done] = ()
    is_open: bool = False
    is_coming: bool = False
    was_sent_by_other: bool = False

    @property
    def is_under_way(self) -> bool:
        return self.is_open or self.is_coming

    @property
    def is_done(self) -> bool:
        """Whether its work is done. A repeat that is still open may be changing the result."""
        if self.is_under_way:
            return False
        return any(map(_has_worked, self.verdicts)) if self.verdicts else self.was_sent_by_other

    @property
    def successor(self) -> datetime | None:
        """The later period whose run has taken the place of this one, because both awaited the same."""
        superseded = (done.blocked_by for done in self.verdicts if done.ground == Ground.SUPERSEDED)
        return None if self.is_open or self.is_done else next(superseded, None)


def _has_worked(done: Done) -> bool:
    return done.verdict is Verdict.RAN or done.read_reason()[0] is Ground.NOT_WANTED


@dataclass(frozen=True, slots=True)
class PlanNow:
    """Plan the run as if it had just become due."""


@dataclass(frozen=True, slots=True)
class Narrow:
    """Store this `record` of the run, which awaits fewer runs, or their successors."""

    record: Open


@dataclass(frozen=True, slots=True)
class Supersede:
    """Skip the run, because the job's run at this later time awaits the same."""

    by: datetime


WaitStep = DoNothing | PlanNow | Narrow | Supersede | End


def awaiting(record: Open, after: After, now: datetime) -> Open:
    """Return the record of a new run that waits for the runs in `after`, if there are any."""
    if not after:
        return record
    deadline = now + WAIT_MAX
    # A beat that does not know `awaits` obeys `not_before`, and so ends the run instead of starting it.
    times = {"deadline": deadline, "not_before": deadline + timedelta(minutes=1), "expires": None}
    return replace(record, after=dict(after), awaits=sorted(after), planner="", **times)


def awaited_runs(record: Open) -> dict[str, Occurrence | None]:
    """Return the runs for which a run still waits. A person may have taken them out of `after`."""
    times = {job: record.after[job] for job in record.awaits if job in record.after}
    return {job: Occurrence(job, period_of(time)) if time else None for job, time in times.items()}


def newest_alike(records: Iterable[Open]) -> dict[Occurrence, datetime]:
    """Return the scheduled runs that a later one makes needless, each with the planned time of that one."""
    newest: dict[object, datetime] = {}
    needless = {}
    for record in sorted(filter(_is_scheduled, records), key=lambda run: run.nominal, reverse=True):
        # Without a planned time, two runs cannot be known to await the same.
        if record.after and None not in record.after.values():
            later = newest.setdefault((record.job, *sorted(record.after.items())), record.nominal)
            if later != record.nominal:
                needless[record.occurrence] = later
    return needless


def _is_scheduled(record: Open) -> bool:
    return kind_of(record) in (RunKind.REGULAR, RunKind.CATCH_UP)


def decide(
    record: Open,
    periods: Mapping[Occurrence, Awaited],
    *,
    now: datetime,
    control: Control,
    is_held: bool,
    later_alike: datetime | None = None,
) -> WaitStep:
    """Decide what the leading beat does with a run that `awaits` others."""
    pending = {job: periods[run] if run else Awaited() for job, run in awaited_runs(record).items()}
    pending = {job: period for job, period in pending.items() if not period.is_done}
    if control.pauses(now) and _is_scheduled(record) and record.after:
        return End(Verdict.SKIPPED, control.skip_reason, ground=Ground.PAUSED)
    if not pending:
        # Otherwise the run's new deadline could pass during the hold.
        return DoNothing() if is_held else PlanNow()
    if later_alike:
        return Supersede(later_alike)
    after = record.after | {job: period.successor for job, period in pending.items() if period.successor}
    if (after, [*pending]) != (record.after, record.awaits):
        return Narrow(replace(record, after=after, awaits=[*pending]))
    stuck = [job for job, period in pending.items() if not period.is_under_way]
    if stuck and record.deadline and now > record.deadline:
        time = record.after[stuck[0]]
        which = f"the run of {stuck[0]} due at {stamp(time)}" if time else stuck[0]
        return End(Verdict.LATE, f"it has waited in vain for {which}", ground=Ground.AFTER, detail=stuck[0])
    return DoNothing()
