"""The executor: each due job gets a thread, which runs it, or stands by, or reports why it did not run.

A process that stands by holds none of the `max_workers` places, so it delays no other job.

Invariant: each run time ends with one of APScheduler's events, unless another process has that run.
"""

import asyncio
import atexit
import inspect
import os
import threading
import time
import traceback
from collections.abc import Callable
from contextlib import nullcontext, suppress
from dataclasses import dataclass
from datetime import UTC, datetime, timedelta
from functools import partial
from typing import Any

from apscheduler import events
from apscheduler.executors.base import BaseExecutor

from jobguard.apscheduler.in_loop import Interrupted, run_in_loop
from jobguard.apscheduler.known_jobs import KnownJobs
from jobguard.apscheduler.names import Work
from jobguard.apscheduler.start import Start
from jobguard.apscheduler.triggers import Timetable
from jobguard.blocks import check_arguments
from jobguard.client import Client, shared
from jobguard.errors import ConfigurationError, JobguardError, OutcomeUnknown, Unavailable
from jobguard.history.one_offs import REMEMBERED, forget_ended_jobs
from jobguard.once import Ended, Turn
from jobguard.runs.masking import error_text
from jobguard.settings import Settings

_PAUSE_S = 0.5  # after the store has not answered
_FORGET_EVERY_S = 3600.0


@dataclass(frozen=True, slots=True)
class _Due:
    """A job as it was when it became due, because the program may change it at any time."""

    id: str
    jobstore: str
    call: Callable[[], Any]
    grace: timedelta | None
    starts: list[tuple[datetime, Start]]  # with the time at which the trigger fired


class OnceExecutor(BaseExecutor):  # type: ignore[misc]
    """Runs each planned time of a job in one of all the processes that schedule it.

    Functions run in threads, at most `max_workers` at a time. Coroutines run in the loop of an
    AsyncIOScheduler. If a process dies, another one takes over its runs after `ttl` seconds. `client` and
    `ttl` come from jobguard's settings by default.
    """

    def __init__(self, client: Client | None = None, max_workers: int = 10, ttl: float | None = None) -> None:
        super().__init__()
        self._client = client or shared()
        self._ttl = Settings.current().session_ttl if ttl is None else float(ttl)
        check_arguments("executor", "jobguard", self._ttl)
        if int(max_workers) < 1:
            raise ConfigurationError(f"max_workers must be 1 or more, not {max_workers!r}")
        self._workers = threading.Semaphore(int(max_workers))
        self._threads: dict[threading.Thread, _Due] = {}
        self._stopping = threading.Event()
        self._forget_at = 0.0

    def start(self, scheduler: Any, alias: str) -> None:
        super().start(scheduler, alias)
        self._loop: asyncio.AbstractEventLoop | None = getattr(scheduler, "_eventloop", None)
        self._pid = os.getpid()
        self._stopping.clear()
        self._jobs = KnownJobs(scheduler, alias)
        atexit.register(self._wait_at_exit)

    def shutdown(self, wait: bool = True) -> None:
        """Stop standing by. Coroutines are cancelled, and left to a process that stands by."""
        self._jobs.close()
        self._stop()
        if wait and self._loop is None:  # the loop must keep running, for its coroutines to end
            self._wait_at_exit()
            atexit.unregister(self._wait_at_exit)

    def _stop(self) -> list[threading.Thread]:
        with self._lock:
            self._stopping.set()
            threads = dict(self._threads)
        for due in threads.values():
            for _, start in due.starts:
                start.stop_waiting()
        return list(threads)

    def _wait_at_exit(self) -> None:
        """Let running jobs end, as a thread pool does. The threads are daemons, because some stand by."""
        if self._pid == os.getpid():
            for thread in self._stop():
                if thread is not threading.current_thread():
                    thread.join()

    def submit_job(self, job: Any, run_times: list[datetime]) -> None:
        """Leave `max_instances` to the store, which sees all processes and records what it skips."""
        with self._lock:
            if not self._stopping.is_set():
                self._do_submit_job(job, run_times)
                return
        # The scheduler's thread keeps running while the process waits for its last jobs.
        self._logger.warning('Job "%s" did not run here, because this process is ending', job)
        for fired in run_times:
            self._tell(events.JobExecutionEvent(events.EVENT_JOB_MISSED, job.id, job._jobstore_alias, fired))

    def _do_submit_job(self, job: Any, run_times: list[datetime]) -> None:
        known, timetable = self._jobs.get(job), Timetable(job.trigger, run_times[0])
        instances = sum(due.id == job.id for due in self._threads.values())
        queues = job.max_instances > 1 and instances < job.max_instances
        start = partial(Start, self._client, known.name, Work(job), timetable, queues=queues, ttl=self._ttl)
        starts = []
        for fired in run_times:
            planned, at_start_up = known.run_of(fired, timetable, catches_up=fired != job.next_run_time)
            starts.append((fired, start(planned, at_start_up=at_start_up)))
        grace = None if job.misfire_grace_time is None else timedelta(seconds=job.misfire_grace_time)
        due = _Due(job.id, job._jobstore_alias, partial(job.func, *job.args, **job.kwargs), grace, starts)
        thread = threading.Thread(target=self._run_all, args=[due], name=f"jobguard-{job.id}", daemon=True)
        thread.start()
        self._threads[thread] = due

    # --- in the thread of a job that is due ---

    def _run_all(self, due: _Due) -> None:
        try:
            for fired, start in due.starts:
                self._run(due, fired, start)
            if start.following is None:
                self._forget_ended_jobs()
        finally:
            with self._lock:
                del self._threads[threading.current_thread()]

    def _run(self, due: _Due, fired: datetime, start: Start) -> None:
        event = partial(events.JobExecutionEvent, job_id=due.id, jobstore=due.jobstore)
        job, outcome = f'Job "{start.name}" (scheduled at {fired})', "did not run here"
        try:
            found = self._take(due, fired, start)
            if isinstance(found, Turn):
                outcome = "failed"
                self._logger.info("%s runs here", job)
                result = self._work(due, found)
                self._logger.info("%s executed successfully", job)
                self._tell(event(events.EVENT_JOB_EXECUTED, scheduled_run_time=fired, retval=result))
            elif not found.undone:
                self._logger.info("%s is left to another process: %s", job, found.why)
            else:
                self._logger.warning("%s did not run: %s", job, found.why)
                if found.done and found.done.blocked_by:
                    code = events.EVENT_JOB_MAX_INSTANCES
                    self._tell(events.JobSubmissionEvent(code, due.id, due.jobstore, [fired]))
                else:
                    self._tell(event(events.EVENT_JOB_MISSED, scheduled_run_time=fired))
        except BaseException as error:
            self._logger.exception("%s %s: %s", job, outcome, error)
            calls = "".join(traceback.format_tb(error.__traceback__))
            self._tell(
                event(events.EVENT_JOB_ERROR, scheduled_run_time=fired, exception=error, traceback=calls)
            )

    def _take(self, due: _Due, fired: datetime, start: Start) -> Turn | Ended:
        """Take the run unless it is too late. An unreachable store is asked again until it is too late."""
        late = datetime.now(UTC) - fired
        # The store may have forgotten an older last run, which would then run twice.
        limits = [due.grace, None if start.following else REMEMBERED]
        grace = min(filter(None, limits), default=timedelta.max)
        if late > grace:
            return Ended(f"this process missed it by {late}", undone=not start.has_begun_elsewhere())
        while True:
            try:
                return start.take()
            except (Unavailable, OutcomeUnknown):
                stopping, now = self._stopping.wait(_PAUSE_S), datetime.now(UTC)
                is_late = now - fired > grace and not start.stood_by
                if stopping or is_late or (start.following and now >= start.following):
                    raise

    def _work(self, due: _Due, turn: Turn) -> Any:
        """Call the job, and write its verdict."""
        try:
            with turn.as_current():
                with nullcontext() if inspect.iscoroutinefunction(due.call) else self._workers:
                    if not turn.is_valid():
                        raise Interrupted("its lease ended while it waited for a thread")
                    result = due.call()
                if inspect.isgenerator(result) or inspect.isasyncgen(result):
                    raise TypeError("the job is a generator, so calling it does not run its body")
                if inspect.iscoroutine(result):
                    result = run_in_loop(result, self._loop, self._stopping)
        except Interrupted:
            turn.lose()
            raise
        except BaseException as error:
            turn.finish(error=error_text(error))
            raise
        turn.finish()
        return result

    def _tell(self, event: Any) -> None:
        """Call the listeners where APScheduler's own executors do: in the loop, if there is one."""
        if self._loop and self._loop.is_running():
            with suppress(RuntimeError):  # it has just been closed
                self._loop.call_soon_threadsafe(self._scheduler._dispatch_event, event)
                return
        self._scheduler._dispatch_event(event)

    def _forget_ended_jobs(self) -> None:
        if time.monotonic() >= self._forget_at and not self._stopping.is_set():
            self._forget_at = time.monotonic() + _FORGET_EVERY_S
            try:
                forget_ended_jobs(self._client, datetime.now(UTC))
            except JobguardError as error:
                self._logger.info("Finished jobs will be deleted from the store later: %s", error)
