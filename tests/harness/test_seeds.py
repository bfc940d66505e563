"""Hypothesis draws the same examples each time, whatever else has run in this process."""

import sys
from pathlib import Path
from types import ModuleType

import pytest
from hypothesis import given, settings
from hypothesis import strategies as st

pytestmark = pytest.mark.slow


def examples() -> list[int]:
    drawn = []

    @settings(max_examples=300)
    @given(st.integers())
    def draw(number: int) -> None:
        drawn.append(number)

    draw()
    return drawn


def test_a_module_that_another_test_loads_changes_no_example(
    tmp_path: Path, monkeypatch: pytest.MonkeyPatch
) -> None:
    before = examples()
    module = ModuleType("literals")
    module.__file__ = str(tmp_path / "literals.py")
    Path(module.__file__).write_text(f"NUMBERS = {list(range(70_000, 71_000))}")
    monkeypatch.setitem(sys.modules, "literals", module)
    assert examples() == before
