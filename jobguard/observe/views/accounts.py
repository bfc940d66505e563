"""Read the accounts of the jobs that have left work undone in a day, also of removed jobs.

The daily report needs an `Account` for each such job. With many jobs, reading all their verdicts would take
too long. So `accounts` first ranks the jobs by their summaries, and reads verdicts only for the worst.
"""

from collections.abc import Callable
from dataclasses import dataclass
from datetime import UTC, datetime, timedelta

from msgspec.structs import replace

from jobguard.observe.health.account import Account, account_of
from jobguard.observe.reader import KeyValues, Reader, last_written
from jobguard.observe.records_by_job import JobSummaries, RecordsByJob, read_again
from jobguard.runs.records.encoding import readable
from jobguard.runs.records.run import Done
from jobguard.runs.records.schedule import CLEAN_UP
from jobguard.runs.records.subtasks import OpenAccount, SubtaskSummary
from jobguard.runs.summary.job_summary import JobSummary

_JOBS_READ = 50
_VERDICTS_READ = 1500
"""Only this many jobs and verdicts are read, because an outage may concern 100,000 jobs. The summaries have
the counts for the rest.
"""
_STRAGGLERS = timedelta(minutes=5)
"""A verdict may reach the store this long after its run has ended."""
_EPOCH = datetime.fromtimestamp(0, UTC)


@dataclass(frozen=True, slots=True)
class Period:
    """The runs that ended from `since` on and before `until`. The period before was read at `revision`."""

    since: datetime
    until: datetime
    revision: int = 0


def accounts(
    reader: Reader, period: Period, is_wanted: Callable[[Account], bool]
) -> tuple[list[Account], int]:
    """Return the wanted accounts, the worst first, and the revision for the next period."""
    summaries = JobSummaries(reader.keys)
    days = RecordsByJob(reader.keys, "subtask-days", SubtaskSummary)
    while True:
        snapshot = read_again(reader, [summaries.written, days], *summaries.asked(reader))
        if summaries.learn(snapshot.ranges[-1], snapshot.cluster, snapshot.revision):
            break
    by_job = summaries.found(snapshot.ranges[0])
    of_subtasks = {job: record.recent.setbacks for job, record in days.records.items() if record.recent}
    unsettled: dict[str, set[datetime]] = {}
    for opened in reader.records("open-accounts", OpenAccount):
        unsettled.setdefault(opened.job, set()).add(opened.origin.occurrence.nominal)

    def account(job: str, since: datetime, until: datetime, kvs: KeyValues = ()) -> Account:
        summary = by_job.get(job, JobSummary())
        verdicts = _verdicts(kvs, period)
        return account_of(
            job, summary, of_subtasks.get(job, ()), verdicts, since, until, unsettled.get(job, ())
        )

    names = {job for job, summary in by_job.items() if summary.recent or summary.skipped}.union(
        of_subtasks
    ) - {CLEAN_UP}
    # A summary adds its runs up by the hour, so the first look must take the whole last hour.
    full_hour = period.until + (_EPOCH - period.until) % timedelta(hours=1)
    rough = filter(is_wanted, (account(job, period.since - _STRAGGLERS, full_hour) for job in names))
    worst = sorted(rough, key=lambda job_account: job_account.rank)
    for position, rough_account in enumerate(worst[:_JOBS_READ]):
        kvs = reader.read_one(last_written(reader.keys.prefix("done", rough_account.job), _VERDICTS_READ))
        worst[position] = account(rough_account.job, period.since, period.until, kvs)
    return sorted(filter(is_wanted, worst), key=lambda job_account: job_account.rank), snapshot.revision


def _verdicts(newest_first: KeyValues, period: Period) -> list[Done]:
    """Return the verdicts, the oldest first. Those that missed the previous period count in this one."""
    verdicts = []
    for kv in reversed(newest_first):
        for done in readable([kv], Done):
            is_late = (
                kv.mod_revision > period.revision and timedelta() < period.since - done.finished < _STRAGGLERS
            )
            verdicts.append(replace(done, finished=period.since) if is_late else done)
    return verdicts
