"""Read the timeline of the first page: how the last hours went, and what was changed meanwhile.

In the morning, an operator wants to see the night at a glance. The timeline has a `Lane` for each problem,
and for a few other jobs. A deploy at 01:50 then shows beside the failures that began at 02:00.
"""

from collections.abc import Iterable, Mapping, Sequence, Set
from dataclasses import dataclass
from datetime import UTC, datetime, timedelta
from heapq import nlargest
from itertools import groupby

import msgspec

from jobguard.etcd.wire import KeyValue
from jobguard.observe.facts.runs import Run, ended_runs, with_subtasks
from jobguard.observe.health.concern import Concern
from jobguard.observe.health.jobs.check import HealthReport
from jobguard.observe.health.jobs.job_health import JobHealth
from jobguard.observe.problems import Trait, has_trait
from jobguard.observe.reader import Reader, last_keys
from jobguard.runs.keys import Occurrence
from jobguard.runs.records.encoding import readable
from jobguard.runs.records.operator import Audit

BEFORE = timedelta(hours=12)
"""The timeline reaches back this far, unless its runs began later."""

# Of the `_LANES`, up to `_PROBLEMS` are for problems. Those show up to `_JOBS` jobs each.
_LANES = 14
_PROBLEMS = 6
_JOBS = 6
_RUNS_OF_A_JOB = 60
_AUDIT_ENTRIES_READ = 200
_CHANGES = 5
_TICKS = 6
_STEPS = [timedelta(minutes=minutes) for minutes in (1, 2, 5, 10, 15, 30, 60, 120)]
# This share of the past is added on the right, for the runs that are due next.
_AHEAD = 0.07
_EPOCH = datetime.fromtimestamp(0, UTC)


class Lane(msgspec.Struct, frozen=True, kw_only=True):
    """The runs of a job, or of the first `jobs` that have the same `concern`. `due` has their next times.

    If a job has too many runs to draw, those before `drawn_from` are left out.
    """

    jobs: list[str]
    concern: Concern | None
    runs: list[Run]
    due: list[datetime]
    drawn_from: datetime | None


class LastHours(msgspec.Struct, frozen=True, kw_only=True):
    """The lanes, with the problems first, on a scale that has a tick at each `step`.

    `changes` has entries of the audit log, grouped by actor, action and reason. `left_out` counts the jobs
    that ran in this time, and for which there was no lane.
    """

    start: datetime
    now: datetime
    step: timedelta = _STEPS[-1]
    lanes: list[Lane] = []
    left_out: int = 0
    changes: list[list[Audit]] = []

    @property
    def is_whole(self) -> bool:
        return self.now - self.start >= BEFORE

    @property
    def end(self) -> datetime:
        return self.now + max(self.now - self.start, self.step) * _AHEAD

    @property
    def ticks(self) -> list[datetime]:
        first = _floored(self.start - timedelta.resolution, self.step) + self.step
        return [first + self.step * number for number in range((self.now - first) // self.step + 1)]

    def x_of_start(self, run: Run) -> float:
        return self.x(_began(run))

    def x(self, moment: datetime) -> float:
        """Return where a time is between the start and the end, from 0 to 1000."""
        part = (moment - self.start) / (self.end - self.start)
        return round(1000 * min(max(part, 0.0), 1.0), 1)


def last_hours(reader: Reader, concerns: Iterable[Concern], report: HealthReport, now: datetime) -> LastHours:
    """Read the recent runs of the jobs that `concerns` name, and of as many others as there is room for."""
    earliest = now - BEFORE
    problems = [
        concern for concern in concerns if concern.jobs and not has_trait(concern.kind, Trait.ABSENT)
    ][:_PROBLEMS]
    others = _others_that_ran(report, problems, earliest)
    chosen = [job.job for job in nlargest(_LANES - len(problems), others, key=_worth_a_lane)]
    names = {*chosen, *(name for concern in problems for name in concern.jobs[:_JOBS])}
    recent = _read_recent(reader, report, names, now)

    # Jobs with many runs come first. The others follow in the order in which they ran.
    healthy = sorted((lane for name in chosen if (lane := recent.lane([name])).runs), key=_place)
    lanes = [*(recent.lane(concern.jobs, concern) for concern in problems), *healthy]
    start = max(earliest, min(map(_began, recent.runs), default=earliest))
    step = next(step for step in _STEPS if step * _TICKS >= now - start)
    return LastHours(
        start=min(max(_floored(start, step), earliest), now),
        now=now,
        step=step,
        lanes=lanes,
        left_out=len(others) - len(chosen),
        changes=_changes(recent.audit_entries)[:_CHANGES],
    )


@dataclass(frozen=True, slots=True)
class _RecentRuns:
    """The `runs` of the `jobs` that get a lane. Those in `cut` have more runs than were read."""

    jobs: Mapping[str, JobHealth]
    runs: Sequence[Run]
    cut: Set[str]
    audit_entries: Sequence[KeyValue]
    now: datetime

    def lane(self, names: list[str], concern: Concern | None = None) -> Lane:
        shown = [self.jobs[name] for name in names[:_JOBS] if name in self.jobs]
        runs = [run for job in shown for run in self.runs if run.job == job.job]
        due = [job.starts_next for job in shown if job.starts_next and job.starts_next > self.now]
        drawn_from = min((run.nominal_time for run in runs if run.job in self.cut), default=None)
        return Lane(jobs=names, concern=concern, runs=runs, due=due, drawn_from=drawn_from)


def _read_recent(reader: Reader, report: HealthReport, names: Set[str], now: datetime) -> _RecentRuns:
    keys = reader.keys
    start = now - BEFORE
    jobs = {job.job: job for job in report.items if job.job in names}
    first = [Occurrence(job.job, _first_due(job, start)) for job in jobs.values()]
    asked = [last_keys(keys.prefix("done", run.job), _RUNS_OF_A_JOB, start=keys.done(run)) for run in first]
    since = keys.key("audit", f"{start:%Y-%m-%dT%H:%M}")
    audit = last_keys(keys.prefix("audit"), _AUDIT_ENTRIES_READ, start=since)
    *ended, entries = reader.read(*asked, audit).ranges
    cut = {job for job, kvs in zip(jobs, ended, strict=True) if len(kvs) == _RUNS_OF_A_JOB}
    runs = with_subtasks(reader, [run for kvs in ended for run in ended_runs(kvs)])
    runs += [run for run in report.runs if run.job in jobs]
    return _RecentRuns(jobs, [run for run in runs if (run.finished_at or now) > start], cut, entries, now)


def _others_that_ran(report: HealthReport, problems: Iterable[Concern], since: datetime) -> list[JobHealth]:
    of_problems = {name for concern in problems for name in concern.jobs}
    return [job for job in report.items if job.job not in of_problems and _has_run(job, since)]


def _has_run(job: JobHealth, since: datetime) -> bool:
    return job.running > 0 or any(at and at > since for at in (job.last_run, job.succeeded_at))


def _worth_a_lane(job: JobHealth) -> tuple[bool, bool, float]:
    """Prefer jobs of which a run has gone wrong, and then long jobs, which say most about the night."""
    return job.troubled, bool(job.setbacks), job.usual_total_seconds or 0.0


def _first_due(job: JobHealth, start: datetime) -> datetime:
    """Return the earliest planned time of a run that may have ended after `start`."""
    usual = start - timedelta(seconds=2 * (job.usual_total_seconds or 0.0))
    return min(usual, job.last_run or usual)


def _began(run: Run) -> datetime:
    """Return when a run began. A rerun knows only its last start, so its planned time stands in."""
    if run.lost and run.trigger in ("schedule", "host"):
        return run.nominal_time
    # A repeat or a backfill that never started has not been waiting since the time of its period.
    is_repeat = run.occurrence != run.occurrence.original
    return run.started_at or (run.finished_at if is_repeat else None) or run.nominal_time


def _place(lane: Lane) -> tuple[int, datetime]:
    return -len(lane.runs), min(map(_began, lane.runs))


def _floored(moment: datetime, step: timedelta) -> datetime:
    return moment - (moment - _EPOCH) % step


def _changes(entries: Sequence[KeyValue]) -> list[list[Audit]]:
    """Fold what was changed at once, such as the jobs of a deploy. The latest come first."""

    def occasion(entry: Audit) -> object:
        # A beat gives the same reason for every edit of a scheduler's rows, so only the time separates them.
        when = entry.at.replace(second=0, microsecond=0) if entry.via == "beat" else entry.at.date()
        return entry.by, entry.action, entry.reason, when

    return [list(together) for _, together in groupby(readable(entries, Audit), occasion)]
