"""Show how a job's runs went on each of the last 90 days, and whether they take longer than they used to."""

from collections.abc import Sequence
from datetime import UTC, date, datetime, timedelta

import msgspec

from jobguard.client import Client
from jobguard.etcd.wire import RangeRequest
from jobguard.observe.consistent_reads import read
from jobguard.observe.health.job_health import is_slower
from jobguard.runs.job_summary import DAYS, Day, JobDays, JobSummary, Pace, Today, pace
from jobguard.runs.keys import Keys
from jobguard.runs.records.encoding import first_readable


class LastDays(msgspec.Struct, frozen=True, kw_only=True):
    """The days on which runs of a job have ended, the oldest first, up to `today`."""

    today: date
    days: list[Day] = []
    pace: Pace | None = None

    @property
    def longest(self) -> float:
        return max((day.slow or 0.0 for day in self.days), default=0.0)

    @property
    def slower(self) -> bool:
        return self.pace is not None and is_slower(self.pace)


def last_days(client: Client, job: str, *, stale: bool = False) -> LastDays:
    keys = Keys(client.namespace)
    asked = [RangeRequest(key=keys.days(job)), RangeRequest(key=keys.summary(job))]
    ended, summary = read(client, asked, stale=stale).ranges
    days = (first_readable(ended, JobDays) or JobDays()).days
    latest = (first_readable(summary, JobSummary) or JobSummary()).today
    return compared(days, latest, datetime.now(UTC).date())


def compared(ended: Sequence[Day], latest: Today | None, today: date) -> LastDays:
    """Compare the days that have ended before the `latest` one, as the job's summary does."""
    days = [*ended, *((latest.closed(),) if latest else ())]
    return LastDays(
        today=today,
        days=[day for day in days if today - day.date < timedelta(days=DAYS)],
        pace=pace(ended, latest.date if latest else today),
    )
