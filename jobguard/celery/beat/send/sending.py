"""The message of a run, and what became of it."""

from collections.abc import Callable
from dataclasses import dataclass
from enum import Enum, auto
from typing import Any

from jobguard.celery.beat.schedule.job import ScheduledJob
from jobguard.runs.records.run import Ground, Open


@dataclass(frozen=True, slots=True)
class RunToSend:
    """A run that is to be sent now.

    `refusal` says why `jobguard_allowed_tasks` forbids the job's stored message, if it does.

    A hook, the log or a scheduler's database may hold a beat up until another leader has sent the run.
    Workers would start the run only once, but not so a broadcast, or the messages for further tenants. So
    call `is_overtaken` just before the run's first message, and send nothing if it returns True.
    """

    record: Open
    job: ScheduledJob
    header: dict[str, Any]
    refusal: str
    is_overtaken: Callable[[], bool] = lambda: False


class Sent(Enum):
    """Whether a message was sent.

    In six cases, no message has left. With NO, the broker is unreachable or blocked. NOT_YET was not tried,
    for a reason that concerns this job alone. Celery or the broker has REJECTED it. UNSENDABLE is a fault of
    the message itself that no later try can fix, so the run fails. LOCKED means that the task's own library
    has sent nothing, because another call has its lock. If it is FORBIDDEN, this beat must send no message
    for the run, so the run fails.

    MAYBE and three more are unsure. While it is PENDING, a project's own scheduler is still sending it, and
    the next try gets the outcome. If it is UNSEEN, the task's own `apply_async` has published nothing, but
    may do so later. If it is UNANSWERED, the broker is silent or gone, so the next message has to wait.

    An UNCLAIMABLE message counts as sent, but no worker can claim it, as with a broadcast.
    """

    YES = auto()
    NO = auto()
    NOT_YET = auto()
    PENDING = auto()
    REJECTED = auto()
    UNSENDABLE = auto()
    LOCKED = auto()
    UNSEEN = auto()
    MAYBE = auto()
    UNANSWERED = auto()
    UNCLAIMABLE = auto()
    FORBIDDEN = auto()


@dataclass(frozen=True, slots=True)
class SendResult:
    """What became of a message.

    `why` is the error, or the reason for the run's verdict, and `ground` is the ground of that verdict.
    `queue` is where the message went, and is empty if only the broker knows. `routed_to` is the job's own
    queue.
    """

    sent: Sent
    why: str = ""
    queue: str = ""
    # This is set if a project's own scheduler has sent the message. No beat sends such a run again, because
    # that would repeat whatever else the scheduler does for a message.
    task_id: str = ""
    ground: Ground = Ground.OTHER
    routed_to: str = ""

    @property
    def has_left(self) -> bool:
        """Whether the run counts as sent, with or without our header."""
        return self.sent in (Sent.YES, Sent.UNCLAIMABLE)

    @property
    def may_be_out(self) -> bool:
        """Whether sending the run again could make a second message."""
        return self.sent not in (Sent.NO, Sent.NOT_YET, Sent.REJECTED, Sent.UNSENDABLE, Sent.LOCKED)


PublishRun = Callable[[Open, ScheduledJob], SendResult]
