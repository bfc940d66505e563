"""Filter and sort the list of jobs, and divide it into pages."""

from collections.abc import Callable, Sequence
from math import inf

from jobguard import observe
from jobguard.observe.consistent_reads import cursor_text
from jobguard.observe.health.job_health import JobHealth
from jobguard.observe.views.jobs import JOBS_MAX

STATES: dict[str, Callable[[JobHealth], bool]] = {
    "": lambda job: True,
    "unhealthy": lambda job: job.troubled,
    "running": lambda job: job.running > 0,
    "paused": lambda job: job.paused,
    "healthy": lambda job: not job.troubled and not job.paused,
}

_RELEASED_STATES: dict[str, Callable[[JobHealth], bool]] = {
    "in trouble": STATES["unhealthy"],
    "planned": lambda job: not job.paused,
}
"""Bookmarks may still have these names."""

ORDERS: dict[str, Callable[[JobHealth], float]] = {
    "state": lambda job: 0 if job.urgent else 1 if job.troubled else 2 if job.paused else 3,
    "name": lambda job: 0,
    "next": lambda job: job.starts_next.timestamp() if job.starts_next else inf,
    "duration": lambda job: inf if job.usual_seconds is None else -job.usual_seconds,
}


def page_of(
    jobs: Sequence[JobHealth], *, state: str, sort: str, cursor: str | None
) -> tuple[list[JobHealth], str | None]:
    """Return the jobs that follow the one that `cursor` names, and the cursor of the next page."""
    wanted, rank = (STATES | _RELEASED_STATES).get(state, STATES[""]), ORDERS[sort]
    found = sorted((rank(job), job.job, job) for job in jobs if wanted(job))
    if cursor:
        name = cursor_text(cursor)
        # If that job was removed meanwhile, its rank is unknown. Then repeat some jobs, but omit none.
        last = next((rank(job) for job in jobs if job.job == name), 0 if sort == "name" else -inf)
        found = [each for each in found if each[:2] > (last, name)]
    shown = [job for _, _, job in found[:JOBS_MAX]]
    return shown, observe.job_id(shown[-1].job) if len(found) > JOBS_MAX else None
