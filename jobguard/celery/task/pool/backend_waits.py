"""Note since when each task of a worker has been waiting for the result backend to store its state.

If the backend hangs, so does each pool process, although its body has returned and its run has a verdict.
Celery's main process cannot tell that from a long task or a slow hook. worker/stalls.py can, by these notes.
"""

import os
from collections.abc import Callable
from contextlib import suppress
from functools import wraps
from typing import Any

from celery.backends.base import Backend
from celery.backends.rpc import RPCBackend

from jobguard.celery.task.pool.shared_files import WorkerDirectory
from jobguard.system.clock import boottime

_MARK = "__jobguard_waits__"

# This has the start of each open call in the main process, where threads and greenlets run their tasks.
_here: dict[object, float] = {}
# A pool process never changes its worker. The key is its id, because a task may fork.
_writers: dict[int, Callable[[bytes], None]] = {}


def note_waits() -> None:
    """Wrap the two classes from which all backends have their method. A second call does nothing."""
    for backend in (Backend, RPCBackend):
        if not hasattr(backend.store_result, _MARK):
            backend.store_result = _noted(backend.store_result)


def waiting_since(directory: WorkerDirectory) -> list[float]:
    """Return the `boottime` at which each open call began. Only the main process may call this."""
    return [*_here.copy().values(), *directory.backend_waits()]


def _noted(store: Callable[..., Any]) -> Callable[..., Any]:
    @wraps(store)
    def store_result(*args: Any, **kwargs: Any) -> Any:
        write = _writers.get(os.getpid()) or _new_writer()
        if write is None:
            call = object()
            try:
                _here[call] = boottime()
                return store(*args, **kwargs)
            finally:
                _here.pop(call, None)
        # The result must be stored even if a note fails. `suppress` would add to the cost of every task.
        try:
            try:  # noqa: SIM105
                write(b"%r" % boottime())
            except OSError:
                pass
            return store(*args, **kwargs)
        finally:
            try:  # noqa: SIM105
                write(b"")
            except OSError:
                pass

    setattr(store_result, _MARK, True)
    return store_result


def _new_writer() -> Callable[[bytes], None] | None:
    """Return how this process notes its waits for the main process, or None if it does not."""
    directory = WorkerDirectory.opened()
    pid = os.getpid()
    if directory is not None and directory.main_pid != pid:
        with suppress(OSError):
            _writers[pid] = directory.backend_wait_writer(pid)
    return _writers.get(pid)
