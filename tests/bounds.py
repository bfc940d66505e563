"""Test with the lowest and with the newest version of each dependency that pyproject.toml allows.

Each of these two sets gets a virtual environment below that of development, and runs the first and the slow
tier. The release tier only adds seeds, stores and endurance, which do not depend on a library's version.

The releases of Celery between the two run the first tier of the plugin's tests, with the packages of their
time. `make setups` plays them on real processes, with each pool and broker.
"""

import os
import re
import subprocess
import sys
import tomllib
import venv
from collections.abc import Iterator
from pathlib import Path

import click

from tests.celery.setups.table import CELERYS, packages_of

ROOT = Path(__file__).parents[1]
BETWEEN = {f"celery-{release}": release for release in [*CELERYS][1:-1]}
SETS = ("lowest", *BETWEEN, "newest")
# As at its release, except for billiard, whose older releases cannot spawn processes on our Python.
WITH_THE_LOWEST_CELERY = ("billiard==4.2.4", "redis==5.0.1")
USERS_EXTRAS = ("store", "ui", "django", "postgres", "grpc", "certificates", "notify", "testing", "redis")
# No extra for users names these, because an application brings its own.
LOWEST_OF_APPLICATIONS = ("django==5.2.8", "apscheduler==3.11.0")
CELERY_TESTS = ("tests/celery", "tests/doctor", "tests/jobs")
LEFT_OUT = {
    "benchmarks": "They test the benchmarks' own code.",
    "drills": "They test the drills' judges.",
    "harness": "They test the rigs.",
    "manual": "The manual shows the output of the pinned versions.",
    "parity": "They compare our store's answers with etcd's, and tests/store has the code that sends them.",
    "processes": "They take long, and cause faults in code that the other folders reach.",
    "released": "An earlier release need not work with these versions.",
    "simulation": "Its seeds replay only with the pinned versions.",
    "systemd": "They need root, and install their own versions.",
}
"""These folders are not run with other versions. All others are, so a new one cannot be forgotten."""
PYTEST = ("pytest", "--timeout=900", "-p", "no:cacheprovider")
# urllib3 1.26 replaces the loader of http.client, and Python warns of that whenever it formats a traceback.
HARMLESS = ("-W", "ignore:Module globals; __loader__:DeprecationWarning")
SIDE_BY_SIDE = ("--numprocesses=6", "--dist=loadfile", "--no-loadscope-reorder")
CHAOS = ("tests.celery.ledger", "--seconds=120")


def lowest() -> Iterator[str]:
    """The lower bound of all that users install; what only tests need is as new as it gets."""
    project = tomllib.loads((ROOT / "pyproject.toml").read_text())["project"]
    extras = project["optional-dependencies"]
    of_extras = [requirement for extra in USERS_EXTRAS for requirement in extras[extra]]
    for each in dict.fromkeys([*project["dependencies"], *of_extras]):
        name, bound = re.fullmatch(r"([\w-]+)(?:\[\w+\])?>=([\w.]+).*", each).groups()  # type: ignore[union-attr]
        yield f"{name}=={bound}"
    yield from WITH_THE_LOWEST_CELERY
    yield from LOWEST_OF_APPLICATIONS


def tested_folders() -> list[str]:
    """Return the folders whose tests depend on the versions of libraries."""
    folders = {file.relative_to(ROOT).parts[1] for file in ROOT.glob("tests/*/**/test_*.py")}
    return [f"tests/{folder}" for folder in sorted(folders - LEFT_OUT.keys())]


def environment(called: str) -> Path:
    """The interpreter of that set, installed or brought up to date."""
    folder = Path(sys.prefix) / called
    python = folder / "bin" / "python"
    if not folder.exists():
        venv.create(folder, with_pip=True)
        for programs in ("debian", "helm", "bin/redis-server"):
            (folder / programs).symlink_to(Path(sys.prefix) / programs)
    constraints = folder / "constraints.txt"
    constraints.write_text("\n".join(lowest()) if called == "lowest" else "")
    pip = [str(python), "-m", "pip", "--quiet", "--disable-pip-version-check", "install", "--upgrade"]
    options = ["--upgrade-strategy", "eager", "--constraint", str(constraints), "--editable", ".[dev]"]
    subprocess.run([*pip, *options], cwd=ROOT, check=True)
    return python


def passes(versions: str, options: tuple[str, ...], tests: tuple[str, ...]) -> bool:
    click.echo(f"Installing the {versions} versions")
    if versions in BETWEEN:
        python = Path(sys.executable)
        variables = {"PYTHONPATH": str(packages_of(BETWEEN[versions]))}
    else:
        python = environment(versions)
        variables = {}
    codes = [
        subprocess.call([python, "-m", *command], cwd=ROOT, env=os.environ | variables)
        for command in commands(versions, options, tests)
    ]
    return not any(codes)


def commands(versions: str, options: tuple[str, ...], tests: tuple[str, ...]) -> Iterator[tuple[str, ...]]:
    """Yield the modules to run with one set of versions, each with its arguments."""
    pytest = (*PYTEST, *HARMLESS, *SIDE_BY_SIDE, *options)
    if tests:
        yield *pytest, "--tier=all", *tests
    elif versions in BETWEEN:
        yield *pytest, "--tier=first", *CELERY_TESTS
    else:
        for tier in ("first", "slow"):
            yield *pytest, f"--tier={tier}", "tests/released/test_surface.py", *tested_folders()
        if versions == "lowest":
            yield CHAOS


@click.command()
@click.option("--only", type=click.Choice(SETS), help="One set of versions.")
@click.option("--pytest", "options", multiple=True, help="An option for pytest.")
@click.argument("tests", nargs=-1)
def main(only: str | None, options: tuple[str, ...], tests: tuple[str, ...]) -> None:
    """Run all tiers of TESTS. By default, run the usual tests, and the chaos test on the oldest Celery."""
    chosen = [only] if only else SETS
    failed = [versions for versions in chosen if not passes(versions, options, tests)]
    if failed:
        raise click.ClickException(f"tests fail with the {' and with the '.join(failed)} versions")


if __name__ == "__main__":
    main()
