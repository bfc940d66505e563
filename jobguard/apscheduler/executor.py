"""Run APScheduler's jobs so that each planned time runs in only one of all processes.

Say that four processes submit the digest at 02:00. In each, the executor starts a thread that tries to take
the run. One thread gets it, and has the function called in a lasting thread. The other three stand by until
the run has ended. Because each due job has a thread of its own, a standby delays no other job.

One more thread looks at the store between the planned times: see attendance.py.

Invariant: each run time ends with one of APScheduler's events, unless another process has that run.
"""

import asyncio
import atexit
import inspect
import logging
import os
import sys
import threading
import time
import traceback
from collections.abc import Coroutine
from contextlib import ExitStack, suppress
from datetime import UTC, datetime, timedelta
from functools import partial
from itertools import chain
from typing import Any

from apscheduler import events
from apscheduler.executors.base import BaseExecutor
from apscheduler.util import asbool

from jobguard.apscheduler.attendance import Attendance
from jobguard.apscheduler.due_run import DueRun
from jobguard.apscheduler.known_jobs import KnownJob, KnownJobs
from jobguard.apscheduler.lasting_threads import POOL_THREAD, LastingThreads
from jobguard.apscheduler.own_delay import OwnDelay
from jobguard.body.current import HandedOver
from jobguard.client import Client, shared
from jobguard.errors import ConfigurationError, JobguardError, OutcomeUnknown, Unavailable
from jobguard.history.one_offs import forget_ended_jobs
from jobguard.hosts.python_body import Body, is_clean_exit
from jobguard.hosts.start import Ended, Turn
from jobguard.locking.blocks import check_arguments
from jobguard.settings import Settings

log = logging.getLogger("jobguard.apscheduler")
_FORGET_EVERY_S = 3600.0
_ATTEND_S = 5.0
_COROUTINE_POLL_S = 0.05
# A shutdown waits this long for the store, to record that it is orderly.
_NOTE_SHUTDOWN_S = 2.0


class Interrupted(JobguardError):
    """This process has given up a run, for example at shutdown. A standby process runs it again."""


_started_executors: set[OnceExecutor] = set()


@atexit.register
def _wait_for_jobs() -> None:
    for executor in list(_started_executors):
        executor._wait_at_exit()


# Exit handlers run in reverse order. So register ours again when the main thread ends, and jobs finish before
# other handlers clean up. Waiting for the jobs right then would stop a scheduler that outlives that thread.
with suppress(RuntimeError):
    threading._register_atexit(atexit.register, _wait_for_jobs)  # type: ignore[attr-defined]


class OnceExecutor(BaseExecutor):  # type: ignore[misc]
    """Runs each planned time of a job in one of all the processes that schedule it.

    Functions run in threads, at most `max_workers` at a time. Coroutines run in the loop of an
    AsyncIOScheduler. If a process dies, another one takes over its runs after `ttl` seconds. `client` and
    `ttl` come from jobguard's settings by default. Without `stand_by`, only runs with a checkpoint are
    taken over.
    """

    def __init__(
        self,
        client: Client | None = None,
        max_workers: int = 10,
        ttl: float | None = None,
        stand_by: bool = True,
    ) -> None:
        super().__init__()
        self._stands_by = asbool(stand_by)
        self._client = client or shared()
        self._ttl = Settings.current().session_ttl if ttl is None else float(ttl)
        check_arguments("executor", "jobguard", self._ttl)
        if int(max_workers) < 1:
            raise ConfigurationError(f"max_workers must be 1 or more, not {max_workers!r}")
        self._workers = LastingThreads(int(max_workers))
        # Runs that do not start here are reported by a thread of their own, even while all workers hang.
        self._reporter = LastingThreads(1)
        self._threads: dict[threading.Thread, list[DueRun]] = {}
        self._stopping = threading.Event()
        self._forget_at = 0.0
        # This has each job's oldest dropped run that the store may not know of, by the job's name.
        self._dropped: dict[str, DueRun] = {}

    def start(self, scheduler: Any, alias: str) -> None:
        super().start(scheduler, alias)
        self._loop: asyncio.AbstractEventLoop | None = getattr(scheduler, "_eventloop", None)
        self._pid = os.getpid()
        self._started_at = datetime.now(UTC)
        self._stopping.clear()
        self._is_shutting_down = False
        self._jobs = KnownJobs(scheduler, alias)
        self._own_delay = OwnDelay(scheduler)
        _started_executors.add(self)
        threading.Thread(target=self._attend, args=[self._jobs], name="jobguard-look", daemon=True).start()

    def _attend(self, jobs: KnownJobs) -> None:
        attendance = Attendance(self._client, jobs)
        while not self._stopping.wait(_ATTEND_S) and jobs is self._jobs:
            try:
                self._adopt_runs(attendance)
                self._record_first_runs()
            except JobguardError as error:
                log.debug("The store will be asked again for open runs: %s", error)
            # The program's job store may raise any error.
            except Exception:
                log.exception("Open runs could not be taken up; trying again")

    def _adopt_runs(self, attendance: Attendance) -> None:
        joined = {(due.job_id, due.joined or due.planned) for due in chain(*self._threads.copy().values())}
        for job, planned, resumes in attendance.look(joined):
            known = KnownJob(self._jobs.get(job).name, None)
            due = DueRun(self._client, job, known, planned, queues=False, ttl=self._ttl)
            # A start that has `seen` its run is never too late, and does not open the run again.
            due.joined = planned
            due.seen = True
            with self._lock:
                if not self._stopping.is_set():
                    self._start_thread([due], stands_by=resumes)

    def _record_first_runs(self) -> None:
        for name, due in self._dropped.copy().items():
            if due.record_if_first():
                del self._dropped[name]

    def shutdown(self, wait: bool = True) -> None:
        """Stop standing by. Coroutines are cancelled, and left to a process that stands by."""
        self._jobs.close()
        self._own_delay.close()
        self._note_shutdown()
        self._stop()
        # The loop must keep running for its coroutines to end, and a job or listener cannot wait for itself.
        if wait and self._loop is None and threading.current_thread().name != POOL_THREAD:
            self._wait_at_exit()
            _started_executors.discard(self)

    def _note_shutdown(self) -> None:
        """Tell the store before `shutdown` returns, because uvicorn ends the process right afterwards."""
        self._is_shutting_down = True
        deadline = time.monotonic() + _NOTE_SHUTDOWN_S
        # In a forked child, the runs are the parent's.
        if self._pid == os.getpid():
            for due in chain(*self._threads.copy().values()):
                due.note_shutdown(deadline)

    def _stop(self) -> list[threading.Thread]:
        with self._lock:
            self._stopping.set()
            threads = dict(self._threads)
            self._end_pools_if_done()
        for runs in threads.values():
            for due in runs:
                due.stop_waiting()
        return list(threads)

    def _end_pools_if_done(self) -> None:
        if self._stopping.is_set() and not self._threads:
            self._workers.end_threads()
            self._reporter.end_threads()

    def _wait_at_exit(self) -> None:
        """Let running jobs end, as a thread pool does. The threads are daemons, because some stand by."""
        if self._pid == os.getpid():
            for thread in self._stop():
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
            self._notify(
                events.JobExecutionEvent(events.EVENT_JOB_MISSED, job.id, job._jobstore_alias, fired)
            )

    def _do_submit_job(self, job: Any, run_times: list[datetime]) -> None:
        known = self._jobs.get(job)
        self._own_delay.note_submission(job.id, run_times[-1])
        instances = sum(due.job_id == job.id for due, *_ in self._threads.values())
        queues = job.max_instances > 1 and instances < job.max_instances
        runs = [DueRun(self._client, job, known, fired, queues=queues, ttl=self._ttl) for fired in run_times]
        for due in runs:
            due.lateness = self._own_delay.lateness(due.fired)
        self._start_thread(runs, stands_by=self._stands_by)

    def _start_thread(self, runs: list[DueRun], *, stands_by: bool) -> None:
        for due in runs:
            due.stands_by = stands_by
        thread = threading.Thread(target=self._run_all, args=[runs], name=f"jobguard-{due.name}", daemon=True)
        thread.start()
        self._threads[thread] = runs

    # --- in the thread of a job that is due ---

    def _run_all(self, runs: list[DueRun]) -> None:
        began = time.monotonic()
        try:
            for due in runs:
                if due is not runs[0]:
                    # As in APScheduler, a run becomes later while the job's earlier runs are caught up.
                    due.lateness += timedelta(seconds=time.monotonic() - began)
                while not due.is_over:
                    self._run(due)
            if due.following is None:
                self._forget_ended_jobs()
        finally:
            with self._lock:
                del self._threads[threading.current_thread()]
                self._end_pools_if_done()

    def _run(self, due: DueRun) -> None:
        """Make one try: wait for the run, and then work or report in the thread that is meant for it."""
        try:
            outcome: Turn | Ended | Exception = due.take()
        except Exception as error:  # noqa: BLE001 - the listeners get it
            outcome = error
        if isinstance(outcome, Turn) and self._is_shutting_down:
            due.note_shutdown(time.monotonic() + _NOTE_SHUTDOWN_S)
        is_dropped = due.is_late or isinstance(outcome, Unavailable | OutcomeUnknown)
        # A run from before this process's start may have taken place without jobguard. But a one-off job
        # would then have left its job store.
        is_owed = due.fired >= self._started_at or due.outlives_process
        if is_dropped and is_owed and due.can_be_recorded_as_missed:
            self._dropped.setdefault(due.name, due)
        conclude = partial(self._conclude, due, outcome)
        if not isinstance(outcome, Turn):
            self._reporter.call(conclude)
        elif inspect.iscoroutinefunction(due.call):
            conclude()
        else:
            self._workers.call(conclude)

    def _conclude(self, due: DueRun, outcome: Turn | Ended | Exception) -> None:
        """Call the job if this process has its run, and report to the listeners how that has ended."""
        event = partial(
            events.JobExecutionEvent, job_id=due.job_id, jobstore=due.jobstore, scheduled_run_time=due.fired
        )
        label = f'Job "{due.name}" (scheduled at {due.fired})'
        due.is_over = True
        try:
            if isinstance(outcome, Exception):
                raise outcome
            if isinstance(outcome, Turn):
                self._logger.info("%s runs here", label)
                result = self._work(due, outcome)
                if not due.is_over:
                    return
                self._logger.info("%s executed successfully", label)
                self._notify(event(events.EVENT_JOB_EXECUTED, retval=result))
            elif not outcome.undone or due.seen:
                self._logger.info("%s is left to another process: %s", label, outcome.why)
            else:
                self._logger.warning("%s did not run: %s", label, outcome.why)
                if outcome.done and outcome.done.blocked_by:
                    code = events.EVENT_JOB_MAX_INSTANCES
                    self._notify(events.JobSubmissionEvent(code, due.job_id, due.jobstore, [due.fired]))
                else:
                    self._notify(event(events.EVENT_JOB_MISSED))
        except HandedOver:
            self._logger.warning("%s has stopped at a checkpoint, and needs another process to finish", label)
        except BaseException as error:
            # The next look finds the run again.
            if due.seen and not due.former and isinstance(error, Unavailable | OutcomeUnknown):
                return
            self._logger.exception("%s %s: %s", label, "failed" if due.former else "did not run here", error)
            calls = "".join(traceback.format_tb(error.__traceback__))
            self._notify(event(events.EVENT_JOB_ERROR, exception=error, traceback=calls))

    def _work(self, due: DueRun, turn: Turn) -> Any:
        """Call the job. If it is resumable and has lost its claim, its run is not over."""
        first = None if inspect.iscoroutinefunction(due.call) else sys._getframe()
        try:
            with Body(turn, first, resumes=True, interruptions=(Interrupted,)), ExitStack() as ending:
                if due.attended:
                    turn.progress.after_resumable = partial(self._leave_if_stopping, ending)
                if not turn.is_valid():
                    raise Interrupted("its lease ended while it waited for a thread")
                result = due.call()
                if inspect.isgenerator(result) or inspect.isasyncgen(result):
                    raise TypeError("the job is a generator, so calling it does not run its body")
                return self._await(result) if inspect.iscoroutine(result) else result
            # This is reached only if `Body` has swallowed an error, because the run is to be tried again.
            due.is_over = False
        except SystemExit as ending:
            if not is_clean_exit(ending):
                raise

    def _leave_if_stopping(self, ending: ExitStack) -> None:
        """Raise HandedOver at a checkpoint if the executor stops, so that another process continues."""
        # In a thread that the job has started, the exception would end only that thread.
        if self._stopping.is_set() and threading.current_thread().name == POOL_THREAD:
            # Raise it again at the job's end, in case the job catches it.
            ending.callback(self._leave_if_stopping, ExitStack())
            raise HandedOver

    def _await(self, coroutine: Coroutine[Any, Any, Any]) -> Any:
        """Run a coroutine in the scheduler's loop. At a shutdown, cancel it and raise Interrupted.

        It waits until the coroutine has ended or cannot continue, so no successor overlaps with its cleanup.
        """
        if (loop := self._loop) is None:
            coroutine.close()
            raise TypeError("the job is a coroutine, which needs an AsyncIOScheduler")
        tasks: list[asyncio.Task[Any]] = []
        ended = threading.Event()
        cancelled = False

        def begin() -> None:
            tasks.append(loop.create_task(coroutine))
            tasks[0].add_done_callback(lambda _: ended.set())

        # A closed loop raises RuntimeError.
        with suppress(RuntimeError):
            loop.call_soon_threadsafe(begin)
            while not ended.wait(_COROUTINE_POLL_S) and not loop.is_closed():
                if self._stopping.is_set() and not cancelled:
                    loop.call_soon_threadsafe(lambda: tasks[0].cancel())
                    cancelled = True
                elif cancelled and not loop.is_running():
                    break
        if not tasks:
            coroutine.close()
        if not tasks or not tasks[0].done() or tasks[0].cancelled():
            raise Interrupted("it was cancelled, and is left to a standby process")
        return tasks[0].result()

    def _notify(self, event: Any) -> None:
        """Call the listeners where APScheduler's own executors do: in the loop, if there is one."""
        if self._loop and self._loop.is_running():
            # The loop may have just been closed.
            with suppress(RuntimeError):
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
