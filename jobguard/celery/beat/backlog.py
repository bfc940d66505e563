"""Decide how a new run waits if no worker was free for the earlier runs of its job.

With a long `expires`, several runs of a job may wait for a worker. If all their messages were in the queue,
several pool processes would get them at once, and the policy `overlap: skip` would drop all but one. So only
the first is published, and the others wait for their turn in the store.

By default, a run is dropped after one period. If its queue stays longer than that, the job *starves*, whereas
plain Celery would run it late. So one of its runs at a time may wait for a day.
"""

from collections.abc import Callable, Collection, Iterable
from datetime import datetime, timedelta

from jobguard.celery.beat.entries import Job
from jobguard.jobs.times import DAY, period_after
from jobguard.runs.records.run import Open
from jobguard.runs.state import RunState

_PERIOD_MIN = timedelta(seconds=2)
"""The leader publishes at most two waiting runs of a job per second, so a faster job would never catch up."""


def keeps_backlog(job: Job, nominal: datetime) -> bool:
    """Return whether runs of this job line up while no worker starts them."""
    return (
        job.policy.overlap == "skip"
        and job.outwaits_period(nominal)
        and period_after(job.times, nominal) >= _PERIOD_MIN
    )


def joins_backlog(job: Job, nominal: datetime, now: datetime, others: Collection[RunState]) -> bool:
    """Return whether the run that is due at `nominal` waits for `others`, the open runs of its job."""
    period, behind = period_after(job.times, nominal), False
    for each in others:
        if each.open is None or each.gave_way:
            continue
        record = each.open.record
        if record.unguarded:
            return False  # a worker without jobguard never reports that the next run's turn has come
        if record.claimed or (each.running and now - each.running.record.since >= period):
            return False  # this is a real overlap, and the backlog of a slow job would grow without end
        behind = behind or not each.begun or record.overlap == "wait"
    return behind


def starving(runs: Iterable[RunState], is_held_up: Callable[[Open], bool], now: datetime) -> set[str]:
    """Return the jobs with a run that busy workers have held up for half its time, and none with a day."""
    found: set[str] = set()
    served: set[str] = set()
    for record in (each.open.record for each in runs if each.open and not each.begun):
        if record.deadline is None or record.claimed:
            continue
        if record.deadline - record.nominal >= DAY:
            served.add(record.job)
        elif record.deadline - now <= now - record.nominal and is_held_up(record):
            found.add(record.job)
    return found - served
