"""Decide where the message of an unclaimed run is, and whether a second one would be safe.

The leading beat looks for the message every few seconds, first in its queue and then in the workers. Workers
can say which messages they hold. A broker says only how long a queue is, so the beat counts: once the workers
have taken more messages than were waiting, ours is no longer among them. That also finds a lost message in a
queue that is never empty, and never gives up on one in a queue that nobody reads.

A message that is in neither place is lost, unless a worker without jobguard has taken it. Such a worker
claims nothing, and only remote control reveals it. So a second message is safe only if remote control shows
no such worker, or if the user says that there is none.

Invariant: time alone never makes a message in a queue count as lost.
"""

from collections.abc import Mapping
from dataclasses import dataclass, field
from enum import Enum, auto
from math import inf

_DISORDER = 2
"""So many times a queue's length must be taken, because SQS delivers only roughly in order."""


class Workers(Enum):
    """What the leading beat knows of the workers that may have a run's message."""

    UNKNOWN = auto()  # not asked lately
    NONE = auto()  # none answered
    MIXED = auto()  # some do not guard their tasks, and may have taken the message
    UNASKED = auto()  # not asked about this run; all guard their tasks, or the run names the others
    RECEIVED = auto()  # one that guards its tasks has received the message
    QUEUED = auto()  # the message may be waiting in its queue
    PERHAPS = auto()  # all guard their tasks; one is silent, or the queue's length is unknown
    GUARDED = auto()  # all guard their tasks, and the message is lost
    VANISHED = auto()  # the message is lost, or a worker that the beat cannot see has taken it


@dataclass(frozen=True, slots=True, kw_only=True)
class Look:
    """What the broker and the guarded workers said about one message, in this order."""

    at: float
    length: int | None  # of its queue; None if that is unknown
    # By worker: how many messages it has ever taken from that queue, except those of a higher priority.
    taken: Mapping[str, int] = field(default_factory=dict)
    held: bool = False  # by a worker that is not shutting down
    silent: bool = False  # a worker of that queue did not say what it holds
    sees_all: bool = True  # there is no worker without jobguard, or the beat would know of it
    length_lag_s: float = 0.0  # how long a new message may be missing from `length`
    held_lag_s: float = 0.0  # how long a message may be out of its queue before it counts as `held`


@dataclass(frozen=True, slots=True)
class Trail:
    """What all looks for one message add up to."""

    since: float
    last: Look
    ahead: float = inf  # the message has left its queue once the workers have taken so many more
    missing_since: float | None = None  # in neither its queue nor a worker

    @property
    def is_too_early(self) -> bool:
        return self.last.at - self.since < self.last.length_lag_s


def follow(trail: Trail | None, look: Look) -> Trail:
    """Add a look to the trail of a message. `trail` is None for the first look since the message was sent."""
    begun = Trail(trail.since if trail else look.at, look)
    if look.held or begun.is_too_early:
        return begun  # a worker may return the message to its queue, so the count starts again
    ahead = 0.0 if look.length == 0 else inf
    if trail is not None and ahead:
        before = trail.last.taken
        ahead = trail.ahead - sum(max(now - before.get(name, now), 0) for name, now in look.taken.items())
        # The length of the last look, because `taken` may be some seconds old. A worker's next count would
        # then include messages that had left the queue before this look.
        if trail.last.length and not trail.last.held and not trail.is_too_early:
            ahead = min(ahead, _DISORDER * trail.last.length)
    if ahead > 0 and (look.length is not None or ahead < inf):
        return Trail(begun.since, look, ahead)
    missing_since = look.at if trail is None or trail.missing_since is None else trail.missing_since
    return Trail(begun.since, look, ahead, missing_since)


def whereabouts(trail: Trail) -> Workers | None:
    """Decide where a message is. Return None if another look is needed in a moment."""
    look = trail.last
    if look.held:
        return Workers.RECEIVED
    if trail.missing_since is None:
        return Workers.QUEUED if look.length or look.sees_all else Workers.NONE
    if look.at - trail.missing_since < look.held_lag_s:
        return None
    if look.silent or trail.ahead > 0:
        return Workers.PERHAPS if look.sees_all else Workers.NONE
    return Workers.GUARDED if look.sees_all else Workers.VANISHED
