"""Install what is measured beside this checkout: the peers, and other builds of jobguard."""

import os
import shutil
import subprocess
import sys
import tempfile
from collections.abc import Iterator
from contextlib import suppress
from dataclasses import dataclass
from pathlib import Path

from benchmarks.session import output_of
from tests.harness import releases

PIP_INSTALL = ("-m", "pip", "install", "--quiet", "--disable-pip-version-check")
DRIVER = ("psycopg[binary]==3.3.11", "psycopg-pool==3.3.4")


@dataclass(frozen=True)
class Peer:
    """A job queue on PostgreSQL. It gets a virtual environment of its own, below ours."""

    name: str
    version: str
    minor_min: int  # of Python 3

    @property
    def venv(self) -> Path:
        return Path(sys.prefix, "peers", f"{self.name.lower()}-{self.version}")

    @property
    def python(self) -> Path:
        return self.venv / "bin" / "python"

    def install(self) -> bool:
        """Install it, unless that is done. Return False if this machine has no Python for it."""
        if not (self.venv / ".ready").exists():
            if not (python := python_since(self.minor_min)):
                return False
            print(f"Installing {self.name} (once)", file=sys.stderr, flush=True)
            output_of([python, "-m", "venv", "--clear", self.venv])
            output_of([self.python, *PIP_INSTALL, f"{self.name}=={self.version}", *DRIVER])
            (self.venv / ".ready").touch()
        return True


PROCRASTINATE = Peer("Procrastinate", "3.10.0", minor_min=10)
OBAN = Peer("Oban", "0.7.0", minor_min=12)


def python_since(minor: int) -> Path | None:
    """Find Python 3.`minor` or newer. Ours is the fairest; otherwise take the newest."""
    if sys.version_info >= (3, minor):
        return Path(sys.executable)
    for python in _pythons(range(20, minor - 1, -1)):
        # A shim of pyenv fails unless its version is selected, and Debian packages ensurepip separately.
        with suppress(OSError, subprocess.CalledProcessError):
            subprocess.run([python, "-c", "import ensurepip"], capture_output=True, check=True)
            return python
    return None


def _pythons(minors: range) -> Iterator[Path]:
    pyenv = Path(os.environ.get("PYENV_ROOT") or Path.home() / ".pyenv")
    for name in (f"python3.{minor}" for minor in minors):
        if on_path := shutil.which(name):
            yield Path(on_path)
        yield from sorted(pyenv.glob(f"versions/*/bin/{name}"))


@dataclass(frozen=True)
class OtherBuild:
    """A build of jobguard in a folder of its own. It runs on our Python, with our dependencies."""

    folder: Path

    @property
    def program(self) -> tuple[str, ...]:
        """The command that starts a node."""
        # Without the safe path, Python would import what is in the current folder first: today's build.
        return "env", "PYTHONSAFEPATH=1", f"PYTHONPATH={self.folder}", sys.executable, "-m", "jobguard_store"


def released() -> OtherBuild:
    """Return the first release."""
    return OtherBuild(releases.build(releases.RELEASES[0]))


def built(source: str, workplace: Path) -> OtherBuild:
    """Build a commit, or else a checkout with its uncommitted changes."""
    if Path(source, "pyproject.toml").exists():
        target = Path(tempfile.mkdtemp(prefix="build-", dir=workplace))
        output_of([sys.executable, *PIP_INSTALL, "--no-deps", "--target", target, Path(source).resolve()])
        return OtherBuild(target)
    resolve = ["git", "rev-parse", "--verify", "--quiet", "--end-of-options", f"{source}^{{commit}}"]
    commit = subprocess.run(resolve, cwd=releases.ROOT, capture_output=True, text=True, check=False).stdout
    if not commit:
        raise SystemExit(f"{source!r} is neither a commit nor the folder of a checkout.")
    return OtherBuild(releases.build(commit.strip()))
