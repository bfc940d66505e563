"""Install what is measured beside this checkout: the peers, and other builds of jobguard."""

import subprocess
import sys
import tempfile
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

    @property
    def venv(self) -> Path:
        return Path(sys.prefix, "peers", f"{self.name.lower()}-{self.version}")

    @property
    def python(self) -> Path:
        return self.venv / "bin" / "python"

    def install(self) -> None:
        """Install it, unless that is done."""
        if not (self.venv / ".ready").exists():
            print(f"Installing {self.name} (once)", file=sys.stderr, flush=True)
            output_of([sys.executable, "-m", "venv", "--clear", self.venv])
            output_of([self.python, *PIP_INSTALL, f"{self.name}=={self.version}", *DRIVER])
            (self.venv / ".ready").touch()


PROCRASTINATE = Peer("Procrastinate", "3.12.0")
OBAN = Peer("Oban", "0.7.0")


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
