"""Show jobs with their schedule, their open and last runs, their last 90 days, and their next times.

`jobs` reads the rows of the list of jobs. `job` reads more for one job's page, such as its durations by day,
from which a person can see that the report has become slower.
"""

import re
from collections.abc import Collection, Iterable, Sequence
from datetime import UTC, date, datetime, timedelta
from itertools import islice
from statistics import median

import msgspec

from jobguard.client import Client
from jobguard.errors import ConfigurationError
from jobguard.jobs.preview import Fire
from jobguard.observe.facts.runs import Run, ended_runs, open_ranges, open_runs, unended, with_subtasks
from jobguard.observe.facts.schedules import Schedule, schedule, schedules, upcoming_fires
from jobguard.observe.facts.subtasks import failures_with
from jobguard.observe.health.jobs.lesser_problems import is_slower
from jobguard.observe.ids import run_id
from jobguard.observe.paging import Page
from jobguard.observe.reader import Reader, last_keys, last_written
from jobguard.observe.wording import clock
from jobguard.runs.keys import Occurrence, task_id
from jobguard.runs.periods import is_repeat
from jobguard.runs.records.encoding import first_readable, readable
from jobguard.runs.records.run import Open
from jobguard.runs.records.schedule import StoredSchedule
from jobguard.runs.records.subtasks import SubtaskSummary
from jobguard.runs.summary.job_summary import DAYS, Day, JobDays, JobSummary, Pace, Today, pace

LAST_RUNS = 30
NEXT_TIMES = 5
# Each job is one range in a transaction, which may have 128 operations.
JOBS_MAX = 50
_ATTEMPTS_SEARCHED = 5000
_UUID = re.compile(r"[0-9a-f]{8}(-[0-9a-f]{4}){3}-[0-9a-f]{12}")


_OVERLAP = {
    "skip": "so by the job's policy a new one is skipped",
    "queue-one": "so by the job's policy a new one waits until it has ended",
    "allow": "and by the job's policy a new one runs alongside it",
}


class LastDays(msgspec.Struct, frozen=True, kw_only=True):
    """The days on which runs of a job have ended, the oldest first, up to `today`.

    `days` and `pace` count a run until its verdict. If most runs have subtasks, `total_days` and `total_pace`
    count these runs until their last subtask had ended.
    """

    today: date
    days: list[Day] = []
    pace: Pace | None = None
    # This counts the runs with too many failed subtasks. `days` counts them by their own verdict.
    failed_subtasks: dict[date, int] = {}
    total_days: list[Day] = []
    total_pace: Pace | None = None

    @property
    def in_total(self) -> LastDays:
        """The same days, with durations that include subtasks."""
        totals = {day.date: {"median": day.median, "slow": day.slow} for day in self.total_days}
        days = [msgspec.structs.replace(day, **totals.get(day.date, {})) for day in self.days]
        return msgspec.structs.replace(self, days=days, pace=self.total_pace) if totals else self

    @property
    def longest(self) -> float:
        return max((day.slow or 0.0 for day in self.days), default=0.0)

    @property
    def slower(self) -> bool:
        return self.pace is not None and is_slower(self.pace)


class JobOverview(msgspec.Struct, frozen=True, kw_only=True):
    schedule: Schedule
    # Runs in progress have started and not ended. Both lists have the run that was due first at the front.
    in_progress: list[Run]
    runs: list[Run]
    fires: list[Fire] = []
    history: LastDays | None = None

    @property
    def last(self) -> Run | None:
        return self.runs[-1] if self.runs else None

    @property
    def usual_seconds(self) -> float | None:
        took = [run.duration_seconds for run in self.runs if run.verdict == "ran" and run.duration_seconds]
        return median(took) if took else None

    @property
    def overlap(self) -> str:
        """What one more run would meet now. It is empty if no run is in progress."""
        return _overlap(self.in_progress, self.schedule)


def jobs(
    client: Client,
    *,
    containing: str | None = None,
    paused: bool | None = None,
    among: Collection[str] | None = None,
    cursor: str | None = None,
    stale: bool = False,
) -> Page[JobOverview]:
    """Return a page of jobs with their last runs, sorted by name."""
    page = schedules(
        client, containing=containing, paused=paused, among=among, limit=JOBS_MAX, cursor=cursor, stale=stale
    )
    reader = Reader(client, stale)
    with_runs = zip(page.items, _runs(reader, [definition.job for definition in page.items]), strict=True)
    items = [
        JobOverview(schedule=definition, in_progress=in_progress, runs=last)
        for definition, (in_progress, last) in with_runs
    ]
    return reader.page(items, page.revision, page.next_cursor)


def job(client: Client, name: str, *, stale: bool = False) -> JobOverview:
    """Return one job with its runs, and its next times if they are known."""
    definition = schedule(client, name, stale=stale)
    try:
        fires = upcoming_fires(client, name, NEXT_TIMES, stale=stale)
    except ConfigurationError:
        fires = []
    reader = Reader(client, stale)
    ((in_progress, last),) = _runs(reader, [name])
    return JobOverview(
        schedule=definition, in_progress=in_progress, runs=last, fires=fires, history=_last_days(reader, name)
    )


def overlap(client: Client, name: str, *, besides: str = "") -> str:
    """Say what one more run of a job would meet now. Return an empty text if no run of the job is running.

    `besides` is the id of that one more run, if it was planned already.
    """
    in_progress, _ = unended(Reader(client), name)
    return _overlap(_started(run for run in in_progress if run.id != besides), schedule(client, name))


def _overlap(in_progress: Sequence[Run], schedule: Schedule) -> str:
    if not in_progress:
        return ""
    # A run that is presumed lost makes way for the next one.
    in_the_way = [run for run in in_progress if not run.is_presumed_lost]
    if not in_the_way:
        return (
            f"The run that was due at {clock(in_progress[0].nominal_time)} may still be running on a worker "
            "that is cut off, and a new one does not wait for it."
        )
    policy = schedule.policy.get("overlap", "skip")
    follows = _OVERLAP.get(policy, f"and the job's policy for a new one is {policy}")
    first = Occurrence(schedule.job, in_the_way[0].nominal_time)
    if policy == "skip" and is_repeat(first.nominal):
        follows = "and it is a repeat or a backfill, so a new one waits for it"
    return f"The run that was due at {clock(in_the_way[0].nominal_time)} has not ended, {follows}."


def _started(opened: Iterable[Run]) -> list[Run]:
    """Return the runs that a worker has started, the first one first. Only these are in the way of others."""
    return sorted((run for run in opened if run.lock_id or run.is_at_work), key=lambda run: run.nominal_time)


def _runs(reader: Reader, names: list[str]) -> list[tuple[list[Run], list[Run]]]:
    """Return for each job the runs in progress, and the last ones."""
    latest = [last_keys(reader.keys.prefix("done", name), LAST_RUNS) for name in names]
    asked = open_ranges(reader)
    ranges = reader.read(*asked, *latest).ranges
    opened = open_runs(reader, ranges[: len(asked)])
    ended = ranges[len(asked) :]
    runs = []
    for name, done in zip(names, ended, strict=True):
        ours = [run for run in opened if run.job == name]
        both = sorted((*ended_runs(done), *ours), key=lambda run: run.nominal_time)
        runs.append((_started(ours), both[-LAST_RUNS:]))
    full = iter(with_subtasks(reader, [run for _, last in runs for run in last]))
    return [(in_progress, list(islice(full, len(last)))) for in_progress, last in runs]


# --- a job's last 90 days -------------------------------------------------------------------------


def _last_days(reader: Reader, job: str) -> LastDays:
    keys = reader.keys
    ended, summary, failed = reader.read(keys.days(job), keys.summary(job), keys.subtask_days(job)).ranges
    days = (first_readable(ended, JobDays) or JobDays()).days
    own = first_readable(summary, JobSummary) or JobSummary()
    history = compared(days, own.today, datetime.now(UTC).date())
    of_subtasks = first_readable(failed, SubtaskSummary) or SubtaskSummary()
    if (totals := of_subtasks.totals) and totals.of(own):
        total = compared(totals.days, totals.today, history.today)
        history = msgspec.structs.replace(history, total_days=total.days, total_pace=total.pace)
    failed_on = of_subtasks.runs
    runs = {day: count for day, count in failed_on.items() if (history.today - day).days < DAYS}
    # Subtasks may fail on a day on which no run has ended.
    every = {day: Day(date=day) for day in runs} | {day.date: day for day in history.days}
    return msgspec.structs.replace(history, days=[every[day] for day in sorted(every)], failed_subtasks=runs)


def compared(ended: Sequence[Day], latest: Today | None, today: date) -> LastDays:
    """Compare the days that have ended before the `latest` one, as the job's summary does."""
    days = [*ended, *((latest.closed(),) if latest else ())]
    return LastDays(
        today=today,
        days=[day for day in days if today - day.date < timedelta(days=DAYS)],
        pace=pace(ended, latest.date if latest else today),
    )


# --- search for jobs by their task, and for runs by their Celery task id --------------------------


def jobs_with_task(client: Client, text: str, *, stale: bool = False) -> dict[str, str]:
    """Return the task or command of each job that has `text` in it, by job."""
    planned, once = Reader(client, stale).read_parts("schedules", "once").ranges
    jobs = readable((*once, *planned), StoredSchedule)
    return {
        definition.job: definition.task
        for definition in jobs
        if text.casefold() in definition.task.casefold()
    }


def run_with_task_id(client: Client, text: str, *, stale: bool = False) -> str | None:
    """Return the id of the run with this task id, if it is open or among the latest attempts.

    The id may also be that of a failed subtask.
    """
    reader = Reader(client, stale)
    wanted = text.lower()
    if not _UUID.fullmatch(wanted):
        return None
    latest = last_written(reader.keys.prefix("attempts"), _ATTEMPTS_SEARCHED)
    opened, attempts = reader.read(reader.part("open"), latest).ranges
    for record in readable(opened, Open):
        if wanted == (record.task_id or task_id(client.namespace, record.occurrence, record.n)):
            return run_id(record.occurrence)
    field = f'"task_id":"{wanted}"'.encode()
    runs = [reader.keys.occurrence(kv.key) for kv in attempts if field in kv.value]
    return next(map(run_id, runs or failures_with(reader, wanted)), None)
