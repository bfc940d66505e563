"""Generated requests get the same answers, statuses, texts and events from ours and from real etcd.

What may differ is listed at the head of requests.py.
"""

from collections.abc import Iterator
from functools import partial

import pytest

from tests.harness.api_requests import RANGE, TIME_TO_LIVE
from tests.harness.gateway import Gateway
from tests.harness.stores import CALM, leader_of, nodes
from tests.parity.agreement import check
from tests.parity.replay import WHOLE_STORE, At, Call, Step, Watch, replay, replay_on_both, revisions
from tests.parity.requests import LEASES, UNKNOWN_LEASE, long_sequence, sequence

pytestmark = [
    pytest.mark.slow,
    pytest.mark.timeout(1800),  # so many requests, however long they take
    pytest.mark.covers("E1", "E2", "E3", "E6", "E7", "E8", "E9", "E10", "E12", "E14", "E16", "E17", "E21"),
]


@pytest.mark.parametrize(
    ("examples", "requests"), [(40, 1_000), pytest.param(460, 16_800, marks=pytest.mark.release)]
)
def test_one_node_answers_as_etcd_does(oracle: Gateway, ours: Gateway, examples: int, requests: int) -> None:
    check(partial(replay_on_both, ours, oracle), long_sequence, examples=examples, requests=requests)


@pytest.fixture(scope="module")
def follower() -> Iterator[Gateway]:
    with nodes(3, CALM) as stores:
        leader = leader_of(stores)
        with next(store for store in stores if store is not leader).gateway() as gateway:
            yield gateway


@pytest.mark.release
def test_a_follower_of_three_answers_as_etcd_does(oracle: Gateway, follower: Gateway) -> None:
    sequences = long_sequence.map(without_members)
    check(lambda steps: replay_on_both(follower, oracle, steps), sequences, examples=45, requests=1_500)


def without_members(steps: list[Step]) -> list[Step]:
    """Leave out requests that three members answer differently than one."""
    of_members = ("/cluster/", "/maintenance/")
    return [
        step for step in steps if isinstance(step, Watch) or not any(each in step.path for each in of_members)
    ]


def test_after_kill_9_everything_is_answered_as_before(oracle: Gateway) -> None:
    """Every revision, event and lease that was in memory must now come from the file."""
    with nodes() as [store]:
        with store.gateway() as gateway:
            gateway.put("so that the first revisions compacted are none of the first sequence")

        def agree(steps: list[Step]) -> int:
            with store.gateway() as gateway:
                replay_on_both(gateway, oracle, steps)
            store.kill()
            store.start()
            store.wait_until_ready()
            with store.gateway() as gateway:
                assert replay(gateway, everything(gateway), fresh=False) == replay(
                    oracle, everything(oracle), fresh=False
                )
            return len(steps)

        check(agree, sequence, examples=4)


def everything(gateway: Gateway) -> list[Step]:
    """Requests that read all keys, events and leases since the last compaction."""
    first, last = revisions(gateway)
    return [
        *(Call(RANGE, {**WHOLE_STORE, "revision": At(number)}) for number in range(first - last - 1, 2)),
        *(Call(TIME_TO_LIVE, {"ID": lease, "keys": True}) for lease in (*LEASES, UNKNOWN_LEASE)),
        Watch({**WHOLE_STORE, "start_revision": At(first - last), "prev_kv": True}),
        Watch({**WHOLE_STORE, "start_revision": At(first - last - 1), "prev_kv": True}),
    ]
