"""Call functions just before this process ends in an orderly way.

`atexit` covers a script and a child of `multiprocessing`, and Celery has a signal for its pool's processes.
Three ordinary ends have no hook, so we wrap their functions:

- RQ ends its children with `os._exit`.
- A Celery worker restarts itself at SIGHUP with `os.execv`.
- uvicorn restores the default action of SIGTERM after its shutdown, and calls `signal.raise_signal`.

Invariant: a function that the program has replaced, as a test does with a mock, is left alone.
Invariant: no signal is caught. A program without a handler must die of SIGTERM at once. If it lived only a
moment longer, it could see its subprocess die of the same signal, and begin its next step.
"""

import atexit
import os
import signal
import sys
from collections.abc import Callable
from typing import Any, NoReturn

from jobguard.system.forks import PerProcess, no_fork

_functions: PerProcess[set[Callable[[], None]]] = PerProcess(set)
# These modules have the originals of the functions in `os` and `signal`.
_os = sys.modules[os.name]
_signal = sys.modules["_signal"]


def call_before_end(function: Callable[[], None]) -> None:
    """Call `function` before this process ends, in any thread, and perhaps twice. It must return soon."""
    functions = _functions.get()
    if not functions:
        # Each process does this, because `multiprocessing` clears a child's `atexit`.
        atexit.unregister(_call_all)
        atexit.register(_call_all)
        _hook_celerys_pool()
    functions.add(function)
    _wrap_originals()


def _call_all(**_: object) -> None:
    for function in list(_functions.get()):
        function()


def _hook_celerys_pool() -> None:
    """After this signal, a pool process idles for up to a second, and is then usually killed."""
    if shutdown := getattr(sys.modules.get("celery.signals"), "worker_process_shutdown", None):
        with no_fork():
            shutdown.connect(_call_all, weak=False)


def _exit(status: int) -> NoReturn:  # type: ignore[misc]
    try:
        _call_all()
    finally:
        _os._exit(status)


def _execv(path: Any, argv: Any, /) -> None:
    # If the program cannot be started, this process continues.
    if os.access(path, os.X_OK):
        _call_all()
    _os.execv(path, argv)


def _raise_signal(number: int, /) -> None:
    try:
        if number == signal.SIGTERM and signal.getsignal(number) is signal.SIG_DFL:
            _call_all()
    finally:
        _signal.raise_signal(number)


def _wrap_originals() -> None:
    if os._exit is _os._exit:
        os._exit = _exit
    if os.execv is _os.execv:
        os.execv = _execv  # type: ignore[assignment]
    if signal.raise_signal is _signal.raise_signal:
        signal.raise_signal = _raise_signal
