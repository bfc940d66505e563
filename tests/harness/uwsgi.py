"""Build uWSGI once, below the virtual environment. That needs a C compiler and Python's headers."""

import subprocess
import sys
import tempfile
from pathlib import Path

from tests.harness.missing import MissingProgram

NEWEST = "2.0.31"
# This is the last release that runs no threads by default.
WITHOUT_THREADS = "2.0.26"


def program(release: str) -> Path:
    """Return the program `uwsgi` of a release. Raises MissingProgram."""
    folder = Path(sys.prefix) / "uwsgi" / release
    if not folder.exists():
        _build(release, folder)
    return folder / "bin" / "uwsgi"


def _build(release: str, folder: Path) -> None:
    folder.parent.mkdir(exist_ok=True)
    with tempfile.TemporaryDirectory(dir=folder.parent, prefix=".building-") as workplace:
        installed = Path(workplace, "installed")
        # A cached wheel may be linked to another build of this Python.
        options = ["--quiet", "--use-pep517", "--no-cache-dir", "--no-deps", "--target", str(installed)]
        command = [sys.executable, "-m", "pip", "install", *options, f"uwsgi=={release}"]
        built = subprocess.run(command, capture_output=True, text=True, timeout=800, check=False)
        if built.returncode:
            raise MissingProgram(f"uWSGI {release} cannot be built: {built.stderr[-500:]}")
        try:
            installed.rename(folder)
        except OSError:
            # Another test run may have built it meanwhile.
            if not folder.is_dir():
                raise
