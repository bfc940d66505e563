"""Call functions just before this process ends in an orderly way.

`atexit` alone misses three ordinary ends, so we wrap their functions:

- Celery's pool, `multiprocessing` and RQ end their children with `os._exit`.
- A Celery worker restarts itself at SIGHUP with `os.execv`.
- uvicorn restores the default action of SIGTERM after its shutdown, and calls `signal.raise_signal`.

Invariant: no signal is caught. A program without a handler must die of SIGTERM at once. If it lived only a
moment longer, it could see its subprocess die of the same signal, and begin its next step.
"""

import atexit
import os
import signal
from collections.abc import Callable
from functools import cache
from typing import Any, NoReturn

from jobguard.system.forks import PerProcess

_functions: PerProcess[set[Callable[[], None]]] = PerProcess(set)
_exit = os._exit
_execv = os.execv
_raise_signal = signal.raise_signal


def call_before_end(function: Callable[[], None]) -> None:
    """Call `function` before this process ends, in any thread, and perhaps twice. It must return soon."""
    _functions.get().add(function)
    _hook_exits()


def _call_all() -> None:
    for function in list(_functions.get()):
        function()


@cache
def _hook_exits() -> None:
    def exit(status: int) -> NoReturn:
        try:
            _call_all()
        finally:
            _exit(status)

    def execv(path: Any, argv: Any, /) -> NoReturn:
        # If the program cannot be started, this process continues.
        if os.access(path, os.X_OK):
            _call_all()
        _execv(path, argv)

    def raise_signal(number: int, /) -> None:
        try:
            if number == signal.SIGTERM and signal.getsignal(number) is signal.SIG_DFL:
                _call_all()
        finally:
            _raise_signal(number)

    atexit.register(_call_all)
    wrappers = (os, "_exit", exit), (os, "execv", execv), (signal, "raise_signal", raise_signal)
    for module, name, wrapper in wrappers:
        # Pickle finds a function by these names.
        wrapper.__module__ = module.__name__
        wrapper.__qualname__ = name
        setattr(module, name, wrapper)
