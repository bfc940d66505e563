"""Publish the message of a run as Celery's own beat would, and find out what became of it.

Other libraries hook into Celery's `apply_entry` and `apply_async`, so each message still leaves through
these. Our header and the task id are added last.

    Publisher.publish                  connects to the broker
      JobSource.send                   chooses the entry, or lets a project's own scheduler send it
        Publisher.send_entry           notes which run is being sent
          Celery's apply_entry         with the hooks of other libraries; it calls Scheduler.apply_async
            Publisher.apply            adds the run's options, and calls Celery's own apply_async

A subclass of the scheduler may send an entry several times, such as once for each tenant. The first message
is the run. The others are ordinary calls, so they are left out when the run is sent again. Those that fail
are reported by report/further_messages.py.
"""

import copy
import hmac
import secrets
from collections.abc import Callable, Mapping
from dataclasses import dataclass, field, replace
from datetime import UTC, datetime
from functools import cached_property, partial
from inspect import getattr_static
from typing import Any

import celery.beat
import msgspec
from celery.result import denied_join_result
from celery.utils.log import get_logger
from kombu.exceptions import EncodeError, OperationalError

from jobguard.celery import compat, send_locks
from jobguard.celery.ask_broker import connection_error
from jobguard.celery.beat.report.further_messages import FurtherMessages, SentMessages
from jobguard.celery.beat.schedule.entries import stored_entry
from jobguard.celery.beat.schedule.job import ScheduledJob
from jobguard.celery.beat.send.allowed_tasks import AllowedTasks
from jobguard.celery.beat.send.outgoing import Departure, Outgoing
from jobguard.celery.beat.send.routes import Routes
from jobguard.celery.beat.send.sending import RunToSend, SendResult, Sent
from jobguard.celery.broker_link import causes, has_timed_out
from jobguard.inputs.masking import error_text
from jobguard.runs.keys import Occurrence, task_id
from jobguard.runs.records.header import HEADER, header
from jobguard.runs.records.run import Ground, Open
from jobguard.settings import Settings

logger = get_logger("jobguard.beat")

Send = Callable[["Publisher", RunToSend], SendResult]

_CONFIRM_S = 3.0
"""How long to wait for RabbitMQ's confirmation. A broker that is out of memory never sends one, and the
leader would wait forever.
"""
_REMEMBERED_MAX = 10_000
_ERROR_MAX = 300
# In AMQP, this is PRECONDITION_FAILED in answer to Basic.Publish.
_INVALID_PUBLISH = (406, (60, 40))
# This is the result if a hook does not call `apply_async`. It may have sent the message another way.
_UNSEEN = SendResult(Sent.MAYBE)


@dataclass
class _Sending:
    """The run for which Celery's `apply_entry` is being called, which may call `apply` several times.

    `is_repeat` says that a message of this run has left before. `further` has the calls after the first.
    """

    message: RunToSend
    is_repeat: bool
    result: SendResult = _UNSEEN
    calls: int = 0
    further: SentMessages = field(default_factory=SentMessages)


class Publisher:
    """Publishes through `scheduler`, whose `apply_async` calls `apply`."""

    def __init__(
        self, scheduler: Any, settings: Settings, own_jobs: Callable[[], Mapping[str, ScheduledJob]]
    ) -> None:
        self.further_messages = FurtherMessages(settings.namespace)
        self._scheduler = scheduler
        self._namespace = settings.namespace
        self._own_jobs = own_jobs
        self._allowed = AllowedTasks(settings.allowed_tasks)
        # From this secret, all copies of a message get the same `result_key`.
        self._secret = secrets.token_bytes(32)
        self._sending: _Sending | None = None
        # These runs have sent messages that no worker can claim. Each has the reason if it was a broadcast.
        # They are remembered here, because the store may not know of them yet.
        self._sent_unclaimable: dict[Occurrence, str] = {}

    @cached_property
    def _routes(self) -> Routes:
        return Routes(self._scheduler.app)

    def broker_error(self) -> str:
        """Return why a new connection does not reach the broker, if so. Any thread may call this."""
        error = connection_error(self._scheduler.app)
        return stored_error(error) if error else ""

    def publish(
        self,
        send: Send,
        record: Open,
        job: ScheduledJob,
        *,
        identity: str = "",
        without_store: bool = False,
        is_overtaken: Callable[[], bool] = lambda: False,
    ) -> SendResult:
        """Connect to the broker, and let the source `send` a run. `identity` is that of the namespace."""
        # An operator may have started the run, and could not see the message's options in the store.
        if record.eta is None:
            record = msgspec.structs.replace(record, eta=job.timing.start(record.nominal))
        if error := self._connect():
            logger.error("jobguard: no connection to the broker; %s is published later: %s", job.name, error)
            return SendResult(Sent.NO, error)
        ours = self._header(record, identity, without_store=without_store)
        refusal = self._allowed.refusal(job, self._own_jobs())
        return send(self, RunToSend(record, job, ours, refusal, is_overtaken))

    def _connect(self) -> str:
        try:
            self._scheduler.broker_link.open()
            # The producer may still have a channel of an earlier connection.
            producer = self._scheduler.producer
            producer.revive(producer.connection)
        except Exception as error:  # noqa: BLE001 - each transport has errors of its own
            return stored_error(error)
        return ""

    def send_entry(self, message: RunToSend, entry: Any) -> SendResult:
        """Send a run through Celery's `apply_entry`. Without an `entry`, send the job's stored definition."""
        scheduler = self._scheduler
        record = message.record
        job = message.job
        if message.refusal:
            return SendResult(Sent.FORBIDDEN, message.refusal)
        if before := self._sent_unclaimable.get(record.occurrence):
            return SendResult(Sent.UNCLAIMABLE, before, ground=Ground.BROADCAST)
        if entry is None:
            assert job.stored is not None, "a job has an entry or a stored definition"
            entry = scheduler.Entry(**stored_entry(job.stored), app=scheduler.app)
        entry = copy.copy(entry)
        entry.options = _copied(entry.options)
        is_repeat = before is not None or (record.published, record.n, record.r) != (0, 1, 0)
        sending = self._sending = _Sending(message, is_repeat)
        scheduler.producers.begin_run()
        try:
            scheduler.apply_entry(entry, producer=scheduler.producer)
        finally:
            self._sending = None
        self.further_messages.unmark(record.occurrence)
        result = sending.result
        server = scheduler.broker_link.nodes.data_at
        if sending.further.count:
            self.further_messages.note_sent(record.occurrence, job, sending.further.plus(), server)
        elif result.sent is Sent.YES and (record.n, record.r) == (1, 0) and not record.claimed:
            self.further_messages.note_sent_again(record.occurrence, job, server)
        if result.sent is Sent.UNCLAIMABLE or sending.further.count:
            self._sent_unclaimable[record.occurrence] = result.why if result.has_left else ""
            if len(self._sent_unclaimable) > _REMEMBERED_MAX:
                del self._sent_unclaimable[next(iter(self._sent_unclaimable))]
        return result

    def apply(self, entry: Any, apply_async: Callable[..., Any]) -> Any:
        """Call Celery's `apply_async` for an entry, with the options of the run that is being sent."""
        sending = self._sending
        # A beat reads no results. Otherwise Celery would subscribe to each, and wait while Redis is down.
        with denied_join_result():
            if sending is None:
                return apply_async(entry)
            sending.calls += 1
            is_run = sending.calls == 1
            if is_run and sending.message.is_overtaken():
                sending.result = SendResult(Sent.NOT_YET)
                return None
            # If the run's own message is surely unsent, further messages leave when it is sent again.
            if not is_run and (sending.is_repeat or not sending.result.may_be_out):
                return None
            if sending.calls == 2:
                self.further_messages.mark(sending.message)
            entry = copy.copy(entry)
            # Add the run's options only now, because hooks may have changed the entry's options until here.
            entry.options = self._options(sending.message, entry.options, is_run=is_run)
            send = partial(apply_async, entry, advance=False)
            return self._apply_run(sending, entry, send) if is_run else _apply_further(sending, send)

    def _apply_run(self, sending: _Sending, entry: Any, send: Callable[[], Any]) -> Any:
        app = self._scheduler.app
        record = sending.message.record
        own_id = entry.options["task_id"]
        attempts = [task_id(self._namespace, record.occurrence, n) for n in range(1, record.n + 1)]
        send_locks.free_for_sending(app.tasks.get(entry.task), entry, attempts)
        answer = None
        with Outgoing(app, entry.task, sending.message.header, own_id) as out:
            answer = send()
        routed_to = self._routes.of_job(sending.message.job).queue or ""
        sending.result = replace(self.result_of(out.seen), routed_to=routed_to)
        if out.seen.error:
            raise out.seen.error
        if out.seen == Departure() and _has_declined(app, entry.task, answer, own_id):
            sending.result = SendResult(Sent.UNSEEN, "the task's own apply_async published no message")
        return answer

    def result_of(self, seen: Departure) -> SendResult:
        """Return what became of a message. After an error, that may take a new connection to the broker."""
        if seen.locked_by:
            why = f"{seen.locked_by} sent no message, because another call has the task's lock"
            return SendResult(Sent.LOCKED, f"{why}. If no such call is queued or running, delete that lock")
        if (error := seen.error) is None:
            if seen.broadcast:
                return SendResult(Sent.UNCLAIMABLE, seen.broadcast, seen.queue, ground=Ground.BROADCAST)
            return SendResult(Sent.YES, queue=seen.queue)
        why = sending_error(error)
        if not seen.has_left and self._is_unsendable(_unwrapped(error), seen):
            return SendResult(Sent.UNSENDABLE, why)
        is_unanswered = _is_unanswered(error, self._scheduler.connection.connection_errors)
        # RabbitMQ refuses a login and a single message with the same error. Only a new connection can tell.
        is_refused = any(getattr(cause, "reply_code", None) == 403 for cause in causes(error))
        if not is_unanswered and not (is_refused and self.broker_error()):
            is_cut = any(isinstance(cause, OSError) for cause in causes(error))
            return SendResult(Sent.MAYBE if seen.has_left or is_cut else Sent.REJECTED, why)
        self._scheduler.broker_link.distrust()
        # A frozen or slow broker may still read the message. If the broker is down, it has not arrived.
        is_gone = not seen.has_left and not has_timed_out(error) and self.broker_error()
        return SendResult(Sent.NO if is_gone else Sent.UNANSWERED, why)

    def _is_unsendable(self, error: BaseException, seen: Departure) -> bool:
        """Return whether the message itself is at fault: its arguments are wrong, or it is too large."""
        # Wrong arguments raise TypeError before Celery has built the message. A later one is the transport's.
        if isinstance(error, TypeError):
            return not seen.task_id
        if (getattr(error, "reply_code", None), getattr(error, "method_sig", None)) == _INVALID_PUBLISH:
            # Without confirmations, RabbitMQ's complaint is about an earlier message.
            return bool((self._scheduler.app.conf.broker_transport_options or {}).get("confirm_publish"))
        return isinstance(error, EncodeError) or _sqs_code(error) == "InvalidParameterValue"

    def _options(self, message: RunToSend, options: dict[str, Any], *, is_run: bool) -> dict[str, Any]:
        changed = timed_options(message.record, options)
        changed["headers"] = {**(options.get("headers") or {}), HEADER: message.header if is_run else None}
        if is_run:
            changed["task_id"] = task_id(self._namespace, message.record.occurrence, message.record.n)
        changed.setdefault(compat.confirm_option(), changed.pop("confirm_timeout", _CONFIRM_S))
        return changed

    def _header(self, record: Open, identity: str, *, without_store: bool) -> dict[str, Any]:
        is_first = not (record.claimed or record.published or without_store)
        attempt = task_id(self._namespace, record.occurrence, record.n).encode()
        return header(
            self._namespace,
            record.occurrence,
            record.n,
            record.overlap,
            identity=identity,
            asks=True,
            deadline=record.deadline.timestamp() if record.deadline and is_first else 0.0,
            published=record.published,
            without_store=without_store,
            result_key=hmac.digest(self._secret, attempt, "sha256")[:16].hex(),
        )


def _apply_further(sending: _Sending, send: Callable[[], Any]) -> Any:
    try:
        answer = send()
    except Exception as error:
        sending.further = sending.further.plus(sending_error(error))
        raise
    sending.further = sending.further.plus()
    return answer


def _has_declined(app: Any, name: str, answer: Any, own_id: str) -> bool:
    """Return whether a task's own `apply_async`, which has published nothing, has not accepted the call."""
    # Plain `getattr` would give a new object each time if a tracer has wrapped the method.
    stock = getattr_static(celery.Task, "apply_async")
    has_own = getattr_static(app.tasks.get(name), "apply_async", stock) is not stock
    return has_own and getattr(answer, "id", None) != own_id and not app.conf.task_always_eager


def stored_error(error: BaseException) -> str:
    return error_text(error)[:_ERROR_MAX]


def sending_error(error: BaseException) -> str:
    return stored_error(_unwrapped(error))


def _unwrapped(error: BaseException) -> BaseException:
    """Return the error that Celery's scheduler has wrapped in one of its own."""
    is_wrapper = isinstance(error, celery.beat.SchedulingError)
    return error.__context__ if is_wrapper and error.__context__ else error


def timed_options(record: Open, options: dict[str, Any]) -> dict[str, Any]:
    """Return a copy of an entry's options, with the times and the retry of this run."""
    changed = _copied(options)
    if record.r:
        changed["retries"] = record.r
    # Send a fixed time, because a countdown would start again with each copy of the message.
    if record.eta:
        changed |= {"countdown": None, "eta": record.eta if record.eta > _now() else None}
    if record.expires:
        changed["expires"] = record.expires
    return changed


def _copied(options: dict[str, Any]) -> dict[str, Any]:
    # Hooks may change the options and headers of a message. The job must not change with them.
    headers = options.get("headers")
    return {**options, "headers": {**headers}} if headers else {**options}


def _is_unanswered(error: BaseException, connection_errors: tuple[type[Exception], ...]) -> bool:
    """Return whether an error means that the broker is down or silent, not that it rejected one message."""
    # Kombu wraps the broker's errors. A task's own `apply_async` may raise others, as from a database.
    return any(
        isinstance(cause, TimeoutError)
        or (isinstance(cause, OperationalError) and isinstance(cause.__cause__, connection_errors))
        for cause in causes(error)
    )


def _sqs_code(error: BaseException) -> object:
    # botocore's ClientError has this attribute.
    response = getattr(error, "response", None)
    return response.get("Error", {}).get("Code") if isinstance(response, dict) else None


def _now() -> datetime:
    return datetime.now(UTC)
