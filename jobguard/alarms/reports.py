"""Decide which undone work people have not heard of yet, and when they get a report of it. Pure.

Three messages name undone work: the end of an alarm, the report after an outage of the beats, and the daily
report. Each notes in `Named` what it has named, so that the others leave that out.

Invariant: every setback is named within a day, unless an alarm about it is open, whose end then names it.
"""

from collections.abc import Iterable, Mapping, Sequence
from dataclasses import dataclass
from datetime import UTC, datetime, time, timedelta
from statistics import mode

from jobguard.jobs.time_zones import zone_or_utc
from jobguard.observe.health.concern import Concern
from jobguard.observe.health.job_health import JobHealth
from jobguard.observe.health.undone import is_news
from jobguard.observe.problems import BEATS, KINDS, REPORT, SCHEDULE, Kind
from jobguard.runs.records.alarm import Alarm, Named
from jobguard.runs.setbacks import KEPT, Setback, What

OUTAGE = timedelta(seconds=90)
"""Runs that were missed for so long are reported at once. A restart of the beat misses fewer."""
_SETTLED = timedelta(seconds=10)  # by then, a beat that is back has judged all its jobs
_STRAGGLERS = timedelta(minutes=5)  # a verdict may reach the store so long after its time
_NEVER = datetime.max.replace(tzinfo=UTC)
_JOBS_MAX = 1000  # in the record. The daily report may name the setbacks of others again

_BY_EVENT = {
    "failed": (What.FAILED, What.SUBTASKS),
    "lost": (What.LOST, What.SUBTASKS),
    "late": (What.DROPPED,),
    "missed": (What.MISSED, What.DROPPED, What.UNKNOWN),
}
"""The setbacks that an open alarm stands for."""

Jobs = Mapping[str, JobHealth]
Undone = dict[str, list[Setback]]  # by job


@dataclass(frozen=True, slots=True)
class Report:
    """A message that wakes no one. The daily one also has the `concerns` that raise no alarm."""

    undone: Undone
    concerns: Sequence[Concern] = ()
    is_daily: bool = False

    @property
    def jobs(self) -> set[str]:
        """The jobs that it is about. The name "" stands for whatever concerns no job."""
        return {*self.undone}.union(*(each.jobs or [""] for each in self.concerns))

    def about(self, jobs: set[str]) -> "Report":
        undone = {job: each for job, each in self.undone.items() if job in jobs}
        concerns = [each for each in self.concerns if not jobs.isdisjoint(each.jobs or [""])]
        return Report(undone, concerns, self.is_daily)


def last_due(at: time, jobs: Jobs, now: datetime) -> datetime:
    """Return when the daily report was last due, in the zone that most jobs have."""
    local = now.astimezone(zone_or_utc(mode([each.zone for each in jobs.values()] or ["UTC"])))
    today = datetime.combine(local.date(), at, local.tzinfo)
    return (today if today <= now else today - timedelta(days=1)).astimezone(UTC)


def daily(named: Named, concerns: Sequence[Concern], jobs: Jobs, alarms: Iterable[Alarm]) -> Report:
    """Return all that has gone wrong, except for the problems whose alarms still remind people."""
    muted = {each.cause for each in concerns if each.acknowledged}
    undone = _unnamed(named, jobs, [each for each in alarms if each.cause not in muted])
    return Report(undone, [each for each in concerns if each.acknowledged or _is_listed(each)], is_daily=True)


def _is_listed(concern: Concern) -> bool:
    """Whether the report lists a concern. Some only sum up setbacks, which it has already."""
    return REPORT in concern.kind.row.outlet and concern.kind not in (Kind.UNDONE_RUNS, Kind.REPLACED)


def after_outage(named: Named, jobs: Jobs, alarms: Iterable[Alarm], now: datetime) -> Report | None:
    """Return the report of the runs that were missed while no beat planned them, if that has lasted."""
    missed = _missed(named, jobs, alarms)
    every = [each for setbacks in missed.values() for each in setbacks if each.what == What.MISSED]
    new = (each for each in every if not named.left_out_until or each.at > named.left_out_until)
    if any(each.at - each.due >= OUTAGE for each in new) and all(now - each.at >= _SETTLED for each in every):
        return Report(missed)
    return None


def left_by(alarm: Alarm, named: Named, jobs: Jobs, others: Iterable[Alarm]) -> Undone:
    """Return what stays undone when an alarm ends. After a problem of the planning, these are missed runs."""
    if not alarm.jobs and alarm.subject in (BEATS, SCHEDULE):
        return _missed(named, jobs, others)
    undone = {}
    for name, seen in alarm.jobs.items():
        began = min(seen.since or seen.at, _named_until(named, name))
        if name in jobs and (setbacks := [each for each in jobs[name].setbacks if each.at >= began]):
            undone[name] = setbacks
    return undone


def including(named: Named, undone: Undone, now: datetime, *, is_daily: bool = False) -> Named:
    """Return the record after a message has named some setbacks."""
    reported_at = now if is_daily else named.reported_at
    latest = named.jobs | {job: max(each.at for each in setbacks) for job, setbacks in undone.items()}
    needed = [each for each in latest.items() if each[1] > max(reported_at - _STRAGGLERS, now - 2 * KEPT)]
    needed.sort(key=lambda each: each[1], reverse=True)
    left_out_until = needed[_JOBS_MAX][1] if needed[_JOBS_MAX:] else named.left_out_until
    return Named(reported_at=reported_at, jobs=dict(needed[:_JOBS_MAX]), left_out_until=left_out_until)


def _named_until(named: Named, job: str) -> datetime:
    """Return the time from which a job's setbacks are news."""
    until = named.reported_at - _STRAGGLERS
    return max(until, named.jobs.get(job, until)) + timedelta.resolution


def _missed(named: Named, jobs: Jobs, alarms: Iterable[Alarm]) -> Undone:
    """Return all news of the jobs that have missed runs, because `Named` has only one time for each job."""
    return {
        job: setbacks
        for job, setbacks in _unnamed(named, jobs, alarms).items()
        if any(each.what == What.MISSED for each in setbacks)
        if not (jobs[job].silenced_until or jobs[job].by_hosts)
    }


def _unnamed(named: Named, jobs: Jobs, alarms: Iterable[Alarm]) -> Undone:
    covered: dict[tuple[str, str], datetime] = {}  # since when, by job and kind of setback
    for alarm in alarms:
        kind = KINDS.get(alarm.kind or alarm.state)
        whats = _BY_EVENT.get(kind.row.event, ()) if kind else ()
        covered |= {(job, what): seen.since or seen.at for job, seen in alarm.jobs.items() for what in whats}
    undone = {}
    for job in (each for each in jobs.values() if each.setbacks):
        since = _named_until(named, job.job)
        news = (each for each in job.setbacks if each.at >= since)
        # The alarm of a paused job has no reminders.
        told = (each for each in news if job.paused or each.at < covered.get((job.job, each.what), _NEVER))
        if setbacks := list(filter(is_news, told)):
            undone[job.job] = setbacks
    return undone
