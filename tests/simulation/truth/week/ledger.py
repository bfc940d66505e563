"""What really happened in a week, and which messages the team got. Nothing here comes from the store."""

from collections.abc import Iterator
from dataclasses import dataclass, field
from enum import StrEnum
from typing import NamedTuple

from tests.simulation.truth.week.team import DAY, MINUTE, Act, Run, Week, moment


class Outcome(StrEnum):
    DONE = "done"
    OVERLAPPED = "skipped for another run"
    STOPPED = "stopped by a person"
    FAILED = "failed"
    SUBTASKS = "with failed subtasks"
    LOST = "lost"
    MISSED = "missed"
    DROPPED = "dropped as late"
    PAUSED = "skipped by a pause"
    HELD = "skipped by a hold"


class End(NamedTuple):
    at: float
    outcome: Outcome


class Ended(NamedTuple):
    """How a run has ended. If no worker started it, the ledger knows only between which times that was."""

    job: str
    due: int
    outcome: Outcome
    earliest: float
    latest: float


@dataclass(frozen=True, slots=True)
class Mail:
    at: float
    kind: str  # failure, success or info
    thread: str  # an alarm shares it with its reminders and its all-clear
    title: str
    body: str

    def __str__(self) -> str:
        return f"{when(self.at)}  {self.title}\n{self.body}"


def when(at: float) -> str:
    return f"{moment(at):%a %d %b %H:%M:%S}"


@dataclass
class Ledger:
    ends: dict[Run, End] = field(default_factory=dict)  # of the runs that reached a worker in time
    mails: list[Mail] = field(default_factory=list)
    repeats: dict[Run, End] = field(default_factory=dict)
    behind_repeats: set[Run] = field(default_factory=set)  # due while a repeat did another period's work
    acknowledged: int = 0
    holds: list[tuple[float, float]] = field(default_factory=list)
    migrations: int = 0  # the other holds have given up waiting
    beside_migration: set[Run] = field(default_factory=set)  # their tasks or subtasks ran during one

    def periods_without_work(self) -> list[Run]:
        """Return the periods that no task has worked on, only because a repeat was in their run's way.

        A run does the work of its own period. A repeat does that of the run which it repeats, and no other.
        """
        unworked = Outcome.OVERLAPPED, Outcome.DROPPED
        return sorted(run for run in self.behind_repeats if self._outcome(run) in unworked)

    def _outcome(self, run: Run) -> Outcome:
        end = self.repeats.get(run) or self.ends.get(run)
        return end.outcome if end else Outcome.DROPPED

    def ended(self, week: Week) -> Iterator[Ended]:
        """Yield how each planned run has ended. A job that is gone for less than a day misses its runs."""
        every_s = {job.name: job.every_s for job in week.jobs}
        pauses = list(week.periods(Act.PAUSE, Act.RESUME))
        outages = list(week.periods(Act.STOP_BEAT, Act.START_BEAT))
        empty = [step.at for step in week.steps if step.act is Act.START_BEAT_WITHOUT_JOBS]
        gone = [(since - 1, until) for since, until in outages if any(since < at < until for at in empty)]
        for run in week.runs:
            job, due = run
            if end := self.ends.get(run):
                # A run that was killed is lost only when its lease has expired.
                yield Ended(job, due, end.outcome, end.at, end.at + MINUTE * (end.outcome is Outcome.LOST))
            elif back := [until for since, until in gone if since <= due < until]:
                yield Ended(job, due, Outcome.MISSED, back[0], back[0] + MINUTE)
            elif any(since <= due < until for since, until in pauses):
                yield Ended(job, due, Outcome.PAUSED, due, due + MINUTE)
            elif back := [until for since, until in self.holds if since <= due + every_s[job] < until]:
                yield Ended(job, due, Outcome.HELD, due, back[0] + MINUTE)
            # A beat catches up on the last run only.
            elif back := [until for since, until in outages if since <= due < until - every_s[job]]:
                yield Ended(job, due, Outcome.MISSED, back[0], back[0] + MINUTE)
            else:
                yield Ended(job, due, Outcome.DROPPED, due, due + min(every_s[job], DAY) + 5 * MINUTE)
