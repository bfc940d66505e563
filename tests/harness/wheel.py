"""Build the wheel, and install it in an empty environment."""

import json
import os
import subprocess
import sys
import venv
from pathlib import Path

import pytest

from tests.harness.source_tree import ROOT


class Environment:
    """An empty virtual environment, in a folder from which nothing of the checkout can be found."""

    def __init__(self, folder: Path) -> None:
        self.folder = folder
        venv.create(folder / "venv")
        self.bin = folder / "venv" / "bin"

    def run(self, *command: str) -> str:
        done = subprocess.run(
            [self.bin / command[0], *command[1:]],
            cwd=self.folder,
            capture_output=True,
            text=True,
            timeout=240,
            check=False,
        )
        assert done.returncode == 0, f"{command}:\n{done.stdout}\n{done.stderr}"
        return done.stdout

    def pip(self, *arguments: str) -> str:
        """Run our own pip on this environment, which has none."""
        return self.run(sys.executable, "-m", "pip", "--python", str(self.bin / "python"), *arguments)

    def install(self, what: str) -> None:
        self.pip("install", "--quiet", "--no-compile", "--constraint", str(ROOT / "constraints.txt"), what)

    def packages(self) -> set[str]:
        listed = json.loads(self.pip("list", "--format", "json"))
        return {entry["name"].lower() for entry in listed}


@pytest.fixture(scope="module")
def wheel(tmp_path_factory: pytest.TempPathFactory) -> Path:
    """The wheel that pip builds from the sdist, so a file that is missing in either of them shows."""
    if released := os.environ.get("RELEASED_WHEEL"):  # by `make release`
        return Path(released)
    folder = tmp_path_factory.mktemp("wheel")
    builder = Environment(folder)
    builder.install("hatchling")
    build = "import os, sys, hatchling.build as it; os.chdir(sys.argv[1]); it.build_sdist(sys.argv[2])"
    builder.run("python", "-c", build, str(ROOT), str(folder))
    (sdist,) = folder.glob("jobguard-*.tar.gz")
    builder.pip("wheel", "--quiet", "--no-deps", "--no-build-isolation", str(sdist))
    (built,) = folder.glob("jobguard-*.whl")
    return built
