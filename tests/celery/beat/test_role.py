"""Every state of a beat, as a table: what it does, and what it says about itself."""

from dataclasses import fields, replace
from itertools import combinations, product
from typing import Any, get_args

import pytest

from jobguard.celery.beat.role import BeatAction, Condition, ElectionSeat, LastingError, decide
from jobguard.runs.records.schedule import Obstacle
from jobguard.system.beat_pulse import BeatState

LEAD, HOLD, FOLLOW, RESIGN = BeatAction
BROKER, SCHEDULER, SENDING, PLANNING = Obstacle
NO_BROKER = {"broker_error": "login refused"}
FAILS = {"tick_error": "a bug", "idle_s": 10.0}
IDLE = {"idle_s": 30.0}

# What is wrong: the leader's action and state, the standby's action and state, and the fault.
TABLE: dict[str, tuple[dict[str, Any], BeatAction, str, BeatAction, str, Obstacle | None]] = {
    "nothing": ({}, LEAD, "leader", FOLLOW, "follower", None),
    "another project's namespace": (
        {"objection": "blog"},
        RESIGN,
        "stands back",
        RESIGN,
        "stands back",
        None,
    ),
    "a clock that is behind": ({"clock_offset_s": 61.0}, RESIGN, "wrong clock", RESIGN, "wrong clock", None),
    "a clock that is ahead": ({"clock_offset_s": -61.0}, RESIGN, "wrong clock", RESIGN, "wrong clock", None),
    "a clock that is nearly right": ({"clock_offset_s": 1.0}, LEAD, "leader", FOLLOW, "follower", None),
    "no store": ({"store_error": "down"}, LEAD, "no store", FOLLOW, "no store", None),
    "no store for long": ({"store_error": "down", **IDLE}, RESIGN, "no store", FOLLOW, "no store", None),
    "neither store nor broker": (
        {"store_error": "down", **NO_BROKER},
        LEAD,
        "no store",
        FOLLOW,
        "no store",
        None,
    ),
    "two stores": (
        {"store_error": "?", "has_two_stores": True},
        LEAD,
        "two stores",
        FOLLOW,
        "two stores",
        None,
    ),
    "no broker": (NO_BROKER, LEAD, "no broker", FOLLOW, "no broker", BROKER),
    "no broker, and an offer": (
        {**NO_BROKER, "successor": "b"},
        RESIGN,
        "no broker",
        FOLLOW,
        "no broker",
        BROKER,
    ),
    "an offer that is no longer needed": ({"successor": "b"}, LEAD, "leader", FOLLOW, "follower", None),
    "one broken connection": (
        {"reading": LastingError("gone", 2.0)},
        LEAD,
        "leader",
        FOLLOW,
        "follower",
        None,
    ),
    "no database": (
        {"reading": LastingError("gone", 10.0)},
        LEAD,
        "no schedule",
        FOLLOW,
        "no schedule",
        SCHEDULER,
    ),
    "a slow scheduler": ({"scheduler_silent_s": 10.0}, LEAD, "no schedule", FOLLOW, "no schedule", SCHEDULER),
    "a scheduler that hangs": (
        {"scheduler_silent_s": 30.0},
        LEAD,
        "scheduler hangs",
        FOLLOW,
        "scheduler hangs",
        SCHEDULER,
    ),
    "a slow sending": (
        {"scheduler_silent_s": 10.0, "scheduler_is_sending": True},
        LEAD,
        "no schedule",
        FOLLOW,
        "no schedule",
        SCHEDULER,
    ),
    "one rejected message": ({"sending": LastingError("nack")}, LEAD, "leader", FOLLOW, "follower", None),
    "only rejected messages": (
        {"sending": LastingError("nack", 30.0)},
        LEAD,
        "failing",
        FOLLOW,
        "failing",
        SENDING,
    ),
    "one failed tick": ({"tick_error": "a bug", "idle_s": 1.0}, LEAD, "leader", FOLLOW, "follower", None),
    "failing ticks": (FAILS, LEAD, "failing", FOLLOW, "failing", PLANNING),
    "failing ticks, and no offer": (
        {**FAILS, **IDLE, "has_asked": True},
        LEAD,
        "failing",
        FOLLOW,
        "failing",
        PLANNING,
    ),
    "failing ticks, and no way to ask": ({**FAILS, **IDLE}, RESIGN, "failing", FOLLOW, "failing", PLANNING),
}


@pytest.mark.parametrize("case", TABLE)
@pytest.mark.parametrize("seat", ElectionSeat)
def test_the_role_of_a_beat(case: str, seat: ElectionSeat) -> None:
    facts, action, state, standby_action, standby_state, obstacle = TABLE[case]
    expected = {
        ElectionSeat.LEADER: (action, state),
        ElectionSeat.UNCERTAIN: (HOLD if action is LEAD else action, state),
    }.get(seat, (standby_action, standby_state))
    role = decide(Condition(seat=seat, **facts))
    assert (role.action, role.state) == expected
    assert (role.fault and role.fault.obstacle) == obstacle
    assert role.is_healthy == (role.state in ("leader", "follower"))


def test_the_table_has_every_fact_and_every_state() -> None:
    assert {name for row in TABLE.values() for name in row[0]} | {"seat"} == {
        each.name for each in fields(Condition)
    }
    states = {row[column] for row in TABLE.values() for column in (2, 4)}
    assert states | {"no quorum", "stalled"} == set(get_args(BeatState))


def test_no_two_troubles_make_a_healthy_beat_or_hide_an_objection() -> None:
    troubles = [facts for facts, _, state, *_ in TABLE.values() if state != "leader"]
    for (one, other), seat in product(combinations(troubles, 2), ElectionSeat):
        beat = Condition(seat=seat, **one | other)
        assert not decide(beat).is_healthy
        assert decide(replace(beat, objection="blog")).action is RESIGN


def test_the_reason_names_the_error_and_the_successor() -> None:
    role = decide(Condition(seat=ElectionSeat.LEADER, successor="web2 pid 7", **NO_BROKER))
    assert role.why == "this beat cannot reach the broker: login refused; web2 pid 7 takes over"
