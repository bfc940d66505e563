"""Fit a run for which APScheduler has fired into the protocol of `hosts.start`.

Say that an hourly job fires at 10:00:08, with jitter. Its `DueRun` is the run of 10:00, which all processes
compete for. The store cannot compute a trigger's times. So the record that this run writes names only the
next time, 11:00 plus the jitter. That is enough to show the job, and to notice that it is late.
"""

import time
from datetime import UTC, datetime, timedelta
from functools import partial
from typing import Any

from jobguard.apscheduler.job_names import JobCall
from jobguard.apscheduler.known_jobs import KnownJob, log
from jobguard.apscheduler.missed_runs import may_record, too_late_until
from jobguard.apscheduler.timetable import Timetable
from jobguard.client import Client
from jobguard.errors import JobguardError
from jobguard.history.one_offs import REMEMBERED, has_ended
from jobguard.hosts.start import Ended, Start, Turn
from jobguard.jobs.times import At
from jobguard.runs import host_runs
from jobguard.runs.keys import stamp
from jobguard.runs.records.run import Verdict
from jobguard.session import Session

# Processes that ask for a run at start-up within this time of each other get the same run.
_TOGETHER = timedelta(minutes=1)


class DueRun(Start):
    """The start of a run for which a trigger has fired. It copies what it needs, because the job may change.

    - `fired` is the time that APScheduler gave, which includes the jitter. `planned` does not.
    - `following` is the job's next planned time, or None if this is its last run.
    - `call` is the job's function with its arguments.
    - `lateness` is how late APScheduler's own executor would start the run.
    - `is_over` says that this process makes no further try.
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
        self.outlives_process = known.outlives_process
        self.call = partial(job.func, *job.args, **job.kwargs)
        self.following = None if timetable.is_one_off else timetable.after(planned)
        self._timetable = timetable
        self._without_start = timetable.without_start(planned)
        # A job's last run is too late after a week at most. The store then forgets it, so it could run twice.
        limits = [timedelta(seconds=job.misfire_grace_time or 0), None if self.following else REMEMBERED]
        self._grace = min(filter(None, limits), default=timedelta.max)
        self._is_waiting = False
        self._is_stopped = False
        self._other_times = ""
        self.is_over = False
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
        """Whether the run expires, and has not begun.

        A run at start-up may have begun under another time, and the store may have forgotten an old one.
        """
        may_have_begun = self._at_start_up or self.former or self.seen or self.lateness >= REMEMBERED
        return self._grace < REMEMBERED and not may_have_begun

    def record_if_first(self) -> bool:
        """Record this dropped run as missed if the store did not expect it. False if it is too early."""
        at = self.client.store_time()
        if self.planned > too_late_until(at, self._timetable, self._grace):
            return False
        situation = self.read(self.planned)
        step = host_runs.record_first_missed(self.keys, situation, self._candidate(lease=0, seen=False))
        return step is None or (may_record(situation, at) and step.send(self.client))

    def take(self) -> Turn | Ended:
        """Take the run unless it is too late. If the result is `undone`, no process has done the run."""
        if self.is_late:
            situation = self.read(self.planned)
            has_begun = situation.holder_of(self.planned) or (
                situation.done and situation.done.verdict is Verdict.RAN
            )
            return Ended(f"this process missed it by {self.lateness}", undone=not has_begun)
        outcome = super().take()
        if self._other_times:
            log.warning(
                "%r runs %s here, and %s in another process. Unless a deploy has changed that, both run: "
                "give its trigger a fixed start_date and timezone, or give each job its own id",
                *(self.name, self.times, self._other_times),
            )
        if isinstance(outcome, Ended) and self.wait.cancelled and not outcome.done:
            return Ended("the scheduler was shut down", undone=not self.stood_by)
        return outcome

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

    def _run_to_join(self, situation: host_runs.Situation, me: host_runs.Candidate) -> datetime | None:
        stored_job = situation.job.record if situation.job else None
        if stored_job is None:
            return None
        if stored_job.latest_run == self._without_start != self.planned:
            # The process that started this run has ignored its start_date, and so has fired earlier.
            return stored_job.latest_run
        if stored_job.text != self.times and self.following and not has_ended(stored_job):
            self._other_times = stored_job.text
        is_near = (
            stored_job.latest_run != self.planned and abs(stored_job.latest_run - self.planned) <= _TOGETHER
        )
        return stored_job.latest_run if self._at_start_up and is_near and not me.seen else None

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
