"""Prepare the charts of the pages: their scales, the days of a job's history, and the steps of a run.

The templates draw them as SVG. Each chart comes with a text or a table with the same numbers.
"""

from collections.abc import Sequence
from dataclasses import dataclass
from datetime import date, datetime, timedelta

from flask import Flask

from jobguard import observe
from jobguard.observe.facts.runs import RunAttempt
from jobguard.observe.views.jobs import LastDays
from jobguard.observe.wording import duration
from jobguard.runs.records.run import Outcome

_HOUR = 3600
_TOPS = (
    *(0.2, 0.4, 1, 2, 4, 10, 20, 30, 60, 120, 240, 600, 1200, 1800),
    *(_HOUR * hours for hours in (1, 2, 4, 6, 12, 24, 48, 96, 240, 480, 960, 2400)),
)
_FIRST_WAIT_MAX = 0.6
"""The part of the picture for the wait before the first start. A run may start days after it was due.

It is more than half, so a wait that is cut still looks longer than the work.
"""


def install(app: Flask) -> None:
    for function in (top, tick, day, days_shown):
        app.add_template_filter(function)


def top(longest: float | None) -> float:
    """Return a round number of seconds for the top of a scale. Its half is round, too."""
    return next((limit for limit in _TOPS if limit >= (longest or 0.0)), longest or 1.0)


def tick(seconds: float) -> str:
    if seconds < 1:
        return f"{1000 * seconds:g} ms"
    return f"{seconds:g} s" if seconds < 60 else duration(seconds)


def day(begins: date) -> str:
    """Format a day of a job's history, which is a day in UTC, as Thu 2026-12-24."""
    return f"{begins:%a %Y-%m-%d}"


def days_shown(history: LastDays) -> int:
    """Return how many days a job's chart covers: those since its first run, and at least a week."""
    return max((history.today - history.days[0].date).days + 1, 7)


@dataclass(frozen=True, slots=True)
class Span:
    """A time in which a run waited, or in which a process worked on it. `word` is how that ended."""

    start: datetime
    end: datetime
    word: str = ""

    @property
    def seconds(self) -> float:
        return max((self.end - self.start).total_seconds(), 0.0)


@dataclass(frozen=True, slots=True)
class Steps:
    """All steps of a run, from when it was due until its end, or until now. Each attempt follows its wait."""

    due: datetime
    end: datetime
    waits: Sequence[Span]
    attempts: Sequence[tuple[RunAttempt, Span]]

    @property
    def start(self) -> datetime:
        """Where the picture begins: after `due`, if the first wait would leave no room for the rest."""
        if not self.attempts:
            return self.due
        first = self.waits[0].end
        return max(self.due, first - (self.end - first) * _FIRST_WAIT_MAX / (1 - _FIRST_WAIT_MAX))

    @property
    def worth_drawing(self) -> bool:
        """Whether there is more to see than a single bar, or bars of less than a second."""
        if len(self.waits) == 1 and self.attempts:
            attempt, step = self.attempts[0]
            return min(step.seconds, self.waited) >= 1 or bool(attempt.outcome)
        return bool(self.waits)

    @property
    def workers(self) -> dict[str, list[Span]]:
        """The attempts of each worker."""
        by_worker: dict[str, list[Span]] = {}
        for attempt, step in self.attempts:
            by_worker.setdefault(attempt.worker or attempt.host, []).append(step)
        return by_worker

    @property
    def waited(self) -> float:
        return sum(wait.seconds for wait in self.waits)

    def x(self, moment: datetime) -> float:
        """Return where a time is in the picture, from 0 to 1000."""
        whole = max(self.end - self.start, timedelta(microseconds=1))
        return round(1000 * min(max((moment - self.start) / whole, 0.0), 1.0), 1)


def steps(run: observe.Run, now: datetime) -> Steps:
    """Return what has happened to a run, one after the other."""
    end = run.finished_at or now
    done = run.nominal_time
    waits = []
    attempts = []
    # The store sorts attempt 10 before attempt 2.
    history = sorted(run.history or _only_attempt(run), key=lambda attempt: attempt.started_at)
    for number, attempt in enumerate(history, 1):
        last = number == len(history)
        ended = attempt.ended_at or (end if last else history[number].started_at)
        waits.append(Span(done, attempt.started_at))
        outcome = attempt.outcome or (run.verdict if last else "ended")
        attempts.append((attempt, Span(attempt.started_at, ended, outcome)))
        done = ended
    has_waited = bool(history) and history[-1].outcome in (Outcome.RETURNED, Outcome.REPLACED)
    if has_waited or (not run.ended and run.verdict != "running"):
        waits.append(Span(done, end))
    return Steps(due=run.nominal_time, end=end, waits=waits, attempts=attempts)


def _only_attempt(run: observe.Run) -> Sequence[RunAttempt]:
    """Return what the run's verdict says of its last attempt, if the attempts are not kept."""
    if not run.started_at or run.rejected:
        return []
    return [
        RunAttempt(
            attempt=run.attempts,
            host=run.host,
            pid=run.pid,
            worker=run.worker,
            fencing_token=run.fencing_token or 0,
            started_at=run.started_at,
        )
    ]
