"""Rolling upgrades and downgrades in a cluster in trouble. No node may meet an entry that it cannot read.

If a history breaks, the failure names its seed. Replay it with MixedWorld(seed).run().
"""

from collections import Counter
from random import Random

import pytest

from tests.harness.seeds import SEED
from tests.simulation.builds import BuiltNode, MixedWorld

FIXED = range(30)
DRAWN = 10


def run(seed: int, node: type[BuiltNode] = BuiltNode) -> Counter[str]:
    world = MixedWorld(seed, node=node)
    try:
        world.run()
    except Exception as failure:
        failure.add_note(f"{world.tail(30)}\n{world.temper}\nMixedWorld({seed})")
        raise
    return world.seen


@pytest.mark.release
def test_no_node_reads_an_unknown_entry_and_the_upgrade_ends() -> None:
    seen = sum((run(seed) for seed in FIXED), Counter[str]())
    assert min(seen[what] for what in ("raised", "stopped", "refused to start", "told to wait")) > 4, seen
    assert seen["new commands"] > 500, seen


@pytest.mark.slow
@pytest.mark.seeded
def test_nor_in_drawn_histories() -> None:
    for seed in Random(SEED).sample(range(1 << 48), DRAWN):
        run(seed)


class ReadsOn(BuiltNode):
    """Reads every entry, trusting that the leader knows its build. A restart may have changed that build."""

    def _refuse_what_we_cannot_read(self) -> None:
        pass


class Trusts(BuiltNode):
    """Proposes everything that it can read itself."""

    def may_propose(self, level: int) -> bool:
        return level <= self.build


class AsksNobody(BuiltNode):
    """Raises the level without asking the other members."""

    def _maybe_raise(self) -> None:
        self.said = dict.fromkeys(self.up.configuration.ids, self.build)
        super()._maybe_raise()


@pytest.mark.parametrize(("bug", "histories"), [(ReadsOn, 60), (Trusts, 10)])
def test_a_planted_bug_is_caught(bug: type[BuiltNode], histories: int) -> None:
    for seed in range(histories):
        try:
            MixedWorld(seed, node=bug).run()
        except AssertionError:
            return
    pytest.fail(f"{histories} histories went by, and nobody noticed {bug.__name__}")


def test_safety_does_not_rest_on_what_members_say() -> None:
    """A node that cannot read an entry stops, and starts again with the others' build."""
    seen = sum((run(seed, AsksNobody) for seed in range(12)), Counter[str]())
    assert seen["stopped"] > 4, seen
