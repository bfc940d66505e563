"""Add up a job's runs of one day, for the daily report.

The result is an `Account`, such as "1,437 runs did their work, two failed and one was missed". Verdicts would
be enough for that, but the older ones of a frequent job are trimmed by then. For those hours, the counts come
from the job's summary:

                                     trimmed hours               later hours
    runs that worked or overlapped   the summary's `hours`       verdicts
    runs with a setback              the summary's `setbacks`    verdicts
    runs with failed subtasks        the subtasks' `setbacks`, because their verdict says only "ran"

Invariant: an account depends only on the job's runs, and not on any message.
"""

from collections import Counter
from collections.abc import Container, Sequence
from dataclasses import dataclass
from datetime import UTC, datetime

from jobguard.runs.keys import period_of
from jobguard.runs.periods import is_overlapped
from jobguard.runs.records.run import Done, Verdict
from jobguard.runs.summary.hours import Hours, has_worked
from jobguard.runs.summary.job_summary import JobSummary
from jobguard.runs.summary.setbacks import (
    Setback,
    What,
    by_kind,
    hour_of,
    made_up,
    repeats_one_of,
    setback_of,
)

FREQUENT = 8
"""A job with this many runs in a day can spare one, because the next comes within three hours."""

_BY_ORDER = (What.PAUSED, What.HELD, What.STOPPED, What.RERUN)
_NEVER = datetime.max.replace(tzinfo=UTC)


@dataclass(frozen=True, slots=True)
class Account:
    """A job's runs that ended within a day. `setbacks` has one item for each kind of setback."""

    job: str
    worked: int
    overlapped: int
    setbacks: Sequence[Setback]
    # These runs still have subtasks to do, so they have neither worked nor gone wrong.
    outstanding: int = 0

    @property
    def undone(self) -> int:
        return self.overlapped + sum(setback.runs for setback in self.setbacks if setback.what != What.RERUN)

    @property
    def due(self) -> int:
        return self.worked + self.outstanding + self.undone

    @property
    def rank(self) -> tuple[float, int, str]:
        """Put first the job that has lost the largest share of its runs, and not by an operator's order."""
        faults = self.overlapped + sum(
            setback.runs for setback in self.setbacks if setback.what not in _BY_ORDER
        )
        return -faults / max(self.due, 1), -self.undone, self.job

    def is_harmless(self, *, has_problem: bool, recurs: bool) -> bool:
        """Whether these runs need no daily report. Overlaps need none if other runs do the work."""
        if self.overlapped and (has_problem or self.due == self.undone):
            return False
        harmless = set()
        if self.due >= FREQUENT:
            harmless.add(What.HELD)
        if not recurs:
            harmless.add(What.STOPPED)
        return all(setback.what in harmless and not setback.interrupted for setback in self.setbacks)


def account_of(
    job: str,
    summary: JobSummary,
    of_subtasks: Sequence[Setback],
    verdicts: Sequence[Done],
    since: datetime,
    until: datetime,
    with_subtasks_left: Container[datetime] = (),
) -> Account:
    """Add up the runs that ended from `since` on and before `until`. `verdicts` has the oldest first."""
    hours = summary.hours or Hours()
    recorded = summary.recent.setbacks if summary.recent else []
    trimmed = _last_trimmed_hour(hours, recorded, verdicts)
    kept = [done for done in verdicts if hour_of(done.finished) > trimmed]
    ended = [done for done in kept if since <= done.finished < until]

    # The runs of the trimmed hours are only counts by now.
    last_counted = min(trimmed, hour_of(until - until.resolution))
    worked_by_hour, overlapped = _counted_in(hours, range(hour_of(since), last_counted + 1))
    overlapped += sum(done.count for done in ended if is_overlapped(done))

    own = _undone([setback for setback in recorded if hour_of(setback.at) <= trimmed], kept)
    subtasks = _within(of_subtasks, since, until)
    earlier = {done.nominal for done in verdicts if done.finished < since}
    worked = _worked(ended, worked_by_hour, subtasks, earlier)
    outstanding = _outstanding(ended, with_subtasks_left, subtasks)
    setbacks = by_kind([*_within(own, since, until), *subtasks])
    return Account(job, worked - outstanding, overlapped, setbacks, outstanding)


def _counted_in(hours: Hours, wanted: range) -> tuple[Counter[int], int]:
    """Return how many runs have worked in each of the `wanted` hours, and how many overlapped in all."""
    worked_by_hour = Counter[int]()
    overlapped = 0
    for hour, worked_then, overlapped_then in hours.each():
        if hour in wanted:
            worked_by_hour[hour] = worked_then
            overlapped += overlapped_then
    return worked_by_hour, overlapped


def _outstanding(
    ended: Sequence[Done], with_subtasks_left: Container[datetime], failed: Sequence[Setback]
) -> int:
    """Count the periods whose task has succeeded, and whose subtasks have neither ended nor `failed` yet."""
    waiting = (done for done in ended if has_worked(done) and done.nominal in with_subtasks_left)
    periods = {done.occurrence.original for done in waiting}
    return sum(not any(setback.has(run) for setback in failed) for run in periods)


def _within(setbacks: Sequence[Setback], since: datetime, until: datetime) -> list[Setback]:
    return [setback for setback in setbacks if since <= setback.at < until]


def _worked(
    ended: Sequence[Done], by_hour: Counter[int], subtasks: Sequence[Setback], earlier: Container[datetime]
) -> int:
    """Count the day's successes, without the runs whose `subtasks` have failed.

    Such a run is among the `ended` verdicts, or in the count of an hour from its planned time on. Or this day
    has no success of it: the run is one of the `earlier` days, has not ended yet, or has failed by itself.
    """
    # A period counts once, because a repeat's verdict says "ran" even if its subtasks fail again.
    successes = [*{period_of(done.nominal): done for done in ended if has_worked(done)}.values()]
    by_hour = by_hour.copy()
    for setback in subtasks:
        runs = setback.runs - 1 if setback.due in earlier else setback.runs
        theirs = [done for done in successes if setback.has(done.occurrence)]
        for done in theirs[:runs]:
            successes.remove(done)
            runs -= 1
        for hour in sorted(later for later in by_hour if later >= hour_of(setback.due)):
            taken = min(runs, by_hour[hour])
            by_hour[hour] -= taken
            runs -= taken
    return sum(done.count for done in successes) + by_hour.total()


def _last_trimmed_hour(hours: Hours, recorded: Sequence[Setback], verdicts: Sequence[Done]) -> int:
    """Return the last hour of which the summary knows a run that has no verdict any more, or 0."""
    stored = Counter(hour_of(done.finished) for done in verdicts if has_worked(done) or is_overlapped(done))
    oldest = min((done.nominal for done in verdicts), default=_NEVER)
    lacking = [hour for hour, worked, overlapped in hours.each() if worked + overlapped > stored[hour]]
    return max((*lacking, *(hour_of(setback.at) for setback in recorded if setback.due < oldest)), default=0)


def _undone(earlier: list[Setback], verdicts: Sequence[Done]) -> list[Setback]:
    """Return the `earlier` setbacks and those of the verdicts, without the runs that repeats have done."""
    setbacks = earlier
    for done in verdicts:
        repeats = repeats_one_of(setbacks, done)
        if repeats and done.verdict is Verdict.RAN:
            setbacks = made_up(setbacks, done.occurrence)
        elif not repeats and (new := setback_of(done)):
            setbacks.append(new)
    return setbacks
