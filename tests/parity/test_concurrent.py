"""Several clients at once: every answer is explained by the order of the revisions.

The calls are sent to one store at the same time. In the order of the revisions in their answers, they are
sent to the other store one after another, which has to give the same answers. One of the two is real etcd.
The order must also be possible: a call that ended before another began must not come after it.
"""

import json
import time
from collections.abc import Iterator, Sequence
from concurrent.futures import ThreadPoolExecutor
from contextlib import ExitStack
from dataclasses import dataclass
from itertools import combinations, cycle, pairwise
from typing import Any

import pytest

from tests.harness.gateway import Answer, Gateway
from tests.harness.stores import CALM, etcd, nodes
from tests.parity.agreement import check
from tests.parity.replay import Call, empty, replay, send, spoken
from tests.parity.requests import BEFORE_THE_CROWD, crowd

pytestmark = [
    pytest.mark.slow,
    pytest.mark.timeout(1800),  # so many requests, however long they take
    pytest.mark.covers("E3", "E4", "E7", "E8"),
]

MEMBERS_MAX = 5


@dataclass(frozen=True, slots=True)
class Heard:
    call: Call
    answer: Answer
    line: str
    began: float
    ended: float

    @property
    def place(self) -> tuple[int, bool]:
        """Sort key of a call: its revision, and reads after the write of the same revision."""
        document = json.loads(self.answer.body)
        return int(document["header"]["revision"]), not wrote(self.call.path, document)


def wrote(path: str, document: dict[str, Any]) -> bool:
    if path.endswith("txn"):
        return any(
            wrote(kind.removeprefix("response_"), answer)
            for op in document.get("responses", ())
            for kind, answer in op.items()
        )
    return path.endswith("put") or "deleted" in document


def heard(gateways: Sequence[Gateway], clients: list[list[Call]]) -> list[Heard]:
    """Send the calls of all `clients` at the same time, each on a connection of its own."""
    base = empty(gateways[0])
    for call in BEFORE_THE_CROWD:
        assert isinstance(call, Call)
        send(gateways[0], call, base)

    def run(gateway: Gateway, calls: list[Call]) -> list[Heard]:
        found = []
        for call in calls:
            began = time.monotonic()
            answer = send(gateway, call, base)
            ended = time.monotonic()
            found.append(Heard(call, answer, spoken(call, answer, base), began, ended))
        return found

    with ThreadPoolExecutor(len(clients)) as pool:
        return [one for found in pool.map(run, gateways, clients) for one in found]


def in_order(history: list[Heard]) -> list[Heard]:
    """Sort the calls by revision. Errors come last: they have none, and are the same at any time."""
    done = sorted((one for one in history if one.answer.status == 200), key=lambda one: one.place)
    writes = [revision for revision, only_read in (one.place for one in done) if not only_read]
    assert all(later == earlier + 1 for earlier, later in pairwise(writes)), "a revision each"
    for earlier, later in combinations(done, 2):
        assert later.ended > earlier.began or later.place == earlier.place, (earlier, later)
    return done + [one for one in history if one.answer.status != 200]


def explained(history: list[Heard], other: Gateway) -> None:
    ordered = in_order(history)
    lines = replay(other, [*BEFORE_THE_CROWD, *(one.call for one in ordered)])
    for one, line in zip(ordered, lines[len(BEFORE_THE_CROWD) :], strict=True):
        assert one.line == line, one.call


@pytest.fixture(scope="module")
def oracles() -> Iterator[list[Gateway]]:
    with etcd() as [store], ExitStack() as stack:
        yield [stack.enter_context(store.gateway()) for _ in range(MEMBERS_MAX)]


@pytest.fixture(scope="module", params=[1, 3])
def ours(request: pytest.FixtureRequest) -> Iterator[list[Gateway]]:
    """Connect several clients to one node, or spread over three."""
    with nodes(request.param, CALM) as stores, ExitStack() as stack:
        around = cycle(stores)
        yield [stack.enter_context(next(around).gateway()) for _ in range(MEMBERS_MAX)]


@pytest.mark.parametrize(
    ("examples", "requests"), [(8, 50), pytest.param(60, 700, marks=pytest.mark.release)]
)
def test_every_answer_is_explained_by_the_order_of_revisions(
    ours: list[Gateway], oracles: list[Gateway], examples: int, requests: int
) -> None:
    def agree(clients: list[list[Call]]) -> int:
        with ThreadPoolExecutor(2) as both:
            own, theirs = both.map(heard, (ours, oracles), (clients, clients))
            list(both.map(explained, (own, theirs), (oracles[0], ours[0])))
        return sum(map(len, clients))

    check(agree, crowd, examples=examples, requests=requests)
