"""Let a worker's main process read the stack of a running body, in any kind of pool.

In a pool process, a thread looks for requests, and writes the stack to a file. That thread cannot run while C
code holds the GIL. `faulthandler` could, but it reads frames without a lock, and may crash the process if
they change.
"""

import json
import secrets
import threading
import time
from collections.abc import Iterator
from contextlib import suppress
from functools import cache

from celery.utils.log import get_logger

from jobguard.body.stacks import Call, calls_from, current_greenlet
from jobguard.celery.task.pool.pool_process import PoolProcess
from jobguard.celery.task.pool.shared_files import WorkerDirectory
from jobguard.celery.task.stopping import StoppableBody
from jobguard.system.memory_files import MemoryFiles
from jobguard.system.threads import native_thread, start_without_signals
from jobguard.system.with_blocks import around_block

logger = get_logger(__name__)

_LOOK_S = 0.5
_PAUSE_S = 0.02
# Within this time, the pool process's thread sees the request and gets the GIL.
_ANSWER_S = 2.5
# This has each running body and its greenlet, by nonce.
_running: dict[str, tuple[StoppableBody, object]] = {}


@around_block
def readable(process: PoolProcess, body: StoppableBody) -> Iterator[None]:
    """Let the main process read the body's stack during a `with` block."""
    if process.report_file:
        _offer(process.directory.files, process.pid)
    _running[body.nonce] = body, current_greenlet()
    try:
        yield
    finally:
        _running.pop(body.nonce, None)


@cache
def _offer(files: MemoryFiles, pid: int) -> None:
    stopped = threading.Event()

    def serve() -> None:
        answered = None
        while not stopped.wait(_LOOK_S):
            # If the files fail, this request gets no answer, and the thread continues.
            with suppress(OSError):
                if _running and (request := files.read(f"ask-{pid}")) and request != answered:
                    answered = request
                    files.write(f"dump-{pid}", request + json.dumps(_only_stack()).encode())

    try:
        start_without_signals(native_thread(serve, "jobguard-stacks", stopped.set).start)
    except RuntimeError as error:
        logger.warning("jobguard: operators cannot see the stacks of this process: %s", error)


def _only_stack() -> list[Call]:
    """Return the stack of this pool process, which runs one body at a time."""
    return next(filter(None, map(_stack_here, list(_running))), [])


def _stack_here(nonce: str) -> list[Call] | None:
    """Return the stack of a body in a thread or greenlet of this process, or None if there is none."""
    if (running := _running.get(nonce)) is None:
        return None
    body, greenlet = running
    return calls_from(body.frame, greenlet)


# --- in the worker's main process, for an operator who asks ---


def stack_of(directory: WorkerDirectory, nonce: str) -> list[Call] | None:
    """Return the calls of a body, or None if this worker has no claim with this nonce."""
    pid = process_with(directory, nonce)
    if pid is None:
        return _stack_here(nonce)
    calls = _ask(directory.files, pid)
    # If the process has moved on meanwhile, the calls may be those of its next task.
    return calls if process_with(directory, nonce) == pid else []


def _ask(files: MemoryFiles, pid: int) -> list[Call]:
    """Return the stack of a pool process. Empty if it does not answer."""
    with files.locked(f"ask-{pid}"):
        files.write(f"ask-{pid}", request := secrets.token_bytes(8))
    until = time.monotonic() + _ANSWER_S
    while time.monotonic() < until:
        if (answer := files.read(f"dump-{pid}")) and answer.startswith(request):
            return [Call(*fields) for fields in json.loads(answer.removeprefix(request))]
        time.sleep(_PAUSE_S)
    return []


def process_with(directory: WorkerDirectory, nonce: str) -> int | None:
    return next((pid for pid, report in directory.reports().items() if report.nonce == nonce), None)
