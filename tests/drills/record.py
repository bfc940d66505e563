"""What a team can see of one drill: its own ledger, its chat, its monitors, and `jobguard status`.

All times are in seconds since 1970.
"""

from dataclasses import dataclass
from enum import Enum, StrEnum

JOBS = ("invoices", "reminders")
PERIOD_S = 20
NIGHTLY = "digest"
LONG = "export"
"""This job runs throughout a drill, and is rerun if it is lost. It notes a success at each step."""
PER_TENANT = "statements"
TENANTS = [f"tenant{number}" for number in range(20)]
TENANTS_PERIOD_S = 6 * PERIOD_S
# The ledger has these in place of a job, for calls that no beat has sent.
BY_HAND = "by hand"
UNSCHEDULED = "unscheduled"


class Switch(StrEnum):
    """The files that change how the app behaves, for as long as they exist."""

    EMPTY_SCHEDULE = "empty-schedule"
    TASKS_HANG = "tasks-hang"
    LONG_JOB_ENDS = "long-job-ends"
    TASKS_DIE = "tasks-die"
    ONE_JOB_FAILS = "one-job-fails"
    SCHEDULER_HANGS = "scheduler-hangs"


class Harm(Enum):
    """What a lasting fault does. The ledger must confirm it, so that no drill passes without its fault."""

    JOBS_STOP = "jobs stop"
    AT_RISK = "jobs continue, but a person must act"
    NONE = "jobs continue"


class Due(Enum):
    """What is due during a fault. Each value has the names whose successes show that work gets done.

    With NIGHTLY and NOTHING, the schedule has no frequent job.
    """

    FREQUENT_JOBS = JOBS
    NIGHTLY = (NIGHTLY,)
    NOTHING = (UNSCHEDULED,)
    LONG = (LONG,)


@dataclass(frozen=True)
class Entry:
    """A line of the ledger. `build` is the folder from which the worker has imported jobguard."""

    job: str
    planned: float
    at: float
    argument: str = ""
    build: str = ""
    pid: int = 0


@dataclass(frozen=True)
class Message:
    """A message to the working receiver. `type` is Apprise's, which gives it its colour in a chat."""

    at: float
    title: str
    type: str
    text: str = ""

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
    """One drill, in which the same fault was first `brief`, if it can be, and then `lasting`.

    `has_sender` is false if the fault leaves no process that could send an alarm. A fault that
    `harms_no_task` takes the store from all processes, or only pauses a worker briefly.
    """

    harm: Harm
    due: Due
    has_sender: bool
    harms_no_task: bool
    brief: Span | None
    lasting: Span
    starts: list[Entry]
    successes: list[Entry]
    messages: list[Message]
    heartbeats: list[float]
    looks: list[Look]

    @property
    def spans(self) -> list[Span]:
        return [self.brief, self.lasting] if self.brief else [self.lasting]
