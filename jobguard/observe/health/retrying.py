"""Decide whether a job is retrying, and whether it has done so for far longer than usual.

Retries are measured from the first to the latest one. So an alarm comes only when a try has just failed. A
single retry takes no time, however long its delay is, and neither does the try that succeeds.
"""

from collections.abc import Iterator, Sequence
from dataclasses import dataclass
from datetime import datetime

from jobguard.observe.facts.runs import Run
from jobguard.observe.problems import ADVICE, Kind
from jobguard.observe.wording import retries_text
from jobguard.runs.holds import HoldState
from jobguard.runs.keys import Occurrence
from jobguard.runs.records.run import Retries
from jobguard.runs.records.subtasks import OpenAccount

FAR_LONGER = 3
FEW = 3
"""This is Celery's default limit of retries. Most tasks then fail, which raises its own alarm."""
SHORTEST_S, SHORTEST_OF_FEW_S = 600.0, 3600.0
_WORST_FIRST = Kind.KEEPS_RETRYING, Kind.SUBTASKS_KEEP_RETRYING, Kind.RETRYING


@dataclass(frozen=True, slots=True)
class Retrying:
    """A run that is retrying, or whose subtask is. `kind` says whether that has lasted too long."""

    kind: Kind
    run: Occurrence
    retries: Retries
    why: str

    def comes_before(self, other: Kind | None, *, is_quiet: bool) -> bool:
        """Whether the job shows this, and not its `other` problem, which raises no alarm if it `is_quiet`."""
        if other is None:
            return True
        if self.kind is Kind.RETRYING:
            return other.row.level is ADVICE and other is not Kind.WAITING
        # Subtasks may retry for weeks, and must not hide what goes wrong in later runs.
        return is_quiet or not other.row.event or (self.kind is Kind.KEEPS_RETRYING and other.is_verdict)


def retrying(
    runs: Sequence[Run], usual: Sequence[float], accounts: Sequence[OpenAccount], hold: HoldState
) -> Retrying | None:
    """Return the worst case among a job's open runs and subtasks. `usual` is as in `JobSummary.retried`."""
    return min(
        (*_runs(runs, usual, hold), *_subtasks(accounts)),
        key=lambda each: (_WORST_FIRST.index(each.kind), each.retries.since),
        default=None,
    )


def _runs(runs: Sequence[Run], usual: Sequence[float], hold: HoldState) -> Iterator[Retrying]:
    for run in runs:
        if retries := run.retrying:
            seconds = retries.seconds - hold.time_held(retries.since, retries.at).total_seconds()
            kind = Kind.KEEPS_RETRYING if seconds > _allowed_s(retries, usual) else Kind.RETRYING
            yield Retrying(kind, run.occurrence, retries, f"The run {retries_text(retries)}")


def _subtasks(accounts: Sequence[OpenAccount]) -> Iterator[Retrying]:
    for account in accounts:
        for each in account.retrying:
            allowed_s = max(_allowed_s(each.retries, account.usually_retried), account.origin.timeout_s)
            kind = Kind.SUBTASKS_KEEP_RETRYING if each.retries.seconds > allowed_s else Kind.RETRYING
            why = f"{account.text}. A call of {each.task} {retries_text(each.retries)}"
            yield Retrying(kind, account.origin.occurrence, each.retries, why)


def _allowed_s(retries: Retries, usual: Sequence[float]) -> float:
    """Return how long retries may last. The longest recent case is ignored, because it was an outage."""
    second_longest = sorted([0.0, 0.0, *usual])[-2]
    return max(FAR_LONGER * second_longest, SHORTEST_S if retries.count > FEW else SHORTEST_OF_FEW_S)


def held_up_until(run: Run, accounts: Sequence[OpenAccount], now: datetime) -> datetime | None:
    """Return until when a run has waited for the retries of its subtasks. That is not hanging."""
    account = next((each for each in accounts if each.origin.occurrence == run.occurrence), None)
    if account is None or not run.waits_for:
        return None
    return now if account.retrying else account.retried_until
