"""Run a project's own scheduler in beat's main thread, while jobguard's loop runs in another thread.

    main thread      the scheduler's tick, its tables, its own way to send     may wait for a database
    loop             the election, what is due, reruns                         never waits for long

The scheduler stays the object that Celery and the project's signal receivers know. All its code runs in the
thread that created it, with the connections and contexts that it has there.

Invariant: the scheduler's own `tick` finds an empty heap, so it sends nothing.
"""

import contextvars
import itertools
import time
from collections.abc import Callable
from concurrent.futures import Future, wait
from contextlib import suppress
from dataclasses import dataclass, replace
from functools import partial
from queue import Empty, SimpleQueue
from threading import Thread
from typing import Any

import celery.beat
from celery.utils.log import get_logger

from jobguard.celery.beat.role import FAULT_AFTER_S, LastingError
from jobguard.celery.beat.schedule.entries import Reading
from jobguard.celery.beat.schedule.schedule_thread import settle
from jobguard.celery.beat.scheduler import Scheduler
from jobguard.celery.kept_scheduler.any_scheduler import AnyScheduler, overrides
from jobguard.celery.kept_scheduler.run_counter import RunCounter
from jobguard.celery.scheduler_tables import close_django_connections
from jobguard.inputs.masking import error_text

logger = get_logger("jobguard.beat")


_ROUND_S = 1.0
_TICK_S = 5.0
_READING_SHARE = 0.015
"""Readings that no change has asked for are spaced so that they take at most this share of a core."""
_READING_PAUSE_MAX_S = 30.0
# Runs are counted for only this long at a time, because thousands may be waiting.
_COUNTING_S = 0.25
# The last counting is limited, because Docker kills a process ten seconds after SIGTERM.
_LAST_COUNTING_S = 5.0


@dataclass(frozen=True, slots=True)
class Vitals:
    """How the main thread's last round went. Its times are by the monotonic clock.

    `well_at` is when the thread last read the schedule, or had no need to.
    """

    at: float
    well_at: float
    error: str = ""

    def setback(self) -> LastingError:
        return LastingError(self.error, self.at - self.well_at)

    def silent_s(self) -> float:
        return time.monotonic() - self.at


class MainThread:
    """Takes the place of a scheduler's `tick`. It publishes `reading` and `vitals`, which are frozen."""

    def __init__(self, source: AnyScheduler) -> None:
        self.source = source
        self.reading = Reading()
        self.vitals = Vitals(time.monotonic(), time.monotonic())
        self._scheduler = scheduler = source.scheduler
        self._own_tick = scheduler.tick if overrides(type(scheduler), celery.beat.Scheduler, "tick") else None
        self._calls: SimpleQueue[Callable[[], None]] = SimpleQueue()
        # This numbers the loop's terms of leadership.
        self._terms = itertools.count(1)
        self._term = 0
        self._leads = False
        self.counter = RunCounter(source, partial(self._calls.put, self._count_soon))
        self._count_at = self._round_at = self._tick_at = self._read_at = 0.0
        self._sync_at = time.monotonic() + scheduler.sync_every
        # This has the error of each activity that is failing.
        self._errors: dict[str, str] = {}
        self._planner: Thread | None = None
        self._closed = False

    def take_charge(self, planner: Scheduler) -> None:
        """From now on `planner` decides what is due. It starts with beat's first tick."""
        scheduler = self._scheduler
        own_close = self._scheduler.close

        def close() -> None:
            was_closed = self._closed
            self._closed = True
            planner.close()
            # Count only at the second call. The first is in beat's signal handler, which may have interrupted
            # a query.
            if was_closed:
                self._try("update", partial(self.counter.count_all, _LAST_COUNTING_S))
            own_close()

        def tick(*_: Any, **__: Any) -> float:
            # Start only at the first tick, because receivers of `beat_init` may add entries.
            if self._planner is None:
                self._try("read", self._read)
                self._note_vitals(is_well=True)
                # Sending a task may need Flask's context, so the thread gets a copy of ours.
                context = contextvars.copy_context()
                self._planner = Thread(
                    target=context.run, args=(self._plan, planner), name="jobguard-planner", daemon=True
                )
                planner.finish_ticks_at_sigterm()
                self._planner.start()
            if self._closed:
                # Beat's signal handler has raised SystemExit, but some code has swallowed it.
                raise SystemExit
            if not self._planner.is_alive():
                raise RuntimeError("jobguard's planner has ended")
            self._serve_loop()
            return 0.0

        scheduler.tick = tick
        scheduler.close = close
        scheduler.populate_heap = lambda *_, **__: None

    def _plan(self, planner: Scheduler) -> None:
        self.source.app.set_current()
        planner.waits_in_tick = True
        while not self._closed:
            time.sleep(planner.tick())
            # A task's own `apply_async` may have opened a connection.
            close_django_connections(keep_young=True)

    # --- for the loop: each method only queues a call ---

    def begin_term(self, timeout_s: float) -> int:
        """Ask for a complete reading, and wait a moment for it. Return the `term` that it will have."""
        term = next(self._terms)
        wait([self.call(partial(self._begin_term, term))], timeout_s)
        return term

    def end_term(self) -> None:
        self._calls.put(self._end_term)

    def can_read(self) -> bool:
        """Ask for a reading, and wait to see whether it succeeds."""
        if self.vitals.silent_s() >= FAULT_AFTER_S:
            return False
        test = self.call(partial(self._look, must_read=True))
        return bool(wait([test], FAULT_AFTER_S).done) and test.result()

    def call[T](self, function: Callable[[], T]) -> Future[T]:
        """Have the main thread call `function`, unless the future is cancelled before."""
        future: Future[T] = Future()
        self._calls.put(partial(settle, future, function))
        return future

    # --- in the main thread ---

    def _serve_loop(self) -> None:
        due = min(self._round_at, self._count_at)
        with suppress(Empty):
            self._calls.get(timeout=max(due - time.monotonic(), 0.0))()
            for _ in range(self._calls.qsize()):
                self._calls.get_nowait()()
        if time.monotonic() >= self._count_at:
            self._count_at = time.monotonic() + _ROUND_S
            self._try("update", self._count_runs)
        if time.monotonic() >= self._round_at:
            self._round()
            # django-celery-beat does the same between its looks at the table.
            close_django_connections(keep_young=True)
            self._round_at = time.monotonic() + _ROUND_S

    def _round(self) -> None:
        now = time.monotonic()
        # The scheduler's own tick may load entries, or touch the file of a liveness probe.
        if self._own_tick is not None and now >= self._tick_at:
            self._tick_at = now + _TICK_S
            self._try("run", self._own_tick)
        # The scheduler's `sync` may load entries, too.
        if now >= self._sync_at and self._try("sync", self._scheduler.sync):
            self._sync_at = now + self._scheduler.sync_every
        # After a failed reading even a standby reads again, so that it finds out when its fault is over.
        self._look(must_read="read" in self._errors)

    def _begin_term(self, term: int) -> None:
        self._term = term
        self._leads = True
        self.source.forget()
        self._read_at = 0.0
        self._round()

    def _end_term(self) -> None:
        self._leads = False

    def _look(self, *, must_read: bool) -> bool:
        """Read the schedule if that is due, and publish how it went. Return whether all is well."""
        # After a `tick` or a `sync` that failed half-way, `schedule` may lack entries.
        is_well = self.source.reads_table or not self._errors.keys() & {"run", "sync"}
        if is_well and (self._leads or must_read):
            is_well = self._try("read", self._read if must_read else self._read_if_due)
        self._note_vitals(is_well=is_well)
        return is_well

    def note_progress(self) -> None:
        """Note that a call of the scheduler does not hang, although it takes long, as for many tenants."""
        before = self.vitals
        now = time.monotonic()
        self.vitals = replace(before, at=now, well_at=before.well_at if before.error else now)

    def _note_vitals(self, *, is_well: bool) -> None:
        now = time.monotonic()
        error = next(iter(self._errors.values()), "")
        self.vitals = Vitals(now, now) if is_well else Vitals(now, self.vitals.well_at, error)

    def _read_if_due(self) -> None:
        if time.monotonic() >= self._read_at or self.source.has_changed():
            self._read()

    def _read(self) -> None:
        began = time.thread_time()
        reading = replace(self.source.read(), term=self._term)
        pause = min((time.thread_time() - began) / _READING_SHARE, _READING_PAUSE_MAX_S)
        if _differs(reading, self.reading):
            # Building the changed jobs took most of the time, so this reading does not earn a pause.
            self.reading = reading
            pause = 0.0
        self._read_at = time.monotonic() + pause

    def _count_soon(self) -> None:
        if "update" not in self._errors:
            self._count_at = 0.0

    def _count_runs(self) -> None:
        if self.counter.count_due(_COUNTING_S):
            # More runs may be waiting, so count again at once.
            self._count_at = 0.0
            if not self.source.reads_table:
                # An entry may have used up its number of runs, so read the schedule again.
                self._sync_at = self._read_at = self._round_at = 0.0

    def _try(self, activity: str, function: Callable[[], object]) -> bool:
        """Call code of the scheduler, and return whether it succeeded. A lasting error is logged once."""
        try:
            function()
        except Exception as error:
            if activity not in self._errors:
                logger.exception("jobguard: cannot %s %s; trying again", activity, self.source.name)
            self._errors[activity] = error_text(error).strip().partition("\n")[0]
            close_django_connections(keep_young=True)
            return False
        if self._errors.pop(activity, None):
            logger.info("jobguard: can %s %s again", activity, self.source.name)
        return True


def _differs(new: Reading, old: Reading) -> bool:
    if replace(new, jobs={}) != replace(old, jobs={}) or len(new.jobs) != len(old.jobs):
        return True
    return any(job is not old.jobs.get(name) for name, job in new.jobs.items())
