"""Read which runs a follower's run has to wait for, and what has become of them. See runs/after.py."""

from collections.abc import Callable, Collection, Iterable, Mapping
from dataclasses import dataclass
from datetime import datetime, timedelta

from jobguard.etcd.txn import prefix_end
from jobguard.etcd.wire import RangeRequest
from jobguard.jobs.order import leading_time
from jobguard.jobs.times import RUNS_COMPARED, Cron, Every, Times
from jobguard.observe.reader import Reader, last_keys
from jobguard.runs.after import Awaited
from jobguard.runs.keys import Keys, Occurrence, period_of
from jobguard.runs.periods import RunKind, kind_of
from jobguard.runs.records.encoding import readable
from jobguard.runs.records.run import Done, Open
from jobguard.runs.records.schedule import Cursor, StoredSchedule


@dataclass(frozen=True, slots=True)
class FollowedJob:
    """A job that others follow: its `times`, and `since` when it has them."""

    times: Times | None
    since: datetime


@dataclass(frozen=True, slots=True)
class PlanningProgress:
    """When a leader's first run is due that no beat has planned yet, and its `cursor`."""

    due_next: datetime | None = None
    cursor: Cursor | None = None


def stored_leaders(reader: Reader, schedule: StoredSchedule) -> dict[str, FollowedJob | None]:
    """Read the jobs that a job follows. A job that no beat plans is None."""
    stored = (kv for kvs in reader.read_each(map(reader.keys.schedule, schedule.after)) for kv in kvs)
    planned = {
        record.job: FollowedJob(record.times, record.since) for record in readable(stored, StoredSchedule)
    }
    return {job: planned.get(job) for job in schedule.after}


def times_awaited(
    reader: Reader, leaders: Mapping[str, FollowedJob | None], own: Times | None, nominal: datetime
) -> dict[str, datetime | None]:
    """Return the `after` of a new run. It leaves out the leaders that had no run by then."""
    after: dict[str, datetime | None] = {}
    for job, leader in leaders.items():
        if leader is None or not isinstance(leader.times, Cron | Every):
            after[job] = None
            continue
        time = leading_time(leader.times, own, nominal)
        if time is None or time <= leader.since:
            time = _latest_recorded(reader, job, nominal)
        if time:
            after[job] = time
    return after


def _latest_recorded(reader: Reader, job: str, nominal: datetime) -> datetime | None:
    """Return a job's latest period up to `nominal`, under whichever times it had then."""
    keys = reader.keys
    end = Occurrence(job, nominal.replace(microsecond=0) + timedelta(seconds=1))
    opened, ended = reader.read(
        last_keys(keys.prefix("open", job), RUNS_COMPARED, end=keys.open(end)),
        last_keys(keys.prefix("done", job), RUNS_COMPARED, end=keys.done(end)),
    ).ranges
    runs: list[Open | Done] = [*readable(opened, Open), *readable(ended, Done)]
    # A repeat of a triggered run is no period either, and has a fraction of a second.
    repeats = (period_of(run.nominal) for run in runs if kind_of(run) is RunKind.REPEAT)
    periods = [time for time in repeats if not time.microsecond]
    periods += (run.nominal for run in runs if kind_of(run) in (RunKind.REGULAR, RunKind.CATCH_UP))
    return max((time for time in periods if time <= nominal), default=None)


def read_periods(
    reader: Reader,
    wanted: Iterable[Occurrence | None],
    open_runs: Collection[Occurrence],
    progress_of: Callable[[str], PlanningProgress],
) -> dict[Occurrence, Awaited]:
    """Return what has become of some periods. `open_runs` must have been read before, and not afterwards."""
    opened = {run.original for run in open_runs}
    periods = {}
    ended = []
    for period in {*filter(None, wanted)}:
        due_next = progress_of(period.job).due_next
        is_coming = due_next is not None and period_of(due_next) <= period.nominal
        periods[period] = Awaited(is_open=period in opened, is_coming=is_coming)
        if period not in opened:
            ended.append(period)
    stored = reader.read_each(_verdicts_in_second(reader.keys, period) for period in ended)
    for period, kvs in zip(ended, stored, strict=True):
        verdicts = [done for done in readable(kvs, Done) if done.occurrence.original == period]
        cursor = progress_of(period.job).cursor
        sent_until = cursor.sent_by_other if cursor else None
        periods[period] = Awaited(
            sorted(verdicts, key=lambda done: done.nominal),
            is_coming=periods[period].is_coming and not verdicts,
            was_sent_by_other=sent_until is not None and period.nominal <= sent_until,
        )
    return periods


def _verdicts_in_second(keys: Keys, run: Occurrence) -> RangeRequest:
    # The stamp of a whole second, without its Z, is the prefix of the stamps of all its fractions.
    prefix = keys.done(Occurrence(run.job, run.nominal.replace(microsecond=0)))[:-1]
    return RangeRequest(key=prefix, range_end=prefix_end(prefix))
