"""`make release`: run all tiers of tests, build the last commit's wheel, sdist and chart, and check them.

Invariant: only committed files are packed. A checkout may also hold secrets, such as a cluster's keys.
Invariant: the folder dist exists only if all checks have passed.
"""

import os
import re
import shutil
import subprocess
import sys
import tempfile
import tomllib
from pathlib import Path

from tests.harness import helm

ROOT = Path(__file__).resolve().parents[1]
DIST = ROOT / "dist"


def run(*command: str | Path, **variables: str) -> None:
    if subprocess.run(command, cwd=ROOT, env=os.environ | variables, check=False).returncode:
        sys.exit(f"Nothing was released, because this command failed: {' '.join(map(str, command))}")


def measured_version(root: Path) -> str:
    results = (root / "benchmarks" / "RESULTS.md").read_text()
    (measured,) = re.findall(r"^\| packages \| jobguard ([^,]+),", results, re.MULTILINE)
    return str(measured)


def refuse_old_figures(root: Path) -> None:
    """Exit unless the published benchmarks have measured this minor version."""
    version = tomllib.loads((root / "pyproject.toml").read_text())["project"]["version"]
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


def main() -> None:
    shutil.rmtree(DIST, ignore_errors=True)
    if subprocess.check_output(["git", "status", "--porcelain", "--untracked-files=no"], cwd=ROOT):
        sys.exit("Commit your changes first, because the release is built from the last commit.")
    refuse_old_figures(ROOT)
    run("make", "check", "test-all", "drills", "docs", "REQUIRE=--require-programs --require-history")
    with tempfile.TemporaryDirectory() as workplace:
        out = Path(workplace, "dist")
        build(Path(workplace, "source"), out)
        check(out)
        shutil.move(out, DIST)
    print("The checks have passed. To publish the release:")
    print("  .venv/bin/twine upload dist/jobguard-*")
    print(f"  {helm.program()} push dist/chart/jobguard-*.tgz oci://YOUR-REGISTRY/charts")


if __name__ == "__main__":
    main()
