"""The message of a run, and what became of it."""

from collections.abc import Callable
from dataclasses import dataclass
from enum import Enum, auto
from typing import Any

from jobguard.celery.beat.schedule.job import Job
from jobguard.runs.records.run import Ground, Open


@dataclass(frozen=True, slots=True)
class Message:
    """A run that is to be sent now."""

    record: Open
    job: Job
    header: dict[str, Any]
    refusal: str  # why `jobguard_allowed_tasks` forbids the job's stored message, if it does


class Sent(Enum):
    YES = auto()
    NO = auto()  # there is no connection to the broker
    NOT_YET = auto()  # not tried, for a reason that concerns this job alone
    PENDING = auto()  # a project's own scheduler is still sending it; the next try gets the outcome
    REJECTED = auto()  # by Celery or by the broker, so it has not arrived
    UNSENDABLE = (
        auto()
    )  # likewise, for a fault of the message itself that no later try can fix; the run fails
    LOCKED = auto()  # the task's own library has sent nothing, because another call has its lock
    UNSEEN = auto()  # the task's own `apply_async` has published nothing, but may do so later
    MAYBE = auto()
    UNANSWERED = auto()  # perhaps sent, but the broker is silent or gone, so the next message has to wait
    UNCLAIMABLE = auto()  # it counts as sent, but no worker can claim it, as with a broadcast
    FORBIDDEN = auto()  # this beat must not send any message for the run, so the run fails


@dataclass(frozen=True, slots=True)
class SendResult:
    """What became of a message."""

    sent: Sent
    why: str = ""  # the error, or the reason for the run's verdict
    queue: str = ""  # where it went; empty if only the broker knows
    # Set if a project's own scheduler has sent it. No beat sends such a run again, because that would repeat
    # whatever else the scheduler does for a message.
    task_id: str = ""
    ground: Ground = Ground.OTHER  # of the run's verdict

    @property
    def has_left(self) -> bool:
        """Whether the run counts as sent, with or without our header."""
        return self.sent in (Sent.YES, Sent.UNCLAIMABLE)

    @property
    def may_be_out(self) -> bool:
        """Whether sending the run again could make a second message."""
        return self.sent not in (Sent.NO, Sent.NOT_YET, Sent.REJECTED, Sent.UNSENDABLE, Sent.LOCKED)


PublishRun = Callable[[Open, Job], SendResult]
