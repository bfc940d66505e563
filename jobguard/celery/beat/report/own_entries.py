"""Report the entries that only this standby has. Only the leader's schedule is planned, so they never run.

Beats also differ during each deploy that adds or removes a job. So an entry is reported only after ten
minutes, or when it has been due ten times. Only names are compared, because some applications draw their
times in each process.
"""

from collections.abc import Container, Mapping
from dataclasses import dataclass, field
from datetime import datetime, timedelta

from jobguard.celery.beat.election import beat_name
from jobguard.celery.beat.report.clash import LeasedRecord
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
        lacking = [name for name in own if name not in planned and name != CLEAN_UP]
        self._report_at = {name: self._report_at.get(name) or _too_long(own[name], now) for name in lacking}
        names = sorted(name[:NAME_BYTES_MAX] for name, at in self._report_at.items() if at <= now)
        is_news = names and not self._is_outdated()
        self.stored.keep(OwnEntries(beat=beat_name(), jobs=names[:_NAMED_MAX]) if is_news else None)

    def _is_outdated(self) -> bool:
        """Whether a newer version or a roll-back says that this beat's schedule does not count."""
        client = self.stored.client
        active = first_readable([client.get(Keys(client.namespace).deploy())], Deploy)
        return active is not None and active.version != self.version <= max(active.version, active.over)


def _too_long(job: ScheduledJob, since: datetime) -> datetime:
    # A schedule class is not asked, because that would run the application's code.
    due = [] if isinstance(job.times, Polled) else upcoming(job.times, since, _DUE_TIMES)
    return min([since + _DEPLOY, *due[_DUE_TIMES - 1 :]])
