"""`make up` runs the checkout's Procfile. Only the ports are the test's."""

import os
import re
import signal
import subprocess
import sys
from pathlib import Path

import pytest

from tests.harness import redis_program
from tests.harness.ports import free_ports

pytestmark = pytest.mark.slow

PROCFILE = (Path(__file__).parents[2] / "Procfile").read_text()
UP = [sys.executable, "-m", "jobguard.demo.procfile"]


@pytest.mark.release
def test_ctrl_c_lets_running_tasks_end_without_a_traceback(tmp_path: Path) -> None:
    usual = {*re.findall(r"\b\d{4}\b", PROCFILE)}
    ports = dict(zip(usual, map(str, free_ports(len(usual))), strict=True))
    procfile = re.sub(r"\b\d{4}\b", lambda port: ports[port[0]], PROCFILE)
    (tmp_path / "Procfile").write_text(procfile)
    (tmp_path / ".venv").symlink_to(redis_program.program().parents[1])
    environment = os.environ | {
        "JOBGUARD_ENDPOINTS": re.findall(r"JOBGUARD_ENDPOINTS=(\S+)", procfile)[0],
        "JOBGUARD_DEMO_BROKER": f"redis://127.0.0.1:{ports['6390']}/0",
    }
    with subprocess.Popen(
        UP, cwd=tmp_path, env=environment, stdout=subprocess.PIPE, stderr=subprocess.STDOUT, text=True
    ) as up:
        assert up.stdout is not None
        try:
            assert any("Task send_reminder[" in line for line in up.stdout)
        finally:
            up.send_signal(signal.SIGINT)
            printed = up.stdout.read()
    assert up.returncode == 0
    assert "Warm shutdown" in printed
    assert "Traceback" not in printed


def test_a_process_that_ends_is_named_and_stops_the_others(tmp_path: Path) -> None:
    (tmp_path / "Procfile").write_text(
        "# Note: two lines\nbroker: echo the port is in use\n\nadded: sleep 600\n"
    )
    ended = subprocess.run(UP, cwd=tmp_path, capture_output=True, text=True, timeout=200)
    assert ended.returncode == 1
    assert ended.stderr == "broker has ended, so the others were stopped:\n    the port is in use\n"
    (pid,) = re.findall(r"added +\| started with pid (\d+)", ended.stdout)
    with pytest.raises(ProcessLookupError):
        os.kill(int(pid), 0)
