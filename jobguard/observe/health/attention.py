"""List what needs an operator's attention now: one concern for each cause, the most urgent first.

If sixty jobs failed with the same error, that is one concern. A concern disappears as soon as its cause is
gone.
"""

import re
from collections.abc import Iterable, Iterator, Sequence
from datetime import datetime

from jobguard.observe.facts.cluster import Cluster
from jobguard.observe.facts.locks import Leader
from jobguard.observe.facts.other_beats import OtherBeat
from jobguard.observe.facts.runs import ABANDONED
from jobguard.observe.facts.schedulers import Schedulers
from jobguard.observe.health.concern import Concern
from jobguard.observe.health.job_health import JobHealth, need_beat
from jobguard.observe.health.overdue import LATE
from jobguard.observe.health.store import store_concerns
from jobguard.runs.records.run import Verdict
from jobguard.runs.records.schedule import CLEAN_UP

_VARYING = re.compile(r"\b0x[0-9a-f]+\b|\d+", re.IGNORECASE)
"""Parts of an error that differ although the cause is the same: addresses, process ids, numbers of rows."""

BEATS, SCHEDULE = "The beats", "The schedule"
_NAME_MAX = 60
_ENDED = frozenset(map(str, Verdict))

_HAVE_DONE = {
    "hanging": "{} hang",
    "not planned": "{} are due and not planned",
    "not published": "{} are due, and the broker does not take them",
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
) -> list[Concern]:
    """Return what is wrong: first with the store, then what is urgent, then what can wait.

    `others` has the beats without jobguard.
    """
    troubled = [each for each in jobs if each.troubled]
    planned = any(each.election == "beat" for each in leaders)
    # Without a leading beat, all jobs are late for that one reason.
    unplanned = [] if planned else [each for each in troubled if each.state == "not planned"]
    rest = [each for each in troubled if planned or each.state != "not planned"]
    beats = _beats(leaders, unplanned) if planned or need_beat(jobs) else ()
    found = [*beats, *_others(others), *_schedulers(schedulers or Schedulers(), jobs), *_jobs(rest)]
    return [*store_concerns(cluster), *sorted(found, key=_order)]


def _order(concern: Concern) -> tuple[bool, bool, bool, bool, float]:
    """Put what is urgent first, then the beats, then what still goes on, then what began last.

    Jobs that have become slower come at the end.
    """
    began = concern.since.timestamp() if concern.since else 0.0
    slower = concern.state == "slower"
    return not concern.urgent, slower, concern.subject != BEATS, concern.state in _ENDED, -began


def headline(concerns: Sequence[Concern], jobs: int) -> str:
    """Say in a sentence or two what is wrong, or that all is well."""
    urgent = [each for each in concerns if each.urgent]
    if len(urgent) > 1:
        return f"{urgent[0].headline}. {len(urgent)} things need you."
    if urgent:
        return f"{urgent[0].headline}."
    if not jobs:
        return "No jobs are planned yet."
    well = "All is well" if not concerns else "Nothing is urgent"
    later = {0: "", 1: " One thing can wait."}.get(len(concerns), f" {len(concerns)} things can wait.")
    return f"{well}.{later}"


def _beats(leaders: Sequence[Leader], unplanned: Sequence[JobHealth]) -> Iterator[Concern]:
    beat = next((each for each in leaders if each.election == "beat"), None)
    if beat is None:
        due = f" {len(unplanned)} job{'s are' if len(unplanned) > 1 else ' is'} due." if unplanned else ""
        yield Concern(
            urgent=True,
            subject=BEATS,
            state="no leader",
            headline="No beat leads, so no job is planned",
            text=f"No beat leads: nothing is planned.{due}",
            since=_since(unplanned),
            jobs=[each.job for each in unplanned],
        )
    elif not beat.standing_by:
        text = f"{beat.where} leads, and nobody would take over: start a second beat on another host."
        yield Concern(urgent=False, subject=BEATS, state="alone", headline="Only one beat runs", text=text)


def _others(others: Iterable[OtherBeat]) -> Iterator[Concern]:
    for beat in others:
        yield Concern(
            urgent=True,
            subject=BEATS,
            state="sent twice",
            headline=f"A beat without jobguard on {beat.host or 'an unknown host'} sends jobs twice",
            text=f"{beat.text[0].upper()}{beat.text[1:]}. Stop that process.",
            jobs=beat.jobs,
        )


def _schedulers(found: Schedulers, jobs: Sequence[JobHealth]) -> Iterator[Concern]:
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
        )
    if unsent.count:
        name, why = next(iter(unsent.reasons.items()))
        yield Concern(
            urgent=True,
            subject=SCHEDULE,
            state="not sent",
            headline=f"No beat sends {_shortened(name) if unsent.count == 1 else f'{unsent.count} entries'}",
            text=f"{name}: {why}." if unsent.count == 1 else f"For example {name}: {why}.",
        )
    elif found.leading and not unsent.unreadable and all(each.job == CLEAN_UP for each in jobs):
        text = "A beat leads, but its schedule has no jobs."
        yield Concern(
            urgent=False, subject=SCHEDULE, state="empty", headline="The schedule is empty", text=text
        )


def _shortened(name: str) -> str:
    return name if len(name) <= _NAME_MAX else f"{name[:_NAME_MAX]}…"


def _jobs(jobs: Iterable[JobHealth]) -> Iterator[Concern]:
    causes: dict[tuple[bool, str, str, str], list[JobHealth]] = {}
    for each in jobs:
        causes.setdefault((each.by_hosts, each.started_by, *_cause(each)), []).append(each)
    for together in causes.values():
        first = together[0]
        if len(together) == 1:
            yield _one(first)
            continue
        count = f"{len(together)} jobs"
        yield Concern(
            urgent=first.urgent,
            subject=count,
            state=first.state,
            headline=_have_done(first).format(count),
            text=f"For example {first.job}: {first.why}" if first.state == "slower" else first.why,
            since=_since(together),
            jobs=[each.job for each in together],
            error=first.error,
            by_hosts=first.by_hosts,
            started_by=first.started_by,
        )


def _have_done(job: JobHealth) -> str:
    if job.by_hosts and job.state == "not started":
        return "{} are due, and no host starts them"
    return _HAVE_DONE.get(job.state, "{} need a look")


def _cause(job: JobHealth) -> tuple[str, str]:
    """Return what is equal for jobs whose trouble has one cause."""
    if job.state == "hanging":
        return job.state, job.job
    if job.state in (*LATE, "slower") and job.why != ABANDONED:
        return job.state, ""
    return job.state, _VARYING.sub("#", (job.error or job.why).partition("\n")[0])


def _one(job: JobHealth) -> Concern:
    name = _shortened(job.job)
    match job.state:
        case "hanging":
            told = f"{name} hangs"
        case "failed" if job.failed_in_a_row > 1:
            told = f"{name} failed {job.failed_in_a_row} times in a row"
        case "failed":
            told = f"{name} failed"
        case "slower":
            told = f"{name} has become slower"
        case _:
            told = f"{name} is late" if job.state in LATE else f"The last run of {name} was {job.state}"
    return Concern(
        urgent=job.urgent,
        subject=job.job,
        state=job.state,
        headline=told,
        text=job.why,
        since=job.since,
        job=job.job,
        jobs=[job.job],
        run_id=job.run_id,
        lock_id=job.lock_id,
        error=job.error,
        by_hosts=job.by_hosts,
        started_by=job.started_by,
    )


def _since(jobs: Iterable[JobHealth]) -> datetime | None:
    return min((each.since for each in jobs if each.since), default=None)
