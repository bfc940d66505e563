"""`make release`: run all checks, then build the last commit's wheel, sdist and chart, and check them.

The checks take over two hours, so they come in parts. A failure stops nothing and is not retried, and each
call ends with a report of all that has failed for this version. A long part that has passed leaves a note in
build/release, and a later call skips it until the product or its dependencies change.

Invariant: only committed files are packed. A checkout may also hold secrets, such as a cluster's keys.
Invariant: the folder dist exists only if all checks have passed.
"""

import os
import re
import shlex
import shutil
import subprocess
import sys
import tempfile
import time
from collections.abc import Callable, Iterable
from functools import partial
from pathlib import Path

import click

from tests.bounds import BETWEEN, tested_folders
from tests.harness import helm
from tests.release_report import recorded, report, version_of

ROOT = Path(__file__).resolve().parents[1]
PRODUCT = ("jobguard", "store", "webui", "alembic", "examples", "pyproject.toml", "constraints.txt")
QUICK_PARTS = {"check": ("check",), "first": ("test",), "docs": ("docs",)}
"""These also read the tests and the manual, so they run before each build."""
# Each slow test runs once. Most run in the part `lowest`, because CI runs all with the pinned versions.
_NOT_IN_BOUNDS = " ".join(f"--ignore={folder}" for folder in tested_folders())
LONG_PARTS = {
    "slow": ("test-slow", f"ARGS={_NOT_IN_BOUNDS}"),
    **{versions: ("bounds", f"ARGS=--only={versions}") for versions in ("lowest", *BETWEEN)},
    "long": ("test-release",),
    "setups": ("setups",),
    "drills": ("drills",),
}
PARTS = QUICK_PARTS | LONG_PARTS
"""The arguments of `make` for each part."""


def run(*command: str | Path, **variables: str) -> None:
    subprocess.run(command, cwd=ROOT, env=os.environ | variables, check=True)


def make(*arguments: str) -> None:
    # Otherwise the targets would inherit the ARGS of `make release`.
    run("make", "ARGS=", "REQUIRE=--require-programs --require-history", *arguments)


def passes(part: str, work: Callable[[], None], root: Path) -> bool:
    """Do the work of a part once, record how it ends, and return whether all its commands have succeeded."""
    began = time.monotonic()
    try:
        with recorded(part, root):
            work()
    except subprocess.CalledProcessError as error:
        print(f"The part {part} has FAILED in: {shlex.join(map(str, error.cmd))}", flush=True)
        return False
    print(f"The part {part} has passed, in {(time.monotonic() - began) / 60:.0f} minutes.", flush=True)
    return True


def failing(parts: Iterable[str], root: Path) -> list[str]:
    """Run these parts, except long ones that have passed with the same product. Return the failed ones."""
    product = subprocess.check_output(["git", "ls-tree", "HEAD", *PRODUCT], cwd=root)
    failed = []
    for part in parts:
        passed_with = root / "build" / "release" / part
        if passed_with.exists() and passed_with.read_bytes() == product:
            print(f"The part {part} has already passed. To repeat it, delete {passed_with}.", flush=True)
        elif not passes(part, partial(make, *PARTS[part]), root):
            failed.append(part)
        elif part in LONG_PARTS:
            passed_with.write_bytes(product)
    return failed


def measured_version(root: Path) -> str:
    results = (root / "benchmarks" / "RESULTS.md").read_text()
    (measured,) = re.findall(r"^\| packages \| jobguard ([^,]+),", results, re.MULTILINE)
    return str(measured)


def refuse_old_figures(root: Path) -> None:
    """Exit unless the published benchmarks have measured this minor version."""
    version = version_of(root)
    measured = measured_version(root)
    if measured.split(".")[:2] != version.split(".")[:2]:
        sys.exit(
            f"The benchmarks have measured {measured}, so run `make bench` and update docs/performance.md "
            f"before you release {version}."
        )


def build(source: Path, out: Path) -> None:
    archive = source.with_suffix(".tar")
    run("git", "archive", f"--output={archive}", "HEAD")
    source.mkdir()
    run("tar", "--extract", "--file", archive, "--directory", source)
    run(sys.executable, "-m", "build", "--quiet", "--outdir", out, source)  # the wheel from the sdist
    run(helm.program(), "package", source / helm.CHART.relative_to(ROOT), "--destination", out / "chart")


def check(out: Path) -> None:
    (wheel,), (sdist,), (chart,) = (out.glob(each) for each in ("*.whl", "*.tar.gz", "chart/*.tgz"))
    run(sys.executable, "-m", "twine", "check", "--strict", wheel, sdist)
    run(helm.program(), "lint", "--strict", chart, *helm.options())
    tests = ("tests/cli/test_deploy_examples.py", "tests/processes/test_the_wheel.py")
    run(sys.executable, "-m", "pytest", "--tier=all", "--quiet", *tests, RELEASED_WHEEL=str(wheel))


def pack(out: Path) -> None:
    build(out.with_name("source"), out)
    check(out)


def release(root: Path) -> list[str]:
    """Run all parts, and build the packages. Return the parts that have failed."""
    refuse_old_figures(root)
    failed = failing(PARTS, root)
    with tempfile.TemporaryDirectory() as workplace:
        out = Path(workplace, "dist")
        if not passes("packages", partial(pack, out), root):
            failed.append("packages")
        if not failed:
            shutil.move(out, root / "dist")
    return failed


@click.command()
@click.argument("parts", nargs=-1, type=click.Choice([*PARTS]))
def main(parts: tuple[str, ...]) -> None:
    """Run only the given parts. Without any, run all that have not passed, and build the packages."""
    shutil.rmtree(ROOT / "dist", ignore_errors=True)
    if subprocess.check_output(["git", "status", "--porcelain", "--untracked-files=no"], cwd=ROOT):
        sys.exit("Commit your changes first, because the release is built from the last commit.")
    try:
        failed = failing(parts, ROOT) if parts else release(ROOT)
    finally:
        print(report(ROOT), flush=True)
    if failed:
        sys.exit(f"Nothing was released, because these parts have failed: {' '.join(failed)}")
    if not parts:
        print("The checks have passed. To publish the release:")
        print("  .venv/bin/twine upload dist/jobguard-*")
        print(f"  {helm.program()} push dist/chart/jobguard-*.tgz oci://YOUR-REGISTRY/charts")


if __name__ == "__main__":
    main()
