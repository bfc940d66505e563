"""Decide whether a job is retrying, and whether it has done so for far longer than usual.

A task that retries for five minutes each night is only *retrying*, which is no reason for an alarm. If it is
still retrying far beyond that, it *keeps retrying*, and people should know.

Retries are measured from the first to the latest one. So an alarm comes only when a try has just failed. A
single retry takes no time, however long its delay is, and neither does the try that succeeds.
"""

from collections.abc import Iterator, Sequence
from datetime import datetime

from jobguard.observe.facts.runs import Run
from jobguard.observe.health.jobs.job_health import JobFacts, JobHealth
from jobguard.observe.problems import Kind
from jobguard.observe.wording import retries_text
from jobguard.runs.keys import Occurrence
from jobguard.runs.records.run import Retries
from jobguard.runs.records.subtasks import OpenAccount

FAR_LONGER = 3
FEW = 3
"""This is Celery's default limit of retries. Most tasks then fail, which raises its own alarm."""
SHORTEST_S = 600.0
SHORTEST_OF_FEW_S = 3600.0
_WORST_FIRST = Kind.KEEPS_RETRYING, Kind.SUBTASKS_KEEP_RETRYING, Kind.RETRYING


def retrying(job: JobHealth, facts: JobFacts) -> JobHealth | None:
    """Return the job with the worst case among its open runs and subtasks."""
    cases = (
        job.having(kind, why, run, since=retries.since, error=retries.error, detail=retries.error)
        for kind, run, retries, why in _cases(facts)
    )
    return min(cases, key=lambda problem: (_WORST_FIRST.index(problem.kind), problem.since), default=None)


def _cases(facts: JobFacts) -> Iterator[tuple[Kind, Occurrence, Retries, str]]:
    for run in facts.runs:
        if retries := run.retrying:
            seconds = retries.seconds - facts.hold.time_held(retries.since, retries.at).total_seconds()
            is_long = seconds > _allowed_s(retries, facts.summary.retried)
            kind = Kind.KEEPS_RETRYING if is_long else Kind.RETRYING
            yield kind, run.occurrence, retries, f"The run {retries_text(retries)}"
    for account in facts.accounts:
        for subtask in account.retrying:
            allowed_s = max(_allowed_s(subtask.retries, account.usually_retried), account.origin.timeout_s)
            kind = Kind.SUBTASKS_KEEP_RETRYING if subtask.retries.seconds > allowed_s else Kind.RETRYING
            why = f"{account.text}. A call of {subtask.task} {retries_text(subtask.retries)}"
            yield kind, account.origin.occurrence, subtask.retries, why


def _allowed_s(retries: Retries, usual: Sequence[float]) -> float:
    """Return how long retries may last. The longest recent case is ignored, because it was an outage."""
    second_longest = sorted([0.0, 0.0, *usual])[-2]
    return max(FAR_LONGER * second_longest, SHORTEST_S if retries.count > FEW else SHORTEST_OF_FEW_S)


def held_up_until(run: Run, accounts: Sequence[OpenAccount], now: datetime) -> datetime | None:
    """Return until when a run has waited for the retries of its subtasks. That is not hanging."""
    account = next(
        (candidate for candidate in accounts if candidate.origin.occurrence == run.occurrence), None
    )
    if account is None or not run.waits_for:
        return None
    return now if account.retrying else account.retried_until
