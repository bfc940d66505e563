"""Whole members in trouble: what the store has told its clients stays true, and everything heals.

`make sim ARGS=--whole SECONDS=600` runs more histories. If one breaks, it says how to replay it.
"""

import inspect
from collections import Counter
from collections.abc import Callable
from contextlib import AbstractContextManager
from dataclasses import replace
from random import Random
from typing import Any

import pytest

from tests.harness.seeds import SEED
from tests.simulation.whole import bugs
from tests.simulation.whole.world import Temper, live

pytestmark = pytest.mark.covers("R12", "S1")

COMING_AND_GOING = Temper(clients=3, pause=0.1, change_pause=2.0, many_keys=-1)
FIXED = range(2)
DRAWN = 2


def test_answers_to_clients_stay_true() -> None:
    seen = sum((live(seed, COMING_AND_GOING).seen for seed in FIXED), Counter[str]())
    assert seen["switched to a snapshot"], seen
    assert seen["members changed"], seen


@pytest.mark.seeded
@pytest.mark.release
def test_answers_stay_true_in_drawn_histories() -> None:
    for seed in Random(SEED).sample(range(1 << 48), DRAWN):
        live(seed)


@pytest.mark.release
def test_the_same_seed_is_the_same_history() -> None:
    assert live(1).trace == live(1).trace


POWER_CUTS = Temper(faults=("kill all",), disk_delay=0.15, trouble_pause=3.0, pause=0.1)
CAUGHT: list[tuple[Callable[[], AbstractContextManager[Any]], Temper, int]] = [  # in so many histories
    (bugs.promises_before_the_disk, POWER_CUTS, 5),
    (
        bugs.writes_on_behind_a_gap,
        Temper(faults=("full disk", "stop"), trouble_pause=0.7, clients=2, pause=0.1),
        10,
    ),
    (bugs.lets_a_wiped_disk_vote, replace(POWER_CUTS, faults=("lose data",)), 10),
    (bugs.hands_on_twice, Temper(faults=("hand over", "isolate", "heal", "pause")), 5),
    (
        bugs.reads_before_it_has_applied,
        Temper(faults=("slow disk", "heal"), seconds=4.0, snapshot_count=10_000),
        10,
    ),
    (bugs.shows_half_a_transaction, Temper(faults=("heal",), clients=2, pause=0.1), 2),
    (bugs.gives_a_revision_back, Temper(faults=("heal",), clients=2, pause=0.1), 2),
    (bugs.goes_on_counting_a_lease, Temper(faults=("hand over",), trouble_pause=1.0, pause=0.2), 10),
    (
        bugs.forwards_the_expiry_of_an_old_leader,
        Temper(faults=("pause",), trouble_pause=2.0, clients=2, pause=0.2),
        15,
    ),
    (bugs.lets_a_follower_expire_leases, Temper(faults=("heal",), clients=2, pause=0.2), 3),
]


@pytest.mark.parametrize(
    ("bug", "temper", "histories"), CAUGHT, ids=lambda value: getattr(value, "__name__", "")
)
@pytest.mark.release
def test_a_planted_bug_is_caught(bug: Callable[[], Any], temper: Temper, histories: int) -> None:
    for seed in range(histories):
        try:
            with bug():
                live(seed, temper)
        except AssertionError:
            return
    pytest.fail(f"{histories} histories did not show {bug.__name__}")


@pytest.mark.release
def test_the_same_faults_break_nothing_without_a_bug() -> None:
    """A member that has lost its data is refused, and replaced."""
    tempers = dict.fromkeys(replace(temper, clients=2, pause=0.2, seconds=5.0) for _, temper, _ in CAUGHT)
    seen = sum((live(0, temper).seen for temper in tempers), Counter[str]())
    assert seen["refused without data"], seen


def test_every_bug_is_on_the_list() -> None:
    planted = {bug for name, bug in vars(bugs).items() if name[0] != "_" and _is_planted(bug)}
    assert planted == {bug for bug, _, _ in CAUGHT}


def _is_planted(bug: object) -> bool:
    return inspect.isfunction(bug) and bug.__module__ == bugs.__name__
