"""What was seen in one play of a day: the notes as they were taken, and the runs that they tell of."""

import math
from collections.abc import Iterable, Iterator
from dataclasses import dataclass, field
from enum import StrEnum

from tests.simulation.days.day import DAILY, Day, Kind

ORDINARY = "ordinary"  # the task that belongs to no schedule
RETRY_S = 12  # the countdown of a retry
STEP_S = 0.5


class What(StrEnum):
    # What the application sees of a task.
    PUBLISHED = "before_task_publish"
    QUEUED = "message at the broker"
    RECEIVED = "task_received"
    PRERUN = "task_prerun"
    STARTED = "body starts"
    ENDED = "body ends"
    RESULT = "result"
    # What the operator sees.
    ERROR = "ERROR"
    ALARM = "alarm"
    VERDICT = "verdict"
    CONNECTED = "worker connects"
    # What the event does.
    STOPPING = "SIGTERM"
    KILLED = "SIGKILL"
    BROKER_DOWN = "broker stops"


class How(StrEnum):
    """How a body ended."""

    RETURNED = "returned"
    FAILED = "failed"
    RETRIED = "asked for a retry"
    KILLED = "was killed by the deploy"
    STOPPED = "was stopped"
    RUNNING = "still runs"


@dataclass(frozen=True, slots=True)
class Note:
    at: float
    what: What
    process: str = ""
    task_id: str = ""
    text: str = ""
    job: str = ""
    number: int = 0  # the period of a job, or the number of an ordinary call
    due: float = 0.0
    expires: float | None = None


@dataclass(slots=True)
class Body:
    worker: str
    began: float
    ended: float = math.inf
    how: How = How.RUNNING


@dataclass
class Run:
    """A job's run of one period, or an ordinary call. If a run was never sent, it has no notes."""

    job: str
    period: int  # when it begins; the number of an ordinary call
    every_s: int
    due: float
    notes: list[Note] = field(default_factory=list)
    bodies: list[Body] = field(default_factory=list)
    verdict: str = ""

    def __str__(self) -> str:
        return f"{self.job} {self.period}" if self.job == ORDINARY else f"{self.job} of {self.due:.0f} s"

    def all(self, what: What) -> list[Note]:
        return [each for each in self.notes if each.what == what]

    def ended(self, how: How) -> list[Body]:
        return [each for each in self.bodies if each.how == how]

    @property
    def sent(self) -> float:
        return self.notes[0].at if self.notes else math.inf

    @property
    def began(self) -> float:
        return self.bodies[0].began if self.bodies else math.inf

    @property
    def expires(self) -> float:
        return (self.notes[0].expires if self.notes else None) or math.inf

    @property
    def result(self) -> str:
        """Return the state in the result backend, as a caller with the first message's id finds it."""
        first = [each.text for each in self.all(What.RESULT) if each.task_id == self.notes[0].task_id]
        return first[-1] if first else "PENDING"


class Seen:
    def __init__(self, day: Day, notes: Iterable[Note]) -> None:
        self.day, self.notes = day, sorted(notes, key=lambda each: each.at)
        self.runs: dict[tuple[str, int, int], Run] = {}
        self._by_id: dict[str, Run] = {}
        for note in self.notes:
            self._add(note)
        for run in self.runs.values():
            run.verdict = self._verdict(run.job, run.due)
        self._bodies = [body for run in self.runs.values() for body in run.bodies]

    def _add(self, note: Note) -> None:
        if note.what == What.PUBLISHED and note.task_id not in self._by_id:
            key = note.job, note.number, _period(note)
            self._by_id[note.task_id] = self.runs.setdefault(key, Run(note.job, key[2], key[1], note.due))
        if note.what == What.KILLED:
            for body in (body for run in self.runs.values() for body in run.ended(How.RUNNING)):
                if body.worker == note.process:
                    body.ended, body.how = note.at, How.KILLED
        if (run := self._by_id.get(note.task_id)) is None:
            return
        run.notes.append(note)
        if note.what == What.STARTED:
            run.bodies.append(Body(note.process, note.at))
        elif note.what == What.ENDED:
            body = next(each for each in run.ended(How.RUNNING) if each.worker == note.process)
            body.ended, body.how = note.at, How(note.text)

    def all(self, what: What) -> list[Note]:
        return [each for each in self.notes if each.what == what]

    def story(self) -> Iterator[str]:
        """Yield a line for each note."""
        for note in self.notes:
            about = self._by_id.get(note.task_id) or (
                f"{note.job} of {note.due:.0f} s" if note.due else note.job
            )
            yield f"{note.at:9.3f} {note.process:8} {about!s:18} {note.what} {note.text}".rstrip()

    def of_job(self, job: str) -> list[Run]:
        return [each for each in self.runs.values() if each.job == job]

    def run_like(self, other: Run) -> Run:
        """Return our run of the same period as a run of the other play."""
        key = other.job, other.every_s, other.period
        verdict = self._verdict(other.job, other.period)
        return self.runs.get(key) or Run(
            other.job, other.period, other.every_s, other.period, verdict=verdict
        )

    def _verdict(self, job: str, due: float) -> str:
        verdicts = (each for each in self.all(What.VERDICT) if each.job == job)
        return next((each.text for each in verdicts if abs(each.due - due) < 1), "")

    def workers_at(self, moment: float) -> set[str]:
        """Return the workers that take messages at this moment."""
        workers: set[str] = set()
        stopping: set[str] = set()
        for note in self.notes:
            if note.at > moment:
                break
            if note.what == What.CONNECTED:
                workers.add(note.process)
            elif note.what == What.STOPPING:
                stopping.add(note.process)
            elif note.what == What.BROKER_DOWN:
                workers.clear()
        return workers - stopping

    def idle_s(self, run: Run, begin: float, end: float) -> float:
        return STEP_S * sum(1 for _ in self.idle_moments(run, begin, end))

    def idle_moments(self, run: Run, begin: float, end: float) -> Iterator[float]:
        """Yield the moments at which a process that could have taken this run had nothing to do.

        A message stays with the worker that has prefetched it, unless that worker takes no more.
        """
        event = self.day.event
        for moment in moments(begin, min(end, self.day.end)):
            if event.kind is Kind.DATABASE and event.harsh and 0 <= moment - event.at <= event.lasts_s:
                continue  # a process without a body may be waiting to store a result
            workers = self.workers_at(moment)
            holders = [each.process for each in run.all(What.RECEIVED) if each.at <= moment][-1:]
            busy = [each.worker for each in self._bodies if each.began <= moment < each.ended]
            if any(
                busy.count(each) < self.day.project.concurrency for each in workers & {*holders} or workers
            ):
                yield moment


def moments(begin: float, end: float) -> Iterator[float]:
    while begin < end:
        yield begin
        begin += STEP_S


def _period(message: Note) -> int:
    if message.job == ORDINARY:
        return message.number
    # Celery's beat wakes up a moment early.
    return 0 if message.number == DAILY else int((message.due + 0.1) // message.number) * message.number
