"""`make release`: run all checks, then build the last commit's wheel, sdist and chart, and check them.

The checks take hours, so they come in parts. A part that has passed leaves a note in build/release, and is
not repeated until the product or its dependencies change. The quick checks run before each build. Each call
ends with a report of all that has failed for this version, even if it has passed since.

Invariant: only committed files are packed. A checkout may also hold secrets, such as a cluster's keys.
Invariant: the folder dist exists only if all checks have passed.
"""

import os
import re
import shutil
import subprocess
import sys
import tempfile
from pathlib import Path

import click

from tests.bounds import SETS
from tests.harness import helm
from tests.release_report import recorded, report, version_of

ROOT = Path(__file__).resolve().parents[1]
DIST = ROOT / "dist"
PRODUCT = ("jobguard", "store", "webui", "alembic", "examples", "pyproject.toml", "constraints.txt")
PARTS = {
    "slow": ("test-slow",),
    "long": ("test-release",),
    "setups": ("setups",),
    "drills-1": ("drills", "ARGS=--part=1"),
    "drills-2": ("drills", "ARGS=--part=2"),
    **{versions: ("bounds", f"ARGS=--only={versions}") for versions in SETS},
}
"""The arguments of `make` for each part."""


def run(*command: str | Path, **variables: str) -> None:
    if subprocess.run(command, cwd=ROOT, env=os.environ | variables, check=False).returncode:
        sys.exit(f"Nothing was released, because this command failed: {' '.join(map(str, command))}")


def make(*arguments: str) -> None:
    # Otherwise the targets would inherit the ARGS of `make release`.
    run("make", "ARGS=", "REQUIRE=--require-programs --require-history", *arguments)


def run_once(part: str, root: Path) -> None:
    """Run a part, unless it has passed with the same product."""
    product = subprocess.check_output(["git", "ls-tree", "HEAD", *PRODUCT], cwd=root)
    passed_with = root / "build" / "release" / part
    if passed_with.exists() and passed_with.read_bytes() == product:
        print(f"The part {part} has already passed. To repeat it, delete {passed_with}.", flush=True)
        return
    with recorded(part, root):
        make(*PARTS[part])
    passed_with.parent.mkdir(parents=True, exist_ok=True)
    passed_with.write_bytes(product)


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


@click.command()
@click.argument("parts", nargs=-1, type=click.Choice([*PARTS]))
def main(parts: tuple[str, ...]) -> None:
    """Run only the given parts. Without any, run all that have not passed, and build the packages."""
    shutil.rmtree(DIST, ignore_errors=True)
    if subprocess.check_output(["git", "status", "--porcelain", "--untracked-files=no"], cwd=ROOT):
        sys.exit("Commit your changes first, because the release is built from the last commit.")
    try:
        if parts:
            for part in parts:
                run_once(part, ROOT)
        else:
            release()
    finally:
        print(report(ROOT), flush=True)


def release() -> None:
    refuse_old_figures(ROOT)
    with recorded("quick checks", ROOT):
        make("check", "test", "docs")
    for part in PARTS:
        run_once(part, ROOT)
    with recorded("packages", ROOT), tempfile.TemporaryDirectory() as workplace:
        out = Path(workplace, "dist")
        build(Path(workplace, "source"), out)
        check(out)
        shutil.move(out, DIST)
    print("The checks have passed. To publish the release:")
    print("  .venv/bin/twine upload dist/jobguard-*")
    print(f"  {helm.program()} push dist/chart/jobguard-*.tgz oci://YOUR-REGISTRY/charts")


if __name__ == "__main__":
    main()
