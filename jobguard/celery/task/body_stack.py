"""Make the stack of a running body readable for its worker's main process: see worker/body_stacks.py."""

from collections.abc import Iterator
from contextlib import contextmanager
from functools import cache

from celery.utils.log import get_logger

from jobguard.celery.task.pool_process import PoolProcess
from jobguard.celery.task.stopping import StoppableBody
from jobguard.host.stacks import Call, calls_from, current_greenlet, offer_stacks

logger = get_logger(__name__)

_running: dict[str, tuple[StoppableBody, object]] = {}  # in the main process, by nonce, with the greenlet


@contextmanager
def readable(process: PoolProcess, body: StoppableBody) -> Iterator[None]:
    """Let the main process read the body's stack during a `with` block."""
    if process.report_file:
        _offer(process)
        yield
        return
    _running[body.nonce] = body, current_greenlet()
    try:
        yield
    finally:
        _running.pop(body.nonce, None)


@cache
def _offer(process: PoolProcess) -> None:
    try:
        offer_stacks(*process.directory.stack_files(process.pid))
    except (OSError, RuntimeError) as error:  # the latter if no thread can be started
        logger.warning("jobguard: operators cannot see the stacks of this process: %s", error)


def stack_here(nonce: str) -> list[Call] | None:
    """Return the stack of a body in a thread or greenlet of this process, or None if there is none."""
    if (found := _running.get(nonce)) is None:
        return None
    body, greenlet = found
    return calls_from(body.frame, greenlet)
