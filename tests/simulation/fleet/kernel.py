"""Virtual time for many simulated processes in one real one.

Each simulated thread is a greenlet, here called a strand. One strand runs at a time, until it waits. Then the
kernel runs whichever strand or event is due next, and sets the clock to its time. So an hour takes as long as
the work in it, and a seed replays all of it.

Invariant: the greenlet of a killed process is never switched to again, so none of its `finally` blocks runs.
"""

from collections import deque
from collections.abc import Callable
from dataclasses import dataclass
from heapq import heappop, heappush
from random import Random
from typing import Any

from greenlet import getcurrent, greenlet

READ_S = 1e-6  # reading a clock takes so long, so that a loop that waits for a time ends


@dataclass(eq=False, slots=True)
class Host:
    name: str
    clock_ahead_s: float = 0.0
    reaches_store: bool = True
    reaches_broker: bool = True
    suspended_until: float = 0.0
    # How long it was suspended, with the present suspension. Monotonic clocks and waits do not count that.
    slept_s: float = 0.0

    def suspend(self, now: float, until: float) -> None:
        self.slept_s += max(until - max(now, self.suspended_until), 0.0)
        self.suspended_until = max(until, self.suspended_until)


class Process:
    """What the kernel has to know of a simulated process."""

    host: Host
    alive = True
    stopped_until = 0.0  # it stands still, as after SIGSTOP or on a host that was suspended
    signals: list[int]  # which have come, and are not handled yet

    def activate(self) -> None:
        """Called before one of its strands runs, unless the strand before it was the process's, too."""

    def interrupt(self, strand: Strand) -> None:
        """Called when a strand goes on after a wait, if signals came meanwhile. Runs their handlers."""

    def crashed(self, strand: Strand, error: BaseException) -> None:
        """Called when an exception ends a strand."""
        raise error


class Strand:
    """A thread of a simulated process."""

    __slots__ = ("greenlet", "ident", "name", "process", "thread", "wait", "waits", "woken")

    def __init__(self, process: Process, target: Callable[[], Any], name: str, hub: greenlet) -> None:
        self.process = process
        self.name = name
        self.greenlet = greenlet(target, hub)
        self.wait = 0  # the number of its present wait, so that an old alarm does not end a new one
        self.waits = True
        self.woken = False
        self.thread: Any = None
        self.ident = 0


class Deadlock(Exception):
    """Nothing is due any more, though the history has not reached its end."""


class Kernel:
    def __init__(self, seed: int) -> None:
        self.now = 0.0
        self.random = Random(seed)
        self.steps = 0
        # When, in which order, and what: a call, or a strand with the number of the wait that ends.
        self._due: list[tuple[float, int, Callable[[], None] | Strand, int]] = []
        self._number = 0
        self._end = 0.0
        self._hub = getcurrent()
        self._active: Process | None = None
        self.running: Strand | None = None

    # --- events ---

    def call_at(self, when: float, call: Callable[[], None]) -> None:
        self._number += 1
        heappush(self._due, (when, self._number, call, 0))

    def _resume_at(self, when: float, strand: Strand) -> None:
        self._number += 1
        heappush(self._due, (when, self._number, strand, strand.wait))

    def run(self, until: float) -> None:
        """Run everything that is due before `until`."""
        self._end, due = until, self._due
        while due and due[0][0] <= until:
            when, _, what, wait = heappop(due)
            if when > self.now:
                self.now = when
            self.steps += 1
            if not isinstance(what, Strand):
                what()
            elif what.wait == wait and what.waits and what.process.alive:
                self._resume(what)
        self.now = max(self.now, until)

    # --- strands ---

    def spawn(self, process: Process, target: Callable[[], Any], name: str) -> Strand:
        def live() -> None:
            try:
                target()
            except BaseException as error:  # noqa: BLE001 - the process decides
                process.crashed(strand, error)

        strand = Strand(process, live, name, self._hub)
        self._resume_at(self.now, strand)
        return strand

    def _resume(self, strand: Strand) -> None:
        process = strand.process
        if process.stopped_until > self.now:
            self._resume_at(process.stopped_until, strand)
            return
        if process is not self._active:
            self._active = process
            process.activate()
        strand.waits = False
        self.running = strand
        strand.greenlet.switch()
        self.running = None

    def pause(self, seconds: float | None) -> bool:
        """Let others run for so long, or until this strand is woken. Returns whether it was woken.

        It may be woken for no reason, so callers look whether what they wait for has come.
        """
        strand = self.running
        assert strand is not None, "only a simulated process can wait"
        process, due = strand.process, self._due
        strand.woken = False
        if seconds is not None:
            until = self.now + seconds if seconds > 0 else self.now
            if (
                (not due or until < due[0][0])
                and until <= self._end
                and process.alive
                and process.stopped_until <= self.now
            ):  # it would be the next to run, so only time has to pass
                self.now = until
                if process.signals:
                    process.interrupt(strand)
                return strand.woken
            slept, left = process.host.slept_s, until - self.now
        while True:
            strand.wait += 1
            strand.waits = True
            if seconds is not None:
                self._resume_at(self.now + left, strand)
            self._hub.switch()
            if process.signals:
                woken = strand.woken
                process.interrupt(strand)  # a signal's handler may wait, too
                strand.woken = strand.woken or woken
            if strand.woken:
                return True
            if seconds is not None and (left := until + (process.host.slept_s - slept) - self.now) <= 0:
                return False

    def sleep(self, seconds: float) -> None:
        """Let others run for so long, by the clock of the running process."""
        assert self.running is not None
        host = self.running.process.host
        until, slept = self.now + seconds, host.slept_s
        while (left := until + (host.slept_s - slept) - self.now) > 0:
            self.pause(left)

    def time_left(self, seconds: float) -> Callable[[], float]:
        """Return a function that tells how much of this time the running process has yet to wait."""
        assert self.running is not None
        host = self.running.process.host
        until, slept = self.now + seconds, host.slept_s
        return lambda: until + (host.slept_s - slept) - self.now

    def wake(self, strand: Strand) -> None:
        """End the strand's wait."""
        strand.woken = True
        self._resume_at(self.now, strand)

    def nudge(self, strand: Strand) -> None:
        """Let a waiting strand look at its process's signals. It then goes on waiting."""
        self._resume_at(self.now, strand)


class Lock:
    """Takes the place of `threading.Lock`. A lock that a dead process holds is free."""

    kernel: Kernel | None = None

    def __init__(self) -> None:
        self._held = False
        self._holder: Process | None = None
        self._waiting: deque[Strand] = deque()

    def acquire(self, blocking: bool = True, timeout: float = -1) -> bool:
        kernel = self.kernel
        strand = kernel.running if kernel is not None else None
        if not self._held or (self._holder is not None and not self._holder.alive):
            self._held, self._holder = True, strand and strand.process
            return True
        if not blocking or timeout == 0:
            return False
        if kernel is None or strand is None:
            raise Deadlock("a lock is held outside the simulation")
        self._waiting.append(strand)
        time_left = None if timeout < 0 else kernel.time_left(timeout)
        try:
            while strand in self._waiting:  # `release` takes out the strand that gets the lock
                left = None if time_left is None else time_left()
                if left is not None and left <= 0:
                    self._waiting.remove(strand)
                    return False
                kernel.pause(left)
        except BaseException:
            if strand in self._waiting:
                self._waiting.remove(strand)
            else:
                self.release()
            raise
        return True

    def release(self) -> None:
        if not self._held:
            raise RuntimeError("release unlocked lock")
        while self._waiting:
            strand = self._waiting.popleft()
            if strand.process.alive:
                assert self.kernel is not None
                self._holder = strand.process
                self.kernel.wake(strand)
                return
        self._held, self._holder = False, None

    def locked(self) -> bool:
        return self._held

    def _at_fork_reinit(self) -> None:
        self.__init__()  # type: ignore[misc]

    __enter__ = acquire

    def __exit__(self, *_: object) -> None:
        self.release()


class Event:
    """Takes the place of `threading.Event`, which would need a condition and two locks for each wait."""

    def __init__(self) -> None:
        self._set = False
        self._waiting: list[Strand] = []

    def is_set(self) -> bool:
        return self._set

    def set(self) -> None:
        self._set = True
        for strand in self._waiting:
            assert Lock.kernel is not None
            Lock.kernel.wake(strand)

    def clear(self) -> None:
        self._set = False

    def wait(self, timeout: float | None = None) -> bool:
        kernel = Lock.kernel
        strand = kernel.running if kernel is not None else None
        if self._set or kernel is None or strand is None:
            return self._set
        until = None if timeout is None else kernel.now + timeout
        self._waiting.append(strand)
        try:
            while not self._set and (until is None or kernel.now < until):
                kernel.pause(None if until is None else until - kernel.now)
        finally:
            self._waiting.remove(strand)
        return self._set

    def _at_fork_reinit(self) -> None: ...
