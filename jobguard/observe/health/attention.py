"""List what needs an operator's attention now: one concern for each cause, the most urgent first.

If sixty jobs failed with the same error, that is one concern. A concern disappears as soon as its cause is
gone.
"""

from collections.abc import Iterable, Iterator, Sequence
from datetime import datetime
from hashlib import sha256

from msgspec.structs import replace

from jobguard.observe.facts.cluster import Cluster
from jobguard.observe.facts.locks import Leader
from jobguard.observe.facts.other_beats import OtherBeat
from jobguard.observe.facts.routes import Route
from jobguard.observe.facts.schedulers import Schedulers
from jobguard.observe.health.concern import ENDED, Concern
from jobguard.observe.health.job_health import JobHealth, need_beat
from jobguard.observe.health.overdue import LATE, UNCONFIRMED
from jobguard.observe.health.same_error import essence
from jobguard.observe.health.store import store_concerns
from jobguard.runs.records.run import Open, Verdict
from jobguard.runs.records.schedule import CLEAN_UP, JOBS_MAX, SPLIT_THE_JOBS, TOO_MANY_JOBS
from jobguard.runs.recovery import NOT_PUBLISHED, SEND_FAILED

BEATS, SCHEDULE = "The beats", "The schedule"
_NAME_MAX = 60

_HAS_DONE = {
    "hanging": "{} is hanging",
    "failed": "{} failed",
    "slower": "{} has become slower",
    "lost": "A run of {} was lost",
    "missed": "{} missed a run",
    "late": "{} did not run",
    "expired": "{} did not run",
    "unclaimed": "It is unknown whether {} ran",
    "unrecorded": "{} finished after it had lost its claim",
}
_HAVE_DONE = {
    "late": "{} did not run",
    "expired": "{} did not run",
    "not planned": "{} are due and not planned",
    "not published": "{} are due, and the beat cannot send them",
    "not started": "{} are due, and no worker starts them",
    "failed": "{} failed for one reason",
    "lost": "{} were lost for one reason",
    "missed": "{} were missed for one reason",
    "slower": "{} have become slower",
}


def attention(
    cluster: Cluster,
    leaders: Sequence[Leader],
    jobs: Sequence[JobHealth],
    others: Iterable[OtherBeat] = (),
    schedulers: Schedulers | None = None,
    unreadable: Sequence[str] = (),
    *,
    unguarded: Sequence[Open] = (),
    has_workers: bool = True,
) -> list[Concern]:
    """Return what is wrong: first with the store, then what is urgent, then what can wait.

    `others` has the beats without jobguard. `unreadable` has the jobs with unreadable records.
    `unguarded` has the overdue runs that a worker without jobguard may have taken.
    """
    sources = schedulers or Schedulers()
    led = any(each.election == "beat" for each in leaders)
    # If no beat leads, or it cannot read its scheduler's database, all jobs are late for that one reason.
    blocked = "not planned" if not led else "not published" if sources.unsent.unreadable else ""
    held_up = [each for each in jobs if each.state == blocked]
    rest = [each for each in jobs if each.troubled and each.state != blocked]
    beats = _beats(leaders, held_up) if led or need_beat(jobs) else ()
    workers = () if has_workers else _no_workers(jobs)
    schedule = (*_schedulers(sources, jobs, held_up), *_unreadable(unreadable), *_too_many(jobs))
    found = map(_identified, (*beats, *workers, *_unguarded(unguarded), *_others(others), *schedule))
    return [*map(_identified, store_concerns(cluster)), *sorted((*found, *_jobs(rest)), key=_order)]


def _order(concern: Concern) -> tuple[bool, bool, bool, bool, float]:
    """Put what is urgent first and advice last. Then come the beats, running problems, and the newest."""
    began = concern.since.timestamp() if concern.since else 0.0
    ended = concern.state in ENDED
    return not concern.urgent, not concern.needs_attention, concern.subject != BEATS, ended, -began


def headline(concerns: Sequence[Concern], jobs: int) -> str:
    """Say in a sentence or two what is wrong, or that all is well."""
    problems = [each for each in concerns if each.needs_attention]
    if len(problems) > 1:
        return f"{problems[0].headline}. {len(problems)} problems need attention."
    if problems:
        return f"{problems[0].headline}."
    if not jobs:
        return "No jobs are planned yet."
    advice = sum(each.state != "alone" for each in concerns)
    later = {0: "", 1: " One thing can wait."}.get(advice, f" {advice} things can wait.")
    return f"{'Nothing is urgent' if advice else 'All is well'}.{later}"


def _beats(leaders: Sequence[Leader], unplanned: Sequence[JobHealth]) -> Iterator[Concern]:
    beat = next((each for each in leaders if each.election == "beat"), None)
    if beat is None:
        due = f" {len(unplanned)} job{'s are' if len(unplanned) > 1 else ' is'} due." if unplanned else ""
        yield Concern(
            urgent=True,
            subject=BEATS,
            state="no leader",
            headline="No beat leads, so no job is planned",
            text=f"Scheduled runs wait until a beat starts.{due}",
            since=_since(unplanned),
            jobs=[each.job for each in unplanned],
        )
    elif not beat.standing_by:
        text = f"The beat on {beat.where} has no standby. Start a second beat on another host."
        yield Concern(urgent=False, subject=BEATS, state="alone", headline="Only one beat runs", text=text)


def _no_workers(jobs: Sequence[JobHealth]) -> Iterator[Concern]:
    """Warn before a run is late. Once one is, its own concern says that no worker is connected."""
    needed = any(not (each.by_hosts or each.paused or each.job == CLEAN_UP) for each in jobs)
    if needed and not any(each.route for each in jobs):
        yield Concern(
            urgent=False,
            subject="The workers",
            state="no worker",
            headline="No worker is connected",
            text="No worker with jobguard is connected. A Celery job that becomes due waits for one, unless "
            "a worker without jobguard runs it unguarded.",
            fix="start a worker with jobguard; if one is running, check that it can reach the store",
        )


def _unguarded(runs: Sequence[Open]) -> Iterator[Concern]:
    """Do not wait for their verdicts. These come with the jobs' next runs, whose success would hide them."""
    if runs:
        first = min(runs, key=lambda each: each.nominal)
        subject = f"a run of {_shortened(first.job)}" if len(runs) == 1 else f"{len(runs)} runs"
        yield Concern(
            urgent=True,
            subject="The workers",
            state="unguarded",
            cause="unguarded",
            headline=f"It is unknown whether {subject} took place",
            text=f"No worker with jobguard has claimed the run of {first.job}, and {first.unguarded} may "
            "have taken it. Such runs are not sent again.",
            fix="look the runs up in that worker's log, and switch jobguard on for all workers",
            since=first.nominal,
            jobs=sorted({each.job for each in runs}),
        )


def _others(others: Iterable[OtherBeat]) -> Iterator[Concern]:
    for beat in others:
        yield Concern(
            urgent=True,
            subject=BEATS,
            state="sent twice",
            cause=beat.where,
            headline=f"A beat without jobguard on {beat.host or 'an unknown host'} sends jobs twice",
            text=f"{beat.text[0].upper()}{beat.text[1:]}. Stop that process.",
            jobs=beat.jobs,
        )


def _schedulers(
    found: Schedulers, jobs: Sequence[JobHealth], held_up: Sequence[JobHealth]
) -> Iterator[Concern]:
    unsent = found.unsent
    if found.others:
        yield Concern(
            urgent=True,
            subject=BEATS,
            state="different schedulers",
            headline="The beats use different schedulers",
            text=f"{found.difference[0].upper()}{found.difference[1:]}.",
        )
    if unsent.unreadable:
        yield Concern(
            urgent=True,
            subject=SCHEDULE,
            state="unreadable",
            headline="The schedule cannot be read",
            text=f"The leading beat cannot read {found.leading} ({unsent.unreadable}). It plans the jobs as "
            "it last saw them.",
            since=_since(held_up),
            jobs=[each.job for each in held_up],
        )
    if unsent.count:
        name, why = next(iter(unsent.reasons.items()))
        yield Concern(
            urgent=True,
            subject=SCHEDULE,
            state="not sent",
            cause="not sent",
            headline=f"No beat sends {_shortened(name) if unsent.count == 1 else f'{unsent.count} entries'}",
            text=f"{name}: {why}." if unsent.count == 1 else f"For example {name}: {why}.",
        )
    elif found.leading and not unsent.unreadable and all(each.job == CLEAN_UP for each in jobs):
        text = "A beat leads, but its schedule has no jobs."
        yield Concern(
            urgent=False, subject=SCHEDULE, state="empty", headline="The schedule is empty", text=text
        )


def _unreadable(jobs: Sequence[str]) -> Iterator[Concern]:
    if jobs:
        more = f" and {len(jobs) - 1} more" if len(jobs) > 1 else ""
        yield Concern(
            urgent=True,  # no beat plans a job whose schedule it cannot read
            subject=SCHEDULE,
            state="unreadable records",
            headline="Some records cannot be read",
            text=f"The state of {jobs[0]}{more} is unknown: a record is damaged, or from a newer version.",
            fix="upgrade jobguard here; if that does not help, see the leading beat's log; "
            "jobguard schedules remove deletes a damaged schedule",
        )


def _too_many(jobs: Sequence[JobHealth]) -> Iterator[Concern]:
    if len(jobs) > JOBS_MAX:
        yield Concern(
            urgent=False,
            subject=SCHEDULE,
            state="too large",
            cause="too large",
            headline=f"The schedule has {len(jobs):,} jobs",
            text=f"{TOO_MANY_JOBS}.",
            fix=SPLIT_THE_JOBS,
        )


def _shortened(name: str) -> str:
    return name if len(name) <= _NAME_MAX else f"{name[:_NAME_MAX]}…"


def _jobs(jobs: Iterable[JobHealth]) -> Iterator[Concern]:
    causes: dict[tuple[object, ...], list[JobHealth]] = {}
    for each in jobs:
        causes.setdefault((each.by_hosts, each.started_by, *_cause(each)), []).append(each)
    for cause, together in causes.items():
        first = min(together, key=lambda each: each.state in ENDED)  # a run that still waits, if there is one
        concern = Concern(
            cause=_digest(*cause),
            urgent=first.urgent,
            subject=first.job,
            state=first.state,
            headline=_headline_of(first),
            text=f"{first.why} Its last line of output: {first.printed}" if first.printed else first.why,
            since=_since(together),
            jobs=[each.job for each in together],
            error=first.error,
            by_hosts=first.by_hosts,
            started_by=first.started_by,
            route=first.route,
        )
        if all(each.paused for each in together):
            concern = replace(
                concern,
                paused_by=first.paused_by,
                paused_why=first.paused_why,
                paused_until=first.paused_until,
            )
        if len(together) == 1:
            yield replace(concern, job=first.job, run_id=first.run_id, lock_id=first.lock_id)
            continue
        count = f"{len(together)} jobs"
        differ = first.state == "slower" or len({each.route.queue for each in together if each.route}) > 1
        text = f"For example {first.job}: {first.why}" if differ else concern.text
        yield replace(concern, subject=count, headline=_have_done(first).format(count), text=text)


def _have_done(job: JobHealth) -> str:
    if job.by_hosts and job.state == "not started":
        return "{} are due, and no host starts them"
    if UNCONFIRMED in job.why.lower():
        return "{} are due, and may not have been sent"
    return _HAVE_DONE.get(job.state, "{} need attention")


def _cause(job: JobHealth) -> tuple[str, ...]:
    """Return what is equal for jobs whose problem has one cause."""
    if job.route:  # the cause stays the same when a run that waited is dropped
        return "not started", *_in_the_way(job.route)
    if job.state == "hanging":
        return job.state, job.job
    if job.state == "not published" or (job.state == Verdict.LATE and job.error.startswith(NOT_PUBLISHED)):
        return "not published", essence(job.why.partition(SEND_FAILED)[2])
    if job.state in (*LATE, "slower"):
        return (job.state,)
    error = job.error or job.why
    if job.state == Verdict.LOST:
        error = error.partition(" was lost")[2].partition(": ")[2] or error  # without the process that had it
    if job.state == Verdict.FAILED and error.startswith("the command "):
        # Unrelated commands end with the same exit code, so only their output can show a common cause.
        return job.state, error, essence(job.printed, job.job) or job.job
    return job.state, essence(error, job.job)


def _in_the_way(route: Route) -> tuple[str, ...]:
    """Return what keeps a run from starting. Workers that are busy or gone hold up all their queues."""
    if route.problem == "unknown task":
        return "task", route.queue, route.task
    if route.problem == "no consumer":
        return "queue", route.queue
    return route.problem or "busy", *route.consumers


def _headline_of(job: JobHealth) -> str:
    name = _shortened(job.job)
    if job.state == "failed" and job.failed_in_a_row > 1:
        return f"{name} failed {job.failed_in_a_row} times in a row"
    return _HAS_DONE.get(job.state, "{} is late").format(name)


def _identified(concern: Concern) -> Concern:
    """Give a concern that is not about jobs its `cause`. Its value separates it from similar ones."""
    return replace(concern, cause=_digest(concern.subject, concern.cause or essence(concern.headline)))


def _digest(*parts: object) -> str:
    return sha256(repr(parts).encode()).hexdigest()[:16]


def _since(jobs: Iterable[JobHealth]) -> datetime | None:
    return min((each.since for each in jobs if each.since), default=None)
