"""Report that this beat's code has another schedule than the one that is planned.

A standby reports the entries that only it has, because they never run.

The leader may plan another release's schedule. Say that green's beat has led for a moment, and green was then
removed. Blue's beat started earlier, so it keeps sending green's jobs. It reports those that differ.

Beats also differ during each deploy that adds or removes a job. So an entry is reported only after ten
minutes, or when it has been due ten times. Times and arguments are not compared, because some applications
compute them in each process.
"""

from collections.abc import Container, Mapping
from dataclasses import dataclass, field
from datetime import datetime, timedelta

from jobguard.celery.beat.candidates import candidates
from jobguard.celery.beat.election import beat_name
from jobguard.celery.beat.report.clash import LeasedRecord
from jobguard.celery.beat.schedule.definitions import OtherCode
from jobguard.celery.beat.schedule.job import ScheduledJob
from jobguard.jobs.polled import Polled
from jobguard.jobs.times import upcoming
from jobguard.runs.keys import Keys
from jobguard.runs.records.clash import OwnEntries
from jobguard.runs.records.encoding import first_readable
from jobguard.runs.records.schedule import CLEAN_UP, NAME_BYTES_MAX, Deploy

_DEPLOY = timedelta(minutes=10)
_DUE_TIMES = 10
_NAMED_MAX = 20


@dataclass
class OwnEntriesReport:
    """`version` is that of this beat's schedule."""

    stored: LeasedRecord
    version: int
    _report_at: dict[str, datetime] = field(default_factory=dict)

    def look(self, own: Mapping[str, ScheduledJob], planned: Container[str], now: datetime) -> None:
        """Compare a standby's `own` jobs with the `planned` ones. Any other beat passes no jobs."""
        names = self._lasting({name: job for name, job in own.items() if name not in planned}, now)
        is_news = names and not self._is_outdated()
        self.stored.keep(OwnEntries(beat=beat_name(), jobs=names) if is_news else None)

    def look_as_leader(self, own: Mapping[str, ScheduledJob], other: OtherCode, now: datetime) -> None:
        """Compare the leader's `own` jobs with those that it plans for `other` code."""
        jobs = {**other.jobs, **own}
        differing = {name: job for name, job in jobs.items() if _differs(own.get(name), other.jobs.get(name))}
        is_withdrawn = differing and not self._is_running(other.deploy)
        names = self._lasting(differing if is_withdrawn else {}, now)
        report = OwnEntries(beat=beat_name(), jobs=names, version=self.version, withdrawn=other.deploy)
        self.stored.keep(report if names else None)

    def _lasting(self, differing: Mapping[str, ScheduledJob], now: datetime) -> list[str]:
        """Return the first few jobs that have differed for longer than a deploy explains."""
        self._report_at = {
            name: self._report_at.get(name) or _too_long(job, now)
            for name, job in differing.items()
            if name != CLEAN_UP
        }
        return sorted(name[:NAME_BYTES_MAX] for name, at in self._report_at.items() if at <= now)[:_NAMED_MAX]

    def _is_running(self, deploy: Deploy) -> bool:
        client = self.stored.client
        return any(beat.runs(deploy) for beat in candidates(client, Keys(client.namespace)))

    def _is_outdated(self) -> bool:
        """Whether a newer version or a roll-back says that this beat's schedule does not count."""
        client = self.stored.client
        active = first_readable([client.get(Keys(client.namespace).deploy())], Deploy)
        return active is not None and active.version != self.version <= max(active.version, active.over)


def _differs(own: ScheduledJob | None, planned: ScheduledJob | None) -> bool:
    """Whether only one of two releases has a job, or its task differs."""
    if planned is None:
        return True
    if planned.stored is None or planned.stored.made_at_run_time:
        return False
    return own is None or own.task != planned.task


def _too_long(job: ScheduledJob, since: datetime) -> datetime:
    # A schedule class is not asked, because that would run the application's code.
    due = [] if isinstance(job.times, Polled) else upcoming(job.times, since, _DUE_TIMES)
    return min([since + _DEPLOY, *due[_DUE_TIMES - 1 :]])
