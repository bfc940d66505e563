"""Calls that wait in lines never exceed their limit, and each of them runs once, whatever fails."""

from collections import Counter
from statistics import mean

import pytest

from jobguard.runs import call_limits, call_rates
from jobguard.runs.call_limits import TurnQueue
from tests.simulation.lines import World


@pytest.mark.parametrize("seeds", [range(1), pytest.param(range(1, 11), marks=pytest.mark.slow)], ids=str)
def test_without_faults_slots_pass_on_and_none_is_left_behind(seeds: range) -> None:
    assert mean(World(seed, has_faults=False).run().met["may pass on"] for seed in seeds) > 20


@pytest.mark.parametrize(
    "seeds",
    [
        range(1),
        pytest.param(range(1, 40), marks=pytest.mark.slow),
        pytest.param(range(40, 400), marks=pytest.mark.release),
    ],
    ids=str,
)
def test_kills_pauses_and_outages_break_no_limit_and_lose_no_waiting_call(seeds: range) -> None:
    met = sum((World(seed, has_faults=True).run().met for seed in seeds), Counter[str]())
    assert met["redelivered"]
    assert met["postponed"]


@pytest.mark.slow
@pytest.mark.parametrize(
    ("owner", "name", "mistake"),
    [
        pytest.param(TurnQueue, "before", (), id="a process trusts its ticket"),
        pytest.param(
            call_rates, "count", lambda *given: call_limits.withdraw(given[-1] or b"x"), id="no count"
        ),
    ],
)
def test_the_oracle_finds_a_planted_mistake(
    monkeypatch: pytest.MonkeyPatch, owner: object, name: str, mistake: object
) -> None:
    monkeypatch.setattr(owner, name, mistake)
    # Only about one history in a hundred exposes a trusted ticket. These are among the release's seeds.
    with pytest.raises(AssertionError, match="exceed its limit"):
        [World(seed, has_faults=True).run() for seed in range(100, 400)]
