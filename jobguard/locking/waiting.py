"""Wait for a turn in the queue of a lock, a semaphore or an election.

A waiter whose lease has ended has lost only its position. So without a timeout it enters the queue again, and
keeps trying for as long as the store is unreachable.
"""

import logging
import time

from jobguard.errors import LeaseExpired, OutcomeUnknown, Unavailable
from jobguard.etcd.client import EtcdClient
from jobguard.locking.blocks import Wait
from jobguard.locking.lock_queue import Contender, Place, root

log = logging.getLogger("jobguard.lock")

_PAUSE_S = 0.5


def take_turn(
    client: EtcdClient, contender: Contender, ttl: float, wait: Wait, earlier_keys: list[str] | None = None
) -> Place | None:
    """Return a place whose turn has come. Returns None at the timeout, or if cancelled.

    `earlier_keys` are those of a contender that has been in the queue before: see `Place.enter`. A new
    contender gets Unavailable or OutcomeUnknown if the store does not answer, because its settings may be
    wrong. With a timeout, every contender does, and gets LeaseExpired if its lease ends.
    """
    only_if_free = contender.kind == "lock" and contender.most == 1 and wait.left_s() == 0
    queue = root(client, contender.kind, contender.name)
    keys = [] if earlier_keys is None else earlier_keys
    has_queued = wait.is_patient or bool(keys)
    level = logging.WARNING
    while not wait.cancelled:
        try:
            place = Place.enter(client, queue, contender, ttl, only_if_free=only_if_free, former=keys)
            wait.place = place
            has_queued = True
            level = logging.WARNING
            if place is None:
                wait.on_entry(None)
            return place if place and _wait_in(place, wait) else None
        except (LeaseExpired, Unavailable, OutcomeUnknown) as error:
            if not isinstance(error, LeaseExpired):
                wait.on_entry(error)
            if wait.timeout is not None or not has_queued:
                raise
            log.log(level, "%s %r: %s; waiting again", contender.kind, contender.name, error)
            level = logging.INFO
            time.sleep(_PAUSE_S)
    return None


def _wait_in(place: Place, wait: Wait) -> bool:
    try:
        wait.on_entry(None)
        wait.stop_with(place.cancel)
        if place.wait(wait.deadline):
            return True
        place.leave_quietly()
    except BaseException:
        # After any exception, even a signal handler's, leave the queue, or others would wait for this lease.
        place.discard()
        raise
    return False
