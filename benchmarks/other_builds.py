"""Find the builds of our store that are measured beside today's: on Python 3.14, and as it was released."""

import sys
from dataclasses import dataclass
from pathlib import Path

from tests.harness import releases

ROOT = Path(__file__).resolve().parent.parent
NEWER_PYTHON = ROOT / ".venv" / "python3.14" / "bin" / "python"  # `make bench` installs it
NODE = ("-m", "jobguard_store")


@dataclass(frozen=True)
class OtherBuild:
    name: str  # in the report
    program: tuple[str, ...]  # starts a node


RELEASED = "released jobguard"
ON_NEWER_PYTHON = "jobguard on Python 3.14"


def on_newer_python() -> list[OtherBuild]:
    """Today's store on Python 3.14, if that is there and does not run this benchmark."""
    if sys.version_info >= (3, 14) or not NEWER_PYTHON.exists():
        return []
    return [OtherBuild(ON_NEWER_PYTHON, (str(NEWER_PYTHON), *NODE))]


def released() -> OtherBuild:
    """The store of the first release, on this Python."""
    # Without the safe path, Python would import what is in the current folder first: today's build.
    environment = ("PYTHONSAFEPATH=1", f"PYTHONPATH={releases.build(releases.RELEASES[0])}")
    return OtherBuild(RELEASED, ("env", *environment, sys.executable, *NODE))
