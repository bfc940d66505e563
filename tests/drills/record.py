"""What a team can see of one drill: its own ledger, its chat, its monitors, and `jobguard status`.

All times are in seconds since 1970.
"""

from dataclasses import dataclass
from enum import Enum, StrEnum

JOBS = ("invoices", "reminders")
PERIOD_S = 20
BY_HAND = "by hand"
"""The ledger has this in place of a job, for a call that no beat has sent."""


class Switch(StrEnum):
    """The files that change how the app behaves, for as long as they exist."""

    EMPTY_SCHEDULE = "empty-schedule"
    TASKS_HANG = "tasks-hang"
    ONE_JOB_FAILS = "one-job-fails"


class Harm(Enum):
    """What a lasting fault does. The ledger must confirm it, so that no drill passes without its fault."""

    JOBS_STOP = "jobs stop"
    NO_SPARE = "jobs continue without a spare node"
    NONE = "jobs continue"


@dataclass(frozen=True)
class Entry:
    """A line of the ledger. `build` is the folder from which the worker has imported jobguard."""

    job: str
    planned: float
    at: float
    argument: str = ""
    build: str = ""


@dataclass(frozen=True)
class Message:
    """A message to the working receiver. `type` is Apprise's, which gives it its colour in a chat."""

    at: float
    title: str
    type: str

    @property
    def is_alarm(self) -> bool:
        return self.type == "failure"

    @property
    def is_all_clear(self) -> bool:
        # The manual has "Closed" in place of "Recovered" where no later run can make up for the lost ones.
        return self.title.startswith(("Recovered", "Closed"))


@dataclass(frozen=True)
class Look:
    """One call of `jobguard status`, and the alerts that Prometheus was firing then."""

    at: float
    exit_code: int
    text: str
    alerts: list[str]


@dataclass(frozen=True)
class Span:
    """A fault's beginning, its repair, and the end of the time for which it was watched."""

    began: float
    repaired: float
    ended: float


@dataclass(frozen=True)
class Record:
    """One drill, in which the same fault was first `brief`, and then `lasting`.

    `has_sender` is false if the fault leaves no process that could send an alarm.
    """

    harm: Harm
    has_sender: bool
    brief: Span
    lasting: Span
    starts: list[Entry]
    successes: list[Entry]
    messages: list[Message]
    heartbeats: list[float]
    looks: list[Look]
