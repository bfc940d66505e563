"""A test run leaves no process behind, however it ends."""

import os
import signal
import subprocess
import sys
from pathlib import Path

import pytest

from tests.harness import process_tree

pytestmark = pytest.mark.slow

LEAVES_A_DAEMON = """
import subprocess, sys
daemon = subprocess.Popen(["sleep", "600"], start_new_session=True, stdout=subprocess.DEVNULL)
print(daemon.pid, flush=True)
sys.stdin.read()
sys.exit(3)
"""


@pytest.mark.parametrize(("ending", "code"), [(None, 3), (signal.SIGINT, 130), (signal.SIGTERM, 143)])
def test_a_daemon_ends_with_the_command_that_started_it(ending: signal.Signals | None, code: int) -> None:
    command = [sys.executable, "-m", process_tree.__name__, sys.executable, "-c", LEAVES_A_DAEMON]
    pipe = subprocess.PIPE
    with subprocess.Popen(command, stdin=pipe, stdout=pipe, stderr=pipe, process_group=0) as run:
        assert run.stdout
        daemon = Path("/proc", run.stdout.readline().decode().strip())
        assert (daemon / "stat").exists()
        if ending:
            os.killpg(run.pid, ending)
            run.wait(60)
        run.communicate(timeout=60)
    assert (run.returncode, daemon.exists()) == (code, False)
