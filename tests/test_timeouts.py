"""The timeouts that depend on each other are in the order, and have the values, that ARCHITECTURE.md says."""

import re
from collections import Counter
from datetime import timedelta
from importlib import import_module

import pytest

from jobguard.settings import Settings
from tests.harness.source_tree import MODULES, ROOT, within

TABLE = (ROOT / "ARCHITECTURE.md").read_text().partition("## Timeouts")[2].partition("\n## ")[0]
ROWS = [line.strip("| ").split(" | ") for line in TABLE.splitlines() if line.startswith("|")][2:]
LIBRARY = [module for module in MODULES if within(module, "jobguard")]

pytestmark = pytest.mark.usefixtures("real_timeouts")


def seconds(name: str) -> float:
    """Return a setting's default, or a constant that is named with the end of its module's name."""
    if name.startswith("jobguard_"):
        return float(getattr(Settings(), name.removeprefix("jobguard_")))
    end, _, constant = name.rpartition(".")
    (module,) = (each for each in LIBRARY if each.endswith(f".{end}"))
    value = getattr(import_module(module), constant)
    return value.total_seconds() if isinstance(value, timedelta) else float(value)


def names(cell: str) -> list[str]:
    return re.findall(r"`([\w.]+)`", cell)


@pytest.mark.parametrize(("shorter", "longer", "otherwise"), ROWS, ids=[row[2] for row in ROWS])
def test_the_order_holds(shorter: str, longer: str, otherwise: str) -> None:
    assert 0 < sum(map(seconds, names(shorter))) < sum(map(seconds, names(longer))), otherwise


def test_the_table_has_the_values_of_the_code() -> None:
    cells = [cell for row in ROWS for cell in row[:2]]
    assert cells
    assert cells == [" + ".join(f"`{name}` {seconds(name):g} s" for name in names(cell)) for cell in cells]


def test_no_two_timeouts_that_can_be_imported_have_one_name() -> None:
    texts = (MODULES[module].read_text() for module in LIBRARY)
    assigned = (left for text in texts for left in re.findall(r"^([A-Z_, ]+) = ", text, re.MULTILINE))
    counts = Counter(name for left in assigned for name in re.findall(r"\b[A-Z]\w*_S\b", left))
    assert [name for name, count in counts.items() if count > 1] == []
