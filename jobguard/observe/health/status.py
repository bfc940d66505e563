"""Say in one sentence whether all is well, and what to do if it is not.

This is the verdict of the first page, for terminals and scripts.
"""

import shlex
from typing import Literal

import msgspec
from msgspec.structs import asdict

from jobguard.client import Client
from jobguard.errors import Unavailable, WrongCluster
from jobguard.observe.facts.routes import Route
from jobguard.observe.facts.runs import ABANDONED, occurrence_of
from jobguard.observe.health.concern import ENDED, Concern
from jobguard.observe.health.overdue import UNCONFIRMED
from jobguard.observe.health.store import why_unreadable
from jobguard.observe.views.overview import Overview, overview
from jobguard.runs.recovery import NOT_PUBLISHED

STORE_FIRST = "fix the store first: no beat can be elected until the store accepts writes"

_BY_STATE = {
    "not planned": "jobguard doctor",
    "not published": "the leading beat's log has the error, and celery -A proj jobguard doctor checks the "
    "broker and the queues",
    "slower": "the job's page in the web UI shows the last 90 days",
    "no leader": "start a beat; if one runs, its log says why it does not lead",
    "different schedulers": "start all beats with the same scheduler and the same JOBGUARD_ENABLED",
    "unreadable": "check that the scheduler's database is up; the beat's log has the whole error",
    "not sent": "jobguard doctor names the entries",
    "empty": "check that the beats run with the right app and scheduler",
}
_AGAIN_ON_A_HOST = {
    "command": "repeat its line on a host, with --again",
    "function": "call it again on a host, with `again` set (docs/locks.md shows how)",
    "apscheduler": "start one more run with job.modify(next_run_time=now), or add a one-off job again",
}


class Trouble(Concern, frozen=True, kw_only=True):
    """Something that needs an operator's attention. `text` says why, and `fix` what to do."""


class Status(msgspec.Struct, frozen=True, kw_only=True):
    """The overall health. `summary` describes it in a sentence.

    `state` is "down" if the store accepts no writes, and "trouble" if a job or anything urgent needs
    attention. `attention` lists every problem, as on the first page.
    """

    state: Literal["well", "trouble", "down"]
    summary: str
    attention: list[Trouble]
    jobs: int
    running: int
    stale: bool = False


def status(client: Client, *, stale: bool = False) -> Status:
    try:
        return status_of(overview(client, stale=stale))
    except (Unavailable, WrongCluster):
        if not (concerns := why_unreadable(client)):
            raise
    attention = [Trouble(**asdict(each)) for each in concerns]
    return Status(state="down", summary=f"{concerns[0].headline}.", attention=attention, jobs=0, running=0)


def status_of(page: Overview) -> Status:
    state: Literal["well", "trouble", "down"] = "well"
    if page.cluster.health == "down":
        state = "down"
    elif any(each.needs_attention and each.state != "degraded" for each in page.attention):
        state = "trouble"  # no job suffers from a degraded store
    return Status(
        state=state,
        summary=page.headline,
        attention=[
            Trouble(**asdict(each) | {"fix": each.fix or _fix(each, page)}) for each in page.attention
        ],
        jobs=page.jobs,
        running=page.running_now,
        stale=page.stale,
    )


def _fix(concern: Concern, page: Overview) -> str:
    again = _AGAIN_ON_A_HOST.get(concern.started_by, "start it again on a host, a command with --again")
    if concern.text == ABANDONED:
        if concern.job:
            return f"{again}; to abandon the run instead: jobguard runs stop {shlex.quote(concern.job)}"
        return f"for each job, {again}"
    if concern.by_hosts and concern.state == "not started":
        remove = (
            f"jobguard schedules remove {shlex.quote(concern.job)}"
            if concern.job
            else "jobguard schedules remove"
        )
        return f"check that cron or its scheduler runs on its hosts; if they no longer start it: {remove}"
    if concern.route and (concern.route.problem or concern.state not in ENDED):
        job = shlex.quote(concern.job) if concern.job else "JOB"
        then = (
            f"then: jobguard runs again {job}"
            if concern.state in ENDED
            else f"to abandon the run: jobguard runs stop {job}"
        )
        return f"{_fix_route(concern.route, of_one_job=bool(concern.job))}; {then}"
    if concern.state == "late" and concern.error.startswith(NOT_PUBLISHED):
        return f"{_BY_STATE['not published']}; then: jobguard runs again"
    if UNCONFIRMED in concern.text.lower():
        return (
            "see the leading beat's log, and check the broker with celery -A proj jobguard doctor; "
            "after a takeover, just wait, because the beat resends them once the queue is empty"
        )
    if concern.state == "no leader" and page.cluster.health == "down":
        return STORE_FIRST
    if concern.state in _BY_STATE:
        return _BY_STATE[concern.state]
    if not concern.jobs or concern.state not in ("hanging", *ENDED):
        return ""
    if not concern.job:
        if concern.by_hosts:
            return f"jobguard runs list shows them; for each job, {again}"
        return f"jobguard runs again --verdict {concern.state} shows them, and starts them again"
    job = shlex.quote(concern.job)
    look = f"jobguard runs show {job} {occurrence_of(concern.run_id).stamp}"
    if concern.state == "hanging":
        look = look if concern.started_by == "command" else f"jobguard runs stack {job} shows where"
        limit = "a timeout" if concern.by_hosts else "Celery's time_limit on the task"
        return f"{look}; to stop it: jobguard runs stop {job}; to end such runs automatically, set {limit}"
    if any(each.running for each in page.jobs_of(concern)):
        return f"{look}; it is running again now"
    if concern.by_hosts:
        return f"{look}; then {again}"
    return f"{look}; then jobguard runs again {job} starts it again"


def _fix_route(route: Route, *, of_one_job: bool) -> str:
    if route.problem == "unknown task":
        return "correct the job's task name, or import the task's module in the workers and restart them"
    if route.problem:
        is_one_queue = route.queue and (of_one_job or route.problem == "no consumer")
        option = f" with -Q {shlex.quote(route.queue)}" if is_one_queue else ""
        return f"start a worker{option}; if one is running, check that it can reach the store and the broker"
    if {*route.consumers} & {*route.knowing}:
        return "jobguard workers shows what keeps them busy; add workers, or check that the broker delivers"
    return "celery -A proj jobguard doctor asks the workers for their queues and tasks"
