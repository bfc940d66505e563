"""Examine an app's broker: whether it answers, when it doubles or loses a message, and who consumes from it.

Invariant: the doctor sends no messages, and does not wait long for a broker that is down.
"""

from collections.abc import Collection, Iterable, Iterator, Mapping

from celery import Celery
from celery.backends.base import DisabledBackend
from celery.exceptions import ImproperlyConfigured

from jobguard.celery import compat
from jobguard.celery.ask_broker import redelivery_s
from jobguard.celery.ask_workers import WorkerNode, route_of, task_names
from jobguard.celery.beat.schedule.job import ScheduledJob
from jobguard.celery.broker_link import BrokerLink
from jobguard.celery.task.options.call_limit_option import OPTION
from jobguard.doctor.findings import Finding, failed, passed, warned
from jobguard.observe.wording import named
from jobguard.runs.records.schedule import CLEAN_UP

_CONSUMER_TIMEOUT_S = 1800.0
"""RabbitMQ closes the channel of a consumer that has not acknowledged a message for this long."""

# A timeout should be this many times the longest run seen, because the next run may take longer.
_ENOUGH = 2.0


def broker(app: Celery) -> Finding:
    where = "the broker"
    try:
        link = BrokerLink(app)
        where = link.connection.as_uri()
        with link as connection:
            where = connection.as_uri()
    except Exception as error:  # noqa: BLE001 - each transport has errors of its own
        fix = remedy(error, "start it, or correct broker_url")
        return failed("broker", f"{where} cannot be reached: {explained(error)}", fix)
    return passed("broker", f"{where} answers")


def explained(error: Exception) -> str:
    """Return a library's error text, without the quotes that a KeyError puts around it."""
    return str(error.args[0]) if isinstance(error, KeyError) and error.args else str(error) or repr(error)


def remedy(error: Exception, otherwise: str) -> str:
    """Return how to install the package that the error says is missing; `otherwise` for any other error."""
    if isinstance(error, ImportError | ImproperlyConfigured):
        return 'install what this broker or result backend needs, as in: pip install "celery[redis]"'
    return otherwise


def messages(app: Celery, planned: Mapping[str, str], longest: Mapping[str, float]) -> Iterator[Finding]:
    """Yield findings about messages that the broker may deliver twice or lose.

    `planned` has the task of each job, and `longest` the seconds of its longest run so far.
    """
    with app.connection_for_read() as connection:
        transport = connection.transport_cls
    late = {name: task for name, task in planned.items() if _acks_late(app, task)}
    yield from _redelivery(app, transport, late, longest)
    yield from _unscheduled(app, transport, set(planned.values()))
    yield from _loss(app, late)
    if "amqp" in transport:
        yield from _confirm(app)
        yield from _countdown(app)
    if transport == "sentinel":
        yield from _silent_master(app)


def kombu_release(app: Celery) -> Iterator[Finding]:
    """Warn if kombu lacks a private name that jobguard can do without."""
    with app.connection_for_write() as connection:
        can_abandon_read = compat.can_abandon_read(connection)
    if not can_abandon_read:
        yield warned(
            "kombu",
            "with this release of kombu, a beat may wait for the socket's timeout before it leaves a silent "
            "Redis server",
            "upgrade jobguard, or install an earlier release of kombu",
        )


def _acks_late(app: Celery, task: str) -> bool:
    known = app.tasks.get(task)
    return bool(app.conf.task_acks_late if known is None else known.acks_late)


# --- messages that may be delivered twice ---------------------------------------------------------


def redelivered_after(app: Celery, transport: str) -> tuple[float, str]:
    """Return the seconds after which an unacknowledged message is delivered again, and the setting's name."""
    if "amqp" in transport:
        # The queue with the shortest timeout counts. A queue without one has the server's default.
        arguments = (queue.queue_arguments or {} for queue in app.amqp.queues.values())
        times_ms = [of_queue.get("x-consumer-timeout", _CONSUMER_TIMEOUT_S * 1000) for of_queue in arguments]
        return min(times_ms, default=_CONSUMER_TIMEOUT_S * 1000) / 1000, "RabbitMQ's consumer_timeout"
    return redelivery_s(app, transport), "visibility_timeout"


def _redelivery(
    app: Celery, transport: str, late: Mapping[str, str], longest: Mapping[str, float]
) -> Iterator[Finding]:
    after, setting = redelivered_after(app, transport)
    ran = {name: longest[name] for name in late if name in longest}
    where = "" if "amqp" in transport else " in broker_transport_options"
    fix = f"set {setting}{where} above {_ENOUGH:.0f} times the longest run"
    over = {name for name, seconds in ran.items() if seconds >= after}
    near = {name for name, seconds in ran.items() if after / _ENOUGH <= seconds < after}
    for name in sorted(over):
        yield failed(
            "redelivery",
            f"{name} has run for {ran[name]:.0f} s, and its message is delivered again after {after:.0f} s. "
            "The guard drops that copy, and then the broker has none, so only on_lost repeats a lost run",
            fix,
        )
    for name in sorted(near):
        yield warned(
            "redelivery",
            f"{name} has run for {ran[name]:.0f} s, and its message is delivered again after {after:.0f} s",
            fix,
        )
    if not over and not near:
        seen = f"the longest run seen took {max(ran.values()):.0f} s" if ran else "none of them has run yet"
        yield passed(
            "redelivery",
            f"{setting} is {after:.0f} s; jobs with acks_late: {len(late)}, {seen}"
            if late
            else f"{setting} is {after:.0f} s, and no job uses acks_late",
        )


def _unscheduled(app: Celery, transport: str, scheduled: set[str]) -> Iterator[Finding]:
    """Warn of tasks that may run twice, because they are not scheduled and lack the option `jobguard`."""
    after, setting = redelivered_after(app, transport)
    others = [
        task for name, task in app.tasks.items() if not name.startswith("celery.") and name not in scheduled
    ]
    longer = {
        task.name
        for task in others
        if task.acks_late and (task.time_limit or after + 1) > after and getattr(task, OPTION, None) is None
    }
    if longer:
        yield warned(
            "unguarded",
            f"{named(longer)}: acks_late, not scheduled, and nothing ends a run before its message is "
            f"delivered again ({setting}, {after:.0f} s), so a longer call would run twice at once",
            f"give the task a shorter time_limit, or the option {OPTION}; otherwise jobguard guards only "
            "scheduled tasks",
        )
    endless = {task.name for task in others if task.acks_late and task.reject_on_worker_lost}
    if endless:
        yield warned(
            "unguarded",
            f"{named(endless)}: reject_on_worker_lost redelivers a task that kills its process forever",
            "schedule it, so that on_lost limits its reruns, or turn off reject_on_worker_lost",
        )


# --- messages that may be lost --------------------------------------------------------------------


def _loss(app: Celery, late: Iterable[str]) -> Iterator[Finding]:
    if app.conf.worker_cancel_long_running_tasks_on_connection_loss and late:
        yield warned(
            "acks",
            "worker_cancel_long_running_tasks_on_connection_loss: a short loss of the broker stops "
            f"{named(late)}, and on_lost decides what happens next",
            "turn it off, because the guard drops the messages that the broker then delivers again",
        )
    else:
        yield passed(
            "acks", "the policy on_lost recovers lost runs, even if their messages were acknowledged"
        )


def _confirm(app: Celery) -> Iterator[Finding]:
    if (app.conf.broker_transport_options or {}).get("confirm_publish"):
        yield passed("confirm", "RabbitMQ confirms what is published")
    else:
        yield warned(
            "confirm",
            "confirm_publish is off, so a message that RabbitMQ lost counts as sent until it is sent again",
            'set broker_transport_options = {"confirm_publish": True}',
        )


def _silent_master(app: Celery) -> Iterator[Finding]:
    if not (app.conf.broker_transport_options or {}).get("socket_timeout"):
        yield warned(
            "sentinel",
            "socket_timeout is not set, so Celery keeps waiting for a frozen master after a failover",
            'add "socket_timeout": 5 to broker_transport_options',
        )


def _countdown(app: Celery) -> Iterator[Finding]:
    """Warn of quorum queues in which retries with a countdown hold up other messages.

    A worker takes only a fixed number of messages from such a queue at once. With a direct exchange, Celery's
    default, these include the retries that wait for their countdown.
    """
    # With a topic exchange, RabbitMQ keeps the retries back until they are due.
    direct = {
        name
        for name, queue in app.amqp.queues.items()
        if (queue.queue_arguments or {}).get("x-queue-type") == "quorum" and queue.exchange.type == "direct"
    }
    if direct:
        yield warned(
            "countdown",
            f"{named(direct)}: a quorum queue of a direct exchange, so a retry with a countdown takes the "
            "place of other messages in its worker until it is due",
            'set task_default_exchange_type = "topic", or the type of the queue\'s own exchange',
        )


# --- who consumes our queues ----------------------------------------------------------------------
# Remote control also reaches the workers of other projects on the same broker. They need no guard, but must
# not take messages from our queues.


def strangers(
    app: Celery, tasks_by_worker: Mapping[str, Iterable[str]], planned: Iterable[ScheduledJob]
) -> set[str]:
    """Return the names of the workers that know no task of this app or its schedule."""
    ours = {job.task for job in planned} | set(app.tasks)
    ours = {name for name in ours if not name.startswith("celery.")}
    return {node for node, tasks in tasks_by_worker.items() if ours and not task_names(tasks) & ours}


def unconsumed_queues(app: Celery, queues: Mapping[str, str | None], consumed: set[str]) -> Iterator[Finding]:
    """Report the queues that no worker consumes. `queues` has the queue of each job.

    Celery adds its clean-up job even where it has nothing to do, so that job alone is at most a warning.
    """
    for queue in sorted({name for name in queues.values() if name} - consumed):
        jobs = [name for name, its_queue in queues.items() if its_queue == queue]
        text = f"no responding worker consumes queue {queue}, which gets the runs of {named(jobs)}"
        if jobs != [CLEAN_UP]:
            yield failed("queues", text, f"start a worker with -Q {queue}")
        elif not app.backend.supports_autoexpire and not isinstance(app.backend, DisabledBackend):
            yield warned("queues", f"{text}, so old results stay", f"start a worker with -Q {queue}")


def unserved_queues(
    app: Celery, nodes: Collection[WorkerNode], planned: Collection[ScheduledJob]
) -> Iterator[Finding]:
    """Report queues that Celery refuses or no worker consumes, and workers that drop our messages."""
    routes = {job.name: route_of(app, job.task, job.options) for job in planned}
    for why in sorted({route.refused for route in routes.values() if route.refused}):
        jobs = named(name for name, route in routes.items() if route.refused == why)
        fix = "add the queue to task_queues, or correct its name"
        yield failed("queues", f"no beat can send {jobs}: {why}", fix)
    if not nodes:
        return
    consumed = {queue for node in nodes for queue in node.queues}
    yield from unconsumed_queues(app, {name: route.queue for name, route in routes.items()}, consumed)
    for route in sorted(set(routes.values()), key=str):
        discarding = {node.name for node in nodes if node.throws_away(route)}
        if discarding and not route.task.startswith("celery."):
            yield failed(
                "queues",
                f"task {route.task} is unknown to {named(discarding)}, which takes messages from queue "
                f"{route.queue} and discards them",
                "deploy the task there, or give each project queues of its own",
            )
