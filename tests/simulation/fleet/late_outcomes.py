"""Check that finished work is not called lost: see "Late outcomes" in docs/policy-reference.md."""

from typing import TYPE_CHECKING

from jobguard.runs.keys import Occurrence
from jobguard.runs.records.encoding import decode
from jobguard.runs.records.run import Attempt, Done, LateFinish, Open, Verdict
from jobguard.runs.recovery import LEASE_EXPIRED
from tests.simulation.fleet.ledger import Body, Broken
from tests.simulation.fleet.records import KEYS, records
from tests.simulation.fleet.reference import MOMENT, PlannedRun
from tests.simulation.fleet.standard_library import EPOCH

if TYPE_CHECKING:
    from tests.simulation.fleet.world import World

STAYS_OPEN_S = 300.0


def check_verdict(world: World, run: PlannedRun, done: Done) -> None:
    """A silent worker's run is lost for good only after five minutes, or if another run needs the job."""
    attempt = _attempt(world, done.occurrence, done.n, done.r)
    is_silent = done.verdict is Verdict.LOST and done.detail == LEASE_EXPIRED
    if not (is_silent and attempt and attempt.spared_s):
        return
    has_waited = world.kernel.now > done.finished.timestamp() - EPOCH + STAYS_OPEN_S - 1
    opened = (decode(record.value, Open) for record in records(world.store.machine, "open"))
    is_needed = any(other.job == done.job and other.overlap != "allow" for other in opened)
    # The other run may have ended since the beat read the open runs.
    is_needed |= any(
        occurrence.job == done.job and other is not run and other.open and other.open.overlap != "allow"
        for occurrence, other in world.history.runs.items()
        if other.done and run.lapses and other.ended > run.lapses[-1]
    )
    if not (has_waited or is_needed):
        raise Broken(f"it is lost for good, although its outcome may still arrive: {run}")


def check_finished_work(world: World) -> None:
    """The store learns of each body that has finished, unless a process was killed. It makes none up."""
    noted = [decode(record.value, LateFinish) for record in records(world.store.machine, "late-finishes")]
    finished = [body for body in world.ledger.bodies if body.how in ("returned", "Ignore")]
    for late in noted:
        bodies = [body for body in finished if _is_of(late, body)]
        if not bodies:
            raise Broken(f"no body has finished, and the store has {late}")
    for body in filter(lambda body: _must_be_known(world, body), finished):
        attempt = _attempt(world, _run_of(body), body.run.attempt, body.retry)
        is_given_up = attempt is not None and attempt.error == LEASE_EXPIRED
        if is_given_up and not any(_is_of(late, body) for late in noted):
            raise Broken(f"{body} has finished, and the store only says that it was lost")


def _must_be_known(world: World, body: Body) -> bool:
    """Whether a body has done all its work, and its worker has lived on or has shut down in order."""
    process = body.process
    has_left_outcome = process.exited_at > max(body.ended or 0.0, process.stopped_until) + MOMENT
    have_survived = has_left_outcome and (process.parent or process).exit_status in (None, 0)
    is_complete = body.how == "returned" and not body.was_warned and not body.stood_still(body.ended or 0.0)
    return have_survived and is_complete and body.run.cluster_id == world.store.cluster_id


def _run_of(body: Body) -> Occurrence:
    return Occurrence(body.run.job, body.run.nominal_time)


def _is_of(late: LateFinish, body: Body) -> bool:
    return (late.occurrence, late.pid) == (_run_of(body), body.process.pid)


def _attempt(world: World, run: Occurrence, n: int, r: int) -> Attempt | None:
    record = world.store.machine.keys.get(KEYS.attempt(run, n, r))
    return decode(record.value, Attempt) if record else None
