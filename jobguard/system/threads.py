"""Start threads that also run alongside gevent's greenlets, log from them, and repeat work in them.

Under gevent a task body that computes lets no other greenlet run. A lease must be renewed meanwhile, so its
renewals need a real thread.

Such a thread has greenlets of its own, and has to end before the interpreter does. Python would block one
that wakes up later, in the middle of greenlet's C++ code.

gevent may patch after our modules were imported, as with gunicorn's `--preload`. So write `threading.Lock()`,
because `from threading import Lock` would keep the lock that blocks all greenlets.

Invariant: gevent is never imported into a program that has not imported it itself.
"""

import _thread
import atexit
import heapq
import itertools
import logging
import signal
import sys
import threading
import time
from collections import deque
from collections.abc import Callable
from contextlib import suppress
from functools import cache, partial
from threading import Thread, local
from typing import Any, Self
from weakref import WeakSet

from jobguard.errors import JobguardError
from jobguard.system.forks import PerProcess

logger = logging.getLogger("jobguard.background")

# At exit, a thread that waits for an answer of the store gets this long to end.
_WAIT_AT_EXIT_S = 2.0

_SIGNALS = signal.valid_signals()

_this_thread = local()
"""`starter` is the gevent hub that started this thread. Only a `_ThreadBesideGreenlets` has one."""


# --- threads alongside greenlets ----------------------------------------------------------------------------


def green() -> bool:
    """Whether gevent has replaced threads by greenlets in this process."""
    return _is_patched("threading")


def has_green_sockets() -> bool:
    """Whether gevent has patched sockets, so each works only in the real thread that has opened it."""
    return green() or _is_patched("socket")


def is_half_green() -> bool:
    """Whether gevent has patched sockets but not threads, as `patch_all(thread=False)` does."""
    return has_green_sockets() and not green()


def _is_patched(module: str) -> bool:
    monkey = sys.modules.get("gevent.monkey")
    return monkey is not None and bool(monkey.is_module_patched(module))


def has_eventlet_threads() -> bool:
    """Whether eventlet has replaced threads by greenlets in this process."""
    patcher = sys.modules.get("eventlet.patcher")
    return patcher is not None and bool(patcher.is_monkey_patched("thread"))


def is_beside_greenlets() -> bool:
    """Whether this is a `native_thread` of a process that gevent has patched."""
    return hasattr(_this_thread, "starter")


def unpatched(module: str, name: str) -> Any:
    """Return a function of the standard library as it is without gevent's patches."""
    monkey = sys.modules.get("gevent.monkey")
    return monkey.get_original(module, name) if monkey else getattr(sys.modules[module], name)


def native_thread(target: Callable[[], None], name: str, stop: Callable[[], None]) -> Thread:
    """Make a daemon thread of the operating system, even if gevent has patched `threading`.

    `stop` asks it to end. It is called at the end of the process, if need be.
    """
    if not green():
        thread = Thread(target=target, name=name, daemon=True)
        # The debuggers of VS Code and PyCharm stop other threads at a breakpoint, so a lease would expire.
        vars(thread)["pydev_do_not_trace"] = True
        return thread
    return _ThreadBesideGreenlets(target=target, name=name, daemon=True, stop=stop)


def call_later(seconds: float, work: Callable[[], None], if_impossible: Callable[[], None]) -> None:
    """Call `work` in a thread of a new process, or in a greenlet if gevent patches the process meanwhile.

    A greenlet must be started by the main thread. That is impossible if gevent is imported only later.
    """
    was_green = green()
    patchings: list[object] = []

    def in_thread() -> None:
        time.sleep(seconds)
        if patchings:
            return
        if green() == was_green:
            work()
        else:
            if_impossible()

    if "gevent.monkey" in sys.modules and not was_green:
        from gevent import events, spawn_later

        def on_event(event: object) -> None:
            if isinstance(event, events.GeventWillPatchAllEvent):
                patchings.append(event)
            elif isinstance(event, events.GeventDidPatchAllEvent):
                spawn_later(seconds, work)

        events.subscribers.append(on_event)
    # `Thread.start` would wait for the thread, and so let gevent run other greenlets in mid-fork.
    _thread.start_new_thread(in_thread, ())


def start_without_signals(start: Callable[[], object]) -> None:
    """Call `start`, which starts a thread. That thread leaves all signals to the threads of the program.

    The kernel may give a process's signal to any thread, for example after a suspension. Python's handler
    then waits for the main thread, which nothing wakes from a blocking call. So a soft time limit is lost.
    """
    before = signal.pthread_sigmask(signal.SIG_BLOCK, _SIGNALS)
    try:
        start()
    finally:
        signal.pthread_sigmask(signal.SIG_SETMASK, before)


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

    # If the hub's thread has ended, no greenlet is left to write. So use a new thread, which may wait.
    if starter.dead:
        monkey.get_original("_thread", "start_new_thread")(write, args, kwargs)
    else:
        starter.loop.run_callback_threadsafe(gevent.spawn, partial(write, *args, **kwargs))


class _Life:
    """Lives as long as its thread, which may be a bit longer than what the thread runs."""

    def __init__(self, stop: Callable[[], None]) -> None:
        self.stop = stop


_lives: PerProcess[WeakSet[_Life]] = PerProcess(WeakSet)


@cache
def _kept_by_threads() -> Any:
    """Return a place where each thread keeps its `_Life`. In gevent's `local` each greenlet would."""
    from gevent import monkey

    return monkey.get_original("_thread", "_local")()


@atexit.register
def _end_threads() -> None:
    lives = _lives.get()
    # Loop over the functions, because a loop variable would keep the last `_Life` alive.
    for stop in [life.stop for life in lives]:
        stop()
    deadline = time.monotonic() + _WAIT_AT_EXIT_S
    while lives and time.monotonic() < deadline:
        # Sleeping lets greenlets run, one of which takes each thread out of its pool.
        time.sleep(0.001)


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
        _lives.get().add(life)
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


# --- work that is repeated ----------------------------------------------------------------------------------

Work = Callable[[], float | None]
"""Does a piece of work. Returns in how many seconds to call it again, or None when it is done."""

# Repeated work looks this often whether there is something to do.
LOOK_S = 0.5
AGAIN_S = 1.0
AFTER_BUG_S = 10.0
_TOGETHER_S = 0.5
"""Repeated work is due at whole multiples of this time, so that an idle process seldom wakes."""


class BackgroundWork:
    """A thread that calls functions, and repeats a call after a second if it raises JobguardError.

    Neither a beat's tick nor a worker's event loop waits for this work.

    Invariant: `add` and `close` never wait for a lock. Signal handlers call `close`, and the code that the
    signal has interrupted might hold that lock.
    """

    def __init__(self, name: str = "background") -> None:
        self._name = f"jobguard-{name}"
        # New work waits in `_added`, with the seconds until its first call. `_due` is the thread's heap.
        self._added: deque[tuple[float, Work]] = deque()
        self._due: list[tuple[float, int, Work]] = []
        self._number = itertools.count()
        self._asleep = threading.Lock()
        self._closed = False
        self._thread: threading.Thread | None = None

    def start(self) -> None:
        self._thread = threading.Thread(target=self._run, name=self._name, daemon=True)
        self._thread.start()

    def add(self, work: Work, after_s: float = 0.0) -> None:
        self._added.append((after_s, work))
        self._wake()

    def every(self, seconds: float, work: Work, *, first_s: float | None = None) -> Self:
        """Call `work` every `seconds`, or after the pause that it returns, and first after `first_s`.

        A store that is down only postpones the work, without a warning.
        """

        def repeated() -> float:
            try:
                pause = work()
            except JobguardError as error:
                logger.debug("jobguard: work in %s is postponed: %r", self._name, error)
                return seconds
            return seconds if pause is None else pause

        self.add(repeated, seconds if first_s is None else first_s)
        return self

    def close(self) -> None:
        """Start no more work."""
        self._closed = True
        self._wake()

    def stop(self, timeout_s: float) -> None:
        """Start no more work, and wait up to `timeout_s` seconds for the work that is being done."""
        self.close()
        if self._thread is not None:
            self._thread.join(timeout_s)

    def _wake(self) -> None:
        # The thread may be awake already.
        with suppress(RuntimeError):
            self._asleep.release()

    def _run(self) -> None:
        while (work := self._next()) is not None:
            try:
                again = work()
            except JobguardError as error:
                logger.warning("jobguard: %s; trying again", error)
                again = AGAIN_S
            except Exception:
                # A bug must end neither the thread nor this work, which may keep a lease or send the alarms.
                logger.exception("jobguard: work in %s failed; trying again in %d s", self._name, AFTER_BUG_S)
                again = AFTER_BUG_S
            if again is not None:
                when = time.monotonic() + again
                self._plan(round(when / _TOGETHER_S) * _TOGETHER_S if again >= _TOGETHER_S else when, work)

    def _plan(self, when: float, work: Work) -> None:
        heapq.heappush(self._due, (when, next(self._number), work))

    def _next(self) -> Work | None:
        while True:
            # A new lock each time, because gevent may have patched `threading` since the last one. It is in
            # place before the thread looks for news, so news that comes later releases it.
            asleep = threading.Lock()
            asleep.acquire()
            self._asleep = asleep
            if self._closed:
                return None
            while self._added:
                after_s, work = self._added.popleft()
                self._plan(time.monotonic() + after_s, work)
            if not self._due:
                asleep.acquire()
            elif (wait := self._due[0][0] - time.monotonic()) > 0:
                asleep.acquire(timeout=wait)
            else:
                return heapq.heappop(self._due)[2]
