"""A delivery: one arrival of a message that asks a worker to run an attempt of a scheduled run."""

import secrets
from collections.abc import Callable
from dataclasses import dataclass, field, replace
from datetime import UTC, datetime, timedelta
from typing import Any, ClassVar, NamedTuple

import msgspec
from celery.app.task import Context as CeleryContext
from celery.exceptions import Ignore, Retry
from celery.utils.log import get_logger

from jobguard.body import current
from jobguard.celery.compat import Context, Task
from jobguard.celery.task.body_end import BodyFacts
from jobguard.celery.task.messages.message_fate import Death, Fate, MessageFacts, NotRun, Spread, decide
from jobguard.celery.task.pool.pool_process import HOST
from jobguard.celery.task.pool.shared_files import WorkerLease
from jobguard.celery.task.stopping import StoppableBody
from jobguard.celery.task.time_limit import own_time_limit_s, time_limit_s
from jobguard.inputs.masking import arguments_text, error_text
from jobguard.runs import claims
from jobguard.runs.keys import Keys, Occurrence, run_key
from jobguard.runs.records.header import HEADER, Header, read_header
from jobguard.runs.records.run import RETRY_ERROR_MAX, Attempt, Done, Verdict
from jobguard.runs.records.subtasks import Series, Subtask
from jobguard.runs.transaction_parts import Transaction

logger = get_logger(__name__)


class Dropped(Ignore):  # type: ignore[misc]
    """Raised to drop a delivery, because another delivery has this task id, or will have it.

    Celery sends `task-started` for each delivery, but no event after `Ignore`. So we send `event`, which ends
    the delivery for monitors such as Flower. A monitor has one state for all copies of a message. This event
    does not overwrite that state, because it ranks below STARTED.
    """

    event: ClassVar[dict[str, Any]] = {"type": "task-rejected", "requeue": False}


class CannotClaim(Dropped):
    """Raised if the process got no answer to its claim. The main process counts these: see stalls.py."""

    def __init__(self, why: str, cause: object = "") -> None:
        super().__init__(why)
        self.cause = str(cause)


class Revoked(Dropped):
    """Raised if no delivery will give this task id a result.

    A monitor that has seen SUCCESS or FAILURE keeps that state.
    """

    event: ClassVar[dict[str, Any]] = {
        "type": "task-revoked",
        "terminated": False,
        "signum": None,
        "expired": False,
    }


@dataclass(frozen=True, slots=True)
class Delivery:
    task: Task
    request: Context
    header: Header
    occurrence: Occurrence
    nonce: str = field(default_factory=lambda: secrets.token_hex(16))

    @classmethod
    def read(cls, task: Task, request: Context, value: object) -> Delivery:
        """Read a message's `jobguard` header. Raises Ignore if it is unreadable, as from a newer version."""
        header = read_header(value)
        if header is None:
            logger.error("%s[%s] not run: unreadable jobguard header %r", task.name, request.id, value)
            raise Dropped("its jobguard header cannot be read: is a newer version publishing?")
        if ticket := ticket_of(request):
            return cls(task, request, header, header.occurrence, ticket.nonce)
        return cls(task, request, header, header.occurrence)

    @classmethod
    def of(cls, task: Task, request: Context) -> Delivery | None:
        """Read a request in the main process. Returns None if it has no readable `jobguard` header."""
        header = read_header(getattr(request, HEADER, None))
        return cls(task, request, header, header.occurrence) if header else None

    @property
    def r(self) -> int:
        return int(self.request.retries or 0)

    @property
    def message(self) -> MessageFacts:
        redelivered = bool((self.request.delivery_info or {}).get("redelivered"))
        return MessageFacts(
            self.header, self.r, bool(self.task.acks_late), redelivered, spread=self._spread()
        )

    def _spread(self) -> Spread:
        if not (name := (self.request.delivery_info or {}).get("exchange")):
            return Spread.ONE
        exchanges = (queue.exchange for queue in self.task.app.amqp.queues.values())
        to_all = any(
            exchange and exchange.name == name and exchange.type == "fanout" for exchange in exchanges
        )
        return Spread.ALL if to_all else Spread.UNKNOWN

    def fate(self, event: NotRun | Death, **facts: Any) -> Fate:
        """Look up what happens to this message. `facts` are the MessageFacts that only the caller knows."""
        return decide(event, replace(self.message, **facts))

    def with_header(self, **changes: Any) -> Delivery:
        return replace(self, header=msgspec.structs.replace(self.header, **changes))

    def as_own_call(self) -> Delivery:
        """Set `own_call` in a copy of this delivery, and in the request's header, which retries copy."""
        ours = self.with_header(own_call=True)
        setattr(self.request, HEADER, msgspec.to_builtins(ours.header))
        return ours

    def as_run(
        self, token: int, cluster_id: int, check: Callable[[], None], progress: current.Progress
    ) -> current.Run:
        return current.Run(
            job=self.header.job,
            nominal_time=self.occurrence.nominal,
            key=run_key(self.header.ns, self.occurrence),
            attempt=self.header.n,
            fencing_token=token,
            cluster_id=cluster_id,
            check_held=check,
            progress=progress,
        )

    def attempt(self, pid: int, child: str, spared_s: float = 0.0) -> Attempt:
        """Return the record by which a process claims this delivery's attempt."""
        # A retry's arguments are not stored, because the task may have put any of its data there.
        arguments = None if self.r else arguments_text(self.request.args, self.request.kwargs)
        call: dict[str, Any] = {"task_id": self.request.id, "arguments": arguments, "spared_s": spared_s}
        call["time_limit_s"] = time_limit_s(self.task, self.request)
        call["own_time_limit_s"] = own_time_limit_s(self.task, self.request)
        return Attempt(**self._fields(), **call, pid=pid, child=child, since=datetime.now(UTC))

    def done_without_claim(self, verdict: Verdict, reason: str, **more: Any) -> Done:
        fields = self._fields()
        fields.update(job=self.header.job, nominal=self.occurrence.nominal, task=self.task.name)
        return Done.new(**fields | more, verdict=verdict, reason=reason, finished=datetime.now(UTC))

    def ending_without_store(
        self, keys: Keys, verdict: Verdict, reason: str, **more: Any
    ) -> Transaction[bool]:
        """Return the step that records the verdict of a body that ran without the store."""
        done = self.done_without_claim(verdict, reason, **more)
        identity = self.header.identity
        return claims.record_without_claim(keys, self.occurrence, done.n, done.r, done, identity=identity)

    def _fields(self) -> dict[str, Any]:
        worker = self.request.hostname or ""
        return {"n": self.header.n, "r": self.r, "host": HOST, "worker": worker, "nonce": self.nonce}

    def __str__(self) -> str:
        return self.header.text(self.r, self.request.id)


@dataclass(slots=True)
class HeldBack:
    """Celery's steps before a body. jobguard delays them until the run is claimed: see held_hooks.py.

    `prerun` sends the signal `task_prerun`. `began` is set once the application has seen this delivery begin.
    """

    prerun: Callable[[], object] | None = None
    steps: tuple[Callable[[], object], ...] = ()
    began: bool = False


@dataclass(slots=True)
class Notes:
    """What jobguard notes on Celery's request during a delivery, for the layers around the body to share.

    `passed` is set once the guard has seen this delivery of a scheduled run, and `asked_for_key` once the
    call has asked for the key of its `jobguard` option. `claimed` has the run's body and the lease of its
    claim.

    `parent` is what the run's subtasks inherit, unless its policy ignores them. `sent` has each series of
    subtasks as it was after the body's last send, and `uncounted` says that a subtask got no number.
    `in_once_body` is set while a body runs that a repeat of its run would skip.

    `replacing` says that the body has called `replace`. A retry or a replacement is an `own_call` if it
    differs from the call in the schedule. It went to `queue`, if that is known. `retry_header` is our header
    for the retry that is being published. `hand_over` is called when Celery has stored the task's state.
    `call_digest` is a checksum of a scheduled run's arguments, taken before its body could change them.

    celery-aio-pool uses one request for all deliveries. `aio_delivery` is its `delivery_info`, which is new
    for each of them.
    """

    passed: bool = False
    body: BodyFacts = field(default_factory=BodyFacts)
    held_back: HeldBack = field(default_factory=HeldBack)
    claimed: tuple[StoppableBody, WorkerLease] | None = None
    asked_for_key: bool = False
    retry_header: object = None
    parent: Subtask | None = None
    sent: dict[str, Series] = field(default_factory=dict)
    uncounted: bool = False
    in_once_body: bool = False
    replacing: bool = False
    call_digest: str | None = None
    own_call: bool = False
    queue: str = ""
    hand_over: Callable[[str], None] | None = None
    aio_delivery: object = None


def retry_due(retry: Retry) -> datetime:
    """Return when a retry is due. Celery gives seconds from now, a time, or None for at once."""
    if isinstance(when := retry.when, datetime):
        return when if when.tzinfo else when.replace(tzinfo=UTC)
    seconds = float(when) if isinstance(when, (int, float)) else 0.0
    return datetime.now(UTC) + timedelta(seconds=seconds)


def retry_error(retry: Retry) -> str:
    """Return the error for which a task has asked for a retry; empty if it gave none."""
    return error_text(retry.exc)[:RETRY_ERROR_MAX] if isinstance(retry.exc, BaseException) else ""


NAME = "_jobguard_notes"
# When Celery copies a request, it takes each attribute that the class lacks for a header of the next retry.
setattr(CeleryContext, NAME, None)

SERIALIZER = "_jobguard_serializer"
"""The main process notes the message's serializer on the request, because only it sees the message."""
setattr(CeleryContext, SERIALIZER, None)

TICKET = "_jobguard_ticket"
setattr(CeleryContext, TICKET, None)


class CallTicket(NamedTuple):
    """The entry that the main process has put in the queue of a `limit`: see runs/call_lines.py."""

    nonce: str
    place: bytes
    passes_on: bool


def ticket_of(request: object) -> CallTicket | None:
    ticket = getattr(request, TICKET, None)
    return ticket if isinstance(ticket, CallTicket) else None


def noted(request: object) -> Notes | None:
    """Return a request's notes, or None if jobguard has had nothing to do with it."""
    return getattr(request, NAME, None)


def notes_of(request: object) -> Notes:
    if (notes := noted(request)) is None:
        setattr(request, NAME, notes := Notes())
    return notes
