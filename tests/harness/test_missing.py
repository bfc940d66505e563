"""On a machine without apt-get and git, a test that needs them is skipped, and the summary says why."""

import subprocess
import sys
from pathlib import Path

import pytest

pytestmark = pytest.mark.slow

NEEDY = """
from tests.harness import debian, releases

def test_program():
    debian.program("never-fetched", "usr/bin/program")

def test_history():
    releases.build("0000000")

def test_nothing():
    pass
"""


@pytest.mark.parametrize(
    ("options", "exit_code", "summary"),
    [
        ([], 0, "1 passed, 2 skipped"),
        (["--require-programs"], 1, "1 failed, 1 passed, 1 skipped"),
        (["--require-programs", "--require-history"], 1, "2 failed, 1 passed"),
    ],
)
def test_what_is_missing_is_named(tmp_path: Path, options: list[str], exit_code: int, summary: str) -> None:
    (tmp_path / "test_needy.py").write_text(NEEDY)
    command = [sys.executable, "-m", "pytest", "-p", "tests.conftest", "-ra", *options, str(tmp_path)]
    ran = subprocess.run(
        command,
        cwd=Path(__file__).parents[2],
        env={"PATH": str(tmp_path), "TMPDIR": str(tmp_path)},
        capture_output=True,
        text=True,
        timeout=120,
        check=False,
    )
    assert (ran.returncode, summary in ran.stdout) == (exit_code, True), ran.stdout + ran.stderr
    assert "Debian's package never-fetched cannot be fetched: this machine has no apt-get" in ran.stdout
    assert "The release 0000000 cannot be built: this machine has no git" in ran.stdout
