"""Run Helm on the chart. If no `helm` is on the PATH, micromamba fetches it from conda-forge, once."""

import json
import shutil
import subprocess
import sys
import tempfile
from functools import cache
from pathlib import Path
from typing import Any

import yaml

from tests.harness import conda_forge
from tests.harness.missing import MissingProgram

CHART = Path(__file__).resolve().parents[2] / "examples" / "deploy" / "chart"
IMAGE = "registry.example.org/jobguard"


def program() -> Path:
    """Return where helm is. Raises MissingProgram."""
    if installed := shutil.which("helm"):
        return Path(installed)
    fetched = Path(sys.prefix, "helm")
    if not fetched.exists() and (failure := _fetch(fetched)):
        raise MissingProgram(f"helm is not on the PATH, and cannot be fetched from conda-forge: {failure}")
    return fetched


def run(*words: object) -> str:
    """Return what helm prints. Raises RuntimeError if it fails."""
    command = [program(), *map(str, words)]
    done = subprocess.run(command, capture_output=True, text=True, timeout=120, check=False)
    if done.returncode:
        raise RuntimeError(done.stdout + done.stderr)
    return done.stdout


def options(**values: object) -> list[str]:
    """Return the options that set these values, and an image."""
    return [f"--set-json={name}={json.dumps(value)}" for name, value in {"image": IMAGE, **values}.items()]


def render(**values: object) -> dict[str, Any]:
    """Return the chart's resources by kind and name, such as "Service jobguard"."""
    return by_name(run("template", "any-name", CHART, *options(**values)))


def by_name(manifests: str) -> dict[str, Any]:
    return {f"{each['kind']} {each['metadata']['name']}": each for each in yaml.safe_load_all(manifests)}


@cache
def _fetch(target: Path) -> str:
    """Try once in this process, and return why that failed, or an empty string."""
    with tempfile.TemporaryDirectory(dir=target.parent, prefix=".fetching-") as workplace:
        prefix = Path(workplace, "helm")
        if failure := conda_forge.install("kubernetes-helm>=3.17", prefix):
            return failure
        (prefix / "bin" / "helm").replace(target)  # it needs no other file
    return ""


if __name__ == "__main__":
    try:
        program()
    except MissingProgram as missing:
        print(f"{missing}. The tests that need it cannot run.")
