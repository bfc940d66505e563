"""Run whole histories of a cluster in trouble, and check all promises after every step.

`make sim SECONDS=600` runs as many as fit into that time. `make sim SEED=N` replays one, and a failure names
its N.
"""

from collections import Counter
from dataclasses import dataclass, field

import pytest

from jobguard_store.raft.leader import Limits
from tests.simulation.replay import replayable
from tests.simulation.temper import Temper
from tests.simulation.world import STEPS_MIN, World, written

FULL_OF_ALL = 0.7  # at least: the share of histories that have STEPS_MIN steps
STEPS_PER_COMMAND = 200  # at most, on average; more would mean that the trouble leaves no room for work
STEPS_PER_STATE = 5_000  # the same for states that were sent and taken, and for changes of membership
STEPS_OF_A_READY = {
    "before anything",
    "after a message",
    "before a state is switched",
    "before the disk is done",
    "after an entry is applied",
    "after the disk is done",
    "after a state is switched",
    "after a promise",
}


@dataclass
class Seen:
    """Counts what happened in all histories, because trouble that never happens proves nothing."""

    steps: int = 0
    full: int = 0  # histories of at least STEPS_MIN
    acknowledged: int = 0
    installed: int = 0
    configurations: int = 0
    crashed_at: Counter[str] = field(default_factory=Counter)


def run(seeds: list[int]) -> Seen:
    seen = Seen()
    for seed in seeds:
        with replayable(seed) as world:
            world.run()
        seen.steps += world.steps
        seen.full += world.steps >= STEPS_MIN
        seen.acknowledged += len(world.ledger.acknowledged)
        seen.installed += world.installed
        seen.configurations += len(world.ledger.configurations) - 1
        seen.crashed_at += world.crashed_at
    return seen


def test_the_promises_hold_in_the_first_histories(fixed_seeds: list[int]) -> None:
    assert run(fixed_seeds[:100]).acknowledged


@pytest.mark.release
def test_the_promises_hold(fixed_seeds: list[int]) -> None:
    """Nodes crash, pause and are replaced; messages are late or lost. Acknowledged writes stay."""
    seen, histories = run(fixed_seeds), len(fixed_seeds)
    if histories == 1:
        return
    assert seen.full > FULL_OF_ALL * histories
    assert seen.acknowledged > seen.steps / STEPS_PER_COMMAND
    assert seen.installed > seen.steps / STEPS_PER_STATE
    assert seen.configurations > seen.steps / STEPS_PER_STATE
    assert set(seen.crashed_at) == STEPS_OF_A_READY, "a crash between any two steps"


@pytest.mark.seeded
@pytest.mark.release
def test_the_promises_hold_in_drawn_histories(drawn_seeds: list[int]) -> None:
    run(drawn_seeds)


def test_the_same_seed_is_the_same_history() -> None:
    for seed in (1, 2, 3):
        first, second = World(seed), World(seed)
        first.run()
        second.run()
        assert first.trace == second.trace
        assert first.trace != World(seed + 100).trace


def test_without_trouble_a_cluster_works_and_nothing_is_refused() -> None:
    """This tests the simulation itself. A calm history has one election, and commits what is proposed."""
    calm = Temper(
        voters=3,
        election_ticks=10,
        limits=Limits(),
        crash_rate=0.0,
        leader_crash_max=0,
        duplicate_rate=0.0,
        late_rate=0.0,
        hint_rate=0.0,
        chaos_pause=1_000_000,
    )
    world = World(0, temper=calm)
    world.run()
    assert sum(line[1] == "leads" for line in world.trace) == 1
    assert written(world) > 100
    assert len(world.ledger.acknowledged) == written(world)
