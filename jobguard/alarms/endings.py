"""Decide when an open alarm ends, for all its jobs or for some.

The digest hangs, people get an alarm, and an operator stops the run. The job now has no problem, but no
digest has gone out. So the alarm stays open until a run succeeds. A job also looks healthy while its late run
has only just started or waits for another one, and while it is paused. None of that is a recovery.

Invariant: an alarm about jobs ends only when each has succeeded, has been disabled, removed or silenced, or
an operator has closed its problem. If the jobs fail often, it ends with their episodes (`jobs.episode`).
"""

from collections.abc import Container, Iterable, Iterator, Mapping, Sequence
from datetime import datetime, timedelta

from msgspec.structs import replace

from jobguard.alarms.changes import AlarmChange, AllClear
from jobguard.alarms.rules import Jobs, event_of, foretells
from jobguard.observe.health.concern import Concern
from jobguard.observe.health.jobs.job_health import JobHealth
from jobguard.observe.ids import occurrence_of
from jobguard.observe.problems import STORE, Kind, Trait, has_trait
from jobguard.runs.keys import period_of
from jobguard.runs.records.alarm import Alarm, Sighting

# Two processes agree on the store's time to within this margin.
_CLOCKS = timedelta(seconds=2)


def endings(
    alarms: Iterable[Alarm],
    alarming: Mapping[str, Concern],
    jobs: Jobs,
    unended: Container[str],
    *,
    settled: bool,
) -> list[AlarmChange]:
    """Return the changes that end `alarms`. `alarming` has the concerns that are worth one, by cause."""
    system = [
        concern
        for concern in alarming.values()
        if not concern.is_about_jobs and not has_trait(concern.kind, Trait.DISMISSIBLE)
    ]
    over = []
    in_part = []
    for alarm in (candidate for candidate in alarms if not _is_hidden(candidate, system, settled)):
        if _is_over(alarm, alarming, jobs, unended):
            over.append(alarm)
        elif change := _partial_recovery(alarm, jobs, unended):
            in_part.append(change)
    return [*_recoveries(over), *in_part]


def without_silenced(alarms: Iterable[Alarm], jobs: Jobs) -> Iterator[AlarmChange]:
    """Take silenced jobs out of the alarms. None of these changes sends a message to people.

    An alarm that waited for a silenced job would hold back the all-clear of its other jobs. And without an
    open alarm, a problem that outlasts the silence is new, so it is reported at once, unless it is still
    acknowledged.
    """
    for alarm in alarms:
        rest = {
            name: seen
            for name, seen in alarm.jobs.items()
            if not (name in jobs and jobs[name].silenced_until)
        }
        if len(rest) < len(alarm.jobs):
            yield (
                AlarmChange(keep=replace(alarm, jobs=rest))
                if rest
                else AlarmChange(close=[alarm.cause], lasts=True)
            )


def _is_hidden(alarm: Alarm, system: Sequence[Concern], settled: bool) -> bool:
    """Whether a problem may last although it is not listed any more."""
    # If a deploy has removed all jobs, it is likely to be rolled back, so their alarms stay open.
    if alarm.jobs:
        return any(concern.kind is Kind.ALL_GONE for concern in system)
    if alarm.kind != Kind.NOT_DELIVERED and any(
        concern.subject == alarm.subject and (concern.urgent or concern.state == alarm.state)
        for concern in system
    ):
        # The problem has only changed, perhaps for the worse.
        return True
    # Only a beat that has led for a moment knows what is wrong with the schedule.
    return alarm.subject != STORE and (
        not settled or any(concern.kind is Kind.NO_LEADER for concern in system)
    )


def _is_over(alarm: Alarm, alarming: Container[str], jobs: Jobs, unended: Container[str]) -> bool:
    if not alarm.jobs:
        named = (jobs[name] for name in alarm.entries if name in jobs)
        return alarm.cause not in alarming and not any(foretells(alarm, job) for job in named)
    return have_recovered(alarm.jobs, jobs, unended, fails_often=alarm.kind == Kind.FAILS_OFTEN)


def _recoveries(over: Sequence[Alarm]) -> Iterator[AlarmChange]:
    """Close the alarms that are over. If a job has two, as after a hang and a failure, send one message."""
    covered: set[str] = set()
    for alarm in sorted(over, key=lambda ended: (len(ended.jobs), ended.at), reverse=True):
        # A dismissed warning gets no all-clear, because it ends whether or not anything was fixed.
        is_news = not has_trait(alarm.state, Trait.DISMISSIBLE) and not (
            len(alarm.jobs) == 1 and covered >= {*alarm.jobs}
        )
        covered |= {*alarm.jobs}
        yield AlarmChange(
            close=[alarm.cause], report=AllClear(_about(alarm, alarm.jobs)) if is_news else None
        )


def _partial_recovery(alarm: Alarm, jobs: Jobs, unended: Container[str]) -> AlarmChange | None:
    """End an alarm for the jobs of one of its messages, if they have recovered before the others."""
    messages: dict[datetime | None, dict[str, Sighting]] = {}
    for name, seen in alarm.jobs.items():
        messages.setdefault(seen.at if seen.headline else None, {})[name] = seen
    fails_often = alarm.kind == Kind.FAILS_OFTEN
    for named in messages.values():
        if len(messages) > 1 and have_recovered(named, jobs, unended, fails_often=fails_often):
            rest = {name: seen for name, seen in alarm.jobs.items() if name not in named}
            return AlarmChange(replace(alarm, jobs=rest), report=AllClear(_about(alarm, named)))
    return None


def _about(alarm: Alarm, named: dict[str, Sighting]) -> Alarm:
    """Return an alarm as it was sent for the first of these jobs."""
    first = min(named.values(), key=lambda entry: entry.at, default=None)
    if first is None or not first.headline:
        return replace(alarm, jobs=named)
    subject = f"{len(named)} jobs" if len(named) > 1 else min(named)
    return replace(alarm, jobs=named, headline=first.headline, subject=subject, began=first.at)


# --- when a job has recovered, also for the webhook -----------------------------------------------


def have_recovered(
    seen: Mapping[str, Sighting], jobs: Jobs, unended: Container[str], *, fails_often: bool
) -> bool:
    return all(
        has_recovered(job, seen[job.job], unended)
        and not (fails_often and job.fails_often and not job.disabled)
        for job in (jobs[name] for name in seen if name in jobs)
    )


def has_recovered(job: JobHealth, seen: Sighting, unended: Container[str]) -> bool:
    """Whether the job has no problem now, and is disabled or closed, or has succeeded since the alarm."""
    if job.disabled or is_closed(job, seen.at):
        return not event_of(job)
    # `periods.speaks_for_job` has decided which success counts. The rest checks that the success is new.
    if event_of(job) or not job.last_succeeded or seen.run_id in unended:
        return False
    assert job.last_run
    # Compare planned times, because that needs no clocks that agree. But if the alarm is about a backfill, a
    # run that was due between the alarm's run and the alarm may have succeeded long before, and does not
    # count.
    planned = planned_time(seen.run_id, seen.since) or seen.at
    if period_of(job.last_run) <= planned <= job.last_run or job.last_run >= max(planned, seen.at):
        return True
    return job.succeeded_at is not None and job.succeeded_at > seen.at


def is_closed(job: JobHealth, reported_at: datetime) -> bool:
    """Whether an operator has closed the job's problem since it was reported."""
    return job.closed_at is not None and job.closed_at >= reported_at - _CLOCKS


def planned_time(run_id: str, since: datetime | None) -> datetime | None:
    """Return the planned time of an alarm's run. A run without an id is late since that time."""
    return occurrence_of(run_id).nominal if run_id else since
