"""Build the released commits from the git history, once, below the virtual environment."""

import shutil
import subprocess
import sys
import tempfile
from pathlib import Path
from typing import Any

import pytest

from tests.harness.missing import MissingHistory

ROOT = Path(__file__).parents[2]
LATEST = "fb239a42"
"""The only release whose processes can run beside this build."""
SINCE_1_4 = (LATEST,)
SINCE_1_3 = ("fd7b47f9", *SINCE_1_4)
SINCE_1_2 = ("233e80d3", *SINCE_1_3)
SINCE_1_1 = ("c0f79744", *SINCE_1_2)
SINCE_1_0 = ("443a1041", *SINCE_1_1)
SINCE_0_8 = ("9c45243d", *SINCE_1_0)
SINCE_0_7 = ("11e1b162", *SINCE_0_8)
SINCE_0_6 = ("e18096a8", *SINCE_0_7)
SINCE_0_5 = ("e7558f93", *SINCE_0_6)
SINCE_0_4 = ("c577a33b", *SINCE_0_5)
SINCE_0_3 = ("a3c88172", *SINCE_0_4)
SINCE_0_2 = ("44424ebc", *SINCE_0_3)
RELEASES = ("581d5ca", "d8a38081", *SINCE_0_2)
"""Oldest first. Each has a folder in tests/released with what it stored."""


def cases(commits: tuple[str, ...]) -> list[Any]:
    """Return the commits as a test's parameters. Each landing needs only the upgrade from the latest."""
    return [pytest.param(each, marks=() if each == LATEST else pytest.mark.release) for each in commits]


def build(commit: str) -> Path:
    """Return a folder for PYTHONPATH in which the commit's wheel is installed. Raises MissingHistory."""
    folder = Path(sys.prefix) / "released" / commit
    if folder.exists():
        return folder
    print(f"Building the release {commit} from the git history (once)", file=sys.stderr, flush=True)
    folder.parent.mkdir(exist_ok=True)
    with tempfile.TemporaryDirectory(dir=folder.parent, prefix=".building-") as workplace:
        source, installed = Path(workplace, "source.tar"), Path(workplace, "installed")
        export(commit, source)
        pip = [sys.executable, "-m", "pip", "--quiet", "--disable-pip-version-check"]
        subprocess.run([*pip, "install", "--no-deps", "--target", installed, source], check=True, timeout=280)
        try:
            installed.rename(folder)
        except OSError:  # another test has built it meanwhile
            if not folder.is_dir():
                raise
    return folder


def variables(commit: str) -> dict[str, str]:
    """Return the variables with which a process imports that release, and the tests of this build."""
    return {"PYTHONSAFEPATH": "1", "PYTHONPATH": f"{build(commit)}:{ROOT}"}


def export(commit: str, archive: Path) -> None:
    """Write the commit's source into a tar file that pip can build. Raises MissingHistory."""
    if shutil.which("git") is None:
        raise MissingHistory(f"The release {commit} cannot be built: this machine has no git")
    command = ["git", "archive", "--prefix=jobguard/", f"--output={archive}", commit]
    exported = subprocess.run(command, cwd=ROOT, capture_output=True, text=True, timeout=60, check=False)
    if exported.returncode:
        reason = exported.stderr.partition("\n")[0]
        raise MissingHistory(f"The release {commit} is not in this copy's git history ({reason})")
