"""Count the start of a call whose `limit` has a `per`, just before its body: see runs/call_rates.py."""

import time

from jobguard.celery.task.pool.pool_process import PoolProcess
from jobguard.errors import LeaseNotFound, Unavailable
from jobguard.runs import call_limits, call_rates
from jobguard.runs.call_limits import QueuedCall
from jobguard.runs.call_rates import Limit

# A count allows for a margin until the body starts. A longer one leaves some of the rate unused, and after a
# shorter one the call is often late, and must be counted twice.
_MARGIN_MIN_S = 0.03
_MARGIN_SHARE = 0.015
_MARGIN_MAX_S = 10.0
_COUNTS_MAX = 3


def count_start(process: PoolProcess, turn: QueuedCall, lease: int, limit: Limit) -> float | None:
    """Return None if the body may start at once. Otherwise return in how many seconds to try again."""
    place = process.keys.turn(turn.name, lease, turn.nonce)
    kept_s = 1.1 * limit.per_s + _MARGIN_MAX_S
    give_up_at = time.monotonic() + process.settings.claim_timeout
    # Without a lease, the count would stay forever.
    if not (count_lease := process.completion_leases.lease(kept_s)):
        raise Unavailable("the store has granted no lease for the count")
    try:
        asked = _now(process)
        room = process.send(call_rates.enter(process.keys, turn, lease, limit, asked), give_up_at)
        if not room.admits(place):
            process.send(call_limits.withdraw(place), give_up_at)
            return room.free_in_s
        took_s = _now(process) - asked
        return None if _count(process, turn.name, limit, place, count_lease, took_s) else 0.0
    except BaseException as error:
        process.leave_unsent(turn.nonce, call_limits.withdraw(place))
        if isinstance(error, LeaseNotFound):
            process.completion_leases.forget(kept_s)
            raise Unavailable(f"a lease has expired: {error}") from error
        raise


def _count(process: PoolProcess, name: str, limit: Limit, place: bytes, lease: int, took_s: float) -> bool:
    """Write a count whose time is still ahead when the store answers. `took_s` is its last response time."""
    give_up_at = time.monotonic() + process.settings.claim_timeout
    earlier: float | None = None
    for _ in range(_COUNTS_MAX):
        asked = _now(process)
        margin_s = min(_MARGIN_MIN_S + _MARGIN_SHARE * limit.per_s + 2 * took_s, _MARGIN_MAX_S)
        until = call_rates.counted_until(limit, asked + margin_s)
        step = call_rates.count(process.keys, name, until, lease, None if earlier else place)
        if not process.send(step, give_up_at):
            return False
        answered = _now(process)
        # If the earlier count has left the window meanwhile, another call may have taken its place.
        if earlier and answered >= earlier + limit.per_s:
            return False
        if answered <= until:
            return True
        earlier = until
        took_s = answered - asked
    return False


def _now(process: PoolProcess) -> float:
    return process.client.store_time().timestamp()
