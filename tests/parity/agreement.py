"""Let Hypothesis look for the shortest sequence of requests that two stores answer differently."""

import os
import time
from collections.abc import Callable
from dataclasses import dataclass

from hypothesis import HealthCheck, given, seed, settings
from hypothesis import strategies as st

from tests.harness.seeds import SEED

# To look further: so many times the usual number of sequences.
FACTOR = int(os.environ.get("JOBGUARD_TEST_FACTOR", "1"))

_DRAWS_MAX = 3


@dataclass
class Tally:
    requests: int = 0
    seconds: float = 0


TALLY = Tally()
"""The requests that this run has sent to both stores, with equal answers."""


def check[S](
    agree: Callable[[S], int], sequences: st.SearchStrategy[S], *, examples: int, requests: int = 0
) -> None:
    """Call `agree` with generated sequences. It checks one, and returns its number of requests.

    Their lengths depend on the seed and on Hypothesis' version, so more are drawn if `requests` are missing.
    """
    sent = 0

    def agreed(sequence: S) -> None:
        nonlocal sent
        sent += agree(sequence)

    configured = settings(
        max_examples=examples * FACTOR,
        deadline=None,
        database=None,
        suppress_health_check=list(HealthCheck),
    )
    started = time.monotonic()
    for drawn in range(_DRAWS_MAX):
        seed(SEED + drawn)(configured(given(sequences)(agreed)))()
        if sent >= requests * FACTOR:
            break
    TALLY.requests += sent if requests else 0
    TALLY.seconds += time.monotonic() - started
    assert sent >= requests * FACTOR, f"only {sent} requests"
