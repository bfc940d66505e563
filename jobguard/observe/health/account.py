"""Add up a job's runs of one day: so many did their work, and the others by cause. Pure.

The runs are taken from their verdicts. For the hours whose verdicts were trimmed, the job's summary has the
counts. Subtasks have no verdicts, so their setbacks always come from their own record.

Invariant: an account depends only on the job's runs, and not on any message.
"""

from collections import Counter
from collections.abc import Sequence
from dataclasses import dataclass
from datetime import UTC, datetime

from jobguard.runs.hours import Hours, has_worked
from jobguard.runs.job_summary import JobSummary
from jobguard.runs.records.run import Done, Verdict
from jobguard.runs.setbacks import (
    Setback,
    What,
    by_kind,
    hour_of,
    is_overlapped,
    is_repeat,
    made_up,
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

    @property
    def undone(self) -> int:
        return self.overlapped + sum(each.runs for each in self.setbacks if each.what != What.RERUN)

    @property
    def due(self) -> int:
        return self.worked + self.undone

    @property
    def rank(self) -> tuple[float, int, str]:
        """Put first the job that has lost the largest share of its runs, and not by an operator's order."""
        faults = self.overlapped + sum(each.runs for each in self.setbacks if each.what not in _BY_ORDER)
        return -faults / max(self.due, 1), -self.undone, self.job

    def is_harmless(self, *, has_problem: bool, recurs: bool) -> bool:
        """Whether these runs need no daily report. Overlaps need none if other runs do the work."""
        harmless = [What.HELD] * (self.due >= FREQUENT) + [What.STOPPED] * (not recurs)
        if self.overlapped and (has_problem or not self.worked):
            return False
        return all(each.what in harmless and not each.interrupted for each in self.setbacks)


def account_of(
    job: str,
    summary: JobSummary,
    of_subtasks: Sequence[Setback],
    verdicts: Sequence[Done],
    since: datetime,
    until: datetime,
) -> Account:
    """Add up the runs that ended from `since` on and before `until`. `verdicts` has the oldest first."""
    hours, recorded = summary.hours or Hours(), summary.recent.setbacks if summary.recent else []
    trimmed = _last_trimmed_hour(hours, recorded, verdicts)
    kept = [each for each in verdicts if hour_of(each.finished) > trimmed]
    ended = [each for each in kept if since <= each.finished < until]
    last = min(trimmed, hour_of(until - until.resolution))
    counts = [each for each in hours.each() if hour_of(since) <= each[0] <= last]
    worked = sum(each.count for each in ended if has_worked(each)) + sum(each[1] for each in counts)
    overlapped = sum(each.count for each in ended if is_overlapped(each)) + sum(each[2] for each in counts)
    own = _undone([each for each in recorded if hour_of(each.at) <= trimmed], kept)
    subtasks = [each for each in of_subtasks if since <= each.at < until]
    # A run whose subtasks have failed has the verdict "ran", which may be of an earlier day.
    earlier = {each.nominal for each in verdicts if each.finished < since}
    worked -= sum(each.runs - (each.due in earlier) for each in subtasks)
    setbacks = by_kind([*(each for each in own if since <= each.at < until), *subtasks])
    return Account(job, max(worked, 0), overlapped, setbacks)


def _last_trimmed_hour(hours: Hours, recorded: Sequence[Setback], verdicts: Sequence[Done]) -> int:
    """Return the last hour of which the summary knows a run that has no verdict any more, or 0."""
    stored = Counter(hour_of(each.finished) for each in verdicts if has_worked(each) or is_overlapped(each))
    oldest = min((each.nominal for each in verdicts), default=_NEVER)
    lacking = [hour for hour, worked, overlapped in hours.each() if worked + overlapped > stored[hour]]
    return max((*lacking, *(hour_of(each.at) for each in recorded if each.due < oldest)), default=0)


def _undone(earlier: list[Setback], verdicts: Sequence[Done]) -> list[Setback]:
    """Return the `earlier` setbacks and those of the verdicts, without the runs that repeats have done."""
    setbacks = earlier
    for done in verdicts:
        repeats = is_repeat(done) and any(each.has(done.occurrence) for each in setbacks)
        if repeats and done.verdict is Verdict.RAN:
            setbacks = made_up(setbacks, done.occurrence)
        elif not repeats and (new := setback_of(done)):
            setbacks.append(new)
    return setbacks
