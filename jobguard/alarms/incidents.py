"""Decide when a problem is new, is due for a reminder or has recovered, and which messages people get. Pure.

People get one incident for each cause (`Causes`), and the webhook one for each job (`webhook.news`). Both
follow this state machine:

    none ── NEW ──▶ reported ── RECOVERED ──▶ none
                      ▲   │
                      └───┘  CONTINUED or REPEATED; NEW if its event has changed

A job also looks healthy while its late run has only just started, after an operator has stopped its hanging
run, while its late run waits for another one, and while it is paused. None of that is a recovery.

Invariant: an alarm covers only the jobs that its messages have named.

Invariant: an incident about jobs ends only when each has succeeded, has been disabled or removed, or an
operator has closed its problem. If the jobs fail often, it ends with their episodes (`health.episode`).
"""

from collections.abc import Container, Iterator, Mapping, Sequence
from dataclasses import dataclass
from datetime import datetime, timedelta
from enum import Enum, auto
from hashlib import sha256
from itertools import islice

from msgspec.structs import replace

from jobguard.observe.health.attention import narrowed
from jobguard.observe.health.concern import Concern
from jobguard.observe.health.job_health import JobHealth
from jobguard.observe.health.lateness import GRACE, LATE
from jobguard.observe.health.open_run_problems import NO_WORKER_S
from jobguard.observe.ids import occurrence_of
from jobguard.observe.problems import ALARM, DISMISSIBLE, FAILURES, KINDS, STORE, Kind
from jobguard.runs.keys import REPEATS
from jobguard.runs.records.alarm import JOBS_KEPT, Alarm, Sighting
from jobguard.runs.records.run import Verdict

GATHER_LULL = timedelta(seconds=5)
"""A new cause is reported when no job has joined it for this long, or at the latest after `GATHER_MAX`."""
GATHER_MAX = timedelta(minutes=1)
JOINED = timedelta(minutes=2)
"""Jobs that join a reported cause get a message of their own, but not sooner than this after the last one."""
RESTART = timedelta(seconds=30)
"""A problem of the beats or the store must last this long to be reported, because deploys restart them."""
UNSERVED = timedelta(seconds=NO_WORKER_S) - GRACE - GATHER_LULL
"""A waiting run must have had no worker for this long. That delays no run that was due without workers."""
REMIND = timedelta(days=1)
"""People are reminded of a cause after this time, however many runs have gone wrong meanwhile."""
AGAIN = timedelta(hours=1)
"""If later runs have the same problem, the webhook gets it again, but not sooner than this."""


# Two processes agree on the store's time to within this margin.
_CLOCKS = timedelta(seconds=2)
_NOT_YET = (*LATE, Kind.STOPPED.state)
# Closing more alarms than this would not fit into one transaction.
_CLOSED_AT_ONCE = 20


# --- the state machine, for both channels ---------------------------------------------------------


class Transition(Enum):
    NEW = auto()
    # The problem continues, and there is nothing to report.
    CONTINUED = auto()
    REPEATED = auto()
    RECOVERED = auto()


@dataclass(frozen=True, slots=True)
class Reported:
    """The last report of an incident. It ends when its `jobs` have recovered or, without jobs, when it is
    gone.

    If it `is_hidden` by a worse problem, it may still exist although it is not listed. If its jobs fail
    often, a single success does not end it.
    """

    at: datetime
    event: str
    runs: str
    jobs: Mapping[str, Sighting]
    is_hidden: bool = False
    fails_often: bool = False


@dataclass(frozen=True, slots=True)
class Present:
    """A problem that is worth an alarm now. `runs` changes as soon as other runs have the problem."""

    event: str
    runs: str
    is_muted: bool = False


def changes(
    reported: Mapping[str, Reported],
    present: Mapping[str, Present],
    jobs: Mapping[str, JobHealth],
    unended: Container[str],
    now: datetime,
    remind: timedelta | None = None,
) -> Iterator[tuple[str, Transition]]:
    """Yield the key of each incident that has recovered, and then of each present one, with its change.

    `unended` has the ids of the open runs. A problem is repeated after `remind`. Without that, it is
    repeated only if other runs have it, and after `AGAIN`.
    """
    lasting = {}
    for key, last in reported.items():
        recovered = _have_recovered(last.jobs, jobs, unended, fails_often=last.fails_often)
        if not last.is_hidden and (recovered if last.jobs else key not in present):
            yield key, Transition.RECOVERED
        else:
            lasting[key] = last
    for key, each in present.items():
        if key not in lasting or lasting[key].event != each.event:
            yield key, Transition.NEW
        elif each.is_muted or now - lasting[key].at < _pause(lasting[key], each, remind):
            yield key, Transition.CONTINUED
        else:
            yield key, Transition.REPEATED


def _pause(last: Reported, present: Present, remind: timedelta | None) -> timedelta:
    if remind is not None:
        return remind
    return timedelta.max if present.runs == last.runs else AGAIN


def event_of(job: JobHealth) -> str:
    """Return the event of a job's problem; empty if it has none that ever raises an alarm."""
    # The webhook gets no daily report, so it gets the event of the run's verdict.
    if job.kind is Kind.REPLACED:
        return KINDS[job.state].row.event
    return job.kind.row.event if job.kind else ""


def is_alarming(job: JobHealth) -> bool:
    """Whether a job has a problem that is worth an alarm. `alert_after` counts only runs that have ended."""
    is_tolerated = job.kind and job.kind.is_verdict and max(job.failed_in_a_row, 1) < job.about.alert_after
    can_wait = (is_tolerated or job.kind is Kind.STOPPED) and not job.must_alarm
    return bool(event_of(job)) and not can_wait and not job.silenced_until


def has_recovered(job: JobHealth, seen: Sighting, unended: Container[str]) -> bool:
    """Whether the job has no problem now, and is disabled or closed, or has succeeded since the alarm."""
    if job.disabled or is_closed(job, seen.at):
        return not event_of(job)
    if event_of(job) or not job.last_succeeded:
        return False
    if seen.run_id in unended:
        return False
    assert job.last_run
    # Compare planned times, because that needs no clocks that agree. But if the alarm is about a backfill, a
    # run that was due between the alarm's run and the alarm may have succeeded long before, and does not
    # count.
    planned = planned_time(seen.run_id, seen.since) or seen.at
    if planned <= job.last_run < planned + REPEATS or job.last_run >= max(planned, seen.at):
        return True
    return job.succeeded_at is not None and job.succeeded_at > seen.at


def _have_recovered(
    seen: Mapping[str, Sighting], jobs: Mapping[str, JobHealth], unended: Container[str], *, fails_often: bool
) -> bool:
    return all(
        has_recovered(job, seen[job.job], unended)
        and not (fails_often and job.fails_often and not job.disabled)
        for job in (jobs[name] for name in seen if name in jobs)
    )


def is_closed(job: JobHealth, reported_at: datetime) -> bool:
    """Whether an operator has closed the job's problem since it was reported."""
    return job.closed_at is not None and job.closed_at >= reported_at - _CLOCKS


def planned_time(run_id: str, since: datetime | None) -> datetime | None:
    """Return the planned time of an alarm's run. A run without an id is late since that time."""
    return occurrence_of(run_id).nominal if run_id else since


# --- one incident for each cause, for people ------------------------------------------------------


@dataclass(frozen=True, slots=True)
class Alert:
    """Report a cause. `jobs` are those of its jobs that raise the alarm."""

    concern: Concern
    jobs: Sequence[str]
    again: bool


@dataclass(frozen=True, slots=True)
class Recovery:
    """Report that a cause is over for the jobs of this alarm."""

    alarm: Alarm


@dataclass(frozen=True, slots=True)
class AlarmChange:
    """One transaction: store the alarm `keep`, delete the alarms of the causes `close`, and send `report`."""

    keep: Alarm | None = None
    close: Sequence[str] = ()
    report: Alert | Recovery | None = None


@dataclass(frozen=True, slots=True)
class _Gathering:
    began: datetime
    grew: datetime
    jobs: int


class _LateJobs:
    """Keeps a restart of the workers from raising an alarm.

    A run that has waited for a while is overdue as soon as the workers are gone. So these rules count from
    when a cause was first seen, and not from when the run was due.
    """

    def __init__(self) -> None:
        self._cause_since: dict[str, datetime] = {}
        self._unserved_since: dict[str, datetime] = {}

    def note(self, concerns: Sequence[Concern], now: datetime) -> None:
        unserved = (name for each in concerns if each.route and each.route.problem for name in each.jobs)
        self._unserved_since = {name: self._unserved_since.get(name, now) for name in unserved}
        self._cause_since = {each.cause: self._cause_since.get(each.cause, now) for each in concerns}

    def news(
        self,
        concern: Concern,
        names: list[str],
        jobs: Mapping[str, JobHealth],
        lingering: Sequence[Alarm],
        now: datetime,
    ) -> list[str]:
        """Return the jobs in `names` that may raise an alarm for this concern now."""
        if concern.kind is Kind.NOT_STARTED and concern.route and concern.route.problem:
            names = [name for name in names if now - self._unserved_since[name] >= UNSERVED]
        # A job that is late for another cause as well would keep the others from getting their all-clear.
        earlier = [each for each in lingering if _event(each) == concern.kind.row.event == "late"]
        new = [name for name in names if not any(_covers(each, jobs[name]) for each in earlier)]
        return new or (names if now - self._cause_since[concern.cause] >= AGAIN else [])


class Causes:
    """Decides the steps for the cards of the first page, and remembers those that are not reported yet.

    A new cause is reported once no more jobs are joining it, so that the message names them all. Jobs that
    join later get a message of their own. The jobs of each message get their all-clear together.
    """

    def __init__(self) -> None:
        self._gathering: dict[str, _Gathering] = {}
        self._late = _LateJobs()

    def steps(
        self,
        concerns: Sequence[Concern],
        jobs: Mapping[str, JobHealth],
        alarms: Mapping[str, Alarm],
        now: datetime,
        *,
        settled: bool = True,
        unended: Container[str] = (),
    ) -> list[AlarmChange]:
        """Return what to do, given the `alarms` that are open. Unless `settled`, late jobs are left out.

        `unended` has the ids of the runs that have not ended.
        """
        before, self._gathering = self._gathering, {}
        self._late.note(concerns, now)
        alarming = {concern.cause: (concern, names) for concern, names in _alarming(concerns, jobs)}
        system = [each for each, names in alarming.values() if not names and each.kind not in DISMISSIBLE]
        alarms = {cause: _only_named(each) for cause, each in alarms.items()}
        reported = {
            cause: Reported(
                each.at,
                cause,
                each.runs,
                each.jobs,
                is_hidden=_is_hidden(each, system, settled),
                fails_often=each.kind == Kind.FAILS_OFTEN,
            )
            for cause, each in alarms.items()
        }
        present = {
            cause: Present(cause, _runs(names, jobs), _is_muted(concern, names, jobs))
            for cause, (concern, names) in alarming.items()
        }
        found = list(changes(reported, present, jobs, unended, now, REMIND))
        over = {cause: alarms[cause] for cause, change in found if change is Transition.RECOVERED}
        lingering = [each for cause, each in alarms.items() if cause not in alarming and cause not in over]
        steps = list(_recoveries([*over.values()]))
        for cause in (each for each in alarms if each not in over and not reported[each].is_hidden):
            if step := _partial_recovery(alarms[cause], jobs, unended):
                steps.append(step)
        changed = {step.keep.cause for step in steps if step.keep}
        for cause, change in found[len(over) :]:
            concern, names = alarming[cause]
            if cause in changed or not (settled or concern.state not in _NOT_YET):
                continue
            if names and not (names := self._late.news(concern, names, jobs, lingering, now)):
                continue
            if change is Transition.NEW:
                if self._has_gathered(before, concern, names, now):
                    steps += _first_report(concern, names, jobs, lingering, now)
            elif new := _newcomers(alarms[cause], concern, names, jobs):
                if self._has_gathered(before, concern, new, now) and now - _last_at(alarms[cause]) >= JOINED:
                    steps.append(_joined(alarms[cause], concern, new, jobs, now))
            elif change is Transition.REPEATED and now - _last_at(alarms[cause]) >= REMIND:
                steps.append(_reminder(alarms[cause], concern, names, jobs, now))
        return steps

    def _has_gathered(
        self, before: Mapping[str, _Gathering], concern: Concern, names: Sequence[str], now: datetime
    ) -> bool:
        seen = before.get(concern.cause, _Gathering(now, now, len(names)))
        if len(names) > seen.jobs:
            seen = _Gathering(seen.began, now, len(names))
        self._gathering[concern.cause] = seen
        if not names:
            return now - seen.began >= RESTART
        return now - seen.grew >= GATHER_LULL or now - seen.began >= GATHER_MAX


def _alarming(
    concerns: Sequence[Concern], jobs: Mapping[str, JobHealth]
) -> Iterator[tuple[Concern, list[str]]]:
    """Yield the concerns that are worth an alarm, each with the jobs that raise it.

    A problem of the system, that is of the store, the beats or the schedule, has no such jobs.
    """
    for concern in concerns:
        row = concern.kind.row
        if concern.is_about_jobs:
            if names := [name for name in concern.jobs if _raises(concern.kind, jobs[name])]:
                yield concern, names
        elif concern.urgent and row.part is not STORE and not (jobs or concern.jobs):
            # A new installation has no beat yet, and no job that would need one.
            continue
        elif concern.urgent or ALARM in row.outlet:
            yield concern, []


def _raises(kind: Kind, job: JobHealth) -> bool:
    """Whether people get an alarm for a job's problem of this kind. Otherwise the daily report has it."""
    if kind is Kind.FAILS_OFTEN:
        return job.about.alert_after == 1 and not job.silenced_until
    return ALARM in kind.row.outlet and is_alarming(job) and not job.has_routine_failure


def _first_report(
    concern: Concern,
    names: Sequence[str],
    jobs: Mapping[str, JobHealth],
    lingering: Sequence[Alarm],
    now: datetime,
) -> Iterator[AlarmChange]:
    event = concern.kind.row.event
    alike = [each for each in lingering if event and _event(each) == event]
    # Any open alarm about a job says more than "it has stopped", so that needs no further alarm.
    others = [each for each in lingering if _event(each)] if concern.kind is Kind.STOPPED else alike
    if names and all(any(_stands_for(each, jobs[name], now) for each in others) for name in names):
        return
    replaced = [each for each in alike if {*each.jobs} <= {*names}][:_CLOSED_AT_ONCE]
    alarm = Alarm(
        cause=concern.cause,
        subject=concern.subject,
        state=concern.state,
        kind=concern.kind.value,
        headline=concern.headline,
        began=min([now, *(each.began for each in replaced)]),
        at=now,
        runs=_runs(names, jobs),
        jobs=_sightings(names[:JOBS_KEPT], jobs, now),
        entries=concern.jobs if concern.kind is Kind.NOT_SENT else [],
    )
    yield AlarmChange(alarm, [each.cause for each in replaced], Alert(concern, names, again=False))


def _stands_for(alarm: Alarm, job: JobHealth, now: datetime) -> bool:
    """Whether an open alarm of the same event is enough for a job, although its cause was another one.

    A job may fail with two errors in turn, or with another one each time. Only a new error is news.
    """
    if not _covers(alarm, job):
        return False
    if not (job.episode and job.kind in FAILURES):
        return now - alarm.at < (REMIND if job.kind is Kind.STOPPED else AGAIN)
    return now - alarm.at < REMIND and (job.episode.new_since or alarm.at) <= alarm.at


def _covers(alarm: Alarm, job: JobHealth) -> bool:
    """Whether an alarm has named a job's present problem, and not one from which the job has recovered."""
    if (seen := alarm.jobs.get(job.job)) is None:
        return False
    is_another = job.since and job.succeeded_at and seen.at < job.succeeded_at <= job.since
    return alarm.kind == Kind.FAILS_OFTEN or not is_another


def _newcomers(
    alarm: Alarm, concern: Concern, names: Sequence[str], jobs: Mapping[str, JobHealth]
) -> list[str]:
    """Return the jobs with an alarm's cause that it does not cover. A full alarm stands for all jobs."""
    if concern.kind is Kind.NOT_SENT:
        return [name for name in concern.jobs if name not in alarm.entries]
    return [name for name in names if len(alarm.jobs) < JOBS_KEPT and not _covers(alarm, jobs[name])]


def _last_at(alarm: Alarm) -> datetime:
    return max([alarm.at, *(each.at for each in alarm.jobs.values())])


def _joined(
    alarm: Alarm, concern: Concern, new: Sequence[str], jobs: Mapping[str, JobHealth], now: datetime
) -> AlarmChange:
    if not concern.is_about_jobs:
        grown = replace(alarm, at=now, headline=concern.headline, entries=concern.jobs)
        return AlarmChange(grown, report=Alert(concern, [], again=False))
    theirs = narrowed(concern, [jobs[name] for name in new])
    seen = alarm.jobs | _sightings(new, jobs, now, theirs.headline)
    return AlarmChange(
        replace(alarm, jobs=dict(islice(seen.items(), JOBS_KEPT))), report=Alert(theirs, new, again=False)
    )


def _reminder(
    alarm: Alarm, concern: Concern, names: Sequence[str], jobs: Mapping[str, JobHealth], now: datetime
) -> AlarmChange:
    headline = alarm.headline if any(each.headline for each in alarm.jobs.values()) else concern.headline
    reminded = replace(alarm, at=now, runs=_runs(names, jobs), headline=headline)
    return AlarmChange(reminded, report=Alert(concern, names, again=True))


def _partial_recovery(
    alarm: Alarm, jobs: Mapping[str, JobHealth], unended: Container[str]
) -> AlarmChange | None:
    """End an alarm for the jobs of one of its messages, if they have recovered before the others."""
    messages: dict[datetime | None, dict[str, Sighting]] = {}
    for name, seen in alarm.jobs.items():
        messages.setdefault(seen.at if seen.headline else None, {})[name] = seen
    fails_often = alarm.kind == Kind.FAILS_OFTEN
    for named in messages.values():
        if len(messages) > 1 and _have_recovered(named, jobs, unended, fails_often=fails_often):
            rest = {name: seen for name, seen in alarm.jobs.items() if name not in named}
            return AlarmChange(replace(alarm, jobs=rest), report=Recovery(_about(alarm, named)))
    return None


def _about(alarm: Alarm, named: dict[str, Sighting]) -> Alarm:
    """Return an alarm as it was sent for the first of these jobs."""
    first = min(named.values(), key=lambda each: each.at, default=None)
    if first is None or not first.headline:
        return replace(alarm, jobs=named)
    subject = f"{len(named)} jobs" if len(named) > 1 else min(named)
    return replace(alarm, jobs=named, headline=first.headline, subject=subject, began=first.at)


def _sightings(
    names: Sequence[str], jobs: Mapping[str, JobHealth], now: datetime, headline: str = ""
) -> dict[str, Sighting]:
    def sighting(job: JobHealth) -> Sighting:
        before = job.ended.get(Verdict.SKIPPED, 0) - job.skipped
        return Sighting(at=now, run_id=job.run_id, since=job.since, headline=headline, skipped=before)

    return {name: sighting(jobs[name]) for name in names}


def _only_named(alarm: Alarm) -> Alarm:
    """Leave out the jobs that a build before 0.6.0 has added to an alarm without a message."""
    named = {name: seen for name, seen in alarm.jobs.items() if seen.headline or seen.at <= alarm.at}
    return replace(alarm, jobs=named or alarm.jobs)


def _is_muted(concern: Concern, names: Sequence[str], jobs: Mapping[str, JobHealth]) -> bool:
    # The daily report already reminds people of a job that fails often.
    if concern.kind is Kind.FAILS_OFTEN:
        return True
    return bool(concern.acknowledged or (names and all(jobs[name].paused for name in names)))


def _is_hidden(alarm: Alarm, system: Sequence[Concern], settled: bool) -> bool:
    """Whether a problem may last although it is not listed any more."""
    # If a deploy has removed all jobs, it is likely to be rolled back, so their alarms stay open.
    if alarm.jobs:
        return any(each.kind is Kind.ALL_GONE for each in system)
    if any(each.subject == alarm.subject and (each.urgent or each.state == alarm.state) for each in system):
        # The problem has only changed, perhaps for the worse.
        return True
    # Only a beat that has led for a moment knows what is wrong with the schedule.
    return alarm.subject != STORE and (not settled or any(each.kind is Kind.NO_LEADER for each in system))


def _event(alarm: Alarm) -> str:
    # A newer build may have stored a state that this one does not know.
    return KINDS[alarm.state].row.event if alarm.state in KINDS else ""


def _recoveries(over: Sequence[Alarm]) -> Iterator[AlarmChange]:
    """Close the alarms that are over. If a job has two, as after a hang and a failure, send one message."""
    covered: set[str] = set()
    for alarm in sorted(over, key=lambda each: (len(each.jobs), each.at), reverse=True):
        # A dismissed warning gets no all-clear, because it ends whether or not anything was fixed.
        is_news = alarm.state not in DISMISSIBLE and not (len(alarm.jobs) == 1 and covered >= {*alarm.jobs})
        covered |= {*alarm.jobs}
        yield AlarmChange(
            close=[alarm.cause], report=Recovery(_about(alarm, alarm.jobs)) if is_news else None
        )


def _runs(names: Sequence[str], jobs: Mapping[str, JobHealth]) -> str:
    runs = sorted(f"{name} {jobs[name].nominal_time}" for name in names)
    return sha256("\n".join(runs).encode()).hexdigest()[:16]
