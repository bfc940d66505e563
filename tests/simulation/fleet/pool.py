"""Celery's event loop and prefork pool, with simulated child processes.

The children run Celery's own tracer. What the pool tells of them, and when, follows billiard's AsynPool.
"""

import pickle
import signal
import time
from collections import deque
from collections.abc import Callable
from functools import partial
from typing import Any

from billiard.einfo import ExceptionInfo
from billiard.exceptions import SoftTimeLimitExceeded, TimeLimitExceeded, WorkerLostError
from billiard.pool import ApplyResult
from celery.concurrency.base import BasePool
from kombu.asynchronous.timer import Timer

from jobguard.celery.worker.boot import _MAINTAIN_S
from jobguard.system.exits import _Marking
from tests.simulation.fleet import standard_library
from tests.simulation.fleet.broker import Transport, wait_for_message
from tests.simulation.fleet.processes import SimProcess

_PIPE_S = (0.00005, 0.001)
_EXIT_S = 0.1  # from SIGTERM to SIGKILL


class Hub:
    """The event loop of a worker's main process: timers, messages of the broker, and calls of the pool."""

    def __init__(self, timer: Timer | None = None) -> None:
        self.timer = Timer() if timer is None else timer  # an empty one is false
        self.scheduler = iter(self.timer)
        self.sources: list[Transport] = []
        self.on_tick: set[Any] = set()
        self.on_close: set[Any] = set()
        self.readers: dict[int, Any] = {}
        self.writers: dict[int, Any] = {}
        self.propagate_errors: tuple[type[BaseException], ...] = ()
        self.poller = None
        self._ready: deque[Callable[[], Any]] = deque()
        self._strand: Any = None

    def call_soon(self, callback: Callable[..., Any], *args: Any) -> Callable[..., Any]:
        self._ready.append(partial(callback, *args) if args else callback)
        if self._strand is not None:
            Transport.broker.kernel.wake(self._strand)
        return callback

    def call_later(self, delay: float, callback: Any, *args: Any) -> Any:
        return self.timer.call_after(delay, callback, args)

    def call_at(self, when: float, callback: Any, *args: Any) -> Any:
        return self.timer.call_at(when, callback, args)

    def call_repeatedly(self, delay: float, callback: Any, *args: Any) -> Any:
        return self.timer.call_repeatedly(delay, callback, args)

    def create_loop(self) -> Any:
        kernel = Transport.broker.kernel
        self._strand = kernel.running
        while True:
            while self._ready:
                self._ready.popleft()()
            pause = self._fire_timers()
            if any(source.deliver_one() for source in self.sources):
                yield
                continue
            if not self._ready:
                wait_for_message(Transport.broker, kernel, min(pause, 10.0))
            yield

    def _fire_timers(self) -> float:
        while True:
            delay, entry = next(self.scheduler)
            if entry is None:
                return 1.0 if delay is None else float(delay)
            self.timer.apply_entry(entry)

    def reset(self) -> None:
        self.sources.clear()

    def close(self, *_: Any) -> None:
        self.sources.clear()
        while self._ready:
            self._ready.popleft()()


class Child:
    """A pool process, as its worker's main process knows it."""

    def __init__(self, pool: TaskPool) -> None:
        self.pool = pool
        self.job: Job | None = None
        self.terminated = False  # by a revoke
        self.told: deque[Callable[[], Any]] = deque()  # messages in its pipe, as calls for the event loop
        worker = pool.worker
        self.process = worker.system.start(
            worker.host, f"{worker.name}/{len(pool.started)}", self._live, parent=worker
        )

    def _live(self) -> None:
        signal.signal(signal.SIGUSR1, _soft_timeout)
        signal.signal(signal.SIGTERM, _Marking(_exit))
        self.pool.app.set_current()
        try:
            while not self.process.is_retiring:
                self._run_next_job()
        except SoftTimeLimitExceeded:  # it came right before the task began, or when it had just ended
            raise SystemExit(1) from None

    def _run_next_job(self) -> None:
        """Run a job, as billiard's worker process does."""
        pool = self.pool
        while self.job is None or self.job.begun:
            self.process.system.kernel.pause(None)
        job = self.job
        job.begun = True
        pool.tell(self, partial(job.result._ack, None, time.monotonic(), self.process.pid, None))
        function, args = pickle.loads(job.message)
        try:
            outcome = True, function(*args)
        except Exception:  # noqa: BLE001 - as in billiard
            outcome = False, ExceptionInfo()
        pool.tell(self, partial(pool.on_result, self, job, outcome))

    def read_one(self) -> None:
        if self.told:
            self.told.popleft()()


def exit_before_next_task() -> None:
    standard_library.system.running.is_retiring = True


def _soft_timeout(_signum: int, _frame: object) -> None:
    raise SoftTimeLimitExceeded


def _exit(signum: int, _frame: object) -> None:
    """End a pool process, but let its `finally` blocks run, as billiard does."""
    raise SystemExit(-(256 - signum))


class Job:
    def __init__(self, result: ApplyResult, message: bytes) -> None:
        self.result = result
        self.message = message
        self.begun = False


class TaskPool(BasePool):  # type: ignore[misc]
    uses_semaphore = True
    maintain_pool = None  # so jobguard sets no timer for it, see `_start_child`

    def on_start(self) -> None:
        running = standard_library.system and standard_library.system.running
        assert running is not None
        self.worker: SimProcess = running
        self.hub: Hub | None = None
        self.cache: dict[int, ApplyResult] = {}
        self.children: list[Child] = []
        self.started: list[Child] = []
        self.waiting: deque[Job] = deque()
        self._timers: dict[int, Any] = {}
        for _ in range(self.limit):
            self._start_child()

    def _start_child(self) -> None:
        child = Child(self)
        self.children.append(child)
        self.started.append(child)
        kernel = self.worker.system.kernel

        def look_soon() -> None:
            when = kernel.now + kernel.random.uniform(0, _MAINTAIN_S)  # jobguard lets the pool look so often
            kernel.call_at(when, lambda: self._tell_now(self._replace_dead))

        child.process.on_exit.append(look_soon)

    def register_with_event_loop(self, loop: Hub) -> None:
        self.hub = loop
        if not all(child.process.alive for child in self.children):  # while it waited for the broker
            loop.call_soon(self._replace_dead)

    def tell(self, child: Child, call: Callable[[], Any]) -> None:
        """Let the event loop make this call, when it has read the child's message."""
        kernel = self.worker.system.kernel
        child.told.append(call)
        kernel.call_at(kernel.now + kernel.random.uniform(*_PIPE_S), lambda: self._tell_now(child.read_one))

    def _tell_now(self, call: Callable[[], Any]) -> None:
        if self.worker.alive and self.hub is not None:
            self.hub.call_soon(call)

    # --- jobs ---

    def on_apply(
        self,
        target: Any,
        args: Any,
        kwargs: Any,
        callback: Any = None,
        accept_callback: Any = None,
        timeout_callback: Any = None,
        error_callback: Any = None,
        soft_timeout: float | None = None,
        timeout: float | None = None,
        correlation_id: str | None = None,
        **_: Any,
    ) -> ApplyResult:
        result = ApplyResult(
            self.cache,
            callback,
            accept_callback=accept_callback,
            timeout_callback=timeout_callback,
            error_callback=error_callback,
            soft_timeout=soft_timeout,
            timeout=timeout,
            on_timeout_set=self._set_timers,
            on_timeout_cancel=self._cancel_timer,
            correlation_id=correlation_id,
        )
        self.waiting.append(Job(result, pickle.dumps((target, tuple(args)))))
        self._assign()
        return result

    def _assign(self) -> None:
        for child in self.children:
            if self.waiting and child.job is None and child.process.alive:
                child.job = self.waiting.popleft()
                child.process.system.kernel.wake(child.process.main)

    def on_result(self, child: Child, job: Job, outcome: tuple[bool, Any]) -> None:
        child.job = None
        if not job.result.ready():
            job.result._set(None, outcome)
            self._release()
        self._assign()

    def _release(self) -> None:
        self.options["semaphore"].release()

    # --- time limits ---

    def _set_timers(self, result: ApplyResult, soft: float | None, hard: float | None) -> None:
        assert self.hub is not None
        if soft:
            self._timers[result._job] = self.hub.call_later(soft, self._on_soft_timeout, result, soft, hard)
        elif hard:
            self._timers[result._job] = self.hub.call_later(hard, self._on_hard_timeout, result)

    def _cancel_timer(self, result: ApplyResult) -> None:
        timer = self._timers.pop(result._job, None)
        if timer is not None:
            timer.cancel()

    def _on_soft_timeout(self, result: ApplyResult, soft: float, hard: float | None) -> None:
        if hard:
            assert self.hub is not None
            self._timers[result._job] = self.hub.call_later(hard - soft, self._on_hard_timeout, result)
        if not result.ready():
            result.handle_timeout(soft=True)
            self._signal(result._worker_pid, signal.SIGUSR1)

    def _on_hard_timeout(self, result: ApplyResult) -> None:
        if result.ready():
            return
        try:
            raise TimeLimitExceeded(result._timeout)
        except TimeLimitExceeded:
            result._set(None, (False, ExceptionInfo()))
        self._release()
        result.handle_timeout(soft=False)
        pid, kernel = result._worker_pid, self.worker.system.kernel
        self._signal(pid, signal.SIGTERM)
        kernel.call_at(kernel.now + _EXIT_S, lambda: self._signal(pid, signal.SIGKILL))

    def _signal(self, pid: int | None, number: int) -> None:
        for child in self.children:
            if child.process.pid == pid:
                child.process.signal(number)

    def terminate_job(self, pid: int, signal: int | None = None) -> None:
        for child in self.children:
            if child.process.pid == pid:
                child.terminated = True
        self._signal(pid, signal or 15)

    # --- dead children ---

    def _replace_dead(self) -> None:
        """Replace dead children, and report the jobs they had at once, each as Celery's AsynPool does."""
        for child in [each for each in self.children if not each.process.alive]:
            child.process.reaped = True
            self.children.remove(child)
            while child.told:
                child.read_one()
            status, job = child.process.exit_status or 0, child.job
            if job is not None and not job.result.ready():
                if not job.begun:
                    self.waiting.appendleft(job)
                elif child.terminated:
                    job.result._set_terminated(status)
                    self._release()
                else:
                    self._mark_lost(job.result, status)
            if self.active:
                self._start_child()
        self._assign()

    def _mark_lost(self, result: ApplyResult, status: int) -> None:
        if result.ready():
            return
        try:
            raise WorkerLostError(f"Worker exited prematurely: {status} Job: {result._job}.")
        except WorkerLostError:
            result._set(None, (False, ExceptionInfo()))
        self._release()

    # --- its end ---

    def on_stop(self) -> None:
        """Let all jobs end, as in a warm shutdown. Those of dead children are still reported as lost."""
        assert self.hub is not None
        self._state = self.CLOSE  # so dead children are not replaced
        loop = self.hub.create_loop()
        while any(child.job is not None for child in self.children):
            self.hub.sources.clear()
            next(loop)
        self._end_children(signal.SIGTERM)

    def on_terminate(self) -> None:
        self._end_children(signal.SIGTERM)

    def _end_children(self, number: int) -> None:
        for child in self.children:
            child.process.signal(number)
        time.sleep(_EXIT_S)
        for child in self.children:
            child.process.signal(signal.SIGKILL)
            child.process.reaped = True
