"""Put the jobs whose problem has one cause into one concern, and say how to fix it.

If sixty jobs failed with the same error, that is one concern.
"""

import shlex
from collections.abc import Iterable, Iterator, Sequence
from datetime import datetime

from jobguard.observe.facts.workers import Route
from jobguard.observe.health.concern import Concern, digest
from jobguard.observe.health.job_health import JobHealth
from jobguard.observe.problems import Kind
from jobguard.runs.keys import stamp
from jobguard.runs.same_error import essence

_NAME_MAX = 60
_AGAIN_ON_A_HOST = {
    "command": "repeat its line on a host, with --again",
    "function": "call it again on a host, with `again` set (docs/locks.md shows how)",
    "apscheduler": "start one more run with job.modify(next_run_time=now), or add a one-off job again",
}


def job_concerns(jobs: Iterable[JobHealth]) -> Iterator[Concern]:
    causes: dict[str, list[JobHealth]] = {}
    for each in jobs:
        if each.troubled:
            causes.setdefault(cause_of(each), []).append(each)
    return (_concern(cause, together) for cause, together in causes.items())


def cause_of(job: JobHealth) -> str:
    """Return the key that jobs share if their problem has one cause. Alarms are stored under it."""
    return digest(job.by_hosts, job.started_by, *_cause(job))


def _cause(job: JobHealth) -> tuple[str, ...]:
    # A cause stays the same when a run that waited is dropped.
    if job.route:
        return (Kind.WAITING if job.kind is Kind.WAITING else Kind.NOT_STARTED).value, *_in_the_way(job.route)
    if job.kind in (Kind.NOT_PUBLISHED, Kind.UNCONFIRMED, Kind.NEVER_SENT):
        return Kind.NOT_PUBLISHED.value, essence(job.detail)
    if job.state in (Kind.HANGING, Kind.CRASHING, Kind.BLOCKED) or (job.error and not job.detail):
        return job.state, job.job
    return job.state, essence(job.detail, job.job)


def _in_the_way(route: Route) -> tuple[str, ...]:
    """Return what keeps a run from starting. Workers that are busy or gone hold up all their queues."""
    if route.problem == "unknown task":
        return "task", route.queue, route.task
    if route.problem == "no consumer":
        return "queue", route.queue
    return route.problem or "busy", *route.consumers


def _concern(cause: str, jobs: Sequence[JobHealth]) -> Concern:
    first = min(jobs, key=lambda each: bool(each.kind and each.kind.is_verdict))  # one that waits, if any
    assert first.kind
    alone, paused = len(jobs) == 1, all(each.paused for each in jobs)
    text = f"{first.why} Its last line of output: {first.printed}" if first.printed else first.why
    details = {each.route.queue if each.route else each.detail for each in jobs}
    if not alone and (first.kind is Kind.SLOWER or first.subtasks or len(details) > 1):
        text = f"For example {first.job}: {text}"
    facts = {
        "job": shortened(first.job),
        "jobs": f"{len(jobs)} jobs",
        "in_a_row": f" {first.failed_in_a_row} times in a row" if first.failed_in_a_row > 1 else "",
        "text": text,
        "subtasks": first.subtasks,
    }
    return Concern(
        cause=cause,
        kind=first.kind,
        urgent=first.urgent,
        subject=first.job if alone else facts["jobs"],
        state=first.state,
        since=began(jobs),
        job=first.job if alone else "",
        jobs=[each.job for each in jobs],
        run_id=first.run_id if alone else "",
        lock_id=first.lock_id if alone else "",
        error=first.error,
        by_hosts=first.by_hosts,
        started_by=first.started_by,
        route=first.route,
        paused_by=first.paused_by if paused else "",
        paused_why=first.paused_why if paused else "",
        paused_until=first.paused_until if paused else None,
        **first.kind.row.sentences(facts | _steps(first, cause, alone=alone), several=not alone),
    )


def _steps(job: JobHealth, cause: str, *, alone: bool) -> dict[str, str]:
    """Return the steps from which the table of problems makes the fix for a job, or for several like it.

    Invariant: a command selects only the runs of this problem, also if it is pasted days later.
    """
    name = "-- " * job.job.startswith("-") + shlex.quote(job.job) if alone else "JOB"
    run = f"{name} {stamp(job.nominal_time) if alone and job.nominal_time else 'DUE'}"
    show = f"jobguard runs show {run}"
    if job.by_hosts:
        again = _AGAIN_ON_A_HOST.get(job.started_by, "start it again on a host, a command with --again")
        again = again if alone else f"for each job, {again}"
    elif alone:
        again = f"jobguard runs again {run} starts it again"
    else:
        again = f"jobguard runs again --problem {cause} shows them, and starts them again"
    route = _fix_route(job.route, of_one_job=alone) if job.route else ""
    if job.route and job.route.problem:
        repeat = f"{route}; then {again}"
    elif alone:
        repeat = f"{show}; it is running again now" if job.running else f"{show}; then {again}"
    else:
        repeat = f"jobguard runs list shows them; {again}" if job.by_hosts else again
    if job.subtasks:
        repeat += '. That repeats all subtasks, or only the failed ones if their task has "window": "run"'
    return {
        "name": name,
        "show": show if alone else "jobguard runs list shows them",
        "again": again,
        "repeat": repeat,
        "route": route,
        "where": show if job.started_by == "command" else f"jobguard runs stack {name} shows where",
        "limit": "a timeout" if job.by_hosts else "Celery's time_limit on the task",
    }


def _fix_route(route: Route, *, of_one_job: bool) -> str:
    if route.problem == "unknown task":
        return "correct the job's task name, or import the task's module in the workers and restart them"
    if route.problem:
        is_one_queue = route.queue and (of_one_job or route.problem == "no consumer")
        option = f" with -Q {shlex.quote(route.queue)}" if is_one_queue else ""
        return f"start a worker{option}; if one is running, check that it can reach the store and the broker"
    if route.is_served:
        return "jobguard workers shows whether they are busy; add workers, or check that the broker delivers"
    return "celery -A proj jobguard doctor asks the workers for their queues and tasks"


def shortened(name: str) -> str:
    return name if len(name) <= _NAME_MAX else f"{name[:_NAME_MAX]}…"


def began(jobs: Iterable[JobHealth]) -> datetime | None:
    return min((each.since for each in jobs if each.since), default=None)
