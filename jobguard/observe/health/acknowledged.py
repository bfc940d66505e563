"""Add to each concern who has acknowledged it.

Invariant: an acknowledgement ends with its problem. If the same cause comes back, it does not apply any more,
even if no process was there to delete it.
"""

from collections.abc import Mapping, Sequence
from datetime import datetime, timedelta

from msgspec.structs import replace

from jobguard.client import Client
from jobguard.observe.consistent_reads import read, readable_by_name, under
from jobguard.observe.health.concern import Acknowledged, Concern
from jobguard.observe.health.job_health import JobHealth
from jobguard.observe.problems import Kind
from jobguard.runs.keys import Keys
from jobguard.runs.records.alarm import Acknowledgement

LASTS = timedelta(days=1)
"""For how long a problem of the beats or the store stays acknowledged. It is not known when one began."""


def with_acknowledgements(
    client: Client, concerns: Sequence[Concern], jobs: Sequence[JobHealth], *, stale: bool = False
) -> list[Concern]:
    keys = Keys(client.namespace)
    kvs = read(client, [under(keys.prefix("acknowledged"))], stale=stale).ranges[0] if concerns else ()
    said = readable_by_name(keys, kvs, Acknowledgement)
    by_name = {each.job: each for each in jobs} if said else {}
    now = client.store_time()
    return [
        replace(concern, acknowledged=Acknowledged(by=found.by, at=found.at, note=found.note))
        if (found := said.get(concern.cause)) and applies(found, concern, by_name, now)
        else concern
        for concern in concerns
        if not (concern.kind is Kind.ENDED_WITHOUT_JOB and concern.cause in said)  # no run can end it
    ]


def applies(said: Acknowledgement, concern: Concern, jobs: Mapping[str, JobHealth], now: datetime) -> bool:
    """Whether the problem that was acknowledged has lasted until now."""
    if not said.jobs:
        return now - said.at < LASTS
    # Other jobs may join the same outage. But if one of them has succeeded meanwhile, this is a new one.
    is_the_same = not {*said.jobs}.isdisjoint(concern.jobs)
    return is_the_same and all(_has_lasted(jobs[name], said.at) for name in concern.jobs)


def _has_lasted(job: JobHealth, since: datetime) -> bool:
    if job.kind is Kind.HANGING:  # other runs may succeed next to it, and the next run that hangs is news
        return job.since is not None and job.since <= since
    return job.kind is Kind.SLOWER or job.succeeded_at is None or job.succeeded_at <= since
