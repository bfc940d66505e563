"""A client that hangs, asks for everything or sends half a request does not block the others.

`make bench ARGS=isolation` measures how much it delays them. tests/store/api/test_slices.py counts the turns
that others get during a large answer.
"""

import pytest

from tests.harness.gateway import Gateway
from tests.harness.neighbours import NEIGHBOURS, furnish
from tests.harness.stores import nodes

pytestmark = [pytest.mark.slow, pytest.mark.covers("E11")]


def test_puts_are_answered_beside_each_neighbour() -> None:
    with nodes() as [store], Gateway(store.url) as gateway:
        furnish(store.url, keys=5000)
        for name, neighbour in NEIGHBOURS.items():
            with neighbour(store.url):
                for _ in range(20):
                    gateway.put("k", name)
