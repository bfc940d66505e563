"""What really happened in a week, and which messages the team got. Nothing here comes from the store."""

from collections.abc import Iterator
from dataclasses import dataclass, field
from enum import StrEnum
from typing import NamedTuple

from tests.simulation.truth.week.team import DAY, Act, Run, Week, moment


class Outcome(StrEnum):
    DONE = "done"
    OVERLAPPED = "skipped for another run"
    STOPPED = "stopped by a person"
    FAILED = "failed"  # or some of its subtasks did
    LOST = "lost"
    MISSED = "missed"
    DROPPED = "dropped as late"
    PAUSED = "skipped by a pause"
    HELD = "skipped by a hold"


class End(NamedTuple):
    at: float
    outcome: Outcome


class Undone(NamedTuple):
    end: float
    job: str
    due: int
    outcome: Outcome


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
    holds: list[tuple[float, float]] = field(default_factory=list)
    migrations: int = 0  # the other holds have given up waiting
    beside_migration: set[Run] = field(default_factory=set)  # their tasks or subtasks ran during one

    def undone(self, week: Week) -> Iterator[Undone]:
        """Yield the runs whose work was wanted and was not done. A job that is gone has no runs."""
        every_s = {job.name: job.every_s for job in week.jobs}
        pauses = list(week.periods(Act.PAUSE, Act.RESUME))
        outages = list(week.periods(Act.STOP_BEAT, Act.START_BEAT))
        empty = [step.at for step in week.steps if step.act is Act.START_BEAT_WITHOUT_JOBS]
        gone = [(since - 1, until) for since, until in outages if any(since < at < until for at in empty)]
        for run in week.runs:
            job, due = run
            if end := self.ends.get(run):
                if end.outcome in (Outcome.FAILED, Outcome.LOST):
                    yield Undone(end.at, job, due, end.outcome)
            elif any(since <= due < until for since, until in gone):
                continue
            elif any(since <= due < until for since, until in pauses):
                yield Undone(due, job, due, Outcome.PAUSED)
            elif back := [until for since, until in self.holds if since <= due < until - every_s[job]]:
                yield Undone(back[0], job, due, Outcome.HELD)
            elif back := [until for since, until in outages if since <= due < until - every_s[job]]:
                yield Undone(back[0], job, due, Outcome.MISSED)  # a beat catches up on the last run only
            else:
                yield Undone(due + min(every_s[job], DAY), job, due, Outcome.DROPPED)
