"""The work that was owed and the work that was done, as the project's own tasks note it.

Invariant: nothing here comes from jobguard's records or from its headers.
"""

from dataclasses import dataclass, field
from enum import StrEnum
from math import inf
from typing import NamedTuple

from tests.simulation.truth.history import Job, Turn


class Outcome(StrEnum):
    OPEN = "open"
    DONE = "done"
    FAILED = "failed"
    EXPIRED = "expired"
    WAIVED = "waived"  # its chain was ended on purpose, or it was skipped by `"window": "run"`


class Moment(NamedTuple):
    at: float
    worker: str


_NEVER = Moment(inf, "")


class Send(NamedTuple):
    at: float
    worker: str
    due: float


@dataclass(eq=False)
class Piece:
    """One subtask. It is owed from the moment at which Celery has promised it."""

    run: Run
    number: int
    task: str
    queue: str
    owed_at: float
    after: tuple[Piece, ...] = ()  # that must succeed before it is sent
    is_callback: bool = False
    sends: list[Send] = field(default_factory=list)  # a retry is another one
    expires: float = inf
    receipts: list[Moment] = field(default_factory=list)
    starts: list[Moment] = field(default_factory=list)
    end: Moment = _NEVER
    outcome: Outcome = Outcome.OPEN

    @property
    def is_fine(self) -> bool:
        return self.outcome in (Outcome.DONE, Outcome.WAIVED)

    def __str__(self) -> str:
        return f"{self.task} {self.number} of {self.run}"

    def story(self) -> str:
        steps = [(each.at, f"sent by {each.worker}, due at {each.due:.1f}") for each in self.sends]
        steps += [(each.at, f"received by {each.worker}") for each in self.receipts]
        steps += [(each.at, "started") for each in self.starts]
        steps.append((self.end.at, self.outcome))
        return f"{self}: " + "; ".join(f"{at:.1f} {text}" for at, text in sorted(steps))


@dataclass(eq=False)
class Run:
    """One call of a scheduled task. A repeat is another run with the same `due`."""

    job: Job
    due: int
    began: float
    turn: Turn
    is_repeat: bool
    returned: float = inf
    pieces: dict[int, Piece] = field(default_factory=dict)

    def __str__(self) -> str:
        return f"the {'repeat' if self.is_repeat else 'run'} due at {self.due}"


@dataclass(frozen=True, slots=True)
class PlainWorker:
    name: str
    queue: str
    began: float
    ended: float


@dataclass
class Ledger:
    runs: list[Run] = field(default_factory=list)
    # What the operator has done.
    kills: dict[str, float] = field(default_factory=dict)  # by worker
    plain_workers: list[PlainWorker] = field(default_factory=list)
    acknowledged: dict[tuple[str, int], float] = field(default_factory=dict)  # by job and `Run.due`

    def twins(self, piece: Piece) -> list[Piece]:
        """Return the same work in a run and its repeats, including the piece itself."""
        runs = (each for each in self.runs if (each.job, each.due) == (piece.run.job, piece.run.due))
        return [each.pieces[piece.number] for each in runs if piece.number in each.pieces]
