"""`jobguard run --lock`: run a command while a lock is held, and stop it before the lock can pass on."""

import math
from collections.abc import Iterator, Sequence
from contextlib import contextmanager, suppress
from threading import Event, Thread

from jobguard.cli.foreground_command import CUT_SHORT, Foreground, environment, say, why
from jobguard.client import Client
from jobguard.errors import JobguardError, LeaseExpired, LockLost, NotAcquired, OutcomeUnknown, Unavailable
from jobguard.host.boot_clock import boottime
from jobguard.host.leased_command import CommandEnded
from jobguard.lock import Lock, holders

_PATIENCE_AT_THE_END_S = 1.0  # with a store that no longer renews the lock


def run_with_lock(
    foreground: Foreground,
    command: Sequence[str],
    client: Client,
    name: str,
    ttl: float,
    *,
    wait: float,
    unguarded: bool,
) -> CommandEnded:
    """Run the command. `unguarded` says to run it without the lock if the store does not answer."""
    lock = client.lock(name, ttl)
    try:
        if not lock.acquire(wait):
            raise NotAcquired(f"lock {name!r} is not free{_holder(client, name)}")
    except (Unavailable, OutcomeUnknown, LeaseExpired) as error:
        if not unguarded:
            raise
        say(f"the command runs without lock {name!r}, as --if-unavailable says: {why(error)}")
        return foreground.run(command, environment(JOBGUARD_LOCK=name), until=lambda: math.inf, ttl=ttl)
    env = environment(lock, JOBGUARD_LOCK=name)
    with _looking_after(client, lock) as taken:

        def until() -> float:
            return 0.0 if taken.is_set() else boottime() + lock.seconds_left()

        ended = foreground.run(command, env, until=until, ttl=ttl)
    if ended.cut_short:
        say(CUT_SHORT)
    if ended.stopped:
        client.timeout = min(client.timeout, _PATIENCE_AT_THE_END_S)
    _release(lock, tell=not ended.stopped)
    if ended.stopped:
        cause = f"an operator has taken its lock {name!r}" if taken.is_set() else ended.stopped
        raise LockLost(f"the command was stopped: {cause}")
    return ended


@contextmanager
def _looking_after(client: Client, lock: Lock) -> Iterator[Event]:
    """Ask the store after each third of the TTL for the lock's key. The event says that the key is gone.

    An operator may delete it. The lease lives on then, so its renewals do not show it.
    """
    taken, over, guard = Event(), Event(), lock.guard

    def look() -> None:
        while not taken.is_set() and not over.wait(lock.ttl / 3):
            with suppress(JobguardError):  # without an answer, the lease decides
                if not client.txn((guard,)).succeeded and lock.is_valid():
                    taken.set()

    Thread(target=look, name="jobguard-lock", daemon=True).start()
    try:
        yield taken
    finally:
        over.set()


def _holder(client: Client, name: str) -> str:
    for queue in holders(client, name):
        if queue.name == name:
            holder = queue.holder.contender
            return f": {holder.host} pid {holder.pid} has it since {holder.since}"
    return ""


def _release(lock: Lock, *, tell: bool) -> None:
    try:
        lock.release()
    except (Unavailable, OutcomeUnknown):
        pass  # it is free within its TTL
    except LockLost as error:
        if tell:
            say(str(error))
