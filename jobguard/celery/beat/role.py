"""Decide whether a beat leads, follows or resigns, and whether it is healthy.

`Condition` has all facts about one beat, and `decide` makes its `Role` of them. The election, the log,
`jobguard health`, the heartbeat and `jobguard status` all go by that role.

Something can be wrong in two ways:

    the beat must not lead       its namespace is another project's, or its clock is wrong. It resigns at once
    the beat has a `Fault`       it cannot do its work. It resigns only if a standby offers to take over

So the lead stays where it is while the broker or the database is down for all beats.

Invariant: nothing here reads a clock or the store.
"""

from dataclasses import dataclass
from enum import Enum, auto

from jobguard.jobs.times import CLOCK_LIMIT_S
from jobguard.runs.records.schedule import Obstacle
from jobguard.system.beat_pulse import STALLED_S, BeatState

FAULT_AFTER_S = 10.0
"""A setback becomes a fault after this time, so a single broken connection is not reported."""


class ElectionSeat(Enum):
    """Where a beat is in the election."""

    OUTSIDE = auto()
    QUEUED = auto()
    LEADER = auto()
    # The beat was the leader, and may continue once the store has elected its own leader.
    UNCERTAIN = auto()


class BeatAction(Enum):
    """What a beat does in a tick.

    To LEAD is to plan and send. HOLD keeps the term, but plans nothing. FOLLOW stands for election. RESIGN
    leaves the election, or stays outside it.
    """

    LEAD = auto()
    HOLD = auto()
    FOLLOW = auto()
    RESIGN = auto()


@dataclass(frozen=True, slots=True)
class LastingError:
    """An error that keeps coming. The default means that there is none."""

    error: str = ""
    lasted_s: float = 0.0

    @property
    def is_lasting(self) -> bool:
        return bool(self.error) and self.lasted_s >= FAULT_AFTER_S


@dataclass(frozen=True, slots=True, kw_only=True)
class Condition:
    """All that a beat knows about itself. The defaults describe a healthy beat that has just started."""

    seat: ElectionSeat = ElectionSeat.OUTSIDE
    # These decide whether it may lead. `objection` says why the namespace is not this project's. The store's
    # clock is `clock_offset_s` ahead of this host's. It `has_two_stores` if its endpoints lead to different
    # clusters.
    objection: str = ""
    clock_offset_s: float = 0.0
    store_error: str = ""
    has_two_stores: bool = False
    # These decide whether it can do the work. `reading` is an error in reading the project's own scheduler. A
    # call of that scheduler has not returned for `scheduler_silent_s`, and may be one that is sending a
    # message. `sending` is set if no message leaves although the broker answers. The beat has led for
    # `idle_s` without finishing a tick.
    broker_error: str = ""
    reading: LastingError = LastingError()
    scheduler_silent_s: float = 0.0
    scheduler_is_sending: bool = False
    sending: LastingError = LastingError()
    tick_error: str = ""
    idle_s: float = 0.0
    # These decide whether another beat takes over. This beat `has_asked` once its fault is in the store, and
    # `successor` is a standby that has offered.
    has_asked: bool = False
    successor: str = ""


@dataclass(frozen=True, slots=True)
class Fault:
    """Why a beat cannot do its work.

    It `is_testable` if a standby can find out whether it has the same fault.
    """

    obstacle: Obstacle
    error: str
    is_testable: bool = True


@dataclass(frozen=True, slots=True)
class Role:
    """What a beat does, and what it says about itself.

    `why` says what is wrong, for the log and `jobguard health`, and is empty if the beat is healthy. `fault`
    is for the standbys and `jobguard status`.
    """

    action: BeatAction = BeatAction.FOLLOW
    state: BeatState = "follower"
    why: str = ""
    fault: Fault | None = None

    @property
    def is_healthy(self) -> bool:
        return not self.why


_SILENT = "the scheduler or its database does not answer"
_ACTIONS = {ElectionSeat.LEADER: BeatAction.LEAD, ElectionSeat.UNCERTAIN: BeatAction.HOLD}
_FAULTS: dict[Obstacle, tuple[BeatState, str]] = {
    Obstacle.BROKER: ("no broker", "cannot reach the broker"),
    Obstacle.SCHEDULER: ("no schedule", "cannot read its schedule"),
    Obstacle.SENDING: ("failing", "cannot send any message"),
    Obstacle.PLANNING: ("failing", "cannot plan"),
}


def decide(beat: Condition) -> Role:
    """Return what a beat does now, and what it says about itself."""
    if beat.objection:
        return Role(BeatAction.RESIGN, "stands back", f"this beat refuses to lead: {beat.objection}")
    if is_clock_wrong(beat.clock_offset_s):
        return Role(BeatAction.RESIGN, "wrong clock", _clock_text(beat.clock_offset_s))
    action = _ACTIONS.get(beat.seat, BeatAction.FOLLOW)
    # Without the store, the facts about faults are outdated.
    fault = None if beat.store_error else _fault(beat)
    state, why = _health(beat, fault)
    if action is BeatAction.FOLLOW:
        return Role(action, state or "follower", why, fault)
    if fault and beat.successor:
        return Role(BeatAction.RESIGN, state or "follower", f"{why}; {beat.successor} takes over", fault)
    # The beat is so stuck that it cannot even ask for a successor.
    if beat.idle_s >= STALLED_S and not beat.has_asked:
        text = f"this beat has not finished a tick for {STALLED_S:.0f} s, so it resigns"
        return Role(BeatAction.RESIGN, state or "failing", f"{text}: {why}" if why else text, fault)
    return Role(action, state or "leader", why, fault)


def is_clock_wrong(offset_s: float) -> bool:
    """Return whether this host's clock, by which jobs become due, is too far from the store's."""
    return abs(offset_s) > CLOCK_LIMIT_S


def _clock_text(offset_s: float) -> str:
    return (
        f"this beat's clock is {abs(offset_s):.0f} s {'behind' if offset_s > 0 else 'ahead of'} the store's "
        f"(limit {CLOCK_LIMIT_S:.0f} s): it does not lead until they agree"
    )


def _fault(beat: Condition) -> Fault | None:
    if beat.broker_error:
        return Fault(Obstacle.BROKER, beat.broker_error)
    if beat.scheduler_silent_s >= FAULT_AFTER_S:
        return Fault(Obstacle.SCHEDULER, _SILENT, is_testable=not beat.scheduler_is_sending)
    if beat.reading.is_lasting:
        return Fault(Obstacle.SCHEDULER, beat.reading.error)
    if LastingError(beat.tick_error, beat.idle_s).is_lasting:
        return Fault(Obstacle.PLANNING, beat.tick_error, is_testable=False)
    if beat.sending.is_lasting:
        return Fault(Obstacle.SENDING, beat.sending.error, is_testable=False)
    return None


def _health(beat: Condition, fault: Fault | None) -> tuple[BeatState | None, str]:
    """Return the state of an unhealthy beat, and the reason."""
    if beat.store_error:
        return "two stores" if beat.has_two_stores else "no store", beat.store_error
    if fault is None:
        return None, ""
    state, text = _FAULTS[fault.obstacle]
    # Only a restart helps a scheduler that hangs, so that has a state of its own.
    hangs = beat.scheduler_silent_s >= STALLED_S
    return "scheduler hangs" if hangs else state, f"this beat {text}: {fault.error}"
