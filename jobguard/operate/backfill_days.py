"""Choose the planned times of a backfill for a job with business days.

A run's key follows from its planned time, and that depends on the calendar. If March's payroll ran on the
23rd under an earlier list, its backfill must be for the 23rd, too, or idempotent code would pay twice.
"""

from collections.abc import Iterator, Sequence
from datetime import date, datetime, timedelta

from jobguard.client import Client
from jobguard.errors import ConfigurationError
from jobguard.etcd.wire import RangeRequest
from jobguard.jobs.times import Cron
from jobguard.observe.reader import Reader
from jobguard.operate.schedules import record_at
from jobguard.runs.keys import Keys, Occurrence
from jobguard.runs.periods import is_by_operator

# Runs are searched this far around the window.
_MOVED_MAX = timedelta(days=31)


def check_years(job: str, times: Cron, nominals: Sequence[datetime]) -> None:
    """Raise ConfigurationError if the list of holidays says nothing about one of these times."""
    calendar = times.business_days
    for day in (times.on_the_wall(nominal).date() for nominal in nominals):
        if calendar and not calendar.covers(day):
            raise ConfigurationError(
                f"the business days of {job} list no holidays for {day.year}: add that year, and try again"
            )


def as_recorded(client: Client, job: str, times: Cron, nominals: Sequence[datetime]) -> list[datetime]:
    """Return the planned times, each replaced by that of the run which has served it on another day."""
    if not nominals:
        return []
    runs = _regular_runs(client, job, nominals[0] - _MOVED_MAX, nominals[-1] + _MOVED_MAX)
    elsewhere = dict(_on_other_days(client, job, times, runs))
    return sorted({due if due in runs else elsewhere.get(times.on_the_wall(due), due) for due in nominals})


def _regular_runs(client: Client, job: str, start: datetime, end: datetime) -> dict[datetime, int]:
    """Return the planned times of a job's runs, each with the revision of its record."""
    keys = Keys(client.namespace)
    asked = [
        RangeRequest(key=of(Occurrence(job, start)), range_end=of(Occurrence(job, end)), keys_only=True)
        for of in (keys.open, keys.done)
    ]
    kvs = (kv for kvs in Reader(client).read(*asked).ranges for kv in kvs)
    revisions = {keys.occurrence(kv.key).nominal: kv.create_revision for kv in kvs}
    return {nominal: revision for nominal, revision in revisions.items() if not is_by_operator(nominal)}


def _on_other_days(
    client: Client, job: str, times: Cron, runs: dict[datetime, int]
) -> Iterator[tuple[datetime, datetime]]:
    """Yield the runs of days that have none any more, each after the local time that stands for it today."""
    earlier: dict[date, object] = {}
    for run, revision in runs.items():
        wall = times.on_the_wall(run)
        if times.own_days_on(wall.date()):
            continue
        if wall.date() not in earlier:
            record = record_at(client, Keys(client.namespace), job, revision)
            earlier[wall.date()] = record and record.times
        if isinstance(then := earlier[wall.date()], Cron):
            time_of_day = times.times_of_day[0] if times.is_once_a_day else wall.time()
            for day in filter(None, map(times.runs_on, then.own_days_on(then.on_the_wall(run).date()))):
                yield datetime.combine(day, time_of_day), run
