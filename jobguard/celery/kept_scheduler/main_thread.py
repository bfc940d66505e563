"""Run a project's own scheduler in beat's main thread, while jobguard's planner runs in another thread.

    main thread      the scheduler's tick, its tables, its own way to send     may wait for a database
    planner          the election, what is due, reruns                         never waits for long

The scheduler stays the object that Celery and the project's signal receivers know. All its code runs in the
thread that created it, with the connections and contexts that it has there.

Invariant: the scheduler's own `tick` finds an empty heap, so it sends nothing.
"""

import contextvars
import time
from collections.abc import Callable
from concurrent.futures import Future
from contextlib import suppress
from dataclasses import dataclass
from datetime import datetime
from queue import Empty, SimpleQueue
from threading import Condition, Thread
from typing import Any, TypeVar

import celery.beat
from celery.utils.log import get_logger

from jobguard.celery.beat.scheduler import Scheduler
from jobguard.celery.kept_scheduler.any_scheduler import AnyScheduler, Reading, overrides

logger = get_logger("jobguard.beat")

T = TypeVar("T")

_ROUND_S = 1.0
_TICK_S = 5.0
_READING_SHARE = 0.015
"""Of a core. Readings that no change has asked for are spaced so that they take no more."""
_READING_PAUSE_MAX_S = 30.0
_NOTING_S = 0.25  # at a time, because thousands of runs may wait to be counted
_OUTAGE_S = 10.0
"""A scheduler is reported as unreadable after so long. A single broken connection is no news."""


@dataclass(frozen=True, slots=True)
class Snapshot:
    """A reading, and the term of leadership in which it began. Term 0 is the start of the process."""

    reading: Reading
    term: int


class MainThread:
    """Takes the place of a scheduler's `tick`. The planner calls the methods under "for the planner"."""

    def __init__(self, source: AnyScheduler) -> None:
        self.source = source
        self.snapshot = Snapshot(Reading(), 0)
        self._scheduler = scheduler = source.scheduler
        self._own_tick = scheduler.tick if overrides(type(scheduler), celery.beat.Scheduler, "tick") else None
        self._calls: SimpleQueue[Callable[[], None]] = SimpleQueue()
        self._new_snapshot = Condition()
        self._term, self._leads = 0, False
        self._unnoted: dict[str, list[datetime]] = {}
        self._note_at = self._round_at = self._tick_at = self._read_at = 0.0
        self._read_well_at = time.monotonic()
        self._sync_at = time.monotonic() + scheduler.sync_every
        self._errors: dict[str, str] = {}  # by activity, while it fails
        self._planner: Thread | None = None
        self._closed = False

    def take_charge(self, planner: Scheduler) -> None:
        """From now on `planner` decides what is due. It starts with beat's first tick."""
        scheduler, own_close = self._scheduler, self._scheduler.close

        def close() -> None:
            self._closed = True
            planner.close()
            own_close()

        def tick(*_: Any, **__: Any) -> float:
            if self._planner is None:  # only now, because receivers of beat_init may add entries
                self._try("read", self._read)
                context = contextvars.copy_context()  # tasks may need Flask's context to be sent
                self._planner = Thread(
                    target=context.run, args=(self._plan, planner), name="jobguard-planner", daemon=True
                )
                planner.finish_ticks_at_sigterm()
                self._planner.start()
            if self._closed:
                raise SystemExit  # the one from beat's signal handler was swallowed
            if not self._planner.is_alive():
                raise RuntimeError("jobguard's planner has ended")
            self._serve_planner()
            return 0.0

        scheduler.tick, scheduler.close = tick, close
        scheduler.populate_heap = lambda *_, **__: None

    def _plan(self, planner: Scheduler) -> None:
        self.source.app.set_current()
        while not self._closed:
            time.sleep(planner.tick())
            self.source.close_old_connections()  # a task's `apply_async` may have opened one here

    # --- for the planner ---

    def begin_term(self, timeout_s: float) -> int:
        """Ask for a complete reading, and wait a moment for it. Return the number that it will have."""
        self._term, self._leads = self._term + 1, True
        self._read_well_at = time.monotonic()
        self._calls.put(self._read_from_scratch)
        with self._new_snapshot:
            self._new_snapshot.wait_for(lambda: self.snapshot.term == self._term, timeout_s)
        return self._term

    def end_term(self) -> None:
        self._leads = False

    def why_unreadable(self) -> str:
        """Return why the schedule cannot be read at present; empty if it can."""
        if time.monotonic() - self._read_well_at < _OUTAGE_S:
            return ""
        return next(iter(list(self._errors.values())), "it does not answer")

    def note_run(self, name: str, planned: datetime) -> None:
        self._calls.put(lambda: self._unnoted.setdefault(name, []).append(planned))

    def call(self, function: Callable[[], T]) -> Future[T]:
        """Have the main thread call `function`, unless the future is cancelled before."""
        future: Future[T] = Future()

        def run() -> None:
            if future.set_running_or_notify_cancel():
                try:
                    future.set_result(function())
                except Exception as error:  # noqa: BLE001 - the planner gets it
                    future.set_exception(error)
                self.source.recover()

        self._calls.put(run)
        return future

    # --- in the main thread ---

    def _serve_planner(self) -> None:
        due = min(self._round_at, self._note_at) if self._unnoted else self._round_at
        with suppress(Empty):
            self._calls.get(timeout=max(due - time.monotonic(), 0.0))()
            for _ in range(self._calls.qsize()):
                self._calls.get_nowait()()
        if self._unnoted and time.monotonic() >= self._note_at and not self._try("update", self._note_runs):
            self._note_at = time.monotonic() + _ROUND_S
        if time.monotonic() >= self._round_at:
            self._round()
            self._round_at = time.monotonic() + _ROUND_S

    def _round(self) -> None:
        now = time.monotonic()
        # The scheduler's own tick may load entries, or touch the file of a liveness probe.
        if self._own_tick is not None and now >= self._tick_at:
            self._tick_at = now + _TICK_S
            self._try("run", self._own_tick)
        if now >= self._sync_at and self._try("sync", self._scheduler.sync):  # it may load entries, too
            self._sync_at = now + self._scheduler.sync_every
        # After a `tick` or a `sync` that failed half-way, `schedule` may lack entries.
        if self._leads and (self.source.reads_table or not self._errors.keys() & {"run", "sync"}):
            self._try("read", self._read_if_due)

    def _read_from_scratch(self) -> None:
        self.source.forget()
        self._read_at = self._round_at = 0.0

    def _read_if_due(self) -> None:
        if time.monotonic() >= self._read_at or self.source.has_changed():
            self._read()
        self._read_well_at = time.monotonic()

    def _read(self) -> None:
        term, began = self._term, time.thread_time()
        reading = self.source.read()
        pause = min((time.thread_time() - began) / _READING_SHARE, _READING_PAUSE_MAX_S)
        if term != self.snapshot.term or _differs(reading, self.snapshot.reading):
            pause = 0.0  # building the jobs took most of the time
            with self._new_snapshot:
                self.snapshot = Snapshot(reading, term)
                self._new_snapshot.notify_all()
        self._read_at = time.monotonic() + pause

    def _note_runs(self) -> None:
        until = time.monotonic() + _NOTING_S
        while self._unnoted and time.monotonic() < until:
            name = next(iter(self._unnoted))
            self._unnoted[name] = self._unnoted.pop(name)  # to the end, so that a bad row holds up no other
            self.source.note_runs(name, self._unnoted[name])
            del self._unnoted[name]
        if not self.source.reads_table:
            self._sync_at = self._read_at = self._round_at = 0.0  # an entry may have used up its runs

    def _try(self, activity: str, function: Callable[[], object]) -> bool:
        """Call code of the scheduler, and return whether it succeeded. A lasting error is logged once."""
        try:
            function()
        except Exception as error:
            if activity not in self._errors:
                logger.exception("jobguard: cannot %s %s; trying again", activity, self.source.name)
            self._errors[activity] = f"{type(error).__name__}: {error}".strip().partition("\n")[0]
            self.source.recover()
            return False
        if self._errors.pop(activity, None):
            logger.info("jobguard: can %s %s again", activity, self.source.name)
        return True


def _differs(new: Reading, old: Reading) -> bool:
    if (new.unsent, new.disabled, len(new.jobs)) != (old.unsent, old.disabled, len(old.jobs)):
        return True
    return any(job is not old.jobs.get(name) for name, job in new.jobs.items())
