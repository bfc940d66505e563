"""Start threads that also run alongside gevent's greenlets, and log from them.

Under gevent a task body that computes lets no other greenlet run. A lease must be renewed meanwhile, so its
renewals need a real thread.

Such a thread has greenlets of its own, and has to end before the interpreter does. Up to Python 3.13 one that
wakes up later is ended in the middle of greenlet's C++ code, and may crash the process.

Invariant: gevent is imported only where it has patched `threading` already, so never into a program that does
not use it.
"""

import atexit
import os
import sys
import time
from collections.abc import Callable
from functools import cache, partial
from threading import Thread, local
from typing import Any
from weakref import WeakSet

_PATIENCE_AT_EXIT_S = 2.0  # with a thread that waits for an answer of the store

_this_thread = local()
"""`starter` is the gevent hub that started this thread. Only a `_ThreadBesideGreenlets` has one."""


def green() -> bool:
    """Whether gevent has replaced threads by greenlets in this process."""
    monkey = sys.modules.get("gevent.monkey")
    return monkey is not None and bool(monkey.is_module_patched("threading"))


def native_thread(target: Callable[[], None], name: str, stop: Callable[[], None]) -> Thread:
    """Make a daemon thread of the operating system, even if gevent has patched `threading`.

    `stop` asks it to end. It is called at the end of the process, if need be.
    """
    if not green():
        return Thread(target=target, name=name, daemon=True)
    return _ThreadBesideGreenlets(target=target, name=name, daemon=True, stop=stop)


def write_log(write: Callable[..., None], *args: Any, **kwargs: Any) -> None:
    """Call `write`, a method of a logger, from code that may run in a `native_thread`."""
    # Under gevent the locks of `logging` belong to greenlets. A native thread that waited for such a lock
    # might never be woken, and its lease would not be renewed any more. So the message is handed to a
    # greenlet.
    starter = getattr(_this_thread, "starter", None)
    if starter is None:
        write(*args, **kwargs)
        return
    import gevent
    from gevent import monkey

    if starter.dead:  # its thread has ended, and no greenlet is left to write: take a thread that may wait
        monkey.get_original("_thread", "start_new_thread")(write, args, kwargs)
    else:
        starter.loop.run_callback_threadsafe(gevent.spawn, partial(write, *args, **kwargs))


class _Life:
    """Lives as long as its thread, which may be a bit longer than what the thread runs."""

    def __init__(self, stop: Callable[[], None]) -> None:
        self.stop = stop


_lives: WeakSet[_Life] = WeakSet()
os.register_at_fork(after_in_child=_lives.clear)  # a child has none of these threads


@cache
def _kept_by_threads() -> Any:
    """Return a place where each thread keeps its `_Life`. In gevent's `local` each greenlet would."""
    from gevent import monkey

    return monkey.get_original("_thread", "_local")()


@atexit.register
def _end_threads() -> None:
    for stop in [life.stop for life in _lives]:  # a variable for the last life would keep it
        stop()
    patience = time.monotonic() + _PATIENCE_AT_EXIT_S
    while _lives and time.monotonic() < patience:
        time.sleep(0.001)  # lets greenlets run: one takes each thread from its pool


class _ThreadBesideGreenlets(Thread):
    """A thread of gevent's own pool, with the interface of `threading.Thread`."""

    _result: Any = None

    def __init__(self, *, stop: Callable[[], None], **kwargs: Any) -> None:
        super().__init__(**kwargs)
        self._stop_target = stop

    def start(self) -> None:
        import gevent
        from gevent.threadpool import ThreadPool

        life = _Life(self._stop_target)
        _lives.add(life)
        pool = ThreadPool(1)
        self._result = pool.spawn(self._run_for, gevent.get_hub(), life)
        # Otherwise the pool would keep its thread and two file descriptors.
        self._result.rawlink(lambda _: gevent.spawn(pool.kill))

    def _run_for(self, starter: Any, life: _Life) -> None:
        _kept_by_threads().life = life
        _this_thread.starter = starter
        self.run()

    def join(self, timeout: float | None = None) -> None:
        if self._result is not None:
            self._result.wait(timeout)

    def is_alive(self) -> bool:
        return self._result is not None and not self._result.ready()
