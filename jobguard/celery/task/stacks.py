"""Make the stack of a running body readable, and let its worker's main process read it, in whichever pool."""

from collections.abc import Iterator
from contextlib import contextmanager
from functools import cache

from celery.utils.log import get_logger

from jobguard.body.stacks import Call, calls_from, current_greenlet, offer_stack, read_stack
from jobguard.celery.task.pool_process import PoolProcess
from jobguard.celery.task.shared_files import WorkerDirectory
from jobguard.celery.task.stopping import StoppableBody

logger = get_logger(__name__)

_running: dict[str, tuple[StoppableBody, object]] = {}  # by nonce, with the greenlet


@contextmanager
def readable(process: PoolProcess, body: StoppableBody) -> Iterator[None]:
    """Let the main process read the body's stack during a `with` block."""
    if process.report_file:
        _offer(process)
    _running[body.nonce] = body, current_greenlet()
    try:
        yield
    finally:
        _running.pop(body.nonce, None)


@cache
def _offer(process: PoolProcess) -> None:
    try:
        offer_stack(*process.directory.stack_files(process.pid), _only_stack)
    except (OSError, RuntimeError) as error:  # the latter if no thread can be started
        logger.warning("jobguard: operators cannot see the stacks of this process: %s", error)


def _only_stack() -> list[Call]:
    """Return the stack of this pool process, which runs one body at a time."""
    return next(filter(None, map(_stack_here, list(_running))), [])


def _stack_here(nonce: str) -> list[Call] | None:
    """Return the stack of a body in a thread or greenlet of this process, or None if there is none."""
    if (found := _running.get(nonce)) is None:
        return None
    body, greenlet = found
    return calls_from(body.frame, greenlet)


# --- in the worker's main process, for an operator who asks ---


def stack_of(directory: WorkerDirectory, nonce: str) -> list[Call] | None:
    """Return the calls of a body, or None if this worker has no claim with this nonce."""
    pid = _process_with(directory, nonce)
    if pid is None:
        return _stack_here(nonce)
    calls = read_stack(*directory.stack_files(pid))
    return calls if _process_with(directory, nonce) == pid else []  # else they may be those of its next task


def _process_with(directory: WorkerDirectory, nonce: str) -> int | None:
    return next((pid for pid, each in directory.reports().items() if each.nonce == nonce), None)
