"""The executor: each due job gets a thread, which takes its run or stands by, so that it delays no other job.

The program's own functions and listeners are called in lasting threads instead, because Django and SQLAlchemy
keep a database connection for each thread.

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
from collections.abc import Callable, Coroutine
from contextlib import ExitStack, suppress
from datetime import UTC, datetime, timedelta
from functools import partial
from itertools import chain
from queue import SimpleQueue
from typing import Any

from apscheduler import events
from apscheduler.executors.base import BaseExecutor
from apscheduler.util import asbool

from jobguard.apscheduler.attendance import Attendance
from jobguard.apscheduler.known_jobs import JobCall, KnownJob, KnownJobs, Timetable
from jobguard.apscheduler.missed_runs import may_record, too_late_until
from jobguard.apscheduler.own_delay import OwnDelay
from jobguard.body.current import HandedOver
from jobguard.client import Client, shared
from jobguard.errors import ConfigurationError, JobguardError, OutcomeUnknown, Unavailable
from jobguard.history.one_offs import REMEMBERED, forget_ended_jobs, has_ended
from jobguard.hosts.start import Body, Ended, Start, Turn, is_clean_exit
from jobguard.jobs.times import At
from jobguard.locking.blocks import check_arguments
from jobguard.runs import host_runs
from jobguard.runs.keys import stamp
from jobguard.runs.records.run import Verdict
from jobguard.session import Session
from jobguard.settings import Settings

log = logging.getLogger("jobguard.apscheduler")

# Processes that ask for a run at start-up within this time of each other get the same run.
_TOGETHER = timedelta(minutes=1)
_FORGET_EVERY_S = 3600.0
_ATTEND_S = 5.0
_LOOK_S = 0.05
# A shutdown waits this long for the store, to record that it is orderly.
_NOTE_SHUTDOWN_S = 2.0
# The threads of a pool have this name.
_POOL = "jobguard-pool"


class Interrupted(JobguardError):
    """This process has given up a run, for example at shutdown. A standby process runs it again."""


class _Due(Start):
    """The start of a run for which a trigger has `fired`. It keeps the job as it was, since that may change.

    The store cannot compute a trigger's times. So the job's record names only the next one, which is enough
    to show it and to notice that it is late.
    """

    def __init__(
        self, client: Client, job: Any, known: KnownJob, fired: datetime, *, queues: bool, ttl: float
    ) -> None:
        timetable = Timetable(job.trigger, fired)
        work = JobCall(job)
        planned, self._at_start_up = known.run_of(fired, timetable, catches_up=fired != job.next_run_time)
        self.job_id = job.id
        self.jobstore = job._jobstore_alias
        self.fired = fired
        self.call = partial(job.func, *job.args, **job.kwargs)
        self.following = None if timetable.is_one_off else timetable.after(planned)
        self._timetable = timetable
        self._without_start = timetable.without_start(planned)
        # The store may have forgotten an older last run, which would then run twice.
        limits = [timedelta(seconds=job.misfire_grace_time or 0), None if self.following else REMEMBERED]
        self._grace = min(filter(None, limits), default=timedelta.max)
        self._is_waiting = False
        self._is_stopped = False
        self._other_times = ""
        self.is_over = False
        # This is how late APScheduler's own executor would start the run.
        self.lateness = timedelta()
        super().__init__(
            client=client,
            name=known.name,
            planned=planned,
            times=timetable.text,
            fingerprint=At(self.following + timetable.jitter if self.following else planned).fingerprint,
            zone="UTC",
            ttl=ttl,
            started_by="apscheduler",
            task=f"{work.module}.{work.function}",
            work=work.digest,
            attended=self.following is not None,
            queues=queues,
        )
        self._late_by -= fired - planned

    @property
    def is_late(self) -> bool:
        """Whether APScheduler would drop the run. A run that has begun is never too late."""
        return self.lateness > self._grace and not (self.former or self.seen)

    @property
    def can_be_recorded_as_missed(self) -> bool:
        """Whether the run expires. A run at start-up does not, as another process may have shared it."""
        return self._grace < REMEMBERED and not (self._at_start_up or self.former or self.seen)

    def record_if_first(self) -> bool:
        """Record this dropped run as missed if the store did not know its job. False if it is too early."""
        at = self.client.store_time()
        if self.planned > too_late_until(at, self._timetable, self._grace):
            return False
        situation = self.read(self.planned)
        step = host_runs.record_first_missed(self.keys, situation, self._candidate(lease=0, seen=False))
        return step is None or (may_record(situation, at) and step.send(self.client))

    def take(self) -> Turn | Ended:
        """Take the run unless it is too late. `undone` says that no process did it."""
        if self.is_late:
            now = self.read(self.planned)
            has_begun = now.holder_of(self.planned) or (now.done and now.done.verdict is Verdict.RAN)
            return Ended(f"this process missed it by {self.lateness}", undone=not has_begun)
        found = super().take()
        if self._other_times:
            log.warning(
                "%r runs %s here, and %s in another process. Unless a deploy has changed that, both run: "
                "give its trigger a fixed start_date and timezone, or give each job its own id",
                *(self.name, self.times, self._other_times),
            )
        if isinstance(found, Ended) and self.wait.cancelled and not found.done:
            return Ended("the scheduler was shut down", undone=not self.stood_by)
        return found

    def note_shutdown(self, deadline: float) -> None:
        """Record that this process is shutting down, if it has the run or waits for its turn."""
        planned = self.joined or self.planned
        is_involved = self.former or self.queues
        try:
            while is_involved and (left_s := deadline - time.monotonic()) > 0:
                situation = host_runs.read(self.keys, self.name, planned).send(self.client, left_s)
                at = self.client.store_time()
                step = host_runs.note_shutdown(self.keys, situation, planned, self.former, at)
                if step is None or step.send(self.client, left_s):
                    return
        except JobguardError as error:
            log.warning(
                "If this shutdown ends the run of %r, it will look like a crash: %s", self.name, error
            )

    def stop_waiting(self) -> None:
        """Stop waiting for other processes, now and later. A run that is free is still taken."""
        self._is_stopped = True
        if self._is_waiting:
            self.wait.cancel()

    def _asks_again(self, waited_s: float) -> bool:
        if self.former:
            return not self._is_stopped and super()._asks_again(waited_s)
        now = datetime.now(UTC)
        is_late = now - self.fired > self._grace and not self.stood_by
        return not (self._is_stopped or is_late or (self.following and now >= self.following))

    def _run_to_join(self, now: host_runs.Situation, me: host_runs.Candidate) -> datetime | None:
        known = now.job.record if now.job else None
        if known is None:
            return None
        if known.latest_run == self._without_start != self.planned:
            # The process that started this run has ignored its start_date, and so has fired earlier.
            return known.latest_run
        if known.text != self.times and self.following and not has_ended(known):
            self._other_times = known.text
        is_near = known.latest_run != self.planned and abs(known.latest_run - self.planned) <= _TOGETHER
        return known.latest_run if self._at_start_up and is_near and not me.seen else None

    def _wait_for_change(self, revision: int, session: Session) -> None:
        self._is_waiting = True
        if self._is_stopped:
            self.wait.cancel()
        else:
            super()._wait_for_change(revision, session)

    def _ended(self, left: host_runs.Leave) -> Ended:
        if self.other_work:
            why = f"{self.name!r} has run {self.other_work}: unless a deploy changed it, give each its own id"
            return Ended(why, left.done, undone=True)
        verdict = left.done.verdict if left.done else None
        # The process in which a run fails reports that itself.
        undone = verdict not in (Verdict.RAN, Verdict.FAILED) and not left.is_running
        return Ended(f"the run of {stamp(self.joined or self.planned)}: {left.why}", left.done, undone=undone)


class _Pool:
    """Up to `size` lasting threads. A ThreadPoolExecutor would refuse work once the main thread has ended."""

    def __init__(self, size: int) -> None:
        self._places = threading.Semaphore(size)
        self._idle: list[SimpleQueue[Callable[[], None] | None]] = []

    def call(self, work: Callable[[], None]) -> None:
        """Call `work` in the thread that was used last, if that is idle, and wait for its end."""
        with self._places:
            try:
                inbox = self._idle.pop()
            except IndexError:
                inbox = SimpleQueue()
                threading.Thread(target=_serve, args=[inbox], name=_POOL, daemon=True).start()
            ended = threading.Event()
            inbox.put(work)
            inbox.put(ended.set)
            ended.wait()
            self._idle.append(inbox)

    def end_threads(self) -> None:
        while self._idle:
            self._idle.pop().put(None)


def _serve(inbox: SimpleQueue[Callable[[], None] | None]) -> None:
    while work := inbox.get():
        # A listener may raise SystemExit, which must not end this thread.
        with suppress(SystemExit):
            work()


_started: set["OnceExecutor"] = set()


@atexit.register
def _wait_for_jobs() -> None:
    for executor in list(_started):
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
        self._workers = _Pool(int(max_workers))
        # Runs that do not start here are reported by a thread of their own, even while all workers hang.
        self._reporter = _Pool(1)
        self._threads: dict[threading.Thread, list[_Due]] = {}
        self._stopping = threading.Event()
        self._forget_at = 0.0
        # This has each job's oldest run that was dropped without a word to the store, by the job's name.
        self._dropped: dict[str, _Due] = {}

    def start(self, scheduler: Any, alias: str) -> None:
        super().start(scheduler, alias)
        self._loop: asyncio.AbstractEventLoop | None = getattr(scheduler, "_eventloop", None)
        self._pid = os.getpid()
        self._started_at = datetime.now(UTC)
        self._stopping.clear()
        self._is_shutting_down = False
        self._jobs = KnownJobs(scheduler, alias)
        self._own_delay = OwnDelay(scheduler)
        _started.add(self)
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
            due = _Due(self._client, job, known, planned, queues=False, ttl=self._ttl)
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
        if wait and self._loop is None and threading.current_thread().name != _POOL:
            self._wait_at_exit()
            _started.discard(self)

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
        runs = [_Due(self._client, job, known, fired, queues=queues, ttl=self._ttl) for fired in run_times]
        for due in runs:
            due.lateness = self._own_delay.lateness(due.fired)
        self._start_thread(runs, stands_by=self._stands_by)

    def _start_thread(self, runs: list[_Due], *, stands_by: bool) -> None:
        for due in runs:
            due.stands_by = stands_by
        thread = threading.Thread(target=self._run_all, args=[runs], name=f"jobguard-{due.name}", daemon=True)
        thread.start()
        self._threads[thread] = runs

    # --- in the thread of a job that is due ---

    def _run_all(self, runs: list[_Due]) -> None:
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

    def _run(self, due: _Due) -> None:
        try:
            found: Turn | Ended | Exception = due.take()
        except Exception as error:  # noqa: BLE001 - the listeners get it
            found = error
        if isinstance(found, Turn) and self._is_shutting_down:
            due.note_shutdown(time.monotonic() + _NOTE_SHUTDOWN_S)
        is_dropped = due.is_late or isinstance(found, Unavailable | OutcomeUnknown)
        # A run from before this process's start may have taken place without jobguard.
        if is_dropped and due.can_be_recorded_as_missed and due.fired >= self._started_at:
            self._dropped.setdefault(due.name, due)
        conclude = partial(self._conclude, due, found)
        if not isinstance(found, Turn):
            self._reporter.call(conclude)
        elif inspect.iscoroutinefunction(due.call):
            conclude()
        else:
            self._workers.call(conclude)

    def _conclude(self, due: _Due, found: Turn | Ended | Exception) -> None:
        """Call the job if this process has its run, and report to the listeners how that has ended."""
        event = partial(
            events.JobExecutionEvent, job_id=due.job_id, jobstore=due.jobstore, scheduled_run_time=due.fired
        )
        job = f'Job "{due.name}" (scheduled at {due.fired})'
        due.is_over = True
        try:
            if isinstance(found, Exception):
                raise found
            if isinstance(found, Turn):
                self._logger.info("%s runs here", job)
                result = self._work(due, found)
                if not due.is_over:
                    return
                self._logger.info("%s executed successfully", job)
                self._notify(event(events.EVENT_JOB_EXECUTED, retval=result))
            elif not found.undone or due.seen:
                self._logger.info("%s is left to another process: %s", job, found.why)
            else:
                self._logger.warning("%s did not run: %s", job, found.why)
                if found.done and found.done.blocked_by:
                    code = events.EVENT_JOB_MAX_INSTANCES
                    self._notify(events.JobSubmissionEvent(code, due.job_id, due.jobstore, [due.fired]))
                else:
                    self._notify(event(events.EVENT_JOB_MISSED))
        except HandedOver:
            self._logger.warning("%s has stopped at a checkpoint, and needs another process to finish", job)
        except BaseException as error:
            # The next look finds the run again.
            if due.seen and not due.former and isinstance(error, Unavailable | OutcomeUnknown):
                return
            self._logger.exception("%s %s: %s", job, "failed" if due.former else "did not run here", error)
            calls = "".join(traceback.format_tb(error.__traceback__))
            self._notify(event(events.EVENT_JOB_ERROR, exception=error, traceback=calls))

    def _work(self, due: _Due, turn: Turn) -> Any:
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
            due.is_over = False
        except SystemExit as ending:
            if not is_clean_exit(ending):
                raise

    def _leave_if_stopping(self, ending: ExitStack) -> None:
        # In a thread that the job has started, the exception would end only that thread.
        if self._stopping.is_set() and threading.current_thread().name == _POOL:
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
            while not ended.wait(_LOOK_S) and not loop.is_closed():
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
