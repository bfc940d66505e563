"""What jobguard relies on in Celery: its types, the names that we use or replace, and how a start ends."""

import pkgutil
import sys
from collections.abc import Callable, Iterator, Mapping, Sequence
from contextlib import contextmanager, nullcontext, suppress
from copy import copy
from functools import cache, partial
from inspect import isgenerator, signature
from operator import attrgetter
from types import SimpleNamespace
from typing import Any, Protocol

from jobguard.errors import ConfigurationError, JobguardError
from jobguard.system.posix import require_posix

# --- the types of tasks and requests, as far as jobguard uses them; Celery itself has none ---


class Context(Protocol):
    """A delivery as the task's body sees it, in `self.request`. The message's headers are attributes, too."""

    id: str
    retries: int
    expires: object
    hostname: str | None
    args: Sequence[Any] | None
    kwargs: Mapping[str, Any] | None
    delivery_info: Mapping[str, Any] | None
    # `headers` has only the headers that are not Celery's own.
    headers: Mapping[str, Any] | None
    called_directly: bool
    is_eager: bool
    callbacks: object
    chain: object
    chord: object


class Task(Protocol):
    name: str
    acks_late: bool
    acks_on_failure_or_timeout: bool
    reject_on_worker_lost: bool | None
    ignore_result: bool
    request: Context
    request_stack: Any
    app: Any
    backend: Any
    run: Callable[..., Any]
    signature_from_request: Callable[[Context], Any]
    # worker/wrap_tasks.py sets this.
    _jobguard_guard: Any


class Request(Protocol):
    """A delivery as the worker's main process sees it."""

    id: str
    # This is the message's `shadow` if it has one, or else its task's name.
    name: str
    task: Task
    request_dict: dict[str, Any]
    message: Any
    content_type: str
    worker_pid: int | None
    time_start: float | None
    acknowledged: bool
    store_errors: bool
    chord: object
    send_event: Callable[..., None]


# --- every use of a private name of Celery, except that in `settings.current_app` ---

_CRONTAB = ("_orig_minute", "_orig_hour", "_orig_day_of_month", "_orig_month_of_year", "_orig_day_of_week")

# A request `was_cancelled` by its own worker. Its `pool_result` is None until the pool has it. A task uses
# its `default_request` outside any delivery.
context_of: Callable[[Request], Context] = attrgetter("_context")
was_revoked: Callable[[Request], bool] = attrgetter("_already_revoked")
was_cancelled: Callable[[Request], bool] = attrgetter("_already_cancelled")
pool_result: Callable[[Request], object] = attrgetter("_apply_result")
default_request: Callable[[Task], Context | None] = attrgetter("_default_request")
crontab_as_written: Callable[[object], tuple[Any, ...]] = attrgetter(*_CRONTAB)


def delivered_request() -> Context | None:
    """Return the request of the message that this thread works on, also inside a plain or eager call."""
    tasks = sys.modules["celery._state"]._task_stack.stack
    requests = tasks[0].request_stack.stack if tasks else ()
    return requests[0] if requests and not (requests[0].called_directly or requests[0].is_eager) else None


@cache
def confirm_option() -> str:
    """Return the option of `apply_async` that limits the wait for RabbitMQ's confirmation of a message."""
    from kombu.messaging import Producer

    # An older kombu ignores `confirm_timeout`. There, `timeout` limits both the sending and that wait.
    return "confirm_timeout" if "confirm_timeout" in signature(Producer.publish).parameters else "timeout"


def has_timer(request: Request) -> bool:
    """Whether the request waits for an ETA in Celery 5.7 or newer, which also lists such requests."""
    return getattr(request, "_eta_timer_entry", None) is not None


def own_body(task: Task) -> Callable[..., Any]:
    """Return a task's function without the wrapper of `autoretry_for`, which takes any arguments."""
    return getattr(task, "_orig_run", task.run)


def argument_check(task: Any) -> Callable[..., Any] | None:
    """Return the empty function with which Celery checks a task's arguments. A class-based task has none."""
    return getattr(task, "__header__", None) if task.typing else None


def set_tracer(task: Any, tracer: Callable[..., Any]) -> None:
    task.__trace__ = tracer


def wrap_run_signals(prerun: Callable[..., None], postrun: Callable[..., None]) -> None:
    """Let Celery's tracer call these instead of sending the signals. Each first gets the real `send`."""
    from celery import signals
    from celery.app import trace

    trace.send_prerun = partial(prerun, signals.task_prerun.send)
    trace.send_postrun = partial(postrun, signals.task_postrun.send)


class AsksBeforeRetry:
    """Makes a Request class ask its `may_retry_lost` before Celery 5.7 applies `retry_on_worker_lost`."""

    def _retry_worker_lost(self: Any, *how: Any) -> Any:
        return self.may_retry_lost() and super()._retry_worker_lost(*how)  # type: ignore[misc]


class ConnectsByLink:
    def _ensure_connected(self: Any) -> Any:
        """Try each of the broker's nodes only once, so planning continues. Celery's own beat would wait."""
        return self.broker_link.open()


def replace_retries(connection: Any, ensure: Callable[..., Any]) -> None:
    """Keep one kombu connection from changing its URL, and let `ensure` decide about its retries."""
    connection.cycle = None
    connection.ensure = ensure


def abandon_read(connection: Any) -> None:
    """Let a connection close without reading anything more from its node, which may be silent."""
    # Without this test, kombu would connect in order to return the driver's connection.
    if not connection.connected:
        return
    transport = connection.transport
    if transport.driver_name == "py-amqp":
        # py-amqp would wait for RabbitMQ to confirm the end of TLS. The socket may be closed already.
        with suppress(OSError):
            connection.connection.sock.setblocking(False)
    elif transport.driver_type == "redis":
        # A channel would wait for the answer to its last BRPOP.
        for channel in transport.channels:
            if getattr(channel, "_in_poll", None):
                channel._in_poll = None


def can_abandon_read(connection: Any) -> bool:
    """Whether `abandon_read` works with this kombu. If not, a connection only takes longer to close."""
    transport = connection.transport
    return transport.driver_type != "redis" or hasattr(transport.Channel, "_in_poll")


def keep_receivers_in_one_list(signal: Any) -> None:
    """Make a signal keep one list of receivers, so that Celery sees a receiver that is connected later."""
    # Celery's tracer, which runs the tasks, keeps a reference to the list. Before 5.7, the signal makes a new
    # list when a receiver has been garbage-collected. The tracer would continue with the old list, and miss
    # an `after_delivery` that is connected later.
    if "_clear_dead_receivers" in vars(signal):
        return
    clear = signal._clear_dead_receivers

    def clear_in_place() -> None:
        known = signal.receivers
        clear()
        if signal.receivers is not known:
            known[:] = signal.receivers
            signal.receivers = known

    signal._clear_dead_receivers = clear_in_place


def finish_reading_results(hub: Any) -> None:
    """Read the rest of each pool process's result that was half read when the event loop ended."""
    # A large result arrives in parts. Before 5.7, Celery would take the rest for a new message, and the
    # worker would never exit. A run that is handed over at SIGTERM sends such a result at just that moment.
    from multiprocessing.connection import wait

    for fd, registered in list(hub.readers.items()):
        if registered and isgenerator(reading := registered[0]):
            # These errors mean that the process has died, which the pool notices by itself.
            with suppress(OSError, EOFError):
                for _ in reading:
                    if not wait([fd], timeout=1.0):
                        break


def finish_reading_before_reset(hub: Any) -> None:
    """Read half-read results before the hub is reset, which Celery before 5.6 does as the event loop ends."""
    reset = hub.reset

    def finish_and_reset() -> None:
        try:
            finish_reading_results(hub)
        finally:
            reset()

    hub.reset = finish_and_reset


def exit_before_next_task() -> None:
    """Let this pool process exit when it asks for its next task, as after `worker_max_tasks_per_child`."""
    from billiard import current_process, pool

    tasks = current_process()._target.inq
    # In a pool without an event loop, an idle process holds the lock of the shared queue.
    tasks._rlock, tasks._reader.recv_bytes = nullcontext(), partial(sys.exit, pool.EX_RECYCLE)


def wrap_replies(app: Any, wrapper: Callable[[Callable[..., None]], None]) -> None:
    """Let `wrapper` send a worker's replies to remote control.

    It gets a function that sends the reply and takes a producer's options.
    """
    mailbox = app.control.mailbox
    publish = mailbox._publish_reply

    def publish_wrapped(*args: Any, **how: Any) -> None:
        wrapper(partial(publish, *args, **how))

    mailbox._publish_reply = publish_wrapped


def own_control(app: Any, reply_name: str, collect: Callable[..., Any]) -> Any:
    """Return a remote control that publishes on the connection it is given, and not by the app's pool.

    Its queue for replies is named after `reply_name`. `collect` reads that queue in place of kombu. It gets
    the mailbox, and then the request's ticket and options.
    """
    control = copy(app.control)
    control.mailbox = mailbox = copy(control.mailbox)
    mailbox.producer_pool = None
    mailbox.__class__ = _with_plain_oid(mailbox.__class__)
    mailbox.oid = reply_name
    vars(mailbox).pop("reply_queue", None)
    mailbox._collect = partial(collect, mailbox)
    return control


@cache
def _with_plain_oid(mailbox: type) -> type:
    return type(mailbox.__name__, (mailbox,), {"oid": ""})


def wrap_command(name: str, wrapper: Callable[..., Any]) -> None:
    """Let `wrapper` answer a command of remote control. It first gets Celery's own function."""
    from celery.worker.control import Panel

    # If Celery lacks the command, `check` stops the worker.
    if name in Panel.data:
        Panel.data[name] = partial(wrapper, Panel.data[name])


# --- the check at start-up ---

VERSIONS = "celery>=5.3.6,<5.8"
"""The releases that the tests cover. pyproject.toml allows the same."""

REPLACED = {
    "celery.backends.base:BaseBackend": ("store_result",),
    "celery.app.task:Task": (
        *("__call__", "__trace__", "Request", "before_start"),
        *("on_replace", "retry", "signature_from_request", "update_state"),
    ),
    "celery.app.trace": ("send_prerun", "send_postrun"),
    "celery.app.utils": ("HIDDEN_SETTINGS",),
    "celery.apps.beat:Beat": ("Service",),
    "celery.beat": ("Service",),
    "celery.beat:Scheduler": ("apply_async", "close", "populate_heap", "tick"),
    "celery.utils.dispatch:Signal": ("_clear_dead_receivers",),
    "celery.worker.consumer:Consumer": ("on_close", "update_strategies"),
    "celery.worker.request:Request": ("execute_using_pool", "on_success"),
    "kombu.asynchronous:Hub": ("reset",),
    "kombu.connection:Connection": ("cycle", "ensure"),
    "kombu.pidbox:Mailbox": ("_collect", "_publish_reply", "oid"),
}
"""What jobguard replaces, by owner. To set a name that Celery has dropped would silently do nothing."""

REPLACED_COMMANDS = ("active_queues", "ping")

_READ = {
    "billiard.pool": ("EX_RECYCLE",),
    "billiard.queues:SimpleQueue": ("get_payload",),
    "celery._state": ("_tls", "default_app", "_apps", "_task_stack"),
    "celery.app.task:Task": ("_default_request",),
    "celery.beat:Scheduler": ("_ensure_connected",),
    "celery.worker.request:Request": ("_context", "_already_revoked", "_already_cancelled", "_apply_result"),
    "celery.worker.state": (
        "active_requests",
        "requests",
        "reserved_requests",
        "revoked",
        "task_ready",
        "task_reserved",
    ),
}


def check() -> None:
    """Raise ConfigurationError on Windows, or if Celery lacks a name that jobguard replaces or reads."""
    import celery.schedules
    from celery.worker import request, state
    from celery.worker.control import Panel

    require_posix()
    owners = [(_owner(path), names) for path, names in (*REPLACED.items(), *_READ.items())]
    owners.append((celery.schedules.crontab(), (*_CRONTAB, "nowfun")))
    if celery.VERSION >= (5, 7):
        owners += (request.Request, ("_eta_timer_entry",)), (state, ("scheduled_requests",))
    if hasattr(celery.Task, "retry_on_worker_lost"):
        owners.append((request.Request, ("_retry_worker_lost",)))
    missing = [
        f"{getattr(owner, '__name__', type(owner).__name__)}.{name}"
        for owner, names in owners
        for name in names
        if name not in dir(owner)
    ]
    missing += (f"command {name}" for name in (*REPLACED_COMMANDS, "registered") if name not in Panel.data)
    if missing:
        raise ConfigurationError(
            f"Celery {celery.__version__} has no {', '.join(missing)}, which jobguard needs: "
            f'upgrade jobguard, or install "{VERSIONS}"'
        )


def _owner(path: str) -> object:
    try:
        return pkgutil.resolve_name(path)
    except ImportError, AttributeError:
        # This stand-in has none of the names, so all are reported as missing.
        return SimpleNamespace(__name__=path)


# --- errors at start-up ---


@contextmanager
def in_one_sentence() -> Iterator[None]:
    """Turn a JobguardError into SystemExit. The interpreter prints its text, and exits with 1.

    Celery would log any other exception with its traceback, and then the interpreter would print it once more
    into Celery's log, line by line.
    """
    try:
        yield
    except JobguardError as error:
        raise SystemExit(f"jobguard: {error}") from None
