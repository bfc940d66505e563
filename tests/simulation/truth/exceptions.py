"""The one list of cases in which jobguard does not report a problem as it is.

Each is a row of the table "When the report differs from what happened" in decision 120.
"""

from collections.abc import Callable
from dataclasses import dataclass
from math import inf
from typing import TYPE_CHECKING

from tests.simulation.truth.history import TIMEOUT_S
from tests.simulation.truth.ledger import Outcome, Piece, Run

if TYPE_CHECKING:
    from tests.simulation.truth.facts import Facts

_FAILURE_LASTS_S = 20.0
_VERDICT_S = 10.0  # from the end of a waiting run's last subtask until its verdict
_HANGS_S = 60.0  # no run counts as hanging sooner


@dataclass(frozen=True)
class Excuse:
    name: str
    begins: str  # in the manual
    # The outcome of the piece may never arrive. So it may be reported although it is done.
    hides: Callable[[Facts, Piece], bool] = lambda *_: False
    # If that is so, it may even raise an alarm.
    alarms: Callable[[Facts, Piece], bool] = lambda *_: False
    # If the piece is silent, `status` fails without an alarm, until an operator acknowledges it.
    mutes: Callable[[Facts, Piece], bool] = lambda *_: False
    # From this time on, the piece need not be reported any more, although it is not done.
    ends: Callable[[Facts, Piece], float] = lambda *_: inf
    # The piece may be reported, although this repeat has done its work.
    outlasts: Callable[[Facts, Piece, Run], bool] = lambda *_: False
    # At this time the run may be reported, although its work is done or not due yet.
    reports: Callable[[Facts, Run, float], bool] = lambda *_: False


def _later_success(facts: Facts, piece: Piece) -> float:
    lasts_s = TIMEOUT_S if facts.is_loss(piece) else _FAILURE_LASTS_S
    ends = (
        facts.earliest_end(run)
        for run in facts.later_runs(piece.run)
        if any((each.task, each.outcome) == (piece.task, Outcome.DONE) for each in run.pieces.values())
        and facts.is_tolerated(run, [each for each in run.pieces.values() if not each.is_fine])
    )
    return min((each for each in ends if each >= facts.suspect_from(piece) + lasts_s - 2), default=inf)


def _met_plain_worker(facts: Facts, piece: Piece) -> bool:
    """Whether a worker without jobguard has taken the piece, or one that leads to it."""
    is_taken = any(map(facts.patience.is_plain, piece.receipts))
    return is_taken or any(_met_plain_worker(facts, each) for each in piece.after)


def _shares_queue_with_plain_worker(facts: Facts, piece: Piece) -> bool:
    is_shared = any(
        each.queue == piece.queue and each.began < piece.end.at and piece.run.began < each.ended + TIMEOUT_S
        for each in facts.ledger.plain_workers
    )
    return is_shared or any(_shares_queue_with_plain_worker(facts, each) for each in piece.after)


def _cannot_see_workers(facts: Facts, _: Piece) -> bool:
    project = facts.history.project
    return not project.remote_control and not project.all_workers_guarded


def _in_last_second(facts: Facts, piece: Piece) -> bool:
    return facts.patience.is_last_second(piece.end)


def _seems_lost(facts: Facts, piece: Piece) -> bool:
    """Whether the killed worker has not said that it holds a task with `acks_late`."""
    return not piece.run.job.acks_late or all(map(facts.patience.is_last_second, piece.receipts))


def _hangs(facts: Facts, run: Run, now: float) -> bool:
    """Whether a run that waits has taken so long that it is hanging, or its alarm has yet to end."""
    has_hung = run.job.waits and min(now, facts.latest_end(run) + _VERDICT_S) > run.began + _HANGS_S
    ended = (
        facts.latest_end(run) if all(each.is_fine for each in run.pieces.values()) else _next_ran(facts, run)
    )
    return has_hung and now < ended + facts.patience.notice_s


def _keeps_verdict(facts: Facts, run: Run, now: float) -> bool:
    is_lost = run.job.waits and not facts.is_tolerated(
        run, [each for each in run.pieces.values() if facts.suspect_from(each) <= now]
    )
    return is_lost and now < _next_ran(facts, run) + facts.patience.notice_s


def _next_ran(facts: Facts, run: Run) -> float:
    later = (each for each in facts.runs(run.job.name) if each.began > run.began)
    return min(map(facts.clean_end, later), default=inf)


EXCEPTIONS = (
    Excuse("later run", "A subtask failed or was lost, and the same task has since", ends=_later_success),
    Excuse(
        "plain worker",
        "A worker that cannot report",
        hides=_met_plain_worker,
        mutes=_shares_queue_with_plain_worker,
    ),
    Excuse("unseen workers", "The beat cannot see the workers", mutes=_cannot_see_workers),
    Excuse(
        "last second",
        "A worker is killed",
        hides=_in_last_second,
        alarms=_seems_lost,
        mutes=lambda facts, piece: piece.run.job.acks_late and _in_last_second(facts, piece),
    ),
    Excuse(
        "overtaken",
        "A repeat has succeeded while the original run's subtasks are still working",
        outlasts=lambda facts, piece, repeat: facts.clean_end(repeat) < piece.end.at < inf,
    ),
    Excuse("hanging", 'A run with `"wait"` takes far longer than usual', reports=_hangs),
    Excuse("final verdict", 'A run with `"wait"` has ended as *lost*', reports=_keeps_verdict),
)
