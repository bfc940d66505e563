"""Decide when people get a report, and what is in it. Pure.

A minutely import fails three times in a night, and recovers each time. That wakes no one. The next daily
report says that 1,437 of its 1,440 runs succeeded.

The daily report is an account of all undone work, whatever alarms have said. After an outage of the beats, a
message says at once which runs were missed. The next daily report has those runs, too.

Invariant: each daily report begins where the one before it has ended.
"""

from collections.abc import Mapping, Sequence
from dataclasses import dataclass, replace
from datetime import UTC, datetime, time, timedelta
from statistics import mode

from jobguard.jobs.time_zones import zone_or_utc
from jobguard.observe.health.account import Account
from jobguard.observe.health.concern import Concern
from jobguard.observe.health.jobs.job_health import JobHealth
from jobguard.observe.problems import REPORT, Kind
from jobguard.observe.views.accounts import Period
from jobguard.runs.summary.setbacks import SETTLED, by_kind, of_latest_outage

OUTAGE = timedelta(seconds=90)
"""Runs that were missed for this long are reported at once. A restart of the beat takes less time."""

Jobs = Mapping[str, JobHealth]


@dataclass(frozen=True, slots=True)
class Report:
    """A message that wakes no one. The daily one has a `period`, and the `concerns` that raise no alarm."""

    accounts: Sequence[Account]
    concerns: Sequence[Concern] = ()
    period: Period | None = None

    @property
    def jobs(self) -> set[str]:
        """The jobs that it is about. The name "" stands for whatever concerns no job."""
        return {account.job for account in self.accounts}.union(
            *(concern.jobs or [""] for concern in self.concerns)
        )

    @property
    def is_worth_sending(self) -> bool:
        return bool(self.accounts) or not all(concern.is_routine for concern in self.concerns)

    def about(self, jobs: set[str]) -> Report:
        concerns = [concern for concern in self.concerns if not jobs.isdisjoint(concern.jobs or [""])]
        return replace(
            self, accounts=[account for account in self.accounts if account.job in jobs], concerns=concerns
        )


def usual_zone(jobs: Jobs) -> str:
    return mode([job.zone for job in jobs.values()] or ["UTC"])


def last_due(at: time, jobs: Jobs, now: datetime) -> datetime:
    """Return when the daily report was last due, in the zone that most jobs have."""
    local = now.astimezone(zone_or_utc(usual_zone(jobs)))
    today = datetime.combine(local.date(), at, local.tzinfo)
    return (today if today <= now else today - timedelta(days=1)).astimezone(UTC)


def is_reported(jobs: Jobs, account: Account) -> bool:
    job = jobs.get(account.job)
    recurs = bool(job and (job.due_next or job.paused))
    return not account.is_harmless(has_problem=bool(job and job.urgent), recurs=recurs)


def daily(period: Period, accounts: Sequence[Account], concerns: Sequence[Concern]) -> Report:
    return Report(
        accounts, [concern for concern in concerns if concern.acknowledged or _is_listed(concern)], period
    )


def _is_listed(concern: Concern) -> bool:
    """Whether the report lists a concern. Some only sum up runs, which the accounts have already."""
    return REPORT in concern.kind.row.outlet and concern.kind not in (Kind.UNDONE_RUNS, Kind.REPLACED)


def after_outage(jobs: Jobs, since: datetime, now: datetime) -> Report | None:
    """Return the report of the latest outage, if it has ended after `since`, and no beat led for long."""
    accounts = [
        Account(job.job, 0, 0, missed)
        for job in jobs.values()
        if job.setbacks and not (job.silenced_until or job.by_hosts)
        if (missed := [setback for setback in of_latest_outage(job.setbacks) if setback.at > since])
        # If a beat led, but could not plan the job, that has had its own alarm.
        if not missed[-1].error
    ]
    every = [setback for account in accounts for setback in account.setbacks]
    if any(setback.at - setback.due >= OUTAGE for setback in every) and all(
        now - setback.at >= SETTLED for setback in every
    ):
        accounts.sort(key=lambda account: (account.undone, account.job))
        return Report([replace(account, setbacks=by_kind(account.setbacks)) for account in accounts])
    return None
