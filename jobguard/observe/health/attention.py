"""List what needs an operator's attention now: one concern for each cause, the most urgent first.

If sixty jobs have failed with the same error, that is one concern. It disappears as soon as its cause is
gone. This module decides from the facts that it is given, and reads nothing.
"""

from collections.abc import Iterable, Iterator, Mapping, Sequence
from dataclasses import dataclass
from datetime import datetime
from difflib import get_close_matches
from typing import Any

from msgspec.structs import replace

from jobguard.observe.connection_errors import is_refused_password
from jobguard.observe.facts.alarms import AlarmReceiver
from jobguard.observe.facts.beats import OtherBeat, Schedulers
from jobguard.observe.facts.locks import Leader, leading_beat
from jobguard.observe.facts.subtasks import repeat_warning
from jobguard.observe.facts.workers import Route
from jobguard.observe.health.concern import Concern, digest, system_concern
from jobguard.observe.health.done_twice import concern_about
from jobguard.observe.health.jobs.check import LooseEnds
from jobguard.observe.health.jobs.job_health import JobHealth, need_beat
from jobguard.observe.health.jobs.lesser_problems import failing_often
from jobguard.observe.health.store_health import Cluster, are_disks_too_slow, store_concerns
from jobguard.observe.health.undone import undone_runs
from jobguard.observe.problems import BEATS, RESTORE_FIRST, STORE_FIRST, WORST, Kind, Trait, has_trait
from jobguard.observe.wording import (
    as_argument,
    as_lines,
    checks_after_loss,
    clock,
    named,
    sentence,
    shell_word,
    what_outage_did,
)
from jobguard.runs.keys import Occurrence, stamp
from jobguard.runs.records.clash import OwnEntries
from jobguard.runs.records.run import Verdict
from jobguard.runs.records.schedule import (
    CLEAN_UP,
    JOBS_MAX,
    NAME_BYTES_MAX,
    SPLIT_THE_JOBS,
    TOO_MANY_JOBS,
    Obstacle,
    Outage,
    Unsent,
)
from jobguard.runs.summary.same_error import error_pattern

NAME_MAX = 120
"""A headline cuts a longer name, so that an alarm's subject still says what has happened."""
_AGAIN_ON_A_HOST = {
    "command": "repeat its line on a host, with --again",
    "function": "call it again on a host, with `again` set (docs/locks.md shows how)",
    "apscheduler": "start one more run with job.modify(next_run_time=now), or add a one-off job again",
}

_WAIT_FOR_THE_OTHER = "another run is in progress, so wait for its result before you start one"

_OOM_KILLER = "SIGKILL often comes from the OOM killer, so look for a memory limit, and in the kernel's log"
_REFUSED_BY_BROKER = {
    "headline": "The broker refuses the leading beat's password",
    "fix": "put the broker's current password into broker_url, and restart the beats and workers",
}

# Rejected messages are not listed, because each job's own problem has the error.
_UNFIT = {
    Obstacle.BROKER: Kind.NO_BROKER,
    Obstacle.SCHEDULER: Kind.UNREADABLE,
    Obstacle.PLANNING: Kind.CANNOT_PLAN,
}


def attention(
    cluster: Cluster,
    leaders: Sequence[Leader],
    jobs: Sequence[JobHealth],
    others: Iterable[OtherBeat] = (),
    schedulers: Schedulers | None = None,
    loose_ends: LooseEnds | None = None,
    *,
    has_workers: bool = True,
    of_workers: Iterable[Concern] = (),
    outages: Sequence[Outage] = (),
    receivers: Sequence[AlarmReceiver] = (),
    absent: Iterable[Concern] = (),
    now: datetime | None = None,
) -> list[Concern]:
    """Return what is wrong: the worst first, then the store's problems, what is urgent, and what can wait.

    `others` has the beats without jobguard. `outages` are the recent ones, the newest first. `absent`
    has the concerns about jobs that are paused, silenced, gone or held.
    """
    sources = schedulers or Schedulers()
    beat = leading_beat(leaders)
    held_up = [job for job in jobs if _is_held_up(job, beat, sources)]
    concerns = [
        *(_beats(beat, held_up, cluster) if beat or need_beat(jobs) else ()),
        *(() if has_workers else _no_workers(jobs)),
        *of_workers,
        *_loose_ends(loose_ends or LooseEnds()),
        *map(_sent_twice, others),
        *_held_up(outages),
        *(_not_delivered(receiver) for receiver in receivers if receiver.error),
        *(undone_runs(jobs, now) if now else ()),
        *_schedulers(sources, held_up),
        *_entries(sources, jobs),
        *job_concerns(job for job in jobs if not _is_held_up(job, beat, sources)),
        *absent,
    ]
    if any(concern.kind is Kind.ALL_GONE for concern in concerns):
        concerns = [concern for concern in concerns if concern.kind is not Kind.EMPTY]
    concerns = [*store_concerns(cluster), *sorted(concerns, key=_order)]
    return sorted(
        concerns, key=lambda concern: WORST.index(concern.kind) if concern.kind in WORST else len(WORST)
    )


def _is_held_up(job: JobHealth, beat: Leader | None, sources: Schedulers) -> bool:
    """Whether a job is late only because no beat leads, or the leader cannot work."""
    if beat is None:
        return job.state in (Kind.NOT_PLANNED.state, Kind.NOT_PUBLISHED.state)
    obstacle = sources.unfit.obstacle if sources.unfit else None
    if obstacle is Obstacle.PLANNING:
        return job.state == Kind.NOT_PLANNED.state
    # Workers that keep reconnecting to a dead broker report a stall, but a restart would not help them.
    if obstacle is Obstacle.BROKER and job.route and job.route.problem == "stalled":
        return True
    return obstacle in _UNFIT and job.state == Kind.NOT_PUBLISHED.state


def _order(concern: Concern) -> tuple[bool, bool, bool, bool, bool, float]:
    """Put what is urgent first and advice last. Then come the beats, running problems, and the newest."""
    kind = concern.kind
    since = concern.since.timestamp() if concern.since else 0.0
    return (
        not concern.urgent,
        not concern.needs_attention,
        has_trait(kind, Trait.ABSENT),
        kind.row.part is not BEATS,
        has_trait(kind, Trait.VERDICT),
        -since,
    )


def headline(concerns: Sequence[Concern], jobs: int, nothing_runs: str = "") -> str:
    """Say in a sentence or two what is wrong, or else that `nothing_runs`, or that all is well."""
    problems = [concern for concern in concerns if concern.needs_attention]
    problems = problems or [concern for concern in concerns if concern.kind is Kind.HELD]
    if len(problems) > 1:
        return f"{problems[0].headline}. {len(problems)} problems need attention."
    if problems:
        return f"{problems[0].headline}."
    if nothing_runs:
        return nothing_runs
    if not jobs:
        return "No jobs are planned yet."
    advice = sum(concern.kind is not Kind.ALONE and not concern.is_good_news for concern in concerns)
    if not advice:
        return "All is well."
    things = "One thing" if advice == 1 else f"{advice} things"
    # `status` lists the missing standby among these things, but the first page does not.
    is_alone = any(concern.kind is Kind.ALONE for concern in concerns)
    return f"Nothing is urgent. {things} can wait{', and the beat has no standby' if is_alone else ''}."


# --- the problems of the beats, the workers and the schedule --------------------------------------


def _beats(beat: Leader | None, unplanned: Sequence[JobHealth], cluster: Cluster) -> Iterator[Concern]:
    store_is_down = cluster.health == "down" or are_disks_too_slow(cluster.members)
    if beat is None:
        due = f" {len(unplanned)} job{'s are' if len(unplanned) > 1 else ' is'} due." if unplanned else ""
        no_leader = system_concern(
            Kind.NO_LEADER, since=_began(unplanned), jobs=[job.job for job in unplanned], due=due
        )
        yield replace(
            no_leader,
            fix=STORE_FIRST if store_is_down else no_leader.fix if cluster.has_tables else RESTORE_FIRST,
        )
    # While the store is down, a standby cannot stand for election, so none would be listed.
    elif not beat.standing_by and not store_is_down:
        yield system_concern(Kind.ALONE, beat=beat.where)


def _no_workers(jobs: Sequence[JobHealth]) -> Iterator[Concern]:
    """Warn before a run is late. Once one is, its own concern says that no worker is connected."""
    needed = any(not (job.by_hosts or job.paused or job.job == CLEAN_UP) for job in jobs)
    if needed and not any(job.route for job in jobs):
        yield system_concern(Kind.NO_WORKER)


def _loose_ends(ends: LooseEnds) -> Iterator[Concern]:
    # Report unguarded runs before they have verdicts. A verdict comes only with the job's next run, whose
    # success would hide it.
    if ends.unguarded:
        first = min(ends.unguarded, key=lambda run: run.nominal)
        jobs = sorted({run.job for run in ends.unguarded})
        named_runs = _about_runs(first.job, first.nominal, [run.job for run in ends.unguarded])
        yield system_concern(Kind.UNGUARDED, jobs=jobs, worker=first.unguarded, **named_runs)
    if ends.without_job:
        late = ends.without_job[0]
        named_runs = _about_runs(late.job, late.nominal_time, [run.job for run in ends.without_job])
        yield system_concern(Kind.WITHOUT_JOB, why=late.why, **named_runs)
    if ends.retired:
        last = max(ends.retired, key=lambda run: run.finished)
        kind = Kind.ENDED_WITHOUT_JOB
        # Each further run makes a new cause, so an acknowledgement covers only the runs before it.
        key = (last.job, stamp(last.nominal))
        named_runs = _about_runs(last.job, last.nominal, [run.job for run in ends.retired])
        named_runs["since"] = last.finished
        yield system_concern(kind, key, why=last.why, cause=digest(kind.value, key), **named_runs)
    if ends.done_twice:
        yield concern_about(ends.done_twice)
    if ends.unreadable:
        yield system_concern(Kind.UNREADABLE_RECORDS, names=named(ends.unreadable))
    if ends.unknown_times:
        yield system_concern(Kind.UNKNOWN_TIMES, names=named(ends.unknown_times))
    if ends.shared_names:
        names = ends.shared_names
        yield system_concern(Kind.SHARED_NAME, names=named(names), quoted=as_argument(names[0]))
    for kind, names in ends.holiday_lists.items():
        yield system_concern(kind, names=named(map(_shortened, names)))
    for leader, followers in ends.unfit_leaders.items():
        yield system_concern(Kind.UNFIT_LEADER, leader, leader=_shortened(leader), followers=named(followers))
    if ends.long_names:
        yield system_concern(
            Kind.LONG_NAMES, names=named(map(_shortened, ends.long_names)), most=NAME_BYTES_MAX
        )


def _about_runs(job: str, due: datetime, jobs: Sequence[str]) -> dict[str, Any]:
    """Return the facts of a problem of some runs, whose `jobs` are given. One run stands for all."""
    runs = f"a run of {_shortened(job)}" if len(jobs) == 1 else f"{len(jobs)} runs"
    names = {*jobs}
    every = (
        f"This concerns {len(names)} jobs: {named(map(_shortened, names), 10)}. " if len(names) > 1 else ""
    )
    first = {"run": Occurrence(job, due), "job": _shortened(job), "quoted": as_argument(job)}
    times = {"due": clock(due, with_date=True), "stamp": stamp(due), "since": due}
    return {"runs": runs, "jobs_named": every, **first, **times}


def _held_up(outages: Sequence[Outage]) -> Iterator[Concern]:
    if outages:
        text = "\n".join(map(what_outage_did, outages))
        yield system_concern(Kind.HELD_UP, stamp(outages[0].since), since=outages[-1].since, text=text)


def _not_delivered(to: AlarmReceiver) -> Concern:
    setting = "jobguard_webhook" if to.name == "webhook" else "jobguard_notify"
    facts: dict[str, Any] = {"receiver": to.name, "sender": to.sender, "error": to.error, "setting": setting}
    facts["waiting"] = f" It has not accepted {to.waiting}." if to.waiting else ""
    concern = system_concern(Kind.NOT_DELIVERED, to.name, since=to.failing_since, **facts)
    return replace(concern, is_routine=not to.is_dead)


def _sent_twice(beat: OtherBeat) -> Concern:
    host = beat.host or "an unknown host"
    text = sentence(beat.text)
    return system_concern(Kind.SENT_TWICE, (beat.host, beat.pid), jobs=beat.jobs, host=host, text=text)


def _schedulers(beats: Schedulers, held_up: Sequence[JobHealth]) -> Iterator[Concern]:
    # One clash is enough, because the other project's standbys report the same one.
    for clash in beats.clashes[:1]:
        yield system_concern(Kind.SHARED_NAMESPACE, beat=clash.beat, objection=clash.objection)
    if beats.others:
        yield system_concern(Kind.DIFFERENT_SCHEDULERS, text=sentence(beats.difference))
    if beats.unfit and (kind := _UNFIT.get(beats.unfit.obstacle)):
        names = [job.job for job in held_up]
        error = beats.unfit.error
        unfit = system_concern(kind, since=_began(held_up), jobs=names, scheduler=beats.leading, error=error)
        is_refused = kind is Kind.NO_BROKER and is_refused_password(error)
        yield replace(unfit, **_REFUSED_BY_BROKER) if is_refused else unfit
    # If the leader is unfit, too, its problem stands for all beats.
    if not beats.unfit:
        for beat, fault in beats.unfit_standbys:
            yield system_concern(Kind.UNFIT_STANDBY, beat, beat=beat, part=fault.obstacle, error=fault.error)


def _entries(sending: Schedulers, jobs: Sequence[JobHealth]) -> Iterator[Concern]:
    """Yield the problems of the schedule itself: entries that never run, and policies that match none."""
    unsent = sending.unsent
    names = [job.job for job in jobs]
    if withdrawn := _withdrawn(sending.own_entries):
        yield withdrawn
    elif lacking := _only_in_standbys(sending, names):
        beats = named(standby.beat for standby in sending.own_entries if standby.jobs)
        own = named(lacking)
        text = f"Only the leading beat's entries run, and it lacks these entries of {beats}: {own}."
        fix = "give all beats the same beat_schedule, and restart them"
        yield system_concern(Kind.DIFFERENT_SCHEDULES, text=text, fix=fix)
    if disputing := [report for report in sending.own_entries if report.disputed]:
        yield _disputed(disputing)
    is_read = bool(sending.leading) and not sending.unfit
    if unsent.count:
        yield _not_sent(unsent)
    elif is_read and all(name == CLEAN_UP for name in names):
        yield system_concern(Kind.EMPTY)
    for name in unsent.stale_policies:
        alike = get_close_matches(name, names, n=1)
        hint = f" Did you mean {_shortened(alike[0])!r}?" if alike else ""
        yield system_concern(Kind.STALE_POLICY, name, name=_shortened(name), hint=hint)
    if unsent.ignored_policies:
        yield ignored_policies(unsent.ignored_policies)
    if len(jobs) > JOBS_MAX:
        yield system_concern(Kind.TOO_LARGE, count=len(jobs), text=f"{TOO_MANY_JOBS}.", fix=SPLIT_THE_JOBS)


def ignored_policies(by_job: Mapping[str, str]) -> Concern:
    details = as_lines(f"{_shortened(job)} ignores: {policies}." for job, policies in by_job.items())
    return system_concern(Kind.IGNORED_POLICY, names=named(by_job), details=details)


def _disputed(reports: Sequence[OwnEntries]) -> Concern:
    by_job = {job: facts for report in reports for job, facts in report.disputed.items()}
    details = as_lines(f"{_shortened(job)}: {', '.join(facts)}." for job, facts in by_job.items())
    beats = named(report.beat for report in reports)
    return system_concern(Kind.DISPUTED_JOBS, names=named(by_job), beats=beats, details=details)


def _withdrawn(reports: Iterable[OwnEntries]) -> Concern | None:
    """Return the problem of a leader that plans a withdrawn release's schedule. It explains its standbys'."""
    for report in reports:
        if (deploy := report.withdrawn) is None:
            continue
        # A standby that took over would have started too early, just like the leader.
        fix = f"restart the beat on {report.beat} and all its standbys, with the code that should run"
        if deploy.version > report.version:
            install = f"jobguard schedules install --force --version {report.version} --reason 'rolled back'"
            fix += f". If version {deploy.version} was withdrawn, first run:\n  {install}"
        text = (
            f"The beat on {report.beat} leads, but plans the schedule that {deploy.by or 'an operator'} has "
            f"left behind. Its own code differs in: {named(report.jobs)}."
        )
        return system_concern(Kind.DIFFERENT_SCHEDULES, text=text, fix=fix)
    return None


def _only_in_standbys(sending: Schedulers, planned: Iterable[str]) -> set[str]:
    """Return the entries that a standby has and the leader lacks, if both have the same kind of source."""
    if sending.others or not sending.own_entries:
        return set()
    reported = {name for standby in sending.own_entries for name in standby.jobs}
    # A report may be some seconds old, and the leader may have its own reason to leave an entry out.
    return reported.difference(planned, sending.unsent.reasons)


def _not_sent(unsent: Unsent) -> Concern:
    by_reason: dict[str, list[str]] = {}
    for name, why in unsent.reasons.items():
        by_reason.setdefault(why, []).append(name)
    entries = _shortened(min(unsent.reasons)) if unsent.count == 1 else f"{unsent.count} entries"
    text = as_lines(f"{named(names)}: {why}." for why, names in by_reason.items())
    return system_concern(Kind.NOT_SENT, jobs=list(unsent.reasons), entries=entries, text=text)


# --- the jobs' own problems, grouped by cause -----------------------------------------------------


def job_concerns(jobs: Iterable[JobHealth]) -> Iterator[Concern]:
    causes: dict[str, list[JobHealth]] = {}
    for job in jobs:
        if job.troubled:
            causes.setdefault(cause_of(job), []).append(job)
        if job.troubled and job.fails_often and job.kind is not Kind.FAILS_OFTEN:
            often = failing_often(job)
            causes.setdefault(cause_of(often), []).append(often)
    return (_concern(cause, together) for cause, together in causes.items())


def narrowed(concern: Concern, jobs: Sequence[JobHealth]) -> Concern:
    """Return a concern as if only these of its jobs had it."""
    return _concern(
        concern.cause, [failing_often(job) if concern.kind is Kind.FAILS_OFTEN else job for job in jobs]
    )


def cause_of(job: JobHealth) -> str:
    """Return the key that jobs share if their problem has one cause. Alarms are stored under it."""
    return digest(job.needs_a_call, job.started_by, *_cause(job))


def causes_of(job: JobHealth) -> set[str]:
    """Return the job's cause, and those that it may have had before the workers changed."""
    obstacles = ("", "no worker", "no consumer", "unknown task", "stalled")
    earlier = [replace(job.route, problem=obstacle) for obstacle in obstacles] if job.route else []
    return {cause_of(job), *(cause_of(replace(job, route=route)) for route in earlier)}


def _cause(job: JobHealth) -> tuple[str, ...]:
    """Return the facts that jobs with one cause share. They do not change if a waiting run is dropped."""
    # Commands never share this cause, because unrelated ones fail with the same exit code.
    if job.kind is Kind.FAILS_OFTEN and job.episode:
        return job.kind.value, job.job if job.started_by == "command" else job.episode.cause
    if job.kind is Kind.REPLACED:
        return (job.kind.value,)
    if job.obstacle:
        return str(job.kind), job.obstacle.job, str(job.obstacle.nominal_time)
    if job.route:
        return (Kind.WAITING if job.kind is Kind.WAITING else Kind.NOT_STARTED).value, *_in_the_way(job.route)
    if job.kind in (Kind.NOT_PUBLISHED, Kind.UNCONFIRMED, Kind.NEVER_SENT):
        return Kind.NOT_PUBLISHED.value, error_pattern(job.detail)
    # Use the kind, because this problem shares its state with a run's own retries.
    if job.kind is Kind.SUBTASKS_KEEP_RETRYING:
        return job.kind.value, error_pattern(job.detail, job.job)
    never_shared = Kind.HANGING.state, Kind.CRASHING.state, Kind.BLOCKED.state
    if job.state in never_shared or (job.error and not job.detail):
        return job.state, job.job
    return job.state, error_pattern(job.detail, job.job)


def _in_the_way(route: Route) -> tuple[str, ...]:
    """Return what keeps a run from starting. Workers that are busy or gone hold up all their queues.

    The workers' names are left out, because a deploy changes them.
    """
    if route.problem == "unknown task":
        return "task", route.queue, route.task
    if route.problem == "no consumer":
        return "queue", route.queue
    return (route.problem or "busy",)


def _concern(cause: str, jobs: Sequence[JobHealth]) -> Concern:
    """Return the concern of jobs with one cause. The first of them stands for all."""
    # Prefer a job whose run is still open.
    first = min(jobs, key=lambda job: (has_trait(job.kind, Trait.VERDICT), not job.outcome_expected_until))
    # Of jobs that wait for each other, the one at the front has to start first.
    if first.obstacle:
        first = max(jobs, key=lambda job: len(job.followers))
    assert first.kind
    alone = len(jobs) == 1
    text = f"For example {first.job}: {first.why}" if _differ(first, jobs) else first.why
    followers = _followers(first, jobs)
    text += f" Jobs that wait for this: {named(map(_shortened, followers), 10)}." if followers else ""
    warning = first.repeat_warning
    if not alone:
        warning = repeat_warning(None) if any(job.repeat_warning for job in jobs) else ""
    stays_until = max((job.stays_until for job in jobs if job.stays_until), default=None)
    facts = {
        "job": _shortened(first.job),
        "jobs": f"{len(jobs)} jobs",
        "in_a_row": f" ({first.failed_in_a_row} bad runs in a row)" if first.failed_in_a_row > 1 else "",
        "text": text,
        "subtasks": first.subtasks,
        "leader": _shortened(first.obstacle.job) if first.obstacle else "",
        "not_before": f" after {clock(stays_until, first.zone)}" if stays_until else "",
        "share": f"{first.episode.failed:,} of {first.episode.runs:,} runs" if first.episode else "",
    }
    concern = Concern(
        cause=cause,
        kind=first.kind,
        urgent=first.urgent,
        subject=facts["jobs"],
        state=first.state,
        since=_began(jobs),
        jobs=[job.job for job in jobs],
        followers=followers,
        error=first.error,
        by_hosts=first.by_hosts,
        started_by=first.started_by,
        route=first.route,
        repeat_warning=warning,
        **first.kind.row.sentences(facts | _steps(first, cause, warning, alone=alone), several=not alone),
    )
    if alone:
        concern = replace(
            concern, subject=first.job, job=first.job, run_id=first.run_id, lock_id=first.lock_id
        )
    if all(job.paused for job in jobs):
        concern = replace(
            concern, paused_by=first.paused_by, paused_why=first.paused_why, paused_until=first.paused_until
        )
    return concern


def _followers(first: JobHealth, jobs: Sequence[JobHealth]) -> list[str]:
    """Return the jobs that wait for these. They come from the policies, since they may not be due yet."""
    has_ran = has_trait(first.kind, Trait.CLOSABLE) and first.last_verdict == Verdict.RAN
    if has_ran or not (first.kind and first.kind.row.event):
        return []
    return sorted({name for job in jobs for name in job.followers}.difference(job.job for job in jobs))


def _differ(first: JobHealth, jobs: Sequence[JobHealth]) -> bool:
    """Whether the text about the `first` job may be untrue of the other jobs with its cause."""
    if len(jobs) == 1:
        return False
    details = {job.route.queue if job.route else job.detail for job in jobs}
    # The text about a run that no worker starts says when that run was due.
    names_a_run = bool(first.route) and len({job.nominal_time for job in jobs}) > 1
    # The text about a lost run names its process, and until when its outcome may arrive.
    names_a_process = first.kind is Kind.LOST and len({job.why for job in jobs}) > 1
    has_own_figures = has_trait(first.kind, Trait.OWN_FIGURES) or bool(first.subtasks)
    if first.obstacle:
        return len({job.why for job in jobs}) > 1
    return has_own_figures or names_a_run or names_a_process or len(details) > 1


def _steps(job: JobHealth, cause: str, warning: str, *, alone: bool) -> dict[str, str]:
    """Return the phrases that fill in a problem's `fix` template, for one job or for several like it.

    `warning` says what would go wrong in a repeat.

    Invariant: a command selects only the runs of this problem, also if it is pasted days later.
    """
    steps = _Steps(job, cause, warning, alone)
    return {
        "name": steps.name,
        "option": steps.name.removeprefix("-- "),
        "no_host": steps.without_host(),
        "not_planned": steps.not_planned(),
        "show": steps.show(),
        "again": steps.again(),
        "after_loss": steps.after_loss(),
        "repeat": steps.repeat(),
        "only_if_not": steps.only_if_not(),
        "route": steps.route(),
        "unblock": steps.unblock(),
        "while_waiting": steps.while_waiting(),
        "where": steps.show() if job.started_by == "command" else f"jobguard runs stack {steps.name}",
        "limit": "a timeout" if job.by_hosts else "Celery's time_limit on the task",
    }


@dataclass(frozen=True, slots=True)
class _Steps:
    """Words what an operator can do about a job. Unless the job is `alone`, it stands for several."""

    job: JobHealth
    cause: str
    warning: str
    alone: bool

    @property
    def name(self) -> str:
        """The job as the argument of a command."""
        return as_argument(self.job.job) if self.alone else "JOB"

    @property
    def run(self) -> str:
        """The run as the arguments of a command."""
        due = self.job.nominal_time
        return f"{self.name} {stamp(due) if self.alone and due else 'DUE'}"

    @property
    def is_repeating(self) -> bool:
        due = self.job.nominal_time
        return self.alone and due is not None and self.job.is_repeating(due)

    def show(self) -> str:
        return f"jobguard runs show {self.run if self.alone else self.name}"

    def again(self) -> str:
        """Say how to start the run again."""
        if self.job.needs_a_call:
            how = _AGAIN_ON_A_HOST.get(
                self.job.started_by, "start it again on a host, a command with --again"
            )
            return how if self.alone else f"for each job, {how}"
        if self.is_repeating:
            return "wait for its repeat, which an operator has requested"
        if self.alone:
            return f"start it again:\n  jobguard runs again {self.run}"
        return f"see them, and start them again:\n  jobguard runs again --problem {self.cause}"

    def after_loss(self) -> str:
        """Say what to check before a lost run is repeated."""
        return checks_after_loss(self.job.host if self.alone else "")

    def only_if_not(self) -> str:
        """Say how to repeat a run that may have taken place. No command starts several such runs at once."""
        if self.alone or self.job.needs_a_call:
            return f"only if it did not, {self.again()}"
        return f"only if it did not:\n  jobguard runs again {self.run}"

    def while_waiting(self) -> str:
        """Say what to do about a run that is not overdue yet. Waiting does not help an unknown task."""
        if self.job.route and self.job.route.problem == "unknown task":
            return self.route()
        return f"nothing yet, because the run can still start. To start it sooner: {self.route()}"

    def unblock(self) -> str:
        """Say how a run that waits for another job can start."""
        obstacle = self.job.obstacle
        if obstacle is None or self.job.nominal_time is None:
            return ""
        leader = as_argument(obstacle.job)
        own = f"{as_argument(self.job.job)} {stamp(self.job.nominal_time)}"
        whom = "the waiting run" if self.alone else "each direct follower"
        proceed = f"start {whom} anyway:\n  jobguard runs proceed {own}"
        if obstacle.nominal_time and obstacle.may_be_repeated:
            awaited = f"{leader} {stamp(obstacle.nominal_time)}"
            return (
                f"repeat that run, and its followers continue:\n  jobguard runs again {awaited}\n"
                f"if its work was done in another way, {proceed}"
            )
        return f"see the runs of that job:\n  jobguard jobs {leader}\nonce its work is done, {proceed}"

    def route(self) -> str:
        """Say how to get a worker for the run."""
        job = self.job
        return _fix_route(job.route, of_one_job=self.alone, is_urgent=job.urgent) if job.route else ""

    def repeat(self) -> str:
        """Say all that it takes to get the work done: what to look at or to fix, and then the repeat."""
        job = self.job
        details = f"see the {'run' if self.alone else 'run of each job'}:\n  {self.show()}"
        if job.outcome_expected_until:
            return (
                f"check whether the worker is dead, or only cut off; {details}\ndo not repeat the run yet, "
                "because its work may be done. If this problem is still there after "
                f"{clock(job.outcome_expected_until, job.zone)}, see what to do:\n  jobguard status"
            )
        if job.dead_queue:
            start = f"start a worker with -Q {shell_word(job.dead_queue)}"
            return f"{start}; waiting subtasks then run, unless they have expired"
        if "SIGKILL" in job.error:
            details = f"{_OOM_KILLER}\n{details}"
        if job.kind is Kind.LOST and not (job.subtasks or self.is_repeating):
            details = f"{details}\n{self.after_loss()}"
        if self.warning and not self.is_repeating:
            return f"{details}\n{self.warning} Only if that is harmless, {self.again()}"
        if job.route and job.route.problem:
            return f"{self.route()}\nthen {self.again()}"
        if self.alone:
            return f"{details}\n{_WAIT_FOR_THE_OTHER}" if job.running else f"{details}\nthen {self.again()}"
        needs_details = job.needs_a_call or job.kind is Kind.LOST or "SIGKILL" in job.error
        return f"{details}\n{self.again()}" if needs_details else self.again()

    def not_planned(self) -> str:
        """Say what to do about a run that the leading beat has not planned."""
        if self.job.planned_until:
            return "check that the clocks are right now, and resume these jobs:\n  jobguard schedules rewind"
        return "look for the cause in the leading beat's log. See which beat leads:\n  jobguard leaders"

    def without_host(self) -> str:
        """Say what to do about a run that no host has started."""
        if not self.job.by_hosts:
            return f"wait for its next run, or start one now:\n  jobguard trigger {self.name}"
        if self.job.needs_a_call:
            check = "check that cron or its scheduler runs on its hosts. "
        else:
            check = f"check that its scheduler runs on its hosts, and then {self.again()}\n"
        return (
            f"{check}If they no longer start it, or you have changed its line or times, "
            f"remove it until its next start:\n  jobguard schedules remove {self.name}"
        )


def _fix_route(route: Route, *, of_one_job: bool, is_urgent: bool) -> str:
    if route.problem == "unknown task":
        return "correct the job's task name, or import the task's module in the workers and restart them"
    if route.problem == "stalled":
        whom = "these workers" if route.stalled[1:] else "that worker"
        return (
            f"restart {whom}. Kill a worker that does not stop, which loses the tasks that it is running. If "
            "the problem returns, look for its cause in the worker's log"
        )
    if route.problem:
        is_one_queue = route.queue and (of_one_job or route.problem == "no consumer")
        option = f" with -Q {shell_word(route.queue)}" if is_one_queue else ""
        on_demand = " (or set the policy alert_if_waiting if workers start on demand)" if is_urgent else ""
        check = "if one is running, check that it can reach the store and the broker, and restart it"
        return f"start a worker{option}{on_demand}; {check}"
    if route.awaits_successor:
        return "add a worker, or see which tasks keep the old worker from stopping:\n  jobguard workers"
    if route.is_served:
        return (
            "add workers if they are busy. If they are idle, check the broker, and restart them:"
            "\n  jobguard workers"
        )
    return "ask the workers for their queues and tasks:\n  celery -A proj jobguard doctor"


def _shortened(name: str) -> str:
    return name if len(name) <= NAME_MAX else f"{name[:NAME_MAX]}…"


def _began(jobs: Iterable[JobHealth]) -> datetime | None:
    return min((job.since for job in jobs if job.since), default=None)
