"""Decide where the message of an unclaimed run is: in its queue, in a worker, or lost.

The leading beat looks for the message every few seconds, first in its queue and then in the workers.
Workers can say which messages they hold. A broker says only how long a queue is, so the beat counts: once
the workers have taken more messages than were waiting, ours is no longer among them. That also finds a lost
message in a queue that is never empty, and never gives up on one in a queue that nobody reads.

A message that is in neither place is lost, unless a worker without jobguard has taken it. Such a worker
claims nothing, and only remote control reveals it. So a second message is safe only if remote control shows
no such worker, or if the user says that there is none. A busy worker does not reply, so a message is also not
sent again unless its queue has a guarded consumer, or had one while the beat was looking for the message.

Invariant: time alone never makes a message in a queue count as lost.
"""

from collections.abc import Mapping
from dataclasses import dataclass, field, replace
from enum import Enum, auto
from math import inf

_DISORDER = 2
"""Workers must take this many times a queue's length before a message has left it. SQS keeps no strict order.
"""


class Workers(Enum):
    """What the leading beat knows of the workers that may have a run's message."""

    # The workers were not asked recently.
    UNKNOWN = auto()
    # No worker answered.
    NONE = auto()
    # Some workers do not guard their tasks, and may have taken the message.
    MIXED = auto()
    # The workers were not asked about this run. All guard their tasks, or the run names those that do not.
    UNASKED = auto()
    # A worker that guards its tasks has received the message.
    RECEIVED = auto()
    # The message may be waiting in its queue.
    QUEUED = auto()
    # All workers guard their tasks, but one did not answer, or the queue's length is unknown.
    PERHAPS = auto()
    # All workers guard their tasks, and the message is lost.
    GUARDED = auto()
    # The message is lost, or a worker that the beat cannot see has taken it.
    VANISHED = auto()
    # The same, because its queue has no guarded consumer. Such a worker may still come.
    UNSERVED = auto()


@dataclass(frozen=True, slots=True, kw_only=True)
class MessageSearchResult:
    """What the broker and the guarded workers said about one message, in this order.

    - `length` is the length of the message's queue, or None if that is unknown.
    - `held`: a worker that is not shutting down has the message.
    - `silent`: a worker of that queue did not say what it holds.
    - `busy`: such a worker is busy, so the message may lie unread in its connection.
    - `sees_all`: there is no worker without jobguard, or the beat would know of one.
    - `is_served`: a guarded worker consumes that queue, or the user says that all workers are guarded.
    - `length_lag_s` is for how long a new message may be missing from `length`.
    - `held_lag_s` is for how long a message may be out of its queue before it counts as held.
    """

    at: float
    length: int | None
    # This counts, by worker, all messages ever taken from the queue, except those of a higher priority.
    taken: Mapping[str, int] = field(default_factory=dict)
    held: bool = False
    silent: bool = False
    busy: bool = False
    sees_all: bool = True
    is_served: bool = True
    length_lag_s: float = 0.0
    held_lag_s: float = 0.0


@dataclass(frozen=True, slots=True)
class Trail:
    """What all looks for one message add up to.

    The message has left its queue once the workers have taken `ahead` more messages. Since `missing_since`,
    it was found neither in its queue nor in a worker. It `was_served` if any look has said so.
    """

    since: float
    last: MessageSearchResult
    ahead: float = inf
    missing_since: float | None = None
    was_served: bool = True

    @property
    def is_too_early(self) -> bool:
        return self.last.at - self.since < self.last.length_lag_s


def follow(trail: Trail | None, look: MessageSearchResult) -> Trail:
    """Add a look to the trail of a message. `trail` is None for the first look since the message was sent."""
    was_served = look.is_served or bool(trail and trail.was_served)
    begun = Trail(trail.since if trail else look.at, look, was_served=was_served)
    if look.held or begun.is_too_early:
        # A worker may return the message to its queue, so the count starts again.
        return begun
    # This counts the messages that may still be ahead of ours. It is infinite while nothing is known.
    ahead = 0.0 if look.length == 0 else inf
    if trail is not None and ahead:
        before = trail.last.taken
        ahead = trail.ahead - sum(max(now - before.get(name, now), 0) for name, now in look.taken.items())
        # Use the previous look's length, because `taken` may be some seconds old. A worker's next count would
        # then include messages that had left the queue before this look.
        if trail.last.length and not trail.last.held and not trail.is_too_early:
            ahead = min(ahead, _DISORDER * trail.last.length)
    # The message may still be in its queue, unless the broker has never said how long that is.
    if ahead > 0 and (look.length is not None or ahead < inf):
        return replace(begun, ahead=ahead)
    missing_since = look.at if trail is None or trail.missing_since is None else trail.missing_since
    return replace(begun, ahead=ahead, missing_since=missing_since)


def whereabouts(trail: Trail) -> Workers | None:
    """Decide where a message is. Return None if another look is needed in a moment."""
    look = trail.last
    if look.held:
        return Workers.RECEIVED
    if trail.missing_since is None:
        return Workers.QUEUED if look.length or look.sees_all else Workers.NONE
    # A worker may have started during this look, and taken the message too late to be asked.
    has_just_left = trail.since < trail.missing_since == look.at
    if has_just_left or look.at - trail.missing_since < look.held_lag_s:
        return None
    if look.sees_all and not trail.was_served:
        return Workers.UNSERVED
    if look.silent or trail.ahead > 0:
        return Workers.PERHAPS if look.sees_all else Workers.NONE
    return Workers.GUARDED if look.sees_all else Workers.VANISHED
