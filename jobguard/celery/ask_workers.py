"""Ask the workers which tasks they can run and which they guard.

Celery's remote control reaches every program on the broker, also beats, and workers of other projects. If a
worker takes a message from its queue and does not know the task, it throws the message away.

A second of silence proves nothing, because a reply may only be late. So code that draws a conclusion from a
missing reply repeats a `Question`, which also returns the late replies to its earlier requests.

Invariant: no question is sent where there is no remote control. On SQS, it would create queues in the user's
account.
"""

from collections import defaultdict, deque
from collections.abc import Collection, Iterable, Mapping, Sequence
from dataclasses import dataclass
from fnmatch import fnmatchcase
from typing import Any

from celery import Celery
from celery.exceptions import QueueNotFound
from kombu.exceptions import ContentDisallowed, OperationalError

from jobguard.celery.ask_broker import connection_error
from jobguard.celery.broker_link import BrokerBlocked
from jobguard.celery.control_links import LATE_MAX_S, broadcast
from jobguard.inputs.masking import error_text
from jobguard.system.clock import boottime

WORKER_ANSWER_S = 1.0
"""How long to wait for answers through a near broker. A worker needs longer if its main process is busy."""

GUARDED = "jobguard_guarded"
"""A key of each queue in a guarded worker's answer to Celery's own command `active_queues`.

So a beat learns with one answer that a worker takes its messages, and that it guards them. If the worker died
between two answers, the beat would have to take it for one without jobguard, and send nothing again.
"""

REPORTS = "jobguard_reports"
"""Another key in that answer: the namespace to which the worker reports, and its `Worker.incarnation`."""

SPARED = "jobguard_spared"
PROMISE = "jobguard_promise"
CLOCK = "jobguard_clock"
"""Two commands and an argument of `ping`, for bodies that outlive their lease: see spared_time.py."""

UNSEEN_WORKERS = "A worker without jobguard would go unnoticed, so a lost message is not sent again"
SAY_ALL_GUARDED = "set JOBGUARD_ALL_WORKERS_GUARDED=1 for the beats once every worker has jobguard"

_GUARDED_TASK = "Request=<class 'jobguard."
"""What remote control reports about a guarded task, with every version of Celery and of jobguard."""


@dataclass(frozen=True, slots=True)
class TaskRoute:
    """The task that a message asks for, and the queue that it goes to.

    `queue` is None if only the broker knows it. `refused` says why Celery would not send the message, and
    `key` is the routing key with which it arrives.
    """

    task: str
    queue: str | None
    refused: str = ""
    key: str = ""
    priority: int = 0


@dataclass(frozen=True, slots=True)
class WorkerNode:
    """A worker on the broker, as its answers describe it. `name` is what Celery calls its node name.

    `tasks` is None if it has not reported them.
    """

    name: str
    queues: frozenset[str]
    tasks: frozenset[str] | None = None
    guards: bool = False

    def takes(self, route: TaskRoute) -> bool:
        return route.queue is None or route.queue in self.queues

    def may_run(self, route: TaskRoute) -> bool:
        return self.takes(route) and (self.tasks is None or route.task in self.tasks)

    def throws_away(self, route: TaskRoute) -> bool:
        if route.queue is None or self.tasks is None:
            return False
        return self.takes(route) and route.task not in self.tasks


def route_of(app: Celery, task: str, options: Mapping[str, Any]) -> TaskRoute:
    """Find out to which queue a message for this task goes if it is sent with these `apply_async` options."""
    known = app.tasks.get(task)
    own = {name: getattr(known, name, None) for name in ("queue", "exchange", "routing_key", "priority")}
    said = {name: value for name, value in own.items() if value} | dict(options)
    try:
        sent = app.amqp.router.route(said, task, (), {}, known)
    except QueueNotFound as error:
        return TaskRoute(task, None, refused=str(error.args[0]))
    except Exception:  # noqa: BLE001 - a router of the user's own may need the arguments
        return TaskRoute(task, None)
    queue = sent.get("queue")
    if queue is None or sent.get("exchange") or queue.exchange.type == "fanout":
        return TaskRoute(task, None)
    # Celery addresses a queue of a direct exchange by its name.
    key = queue.name if queue.exchange.type == "direct" else sent.get("routing_key") or queue.routing_key
    return TaskRoute(task, queue.name, key=key, priority=priority_number(sent.get("priority")))


def queue_of_message(exchange: object = "", routing_key: str = "", declare: Any = (), **_: object) -> str:
    """Return the queue to which Celery sends a message, or "" if only the broker knows.

    The arguments are those of the signal `before_task_publish`.
    """
    # Celery addresses a queue of a direct exchange by its name, with an empty exchange.
    if not exchange:
        return routing_key or ""
    name = getattr(exchange, "name", exchange)
    for queue in declare or ():
        is_bound = getattr(getattr(queue, "exchange", None), "name", None) == name
        if is_bound and fnmatchcase(routing_key or "", queue.routing_key.replace("#", "*")):
            return str(queue.name)
    return ""


def priority_number(priority: object) -> int:
    return int(str(priority)) if str(priority).isdecimal() else 0


def why_no_remote_control(app: Celery, failure: Exception | None = None) -> str:
    """Return why the app's workers cannot be asked, or an empty string if they can.

    `failure` is the error of a question. It is a refusal only if the connection held and the broker is up.
    """
    with app.connection_for_read() as connection:
        # Remote control needs a fanout exchange, which sends one message to all workers.
        if not connection.supports_exchange_type("fanout"):
            return "this broker cannot broadcast to workers"
        cause = failure.__cause__ if isinstance(failure, OperationalError) else failure
        # RabbitMQ may also refuse by closing the connection, but that error is not recoverable.
        kinds = connection.connection_errors, connection.recoverable_connection_errors
        was_cut = isinstance(cause, OSError) or all(isinstance(cause, kind) for kind in kinds)
        # RabbitMQ does not confirm a question while a worker's queue is on a node that has failed.
        was_nacked = type(cause).__name__ == "MessageNacked"
    if not app.conf.worker_enable_remote_control:
        return "worker_enable_remote_control is off"
    if isinstance(failure, ContentDisallowed):
        return (
            f"a worker answers in a form that this app refuses ({failure}; if it is another project's, set "
            "control_exchange to another name in one of the two projects)"
        )
    was_outage = was_cut or was_nacked or isinstance(failure, BrokerBlocked)
    if failure is None or was_outage or connection_error(app):
        return ""
    return f"the broker refuses it ({error_text(failure)})"


def can_be_asked(app: Celery) -> bool:
    return not why_no_remote_control(app)


def find_workers(
    which_queues: Question, listed: Collection[str], routes: Collection[TaskRoute]
) -> list[WorkerNode]:
    """Ask all workers which queues they consume, which tasks they know, and whether they guard them.

    `which_queues` is the command `active_queues`. `listed` names the workers that have an entry in the store,
    so they guard their tasks.
    """
    app = which_queues.app
    queues = {route.queue for route in routes}
    answers = which_queues.answers()
    taken = {node: queue_names(reply) for node, reply in answers.items()}
    guarding = {
        *listed,
        *(node for node, reply in answers.items() if any(GUARDED in command for command in reply)),
    }
    # Workers without an entry may guard their tasks, too, because entries expire while the store is
    # unreachable. So ask each of them that may take one of our messages.
    unlisted = [node for node in sorted(taken.keys() - set(listed)) if None in queues or taken[node] & queues]
    known = ask(app, "registered", unlisted, taskinfoitems=["Request"], builtins=True)
    return [
        WorkerNode(
            node,
            taken[node],
            tasks=task_names(known[node]) if node in known else None,
            guards=node in guarding or _GUARDED_TASK in str(known.get(node)),
        )
        for node in sorted(taken)
    ]


def tasks_of_workers(app: Celery) -> frozenset[str]:
    return frozenset[str]().union(*map(task_names, ask(app, "registered", builtins=True).values()))


def ask(app: Celery, command: str, nodes: Sequence[str] | None = None, **arguments: Any) -> dict[str, Any]:
    """Send a remote-control command to these nodes, or to all workers. Return prompt answers by node name."""
    return answers_by_node(_send(app, command, nodes, arguments))


@dataclass(frozen=True, slots=True)
class Reply:
    """A worker's answer to a request that was sent at `asked_at`, by `boottime`."""

    answer: Any
    asked_at: float


class Question:
    """A command that one thread sends again and again. A late reply is returned by a later call."""

    def __init__(self, app: Celery, command: str) -> None:
        self.app = app
        self._command = command
        # Any thread may append a reply here, with the time of its request.
        self._unread = deque[tuple[float, Any]]()

    def ask(self, nodes: Sequence[str] | None = None, **arguments: Any) -> dict[str, Reply]:
        """Ask these nodes, or all workers. Return each node's newest reply since the last call."""
        asked_at = boottime()

        def note(reply: Any) -> None:
            self._unread.append((asked_at, reply))

        for reply in _send(self.app, self._command, nodes, arguments, on_late=note):
            note(reply)
        by_request = defaultdict[float, list[Any]](list)
        while self._unread:
            at, reply = self._unread.popleft()
            if asked_at - at < LATE_MAX_S:
                by_request[at].append(reply)
        return {
            node: Reply(answer, at)
            for at in sorted(by_request)
            for node, answer in answers_by_node(by_request[at]).items()
        }

    def answers(self) -> dict[str, Any]:
        """Ask all workers, and return their answers by node name."""
        return {node: reply.answer for node, reply in self.ask().items()}


def _send(
    app: Celery, command: str, nodes: Sequence[str] | None, arguments: dict[str, Any], **how: Any
) -> list[Any]:
    if (nodes is not None and not nodes) or not can_be_asked(app):
        return []
    replies = broadcast(
        app,
        command,
        arguments=arguments,
        destination=nodes,
        reply=True,
        timeout=WORKER_ANSWER_S,
        limit=len(nodes) if nodes else None,
        **how,
    )
    return list(replies or ())


def answers_by_node(replies: Iterable[Mapping[str, Any]]) -> dict[str, Any]:
    """Return the answers in the replies to one request, without those that are errors."""
    by_node: dict[str, Any] = {}
    # Workers that share a node name count as one, with the queues and the tasks of all.
    for node, answer in (item for reply in replies for item in reply.items()):
        before = by_node.get(node)
        by_node[node] = before + answer if isinstance(before, list) and isinstance(answer, list) else answer
    return {node: answer for node, answer in by_node.items() if not _is_error(answer)}


def _is_error(answer: object) -> bool:
    return isinstance(answer, dict) and "error" in answer


def queue_names(queues: Iterable[Mapping[str, Any]]) -> frozenset[str]:
    return frozenset(str(queue["name"]) for queue in queues)


def task_names(tasks: Iterable[str]) -> frozenset[str]:
    return frozenset(text.partition(" [")[0] for text in tasks)
