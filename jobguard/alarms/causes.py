"""Decide which messages people get: one for each cause, and one when it has recovered. Reads no clock.

The causes are the cards of the first page. A new cause is reported once no more jobs are joining it, so that
the message names them all. Jobs that join later add no message, but they must recover, too. If their problem
outlasts that of the reported jobs, it is a new cause.
"""

from collections.abc import Container, Iterator, Mapping, Sequence
from dataclasses import dataclass
from datetime import datetime, timedelta
from hashlib import sha256

from msgspec.structs import replace

from jobguard.alarms.job_events import AGAIN, EVENTS, is_alarming
from jobguard.observe.facts.emptied_store import EMPTIED
from jobguard.observe.health.job_health import JobHealth
from jobguard.observe.health.overdue import LATE
from jobguard.observe.health.recovery import has_recovered
from jobguard.observe.health.status import Trouble
from jobguard.observe.health.store import STORE
from jobguard.runs.records.alarm import JOBS_KEPT, Alarm, Sighting

QUIET = timedelta(seconds=5)
"""A new cause is reported when no job has joined it for so long, or else after `GATHER_MAX`."""
GATHER_MAX = timedelta(minutes=1)
RESTART = timedelta(seconds=30)
"""A problem of the beats or the store must last so long, because a deploy restarts them."""
REMIND = timedelta(days=1)
"""A cause is reported again after this time. If more runs have gone wrong, already after `AGAIN`."""

_CLOSED_AT_ONCE = 20  # so that a step fits into a transaction


@dataclass(frozen=True, slots=True)
class Problem:
    """Report a cause. `jobs` are those of its jobs that raise the alarm."""

    concern: Trouble
    jobs: Sequence[str]
    again: bool


@dataclass(frozen=True, slots=True)
class Recovery:
    """Report that a cause is over."""

    alarm: Alarm


@dataclass(frozen=True, slots=True)
class Step:
    """One transaction: store the alarm `keep`, delete the alarms of the causes `close`, and send `report`."""

    keep: Alarm | None = None
    close: Sequence[str] = ()
    report: Problem | Recovery | None = None


@dataclass(frozen=True, slots=True)
class _Gathering:
    began: datetime
    grew: datetime
    jobs: int


class Causes:
    """Remembers since when it has seen each cause that is not reported yet."""

    def __init__(self) -> None:
        self._gathering: dict[str, _Gathering] = {}

    def steps(
        self,
        concerns: Sequence[Trouble],
        jobs: Mapping[str, JobHealth],
        alarms: Mapping[str, Alarm],
        now: datetime,
        *,
        settled: bool = True,
        unended: Container[str] = (),
    ) -> list[Step]:
        """Return what to do, given the `alarms` that are open. Unless `settled`, late jobs are left out.

        `unended` has the ids of the runs that have not ended.
        """
        before, self._gathering = self._gathering, {}
        alarming = list(_alarming(concerns, jobs))
        causes = {concern.cause for concern, _ in alarming}
        system = [concern for concern, names in alarming if not names and concern.state != EMPTIED]
        troubled = {name for _, names in alarming for name in names}
        ending = (_without_newcomers(each, troubled) for each in alarms.values())
        over = {
            each.cause: each
            for each in ending
            if _have_recovered(each, jobs, unended)
            or (not each.jobs and each.cause not in causes and _is_over(each, system, settled))
        }
        lingering = [each for cause, each in alarms.items() if cause not in causes and cause not in over]
        steps = list(_recoveries([*over.values()]))
        for concern, names in alarming:
            if concern.cause not in over and (alarm := alarms.get(concern.cause)):
                steps += _follow_up(alarm, concern, names, jobs, now)
            elif (settled or concern.state not in LATE) and self._has_gathered(before, concern, names, now):
                steps += _first_report(concern, names, jobs, lingering, now)
        return steps

    def _has_gathered(
        self, before: Mapping[str, _Gathering], concern: Trouble, names: Sequence[str], now: datetime
    ) -> bool:
        seen = before.get(concern.cause, _Gathering(now, now, len(names)))
        if len(names) > seen.jobs:
            seen = _Gathering(seen.began, now, len(names))
        self._gathering[concern.cause] = seen
        if not names:
            return now - seen.began >= RESTART
        return now - seen.grew >= QUIET or now - seen.began >= GATHER_MAX


def _alarming(
    concerns: Sequence[Trouble], jobs: Mapping[str, JobHealth]
) -> Iterator[tuple[Trouble, list[str]]]:
    """Yield the concerns that are worth an alarm, each with the jobs that raise it.

    A problem of the system, that is of the store, the beats or the schedule, has no such jobs.
    """
    for concern in concerns:
        if concern.state in EVENTS:
            if names := [name for name in concern.jobs if is_alarming(jobs[name])]:
                yield concern, names
        elif concern.subject == STORE or (concern.urgent and jobs):
            yield concern, []


def _first_report(
    concern: Trouble,
    names: Sequence[str],
    jobs: Mapping[str, JobHealth],
    lingering: Sequence[Alarm],
    now: datetime,
) -> Iterator[Step]:
    # A job whose error differs each time has a new cause with each run. It gets one message an hour, too.
    alike = [each for each in lingering if names and EVENTS.get(each.state) == EVENTS[concern.state]]
    if names and {name for each in alike if now - each.at < AGAIN for name in each.jobs} >= {*names}:
        return
    replaced = [each for each in alike if {*each.jobs} <= {*names}][:_CLOSED_AT_ONCE]
    alarm = Alarm(
        cause=concern.cause,
        subject=concern.subject,
        state=concern.state,
        headline=concern.headline,
        began=min([now, *(each.began for each in replaced)]),
        at=now,
        runs=_digest(names, jobs),
        jobs=_sightings(names[:JOBS_KEPT], jobs, now),
    )
    yield Step(alarm, [each.cause for each in replaced], Problem(concern, names, again=False))


def _follow_up(
    alarm: Alarm, concern: Trouble, names: Sequence[str], jobs: Mapping[str, JobHealth], now: datetime
) -> Iterator[Step]:
    """Add the jobs that have joined a reported cause, and repeat its message if that is due."""
    new = _sightings(
        [name for name in names if name not in alarm.jobs][: JOBS_KEPT - len(alarm.jobs)], jobs, now
    )
    grown = replace(alarm, jobs=alarm.jobs | new) if new else alarm
    runs = _digest(names, jobs)
    is_due = now - alarm.at >= (REMIND if runs == alarm.runs else AGAIN)
    is_paused = bool(names) and all(jobs[name].paused for name in names)
    if is_due and not concern.acknowledged and not is_paused:
        reported = replace(grown, at=now, runs=runs, headline=concern.headline)
        yield Step(reported, report=Problem(concern, names, again=True))
    elif grown is not alarm:
        yield Step(grown)


def _sightings(names: Sequence[str], jobs: Mapping[str, JobHealth], now: datetime) -> dict[str, Sighting]:
    return {name: Sighting(at=now, run_id=jobs[name].run_id, since=jobs[name].since) for name in names}


def _without_newcomers(alarm: Alarm, troubled: set[str]) -> Alarm:
    """Leave out the `troubled` jobs that joined after the last message. They can get their own."""
    jobs = {name: seen for name, seen in alarm.jobs.items() if seen.at <= alarm.at or name not in troubled}
    return replace(alarm, jobs=jobs)


def _have_recovered(alarm: Alarm, jobs: Mapping[str, JobHealth], unended: Container[str]) -> bool:
    """Whether an alarm is about jobs, and each of them has recovered or was removed."""
    return bool(alarm.jobs) and all(
        name not in jobs
        or has_recovered(jobs[name], unended, run_id=seen.run_id, since=seen.since, at=seen.at)
        for name, seen in alarm.jobs.items()
    )


def _is_over(alarm: Alarm, system: Sequence[Trouble], settled: bool) -> bool:
    """Whether a problem of the system has ended, and has not merely been hidden."""
    if any(each.subject == alarm.subject and (each.urgent or each.state == alarm.state) for each in system):
        return False  # it has only changed, perhaps for the worse
    # Only a beat that has led for a moment knows what is wrong with the schedule.
    return alarm.subject == STORE or (settled and not any(each.state == "no leader" for each in system))


def _recoveries(over: Sequence[Alarm]) -> Iterator[Step]:
    """A job that hung and then failed has two alarms. One success ends both, with one message."""
    covered: set[str] = set()
    for alarm in sorted(over, key=lambda each: (len(each.jobs), each.at), reverse=True):
        # The warning about lost data ends although nothing has come back.
        is_news = not covered >= {*alarm.jobs} if alarm.jobs else alarm.state != EMPTIED
        covered |= {*alarm.jobs}
        yield Step(close=[alarm.cause], report=Recovery(alarm) if is_news else None)


def _digest(names: Sequence[str], jobs: Mapping[str, JobHealth]) -> str:
    runs = sorted(f"{name} {jobs[name].nominal_time}" for name in names)
    return sha256("\n".join(runs).encode()).hexdigest()[:16]
