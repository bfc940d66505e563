"""A release publishes figures of its own minor version."""

from contextlib import nullcontext
from pathlib import Path

import pytest

from tests.release import refuse_old_figures


@pytest.mark.parametrize(
    ("measured", "version", "is_refused"),
    [
        ("1.1.0", "1.1.0", False),
        ("1.1.0", "1.1.3", False),
        ("1.0.9", "1.1.0", True),
        ("1.1.0", "1.10.0", True),
        ("1.1.0", "2.1.0", True),
    ],
)
def test_results_of_an_earlier_minor_version_are_refused(
    tmp_path: Path, measured: str, version: str, is_refused: bool
) -> None:
    (tmp_path / "pyproject.toml").write_text(f'[project]\nversion = "{version}"\n')
    (tmp_path / "benchmarks").mkdir()
    (tmp_path / "benchmarks" / "RESULTS.md").write_text(f"| packages | jobguard {measured}, celery 5.7.0 |\n")
    with pytest.raises(SystemExit, match=f"{measured}.*make bench") if is_refused else nullcontext():
        refuse_old_figures(tmp_path)
