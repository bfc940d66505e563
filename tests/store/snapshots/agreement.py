"""Wait until members agree, and see where their logs begin."""

from jobguard_store.node.node import Node
from tests.harness.members import Members, eventually, soon
from tests.store.machine.digest import digest_of

COUNT = 20


def base(node: Node) -> int:
    return node._replica.raft.log.base.index


async def agree(three: Members) -> None:
    """Wait until all members have applied the same entries, and check that they hold the same."""
    await eventually(lambda: len({node.status().applied_index for node in three.running}) == 1, "agreement")
    hashes = [await soon(node.hash_kv(0)) for node in three.running]
    assert len(set(hashes)) == 1, hashes
    assert len({digest_of(node._replica.state.machine) for node in three.running}) == 1
