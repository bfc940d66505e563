"""List what needs an operator's attention now: one concern for each cause, the most urgent first.

A concern disappears as soon as its cause is gone.
"""

from collections.abc import Iterable, Iterator, Sequence
from shlex import quote

from msgspec.structs import replace

from jobguard.observe.duration_text import named
from jobguard.observe.facts.cluster import Cluster
from jobguard.observe.facts.locks import Leader
from jobguard.observe.facts.other_beats import OtherBeat
from jobguard.observe.facts.runs import ending
from jobguard.observe.facts.schedulers import Schedulers
from jobguard.observe.health.concern import Concern, digest, system_concern
from jobguard.observe.health.job_concerns import began, job_concerns, shortened
from jobguard.observe.health.job_health import JobHealth, need_beat
from jobguard.observe.health.overdue import Late
from jobguard.observe.health.store import store_concerns
from jobguard.observe.problems import BEATS, STORE_FIRST, WORST, Kind
from jobguard.runs.keys import stamp
from jobguard.runs.records.run import Done, Open
from jobguard.runs.records.schedule import CLEAN_UP, JOBS_MAX, SPLIT_THE_JOBS, TOO_MANY_JOBS


def attention(
    cluster: Cluster,
    leaders: Sequence[Leader],
    jobs: Sequence[JobHealth],
    others: Iterable[OtherBeat] = (),
    schedulers: Schedulers | None = None,
    unreadable: Sequence[str] = (),
    *,
    unguarded: Sequence[Open] = (),
    without_job: Sequence[Late] = (),
    ended_without_job: Sequence[Done] = (),
    unknown_times: Sequence[str] = (),
    has_workers: bool = True,
) -> list[Concern]:
    """Return what is wrong: the worst first, then the store's problems, what is urgent, and what can wait.

    `others` has the beats without jobguard. `unreadable`, `unguarded`, `without_job` and `unknown_times` are
    as in HealthCheck.
    """
    sources = schedulers or Schedulers()
    beat = next((each for each in leaders if each.election == "beat"), None)
    # If no beat leads, or it cannot reach the broker or its database, all jobs are late for that one reason.
    cannot_send = sources.unsent.unreadable or sources.broker_error
    blocked = (
        (Kind.NOT_PLANNED, Kind.NOT_PUBLISHED) if not beat else (Kind.NOT_PUBLISHED,) if cannot_send else ()
    )
    held_up = [each for each in jobs if each.state in blocked]
    found = [
        *(_beats(beat, held_up, store_is_down=cluster.health == "down") if beat or need_beat(jobs) else ()),
        *(() if has_workers else _no_workers(jobs)),
        *_unguarded(unguarded),
        *_without_job(without_job),
        *_ended_without_job(ended_without_job),
        *map(_sent_twice, others),
        *_schedulers(sources, jobs, held_up),
        *_schedule(jobs, unreadable, unknown_times),
        *job_concerns(each for each in jobs if each.state not in blocked),
    ]
    found = [*store_concerns(cluster), *sorted(found, key=_order)]
    return sorted(found, key=lambda each: (*WORST, each.kind).index(each.kind))


def _order(concern: Concern) -> tuple[bool, bool, bool, bool, float]:
    """Put what is urgent first and advice last. Then come the beats, running problems, and the newest."""
    kind, since = concern.kind, concern.since.timestamp() if concern.since else 0.0
    return (
        not concern.urgent,
        not concern.needs_attention,
        kind.row.part is not BEATS,
        kind.is_verdict,
        -since,
    )


def headline(concerns: Sequence[Concern], jobs: int) -> str:
    """Say in a sentence or two what is wrong, or that all is well."""
    problems = [each for each in concerns if each.needs_attention]
    if len(problems) > 1:
        return f"{problems[0].headline}. {len(problems)} problems need attention."
    if problems:
        return f"{problems[0].headline}."
    if not jobs:
        return "No jobs are planned yet."
    advice = sum(each.kind is not Kind.ALONE for each in concerns)
    later = {0: "", 1: " One thing can wait."}.get(advice, f" {advice} things can wait.")
    return f"{'Nothing is urgent' if advice else 'All is well'}.{later}"


def _beats(beat: Leader | None, unplanned: Sequence[JobHealth], *, store_is_down: bool) -> Iterator[Concern]:
    if beat is None:
        due = f" {len(unplanned)} job{'s are' if len(unplanned) > 1 else ' is'} due." if unplanned else ""
        found = system_concern(
            Kind.NO_LEADER, since=began(unplanned), jobs=[each.job for each in unplanned], due=due
        )
        yield replace(found, fix=STORE_FIRST) if store_is_down else found
    elif not beat.standing_by and not store_is_down:  # without the store, a standby cannot stand for election
        yield system_concern(Kind.ALONE, beat=beat.where)


def _no_workers(jobs: Sequence[JobHealth]) -> Iterator[Concern]:
    """Warn before a run is late. Once one is, its own concern says that no worker is connected."""
    needed = any(not (each.by_hosts or each.paused or each.job == CLEAN_UP) for each in jobs)
    if needed and not any(each.route for each in jobs):
        yield system_concern(Kind.NO_WORKER)


def _unguarded(runs: Sequence[Open]) -> Iterator[Concern]:
    """Do not wait for their verdicts. These come with the jobs' next runs, whose success would hide them."""
    if runs:
        first = min(runs, key=lambda each: each.nominal)
        yield system_concern(
            Kind.UNGUARDED,
            since=first.nominal,
            jobs=sorted({each.job for each in runs}),
            runs=f"a run of {shortened(first.job)}" if len(runs) == 1 else f"{len(runs)} runs",
            job=first.job,
            worker=first.unguarded,
        )


def _without_job(runs: Sequence[Late]) -> Iterator[Concern]:
    if runs:
        first = runs[0]
        yield system_concern(
            Kind.WITHOUT_JOB,
            since=first.nominal_time,
            runs=f"a run of {shortened(first.job)}" if len(runs) == 1 else f"{len(runs)} runs",
            job=shortened(first.job),
            due=stamp(first.nominal_time),
            why=first.why,
            quoted=quote(first.job),
        )


def _ended_without_job(runs: Sequence[Done]) -> Iterator[Concern]:
    """Each further run makes a new cause, so an acknowledgement covers only the runs before it."""
    if runs:
        last = max(runs, key=lambda each: each.finished)
        key = (last.job, stamp(last.nominal))
        yield system_concern(
            Kind.ENDED_WITHOUT_JOB,
            key,
            since=last.finished,
            runs=f"a run of {shortened(last.job)}" if len(runs) == 1 else f"{len(runs)} runs",
            job=shortened(last.job),
            due=stamp(last.nominal),
            why=ending(last),
            cause=digest(Kind.ENDED_WITHOUT_JOB.value, key),
        )


def _sent_twice(beat: OtherBeat) -> Concern:
    host, text = beat.host or "an unknown host", _sentence(beat.text)
    return system_concern(Kind.SENT_TWICE, (beat.host, beat.pid), jobs=beat.jobs, host=host, text=text)


def _schedulers(
    found: Schedulers, jobs: Sequence[JobHealth], held_up: Sequence[JobHealth]
) -> Iterator[Concern]:
    unsent = found.unsent
    if found.others:
        yield system_concern(Kind.DIFFERENT_SCHEDULERS, text=_sentence(found.difference))
    if found.broker_error:
        names = [each.job for each in held_up]
        yield system_concern(Kind.NO_BROKER, since=began(held_up), jobs=names, error=found.broker_error)
    if unsent.unreadable:
        names, error = [each.job for each in held_up], unsent.unreadable
        yield system_concern(
            Kind.UNREADABLE, since=began(held_up), jobs=names, scheduler=found.leading, error=error
        )
    if unsent.count:
        by_reason: dict[str, list[str]] = {}
        for name, why in unsent.reasons.items():
            by_reason.setdefault(why, []).append(name)
        entries = shortened(min(unsent.reasons)) if unsent.count == 1 else f"{unsent.count} entries"
        text = " ".join(f"{named(names)}: {why}." for why, names in by_reason.items())
        yield system_concern(Kind.NOT_SENT, entries=entries, text=text)
    elif found.leading and not unsent.unreadable and all(each.job == CLEAN_UP for each in jobs):
        yield system_concern(Kind.EMPTY)


def _schedule(
    jobs: Sequence[JobHealth], unreadable: Sequence[str], unknown_times: Sequence[str]
) -> Iterator[Concern]:
    if unreadable:
        yield system_concern(Kind.UNREADABLE_RECORDS, names=named(unreadable))
    if unknown_times:
        yield system_concern(Kind.UNKNOWN_TIMES, names=named(unknown_times))
    if len(jobs) > JOBS_MAX:
        yield system_concern(Kind.TOO_LARGE, count=len(jobs), text=f"{TOO_MANY_JOBS}.", fix=SPLIT_THE_JOBS)


def _sentence(text: str) -> str:
    return f"{text[0].upper()}{text[1:]}."
