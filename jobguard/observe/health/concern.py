"""One thing that needs an operator's attention, and who has acknowledged it.

A `Concern` is one card on the first page, one item of `jobguard status`, and at most one alarm. "Twelve jobs
failed with an OperationalError" is one, and so is "No beat leads". An operator can acknowledge it, to tell
the others that it is being worked on.

Invariant: an acknowledgement ends with its problem. If the same cause comes back, it does not apply any more,
even if no process was there to delete it. A concern without jobs cannot tell that it has come back. So the
sender of alarms or the leading beat deletes its acknowledgement, which also lasts for only a day.
"""

from collections.abc import Mapping, Sequence
from datetime import datetime, timedelta
from hashlib import sha256

import msgspec
from msgspec.structs import replace

from jobguard.observe.facts.workers import Route
from jobguard.observe.health.jobs.job_health import JobHealth
from jobguard.observe.ids import run_id
from jobguard.observe.problems import (
    JOB,
    UNDONE,
    URGENT,
    Kind,
    Trait,
    has_trait,
)
from jobguard.observe.reader import Reader, readable_by_name
from jobguard.runs.keys import Occurrence
from jobguard.runs.records.alarm import Acknowledgement

LASTS = timedelta(days=1)
"""For how long a problem of the beats or the store stays acknowledged. It is not known when one began."""


class Acknowledged(msgspec.Struct, frozen=True, kw_only=True):
    """The person who is working on a problem. The alarm of that problem is not repeated.

    `jobs` are those that had the problem at that time.
    """

    by: str
    at: datetime
    note: str = ""
    jobs: list[str] = []

    @classmethod
    def of(cls, record: Acknowledgement) -> Acknowledged:
        return cls(by=record.by, at=record.at, note=record.note, jobs=list(record.jobs))


class Concern(msgspec.Struct, frozen=True, kw_only=True):
    """What is wrong, and with what. Programs should go by `kind` or `state`, because sentences may change.

    - `cause` identifies the concern for as long as its cause lasts, also while jobs join and leave it.
    - `state` is coarser than `kind`.
    - `headline` says it in a few words, `text` explains it, and `fix` says what to do.
    - `job` is empty if the cause concerns several jobs, or none. `jobs` names all affected jobs.
    - `followers` are other jobs that wait for these, by the policy `after`.
    - `lock_id` releases the run that is in the way.
    - `error` is what the tasks of these jobs or the verdicts of their runs say.
    - `by_hosts`: hosts start these jobs themselves, so no beat can start them again.
    - `started_by`, `route` and `repeat_warning` are as in JobHealth.
    - The `paused_` fields are set if all of its jobs are paused.
    - `is_routine`: it is no reason for an alarm or a daily report by itself.
    """

    cause: str = ""
    kind: Kind
    urgent: bool
    subject: str
    state: str
    headline: str = ""
    text: str
    since: datetime | None = None
    job: str = ""
    jobs: list[str] = []
    followers: list[str] = []
    run_id: str = ""
    lock_id: str = ""
    error: str = ""
    by_hosts: bool = False
    started_by: str = ""
    route: Route | None = None
    paused_by: str = ""
    paused_why: str = ""
    paused_until: datetime | None = None
    fix: str = ""
    repeat_warning: str = ""
    acknowledged: Acknowledged | None = None
    is_routine: bool = False

    @property
    def is_about_jobs(self) -> bool:
        """Whether the problem is the jobs' own, and not one of the store, the beats or the schedule."""
        return self.kind.row.part is JOB

    @property
    def is_good_news(self) -> bool:
        """Whether it says only that reruns have finished some work, so that nothing is left to do."""
        return self.cause == FINISHED_BY_RERUNS

    @property
    def can_be_closed(self) -> bool:
        return has_trait(self.kind, Trait.CLOSABLE)

    @property
    def ends_if_acknowledged(self) -> bool:
        return has_trait(self.kind, Trait.ENDS_IF_ACKNOWLEDGED)

    @property
    def needs_attention(self) -> bool:
        """Whether it is urgent, or a job's work was not done. Any other concern is only advice."""
        return self.urgent or self.kind.row.level is UNDONE

    @property
    def is_trouble(self) -> bool:
        """Whether it makes `status` and `doctor` fail. No job suffers from a degraded store."""
        return self.needs_attention and self.state != Kind.DEGRADED.state


def system_concern(
    kind: Kind,
    key: object = "",
    *,
    urgent: bool = False,
    since: datetime | None = None,
    jobs: Sequence[str] = (),
    run: Occurrence | None = None,
    **facts: object,
) -> Concern:
    """Return a concern that is not a job's own. `key` sets it apart from others of its kind.

    `run` is the run that its text names.
    """
    return Concern(
        cause=digest(kind.value, key),
        kind=kind,
        urgent=urgent or kind.row.level is URGENT,
        subject=kind.row.part.value,
        state=kind.state,
        since=since,
        jobs=list(jobs),
        run_id=run_id(run) if run else "",
        **kind.row.sentences(facts),
    )


def digest(*parts: object) -> str:
    """Return the id of a cause. Alarms and acknowledgements are stored under it, so it must stay the same."""
    return sha256(repr(parts).encode()).hexdigest()[:16]


FINISHED_BY_RERUNS = digest(Kind.UNDONE_RUNS.value, "rerun")


# --- acknowledgements -----------------------------------------------------------------------------


def with_acknowledgements(
    reader: Reader, concerns: Sequence[Concern], jobs: Sequence[JobHealth]
) -> list[Concern]:
    """Return the concerns, each with its acknowledgement if that still applies.

    Warnings that end with their acknowledgement are left out.
    """
    kvs = reader.read_one(reader.part("acknowledged")) if concerns else ()
    stored = readable_by_name(reader.keys, kvs, Acknowledgement)
    by_name = {job.job: job for job in jobs} if stored else {}
    now = reader.client.store_time()
    return [
        replace(concern, acknowledged=Acknowledged.of(record))
        if (record := stored.get(concern.cause)) and applies(record, concern, by_name, now)
        else concern
        for concern in concerns
        if not (concern.ends_if_acknowledged and concern.cause in stored)
    ]


def applies(record: Acknowledgement, concern: Concern, jobs: Mapping[str, JobHealth], now: datetime) -> bool:
    """Whether the problem that was acknowledged has lasted until now."""
    if not record.jobs:
        return now - record.at < LASTS
    # Other jobs may join the same outage. But if one of them has succeeded meanwhile, this is a new outage.
    is_the_same = not {*record.jobs}.isdisjoint(concern.jobs)
    if concern.kind is Kind.FAILS_OFTEN:
        return is_the_same and concern.since is not None and concern.since <= record.at
    return is_the_same and all(_has_lasted(jobs[name], record.at) for name in concern.jobs)


def _has_lasted(job: JobHealth, since: datetime) -> bool:
    # Other runs may succeed next to one that hangs. And a run whose subtasks fail has succeeded by itself.
    if job.state in (Kind.HANGING.state, Kind.KEEPS_RETRYING.state) or has_trait(job.state, Trait.CLOSABLE):
        return job.since is not None and job.since <= since
    return job.kind is Kind.SLOWER or job.succeeded_at is None or job.succeeded_at <= since
