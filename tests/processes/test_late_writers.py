"""A holder that was suspended for longer than its lease cannot write after the next one."""

from pathlib import Path

import pytest

from tests.harness.stores import running
from tests.processes.late_writers import KINDS, late_writes

pytestmark = pytest.mark.slow


@pytest.mark.covers("S8")
@pytest.mark.parametrize("kind", KINDS)
def test_a_late_write_is_refused(kind: str, tmp_path: Path) -> None:
    """`make late-writers` tries it 200 times for each kind."""
    with running("jobguard", tmp_path / "store") as store:
        assert late_writes(kind, 3, store.endpoints, tmp_path) == 3
