"""Give a verdict to each planned time that no process has started, once no process can start it any more.

The store learns of a run when a process starts it. Say that a job is due each minute, and a deploy stops all
processes from 09:59:50 to 10:00:20. The job's record then still names 10:00 as its next time. At 10:01, the
next run notes in that record that it has passed over 10:00. A moment later, the run of 10:00 is too late even
for a host whose clock is behind, and any process that has the job records it as missed.

So there are two places to look: the times that were passed over, and those from the record's next time on.
Only a process can do this, because the store cannot compute a trigger's times.

Invariant: no run ends as missed while a process may still start it, by its grace time or after a hold.
"""

from collections.abc import Container
from dataclasses import dataclass
from datetime import UTC, datetime, timedelta

from msgspec.structs import replace

from jobguard.apscheduler.known_jobs import KnownJob, KnownJobs
from jobguard.apscheduler.timetable import Timetable
from jobguard.client import Client
from jobguard.etcd.txn import prefix_end
from jobguard.hosts.start import read_situation
from jobguard.jobs.host_times import CLOCK_OFF_MAX
from jobguard.jobs.times import At
from jobguard.runs import holds, host_runs
from jobguard.runs.host_runs import OnceJob, Situation
from jobguard.runs.keys import Keys, Occurrence, cluster_name

# One look deals with this many planned times of a job, and the next look continues.
_TIMES_MAX = 1000
# Processes that wait in a hold get this long to start their runs. That ends before they are reported as late.
_AFTER_HOLD = holds.MARGIN / 2
# A working scheduler submits a due job within this time. That ends well before the run is missed.
_FIRES_WITHIN = CLOCK_OFF_MAX / 2


@dataclass(frozen=True, slots=True)
class Expired:
    """Planned `times` that no process can start any more, and the job's `record` once they have verdicts."""

    times: list[datetime]
    record: OnceJob


class MissedRuns:
    """Records the missed runs of a scheduler's jobs."""

    def __init__(self, client: Client, jobs: KnownJobs) -> None:
        self._client = client
        self._keys = Keys(client.namespace)
        self._jobs = jobs

    def record(
        self, job_id: str, known: KnownJob, stored: OnceJob, joined: Container[tuple[str, datetime]]
    ) -> None:
        """Record the missed runs of a job whose stored times are this process's. Usually it asks nothing."""
        at = self._client.store_time()
        is_from_backup = stored.cluster not in ("", cluster_name(self._client.known_cluster_id))
        # After a restore, no run may start late, because it may have run already.
        grace = timedelta() if is_from_backup else known.grace
        timetable = known.timetable
        assert timetable, "the job is active"
        expired = _expired(stored, timetable, grace, at)
        if expired is None or any((job_id, planned) in joined for planned in expired.times):
            return
        # Another process may have changed the job in a shared job store.
        job = self._jobs.present(job_id)
        if job is None or known.times != stored.text:
            return
        # The scheduler's thread may have died. Verdicts would then keep the job from being reported as late.
        if job.next_run_time < datetime.now(UTC) - _FIRES_WITHIN:
            return
        situation = read_situation(self._client, known.name, min(expired.times, default=at))
        if situation.job is None or situation.job.record != stored or not may_record(situation, at):
            return
        ended = self._ended(known.name, expired.times, timetable.jitter)
        unstarted = [time for time in expired.times if time not in ended and not situation.has_open(time)]
        in_doubt = stored.passed_over is not None and stored.passed_over.in_doubt
        step = host_runs.record_missed(
            self._keys, situation, expired.record, unstarted, at, in_doubt=in_doubt
        )
        step.send(self._client)

    def _ended(self, job: str, times: list[datetime], jitter: timedelta) -> set[datetime]:
        """Return the planned times among `times` that have a verdict.

        The start of a much later run records the record's next time as missed, which includes the jitter.
        """
        if not times:
            return set()
        # The key of a whole second, without its Z, is the prefix of the keys of all its fractions.
        first = self._keys.done(Occurrence(job, times[0].replace(microsecond=0)))[:-1]
        last = self._keys.done(Occurrence(job, (times[-1] + jitter).replace(microsecond=0)))[:-1]
        verdicts = self._client.range(first, prefix_end(last), keys_only=True).kvs
        recorded = {self._keys.occurrence(verdict.key).nominal for verdict in verdicts}
        return {time for time in times if time in recorded or time + jitter in recorded}


def may_record(situation: Situation, at: datetime) -> bool:
    """Whether the job is the hosts' to judge, and no process can be waiting for the end of a hold."""
    return not situation.is_planned and at >= situation.hold.end + _AFTER_HOLD


def too_late_until(at: datetime, timetable: Timetable, grace: timedelta) -> datetime:
    """Return the time up to which runs are too late for every process, even if its clock is behind."""
    return at - CLOCK_OFF_MAX - timetable.jitter - grace


def _expired(stored: OnceJob, timetable: Timetable, grace: timedelta | None, at: datetime) -> Expired | None:
    """Return the oldest times that may need a verdict. None if the record is up to date."""
    # A job that has reached its end_date owes nothing until it runs again.
    if not stored.attended:
        return None
    until = stored.refuses_until
    if grace is not None:
        until = max(until, too_late_until(at, timetable, grace))
    if stored.passed_over:
        return _expired_of_passed_over(stored, stored.passed_over, timetable, until)
    return _expired_since_latest_run(stored, timetable, until)


def _expired_of_passed_over(
    stored: OnceJob, passed_over: host_runs.PassedOver, timetable: Timetable, until: datetime
) -> Expired | None:
    since = passed_over.first - timetable.jitter
    if since > until:
        return None
    last = min(until, passed_over.before - timedelta.resolution)
    times, following = _between(timetable, since, last)
    rest = None
    if following and following < passed_over.before:
        rest = replace(passed_over, first=following + timetable.jitter)
    return Expired(times, replace(stored, passed_over=rest))


def _expired_since_latest_run(stored: OnceJob, timetable: Timetable, until: datetime) -> Expired | None:
    since = stored.latest_run + timedelta.resolution
    # The record has no next time if an operator has repeated that run before it had a verdict.
    if due := stored.next_due:
        since = max(since, due - timetable.jitter)
        if since > until:
            return None
    times, following = _between(timetable, since, until)
    latest = max(times, default=stored.latest)
    fingerprint = At(following + timetable.jitter if following else latest).fingerprint
    record = replace(stored, latest=latest, fingerprint=fingerprint, attended=following is not None)
    return None if record == stored else Expired(times, record)


def _between(timetable: Timetable, first: datetime, last: datetime) -> tuple[list[datetime], datetime | None]:
    """Return the oldest planned times from `first` to `last`, and the time that follows them."""
    times: list[datetime] = []
    following = timetable.owed_after(first - timedelta.resolution)
    while following and following <= last and len(times) < _TIMES_MAX:
        times.append(following)
        following = timetable.owed_after(following)
    return times, following
