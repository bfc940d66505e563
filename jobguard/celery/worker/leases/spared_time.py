"""Decide until when the bodies of a worker may outlive its lease.

A *spared* body outlives the lease for as long as nothing starts in its place. A worker without the store does
not know whether the store is down for all, or whether a beat has seen its lease expire. So the two talk
through the broker: see broker_contact.py, and beat/recover/promises.py and beat/recover/cut_off_workers.py.

    its `Rival`      it gets another TTL whenever           because
    a rerun          every beat says that it has no store   each promises to start no rerun for a TTL
    another call     the same                               nor does it free a lock: see runs/lock_leases.py
    the next run     remote control reaches this worker     a beat asks before it gives the body up
    a redelivery     remote control reaches this worker     the broker still has the worker's connection

Without remote control, the last two get a fixed time instead, and the beat simply waits as long. They need
neither before their rival is due (`Sparing.not_before`). `WorkerLease.for_body` puts the times together.

Invariant: spared bodies get time from a new lease only after each has its claim there, or was asked to stop.
"""

import math
from collections.abc import Mapping
from dataclasses import dataclass, field, replace

from jobguard.celery.task.pool.shared_files import WorkerLease

# A worker without remote control gets this fixed time, which is enough for a restart of a minute.
_UNASKED_TTLS = 5
_UNASKED_MAX_S = 75.0


@dataclass(frozen=True, slots=True)
class Regained:
    """The claims of all spared bodies are now on this lease."""

    lease: int


@dataclass(frozen=True, slots=True)
class Reached:
    """Remote control has reached this worker, and `until` is one TTL after that."""

    until: float


@dataclass(frozen=True, slots=True)
class Beats:
    """These are all beats that could start a rerun. `names` is empty if they are not known."""

    names: frozenset[str] = frozenset()


@dataclass(frozen=True, slots=True)
class Promised:
    beat: str
    until: float


Event = Regained | Reached | Beats | Promised


@dataclass(frozen=True, slots=True)
class SparedTime:
    """The sum of all events so far. Only the keeper's thread has one, and other threads post the events.

    `promises` has each known beat, with the time until which it starts no rerun.
    """

    has_remote_control: bool
    regained_on: int = 0
    reached_until: float = 0.0
    promises: Mapping[str, float] = field(default_factory=dict)

    def after(self, event: Event) -> SparedTime:
        match event:
            case Regained(lease):
                return replace(self, regained_on=lease)
            case Reached(until):
                return replace(self, reached_until=max(self.reached_until, until))
            case Beats(names):
                # A store that cannot commit may still answer reads, so this may come between two promises.
                return replace(self, promises={name: self.promises.get(name, 0.0) for name in names})
            case Promised(beat, until):
                # A late reply gets an older promise, which does not take back a newer one.
                if until <= self.promises.get(beat, math.inf):
                    return self
                return replace(self, promises={**self.promises, beat: until})

    def without_promise(self, until: float) -> list[str]:
        """Return the beats that have not promised to start no rerun beyond `until`."""
        return sorted(beat for beat, promised in self.promises.items() if promised <= until)

    def added_to(
        self, lease: WorkerLease, before: WorkerLease, now: float, *, failed_over: bool = False
    ) -> WorkerLease:
        """Return `lease` with the times until which spared bodies may run. `before` is the last result.

        If the database has `failed_over` to a new cluster, no rerun starts before the claims are replayed.
        """
        unasked_s = 0.0 if self.has_remote_control else min(_UNASKED_TTLS * lease.ttl, _UNASKED_MAX_S)
        claimed_until = lease.expires_at if lease.id == self.regained_on else 0.0
        no_rerun_until = max(before.no_rerun_until, claimed_until)
        if before.id not in (0, lease.id) and now < before.expires_at and not failed_over:
            # The lease was revoked, so a rerun may start at once.
            no_rerun_until = min(no_rerun_until, now + before.ttl / 5)
        # Promises only extend a time that has not passed. After a gap, a beat may have started the rerun
        # already.
        elif now < no_rerun_until:
            no_rerun_until = max(no_rerun_until, min(self.promises.values(), default=0.0))
        claimed_until += unasked_s if claimed_until else 0.0
        spared_until = max(before.spared_until, self.reached_until, claimed_until, no_rerun_until)
        spared_s = max(lease.ttl, unasked_s)
        return replace(lease, spared_s=spared_s, spared_until=spared_until, no_rerun_until=no_rerun_until)
