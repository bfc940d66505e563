"""Attend to a scheduler's jobs between their planned times, as a beat does for Celery's.

Every five seconds, each process looks at the store. Say that an operator has repeated last night's run. The
look finds an open run that no process has, and the executor takes it up. In the same way it continues a run
that a deploy has stopped at a checkpoint. It also stores edited times, and has missed runs recorded.

A look is cheap, because it asks only for the records that have changed since the last one. It reads a job in
full only if there is something to do.
"""

from collections.abc import Container, Iterator
from datetime import datetime
from typing import Any

from jobguard.apscheduler.known_jobs import KnownJob, KnownJobs
from jobguard.apscheduler.missed_runs import MissedRuns, may_record
from jobguard.apscheduler.timetable import Timetable
from jobguard.client import Client
from jobguard.jobs.host_times import CLOCK_OFF_MAX
from jobguard.jobs.times import At
from jobguard.observe.reader import Reader
from jobguard.observe.records_by_job import RecordsByJob, read_again
from jobguard.runs import host_runs
from jobguard.runs.host_runs import OnceJob
from jobguard.runs.keys import Keys


class Attendance:
    """The looks of one process at the store."""

    def __init__(self, client: Client, jobs: KnownJobs) -> None:
        self._client = client
        self._keys = Keys(client.namespace)
        self._jobs = jobs
        self._stored = RecordsByJob(self._keys, "once", OnceJob)
        self._missed = MissedRuns(client, jobs)

    def look(self, joined: Container[tuple[str, datetime]]) -> Iterator[tuple[Any, datetime, bool]]:
        """Store edited times and missed runs, and yield the open runs that this process should take up.

        Each comes as its job, its planned time, and whether it continues at a checkpoint. `joined` has the
        job id and planned time of each run in which this process already takes part.
        """
        if jobs := self._jobs.active():
            read_again(Reader(self._client), [self._stored])
        for job_id, known in jobs.items():
            stored = self._stored.records.get(known.name)
            if stored is None or stored.text == known.times:
                known.is_stored = True
                if stored:
                    self._missed.record(job_id, known, stored, joined)
            else:
                self._store_times(job_id, known, stored)
            for run in stored.runs if stored else ():
                if (job_id, run.nominal) not in joined:
                    situation = host_runs.read(self._keys, known.name, run.nominal).send(self._client)
                    is_wanted = situation.is_wanted(run.nominal, known.work, self._client.store_time())
                    if is_wanted and (job := self._jobs.present(job_id)):
                        yield job, run.nominal, run.nominal in situation.resumable

    def _store_times(self, job_id: str, known: KnownJob, stored: OnceJob) -> None:
        """Replace a job's stored times by this process's.

        A process does that once. It does it again only if the other times have passed without a start. So the
        old and new processes of a deploy do not take turns, and those that remain have the last word.
        """
        at = self._client.store_time()
        due = stored.next_due
        # A process with the stored times may be about to start the run that has just become due.
        if due is None or ((known.is_stored or due <= at) and at < due + CLOCK_OFF_MAX):
            return
        situation = host_runs.read(self._keys, known.name, due).send(self._client)
        job = self._jobs.present(job_id)
        if (
            job is None
            or situation.job is None
            or situation.job.record != stored
            or known.times == stored.text
        ):
            return
        timetable = Timetable(job.trigger, at)
        following = timetable.after(max(at, stored.latest_run))
        # An interval that has just got a start does not run again in the period of its latest run.
        if following and timetable.without_start(following) == stored.latest_run:
            following = timetable.after(following)
        if following:
            # If it is overdue, a later look records it as missed, once no process can start it any more.
            expected = _moved_into_past(stored, timetable, following, known.since) or following
            fingerprint = At(expected + timetable.jitter).fingerprint
            missed = due if due < min(known.since, at) else None
            if missed and not may_record(situation, at):
                return
            step = host_runs.retime(self._keys, situation, known.times, fingerprint, missed, at)
            known.is_stored = step.send(self._client)


def _moved_into_past(
    stored: OnceJob, timetable: Timetable, following: datetime, since: datetime
) -> datetime | None:
    """Return the time that replaces the job's next run, if it had passed when the process got its times.

    A nightly job is moved from 03:00 to 02:00, and its processes restart at 02:00:10. That night would have
    no run. A new time replaces the old one if no other is nearer to it, and the latest run is not.
    """
    due = stored.next_due
    if due is None or due < since:
        return None
    reach = min(following - due, (due - stored.latest_run) / 2)
    moved = timetable.after(due - reach)
    is_new = moved is not None and timetable.without_start(moved) != stored.latest_run
    return moved if moved and is_new and moved < since else None
