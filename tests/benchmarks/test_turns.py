"""The order of the turns, and the ratios that are taken from them."""

from functools import partial

import pytest

from benchmarks.turns import Ratio, Sample, Turns, take_turns


def test_every_other_round_goes_backwards_and_the_warm_up_does_not_count() -> None:
    order: list[str] = []

    def turn(name: str) -> Sample:
        order.append(name)
        return {"place": len(order)}

    turns = take_turns({name: partial(turn, name) for name in "ab"}, rounds=3, warm_up=True)
    assert "".join(order) == "ab" + "ab" + "ba" + "ab"
    assert turns.values("a", "place") == [3, 6, 7]


def test_a_machine_that_slows_down_does_not_change_a_ratio() -> None:
    turns = Turns({"ours": [{"s": 2}, {"s": 20}, {"s": 8}], "theirs": [{"s": 1}, {"s": 10}, {"s": 4}]})
    assert turns.ratio("ours", "theirs", "s") == Ratio(2, 2, 2)
    assert turns.median("ours", "s") == 8


def test_there_is_no_ratio_without_two_rounds_of_two_subjects() -> None:
    turns = Turns({"ours": [{"s": 2, "store": 1}] * 2, "idle": [{"s": 0}] * 2})
    assert turns.ratio("ours", "ours", "s") is None
    assert turns.ratio("ours", "left out", "s") is None
    assert turns.ratio("ours", "idle", "store") is None
    assert turns.ratio("ours", "idle", "s") is None
    assert Ratio.of([2.0]) is None


@pytest.mark.parametrize(("rounds", "low", "high"), [(2, 1, 2), (5, 1, 5), (7, 1, 7), (8, 2, 7), (13, 4, 10)])
def test_the_spread_drops_outliers_only_if_there_are_enough_rounds(rounds: int, low: int, high: int) -> None:
    assert Ratio.of(range(rounds, 0, -1)) == Ratio((rounds + 1) / 2, low, high)


@pytest.mark.parametrize(
    ("ratios", "shown"),
    [
        ((0.7, 0.8, 0.95), "0.80 (0.70 to 0.95)"),
        ((0.95, 1.0, 1.1), "1.00 (0.95 to 1.10)"),
        ((3.0, 4.0, 5.5), "4.00 (3.00 to 5.50)"),
        ((0.8, 0.85, 1.2), "too noisy (0.80 to 1.20)"),
        ((1.5, 2.0, 4.0), "too noisy (1.50 to 4.00)"),
    ],
)
def test_a_ratio_is_shown_only_if_its_spread_leaves_it_a_meaning(ratios: list[float], shown: str) -> None:
    assert str(Ratio.of(ratios)) == shown
