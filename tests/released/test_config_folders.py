"""The folders that a released `jobguard cluster init` wrote start today's node, and let today's commands in.

They are written for each test run, because their certificates would expire, and their keys are secrets.
"""

import os
import subprocess
import sys
from pathlib import Path

import pytest
from click.testing import CliRunner, Result

from jobguard.cli import main
from tests.harness import forked, releases
from tests.harness.ports import free_ports
from tests.harness.stores import eventually

pytestmark = pytest.mark.slow


@pytest.mark.parametrize("release", releases.cases(releases.SINCE_0_2))
def test_a_cluster_starts_from_released_folders_and_renews_them(release: str, tmp_path: Path) -> None:
    out, (port, _) = tmp_path / "cluster", free_ports(2)
    init = ["cluster", "init", f"s1=127.0.0.1:{port}", "--out", str(out)]
    subprocess.run(
        [sys.executable, "-c", "from jobguard.cli import main; main()", *init],
        cwd=tmp_path,
        env=os.environ | {"PYTHONPATH": str(releases.build(release))},
        check=True,
        timeout=120,
    )

    def jobguard(user: str, *words: str) -> Result:
        return CliRunner(env={"JOBGUARD_CONFIG_DIR": str(out / user)}).invoke(main, words)

    folders = ["--config-dir", str(out / "s1"), "--data-dir", str(tmp_path / "data")]
    with (tmp_path / "node.log").open("wb") as log:
        node = forked.start([sys.executable, "-m", "jobguard_store", *folders], log)
    try:
        eventually(lambda: jobguard("app", "config", "set", "mails", "5").exit_code == 0, 60, "a write")
        assert "app" in jobguard("admin", "cluster", "user", "list").stdout
        assert jobguard("admin", "cluster", "renew", "--out", str(out)).exit_code == 0
        assert jobguard("app", "config", "get", "mails").stdout.strip() == "5"
    finally:
        node.kill()
        node.wait(60)
