"""Choose the histories to run: some fixed seeds, some drawn ones, or the one that was asked for."""

from random import Random

import pytest

from tests.harness.seeds import SEED

# None of them is that of a past bug, as a seed leads elsewhere once the code has changed: each bug that these
# histories found has a test of its own in `tests/store/raft`, which says "Found by the simulation".
FIXED = range(600)
DRAWN = 500  # about twelve seconds


@pytest.fixture
def fixed_seeds(request: pytest.FixtureRequest) -> list[int]:
    asked: int | None = request.config.getoption("--seed")
    return list(FIXED) if asked is None else [asked]


@pytest.fixture
def drawn_seeds(request: pytest.FixtureRequest) -> list[int]:
    asked: int | None = request.config.getoption("--seed")
    return Random(SEED).sample(range(1 << 48), DRAWN) if asked is None else [asked]
