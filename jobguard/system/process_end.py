"""Call functions just before this process ends in an orderly way.

`atexit` alone misses four ordinary ends:

- Celery's pool, `multiprocessing` and RQ end their children with `os._exit`.
- A Celery worker restarts itself at SIGHUP with `os.execv`.
- uvicorn restores the default action of SIGTERM after its shutdown, and calls `signal.raise_signal`.
- A program without a handler dies of SIGTERM at once.

So we wrap these functions, and catch SIGTERM as long as it has its default action. A handler in Python
would not do. Only the main thread can set and run one, so a program that waits for a long query would no
longer die. `faulthandler` has a handler in C that writes to a file. We give it a pipe, at which a thread
waits. That thread calls the functions, and then lets the signal end the process.

Invariant: the program never sees our handler, and a handler of its own replaces ours.
"""

import atexit
import faulthandler
import os
import signal
from collections.abc import Callable
from contextlib import suppress
from functools import cache, partial
from typing import Any, NoReturn

from jobguard.system import uwsgi
from jobguard.system.forks import PerProcess, after_fork, no_fork
from jobguard.system.posix import IS_POSIX
from jobguard.system.threads import has_eventlet_threads, start_without_signals, unpatched

_functions: PerProcess[set[Callable[[], None]]] = PerProcess(set)
_exit = os._exit
_execv = os.execv
_raise_signal = signal.raise_signal


def call_before_end(function: Callable[[], None]) -> None:
    """Call `function` before this process ends, in any thread, and perhaps twice. It must return soon."""
    _functions.get().add(function)
    _hook_exits()
    # uWSGI handles all signals in C. The kernel spares a container's first process the default action.
    has_default_action = IS_POSIX and not uwsgi.is_server() and os.getpid() != 1
    # A green thread at the pipe would block all others, or not run while one of them waits for a query.
    if has_default_action and not has_eventlet_threads():
        # A child that was forked halfway would not recognise our handler, and its SIGTERM would end us.
        with no_fork():
            _sigterm.catch()


def _call_all() -> None:
    # A second SIGTERM ends the process at once.
    _sigterm.release()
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


def _load_get_handler() -> Callable[[int], int] | None:
    """Return Python's C function, because `signal.getsignal` misses a handler that C code has set."""
    try:
        import ctypes

        return ctypes.PYFUNCTYPE(ctypes.c_size_t, ctypes.c_int)(("PyOS_getsig", ctypes.pythonapi))
    except (ImportError, AttributeError):
        return None


# A thread must not import this later. A child that was forked meanwhile would wait for that import forever.
_get_handler = _load_get_handler()


def _sigterm_handler() -> int | None:
    """Return the handler's address, which is 0 for the default action, or None if it cannot be known."""
    return None if _get_handler is None else int(_get_handler(signal.SIGTERM))


class _Sigterm:
    """Stands in for the default action of SIGTERM."""

    def __init__(self) -> None:
        self._our_handler: int | None = None
        self._pipe: tuple[int, ...] = ()
        # Only the first thread of a process finds an item here.
        self._first = PerProcess(lambda: [True])
        # These threads are forking, and have blocked the signal for that.
        self._forking: set[int] = set()

    @property
    def _is_caught(self) -> bool:
        return self._our_handler is not None and _sigterm_handler() == self._our_handler

    def catch(self) -> None:
        if _sigterm_handler() != 0 or not self._is_first_try():
            return
        self._pipe = heard, told = os.pipe()
        start_without_signals(
            partial(unpatched("_thread", "start_new_thread"), self._end_at_signal, (heard,))
        )
        # `faulthandler` may remember a parent's handler, and would then set none.
        faulthandler.unregister(signal.SIGTERM)
        faulthandler.register(signal.SIGTERM, told, all_threads=False)
        self._our_handler = _sigterm_handler()

    def _is_first_try(self) -> bool:
        with suppress(IndexError):
            return self._first.get().pop()
        return False

    def release(self) -> None:
        if self._is_caught:
            faulthandler.unregister(signal.SIGTERM)

    def _end_at_signal(self, heard: int) -> None:
        try:
            has_come = os.read(heard, 1)
        except OSError:
            has_come = b""
        if not has_come:
            # The program has closed all its files.
            self.release()
            return
        try:
            _call_all()
        finally:
            os.kill(os.getpid(), signal.SIGTERM)

    # A child's signal would go into the parent's pipe. So it waits until the child has the default action.

    def before_fork(self) -> None:
        if self._pipe and signal.SIGTERM not in signal.pthread_sigmask(signal.SIG_BLOCK, {signal.SIGTERM}):
            self._forking.add(_thread_id())

    def in_parent(self) -> None:
        if _thread_id() in self._forking:
            self._forking.remove(_thread_id())
            signal.pthread_sigmask(signal.SIG_UNBLOCK, {signal.SIGTERM})

    def in_child(self) -> None:
        self.release()
        self.in_parent()
        self._forking.clear()
        self._pipe = ()


def _thread_id() -> int:
    return int(unpatched("_thread", "get_ident")())


_sigterm = _Sigterm()
after_fork(_sigterm.in_child)
if IS_POSIX:
    os.register_at_fork(before=_sigterm.before_fork, after_in_parent=_sigterm.in_parent)
