"""Ask the workers on a broker which tasks they can run, and which of them they guard.

Celery's remote control reaches every program on the broker, also beats, and workers of other projects. If a
worker takes a message from its queue and does not know the task, it throws the message away.
"""

from collections.abc import Collection, Iterable, Mapping, Sequence
from dataclasses import dataclass
from typing import Any

from celery import Celery
from celery.exceptions import QueueNotFound

PATIENCE_S = 1.0
"""How long to wait for answers. A worker answers in that time unless its main process is busy."""

GUARDED = "jobguard_guarded"
"""A key of each queue in a guarded worker's answer to Celery's own command `active_queues`.

So a beat learns with one answer that a worker takes its messages, and that it guards them. If the worker died
between two answers, the beat would have to take it for one without jobguard, and send nothing again.
"""

_GUARDED_TASK = "Request=<class 'jobguard."
"""What remote control reports about a guarded task, with every version of Celery and of jobguard."""


@dataclass(frozen=True, slots=True)
class Route:
    """The task that a message asks for, and the queue that it goes to."""

    task: str
    queue: str | None  # None if only the broker knows
    refused: str = ""  # why Celery would not send the message


@dataclass(frozen=True, slots=True)
class WorkerNode:
    """A worker on the broker, as its answers describe it. `name` is what Celery calls its node name."""

    name: str
    queues: frozenset[str]
    tasks: frozenset[str] | None = None  # None if it has not reported them
    guards: bool = False

    def takes(self, route: Route) -> bool:
        return route.queue is None or route.queue in self.queues

    def may_run(self, route: Route) -> bool:
        return self.takes(route) and (self.tasks is None or route.task in self.tasks)

    def throws_away(self, route: Route) -> bool:
        if route.queue is None or self.tasks is None:
            return False
        return self.takes(route) and route.task not in self.tasks


def route_of(app: Celery, task: str, options: Mapping[str, Any]) -> Route:
    """Find out to which queue a message for this task goes if it is sent with these `apply_async` options."""
    known = app.tasks.get(task)
    own = {name: getattr(known, name, None) for name in ("queue", "exchange", "routing_key")}
    said = {name: value for name, value in own.items() if value} | dict(options)
    try:
        sent = app.amqp.router.route(said, task, (), {}, known)
    except QueueNotFound as error:
        return Route(task, None, refused=str(error.args[0]))
    except Exception:  # noqa: BLE001 - a router of the user's own may need the arguments
        return Route(task, None)
    queue = sent.get("queue")
    if queue is None or sent.get("exchange") or queue.exchange.type == "fanout":
        return Route(task, None)
    return Route(task, queue.name)


def can_be_asked(app: Celery) -> bool:
    # Remote control sends one message to all workers. SQS cannot do that.
    with app.connection_for_read() as connection:
        return bool(connection.supports_exchange_type("fanout"))


def find_workers(app: Celery, listed: Collection[str], routes: Collection[Route]) -> list[WorkerNode]:
    """Ask all workers which queues they consume, which tasks they know, and whether they guard them.

    `listed` names the workers that have an entry in the store, so they guard their tasks.
    """
    queues = {route.queue for route in routes}
    answers = ask(app, "active_queues")
    taken = {node: queue_names(told) for node, told in answers.items()}
    guarding = {*listed, *(node for node, told in answers.items() if any(GUARDED in each for each in told))}
    # These may guard their tasks, too, because entries expire while the store is unreachable. So ask each of
    # them that may take one of our messages.
    unlisted = [node for node in sorted(taken.keys() - set(listed)) if None in queues or taken[node] & queues]
    told = ask(app, "registered", unlisted, taskinfoitems=["Request"], builtins=True)
    return [
        WorkerNode(
            node,
            taken[node],
            tasks=task_names(told[node]) if node in told else None,
            guards=node in guarding or _GUARDED_TASK in str(told.get(node)),
        )
        for node in sorted(taken)
    ]


def tasks_of_workers(app: Celery) -> frozenset[str]:
    return frozenset[str]().union(
        *(task_names(told) for told in ask(app, "registered", builtins=True).values())
    )


def ask(app: Celery, command: str, nodes: Sequence[str] | None = None, **arguments: Any) -> dict[str, Any]:
    """Send a remote-control command to these nodes, or to all workers. Return the answers by node name."""
    if nodes is not None and not nodes:
        return {}
    answers = app.control.broadcast(
        command,
        arguments=arguments,
        destination=nodes,
        reply=True,
        timeout=PATIENCE_S,
        limit=len(nodes) if nodes else None,
    )
    told = {node: answer for each in answers or () for node, answer in each.items()}
    return {node: answer for node, answer in told.items() if not _is_error(answer)}


def holds_messages(app: Celery, queue: str) -> bool:
    with app.connection_for_read() as connection:
        try:
            return bool(connection.default_channel.queue_declare(queue, passive=True).message_count)
        except connection.channel_errors:  # there is no such queue, as Redis forgets an empty one
            return False


def _is_error(answer: object) -> bool:
    return isinstance(answer, dict) and "error" in answer


def queue_names(queues: Iterable[Mapping[str, Any]]) -> frozenset[str]:
    return frozenset(str(queue["name"]) for queue in queues)


def task_names(tasks: Iterable[str]) -> frozenset[str]:
    return frozenset(text.partition(" [")[0] for text in tasks)
