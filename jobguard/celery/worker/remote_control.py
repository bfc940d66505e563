"""Answer questions that beats and `jobguard doctor` ask workers through Celery's remote control.

Celery calls a command in the worker's event loop, which also sends the heartbeats to the broker. So an answer
comes from memory, and is short.

A worker that does not know a command writes a traceback into its log. So ask only workers whose entry in the
store lists the command (`Worker.answers`).
"""

import re
from collections import Counter
from collections.abc import Callable, Iterable
from typing import Any
from weakref import WeakValueDictionary

import msgspec
from celery import Celery
from celery.utils.log import get_logger
from celery.worker import state as worker_state
from celery.worker.control import inspect_command
from kombu.exceptions import OperationalError

from jobguard.celery import compat
from jobguard.celery.ask_workers import GUARDED, REPORTS, priority_number
from jobguard.celery.compat import Request
from jobguard.runs.records.schedule import Identity
from jobguard.system.struct_types import build_decoders

logger = get_logger(__name__)

RECEIVED = "jobguard_received"

COMMANDS = (RECEIVED,)
"""The commands that this version answers."""

requests_received: WeakValueDictionary[int, Any] = WeakValueDictionary()
"""Deliveries of scheduled runs. Celery keeps a request while it waits for its ETA, for a rate limit or for a
process of the pool. It drops the request when the task has ended, and when the connection to the broker is
lost: see `_is_dropped`. The key is the request's `id()`.
"""

messages_taken: Counter[tuple[str, int]] = Counter()
"""Messages of any kind, by routing key and priority. Beats learn from it how far a queue has advanced."""
# The keys are limited, because a queue of a topic exchange may get a routing key for each customer.
_KEYS_MAX = 100

# This is like `requests_received`, but has deliveries of any kind.
_all_requests: WeakValueDictionary[int, Any] = WeakValueDictionary()


def count_message(request: Request) -> None:
    _all_requests[id(request)] = request
    how = request.request_dict.get("delivery_info") or {}
    key = str(how.get("routing_key")), priority_number(how.get("priority"))
    # A redelivered message is not counted, because it goes ahead of those that wait.
    if not how.get("redelivered") and (key in messages_taken or len(messages_taken) < _KEYS_MAX):
        messages_taken[key] += 1


def counts() -> tuple[tuple[str, int, int], ...]:
    return tuple((*key, count) for key, count in dict(messages_taken).items())


def count_unacknowledged() -> int:
    """Count the messages that use up the worker's prefetch limit. Any thread may call this."""
    requests = (request for ref in _all_requests.valuerefs() if (request := ref()))
    return sum(
        not (request.acknowledged or request.waits_in_line or _is_dropped(request)) for request in requests
    )


def held_requests() -> list[Any]:
    """Return the deliveries of scheduled runs that have not ended. Any thread may call this."""
    return [
        request for ref in requests_received.valuerefs() if (request := ref()) and not _has_ended(request)
    ]


@inspect_command(name=RECEIVED, visible=False)  # type: ignore[untyped-decorator]
def received(state: Any, ids: list[str], tasks: list[str], **_: object) -> dict[str, Any]:
    """Return which of the messages `ids` this worker has received and not finished.

    Beats ask only about runs that are not claimed. So a message whose process hangs is left out, and the
    leading beat sends it again.

    The answer also has `counts`, and those `tasks` that this worker does not know, whose messages Celery
    throws away.
    """
    wanted = set(ids)
    asked = [request for request in held_requests() if request.id in wanted]
    return {
        "received": sorted(
            {request.id for request in asked if not request.hangs_before_claim(lambda _: True)}
        ),
        "taken": counts(),
        "unknown": [task for task in tasks if task not in state.app.tasks],
    }


def _has_ended(request: Request) -> bool:
    return (request.acknowledged and not _is_listed(request)) or _is_dropped(request)


def _is_dropped(request: Any) -> bool:
    """Whether Celery has dropped the request with its connection to the broker, but it is still in memory.

    Before 5.7, Celery leaves a prefetched request in `requests` forever. Since then, a request and its timer
    refer to each other, and stay until Python collects cycles. That may take hours in a quiet worker.
    """
    was_listed = worker_state.requests.get(request.id) is request or compat.has_timer(request)
    return was_listed and not _is_listed(request) and not request.is_in_thread_pool


def _is_listed(request: Any) -> bool:
    # Look for the object and not its id. A retry has the same id, and may arrive before the delivery that
    # asked for it has ended.
    # Celery has this list since 5.7.
    scheduled = getattr(worker_state, "scheduled_requests", ())
    # Search the lists in the order in which a request passes through them, because another thread may move it
    # meanwhile.
    if request in scheduled or request in worker_state.reserved_requests or request.waits_in_line:
        return True
    # After its line, a request is reserved again.
    return request in worker_state.reserved_requests or request in worker_state.active_requests


# --- replies that fail ---

_BRIEFLY = {"max_retries": 2, "interval_start": 0, "interval_step": 0.2}


def give_up_replies(app: Celery) -> None:
    """Keep a failed reply to remote control from blocking or ending this worker.

    Kombu would reconnect forever, in the event loop, so the worker would not even stop. Beats ask so often
    that an outage of the broker meets that moment, and they wait only a second for the reply.

    After an error, Celery resets its remote control. That repairs a broken connection. But a broker that
    refuses the reply, as a full Redis does, also refuses the reset, which ends the worker.

    This covers all replies, because a beat asks with Celery's own commands, such as `ping`.
    """

    def send(publish: Callable[..., None]) -> None:
        try:
            publish(retry_policy=_BRIEFLY)
        except Exception as error:
            if _is_connection_error(app, error):
                raise
            logger.warning("jobguard: the broker has refused a reply to remote control: %s", error)

    compat.wrap_replies(app, send)


def _is_connection_error(app: Celery, error: Exception) -> bool:
    # Kombu wraps the errors of a connection and those of a channel in the same class.
    cause = error.__cause__ if isinstance(error, OperationalError) else error
    with app.connection_for_write() as connection:
        return isinstance(cause, connection.connection_errors)


# --- which store this worker uses ---

SERVES = "jobguard_serves"
"""An attribute of a task, which Celery's own command `registered` shows on request.

Beats use it to ask workers that their store does not list. Such a worker may be another project's, and know
no command of ours.
"""
# The attribute is set on this task, because every worker has it.
_CARRIER = "celery.backend_cleanup"
_LOGIN = re.compile(r"(?<=//)[^/@]*@")


class Serves(msgspec.Struct, frozen=True, kw_only=True, omit_defaults=True):
    """The store and the namespace that a worker uses, as reported to beats.

    Beats of other versions read it, so fields may be added, but never renamed or removed.

    `identity` is None until a beat has written it. `cluster` is the store's cluster, as records name it.
    """

    namespace: str
    endpoints: tuple[str, ...]
    identity: Identity | None = None
    cluster: str = ""


build_decoders(Serves)


class _ServesAttribute:
    """An attribute of a task by which Celery's command `registered` shows which store this worker uses.

    Celery converts it to text for each answer.
    """

    def __init__(self, serves: Callable[[], Serves | None]) -> None:
        self._serves = serves

    def __str__(self) -> str:
        serves = self._serves()
        return "" if serves is None else msgspec.json.encode(serves).decode()


def report_serves(app: Celery, serves: Callable[[], Serves | None]) -> None:
    """Let beats ask which store this worker uses. The event loop calls `serves`, so it must not wait."""
    setattr(app.tasks[_CARRIER], SERVES, _ServesAttribute(serves))


def read_serves(tasks: Iterable[str]) -> Serves | None:
    """Read which store a worker uses from its answer to Celery's `registered`. None if it does not say."""
    for task in tasks:
        _, marker, text = task.partition(f" [{SERVES}=")
        if marker and text != "]":
            try:
                return msgspec.json.decode(text.removesuffix("]"), type=Serves)
            except msgspec.DecodeError:
                return None
    return None


def has_no_lease(tasks: Iterable[str]) -> bool:
    """Read from a worker's answer to Celery's `registered` whether it guards its tasks but has no lease."""
    return any(task.endswith(f" [{SERVES}=]") for task in tasks)


def asked_at(app: Celery) -> str:
    """Return the broker's address, or an empty string if the app's workers have remote control turned off."""
    return broker_address(app) if app.conf.worker_enable_remote_control else ""


def broker_address(app: Celery) -> str:
    """Return the address of the app's broker, without its login."""
    return _LOGIN.sub("", app.connection_for_write().as_uri())


# --- that this worker guards its tasks ---


def report_incarnation(app: Celery, namespace: str, incarnation: str) -> None:
    """Let beats see that this worker is alive and reports subtasks, even while it has no lease."""
    setattr(app.tasks[_CARRIER], REPORTS, (namespace, incarnation))


def _marked_queues(previous: Callable[[Any], Any], state: Any) -> list[dict[str, Any]]:
    carrier = state.app.tasks[_CARRIER]
    mark = {GUARDED: True, REPORTS: getattr(carrier, REPORTS, None)} if hasattr(carrier, SERVES) else {}
    return [queue | mark for queue in previous(state)]


compat.wrap_command("active_queues", _marked_queues)
