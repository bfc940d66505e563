"""`jobguard run --lock`: run a command while a lock is held, and stop it before the lock can pass on.

With `--lock reports --wait 10m` on three hosts, all three run the command, one after the other. No run is
recorded, and no verdict.
"""

import math
from collections.abc import Sequence

from jobguard.cli.foreground_command import Foreground, environment, say, why
from jobguard.client import Client
from jobguard.errors import LeaseExpired, LockLost, NotAcquired, OutcomeUnknown, Unavailable
from jobguard.hosts.leased_command import CommandEnded
from jobguard.lock import Lock, holders
from jobguard.system.clock import boottime

# The release gets only this long if the store has stopped renewing the lock.
_LAST_TIMEOUT_S = 1.0


def run_with_lock(
    foreground: Foreground,
    command: Sequence[str],
    client: Client,
    name: str,
    ttl: float,
    *,
    wait: float,
    without_store: bool,
) -> CommandEnded:
    """Run the command. `without_store` says to run it without the lock if the store does not answer."""
    lock = client.lock(name, ttl)
    try:
        # An endless wait outlasts an outage, unless the command is to run without the store.
        if not lock.acquire(None if wait == math.inf and not without_store else wait):
            raise NotAcquired(f"lock {name!r} is not free{_holder(client, name)}")
    except (Unavailable, OutcomeUnknown, LeaseExpired) as error:
        if not without_store:
            raise
        say(f"the command runs without lock {name!r}, as --if-unavailable says: {why(error)}")
        return foreground.run(command, environment(JOBGUARD_LOCK=name), until=lambda: math.inf, ttl=ttl)
    env = environment(lock, JOBGUARD_LOCK=name)
    ended = foreground.run(command, env, until=lambda: boottime() + lock.seconds_left(), ttl=ttl)
    is_released = lock._is_released()
    if ended.stopped:
        client.timeout = min(client.timeout, _LAST_TIMEOUT_S)
    _release(lock, report_loss=not ended.stopped)
    if ended.stopped:
        cause = f"an operator has taken its lock {name!r}" if is_released else ended.stopped
        raise LockLost(f"the command was stopped: {cause}")
    return ended


def _holder(client: Client, name: str) -> str:
    for queue in holders(client, name):
        if queue.name == name:
            holder = queue.holder.contender
            return f": {holder.host} pid {holder.pid} has it since {holder.since}"
    return ""


def _release(lock: Lock, *, report_loss: bool) -> None:
    try:
        lock.release()
    except Unavailable, OutcomeUnknown:
        # The lock is free within its TTL anyway.
        pass
    except LockLost as error:
        if report_loss:
            say(str(error))
