"""Show how the last hours went for the unhealthy jobs, and what people and deploys changed meanwhile."""

from collections.abc import Iterable, Sequence
from datetime import datetime, timedelta
from itertools import groupby

import msgspec

from jobguard.client import Client
from jobguard.etcd.wire import KeyValue
from jobguard.observe.consistent_reads import last_keys, read
from jobguard.observe.facts.runs import Run, ended_runs, with_subtasks
from jobguard.observe.health.concern import Concern
from jobguard.runs.keys import Keys, Occurrence
from jobguard.runs.records.encoding import readable
from jobguard.runs.records.operator import Audit

BEFORE, AFTER = timedelta(hours=12), timedelta(hours=3)
_LANES = 6
_JOBS = 6  # of one lane
_RUNS = 60  # of one job
_ENTRIES = 200
_CHANGES = 5
_DAY = timedelta(days=1)


class Lane(msgspec.Struct, frozen=True, kw_only=True):
    """The runs of a job, or of the first jobs that have the same problem. `due` has their next times."""

    concern: Concern
    runs: list[Run]
    due: list[datetime]


class LastHours(msgspec.Struct, frozen=True, kw_only=True):
    start: datetime  # a full hour
    now: datetime
    lanes: list[Lane]
    changes: list[list[Audit]]  # entries of the audit log, grouped by actor, action and reason

    @property
    def hours(self) -> list[datetime]:
        """The times below the lanes, which are three hours apart."""
        return [self.start + timedelta(hours=each) for each in range(0, 15, 3)]

    def x(self, moment: datetime) -> float:
        """Return where a time is between the start and the end, from 0 to 1000."""
        part = (moment - self.start) / (BEFORE + AFTER)
        return round(1000 * min(max(part, 0.0), 1.0), 1)


def last_hours(
    client: Client,
    concerns: Iterable[Concern],
    going: Iterable[Run],
    due_next: dict[str, datetime | None],
    now: datetime,
    *,
    stale: bool = False,
) -> LastHours:
    """Read the runs of the jobs that `concerns` name. `going` has the runs that have not ended."""
    keys, start = Keys(client.namespace), (now - BEFORE).replace(minute=0, second=0, microsecond=0)
    shown = [each for each in concerns if each.jobs][:_LANES]
    names = sorted({job for each in shown for job in each.jobs[:_JOBS]})
    changed = last_keys(keys.prefix("audit"), _ENTRIES, start=keys.key("audit", f"{start:%Y-%m-%dT%H:%M}"))
    first = [Occurrence(job, start - _DAY) for job in names]
    asked = [last_keys(keys.prefix("done", run.job), _RUNS, start=keys.done(run)) for run in first]
    *ended, entries = read(client, [*asked, changed], stale=stale).ranges
    runs: dict[str, list[Run]] = {job: [] for job in names}
    for run in (
        *with_subtasks(client, [run for kvs in ended for run in ended_runs(kvs)], stale=stale),
        *going,
    ):
        if run.job in runs:
            runs[run.job].append(run)
    lanes = [
        Lane(
            concern=each,
            runs=[run for job in each.jobs[:_JOBS] for run in runs[job] if (run.finished_at or now) > start],
            due=[
                due
                for job in each.jobs[:_JOBS]
                if (due := due_next.get(job)) and now < due < start + BEFORE + AFTER
            ],
        )
        for each in shown
    ]
    return LastHours(start=start, now=now, lanes=lanes, changes=_changes(entries)[:_CHANGES])


def _changes(entries: Sequence[KeyValue]) -> list[list[Audit]]:
    """Fold what was changed at once, such as the jobs of a deploy. The latest come first."""
    records = readable(entries, Audit)
    groups = groupby(records, lambda each: (each.by, each.action, each.reason, each.at.date()))
    return [list(together) for _, together in groups]
