"""The page for newcomers does what it says: its commands run here one after the other."""

import os
import re
import signal
import socket
import subprocess
import sys
from collections.abc import Iterator
from pathlib import Path
from urllib.parse import urlsplit

import pytest

from tests.harness.ports import free_ports
from tests.harness.redis_broker import running as redis
from tests.harness.stores import eventually

PAGE = Path(__file__).resolve().parents[2] / "docs" / "first-steps.md"
pytestmark = pytest.mark.timeout(300)


class Shell:
    """One shell for all commands, because later ones use the variables and jobs of earlier ones."""

    def __init__(self, folder: Path) -> None:
        path = f"{Path(sys.executable).parent}:{os.environ['PATH']}"
        self.process = subprocess.Popen(
            ["bash"],
            cwd=folder,
            env={**os.environ, "PATH": path},
            stdin=subprocess.PIPE,
            stdout=subprocess.PIPE,
            stderr=subprocess.STDOUT,
            text=True,
            start_new_session=True,
        )

    def says(self, command: str, lines: list[str]) -> bool:
        """Run `command`, and return whether it prints each of `lines`."""
        assert self.process.stdin is not None
        assert self.process.stdout is not None
        self.process.stdin.write(f"{command}\necho; echo =done=\n")
        self.process.stdin.flush()
        printed = "".join(iter(self.process.stdout.readline, "=done=\n"))
        return all(line in printed for line in lines)


@pytest.fixture
def shell(tmp_path: Path) -> Iterator[Shell]:
    shell = Shell(tmp_path)
    yield shell
    os.killpg(shell.process.pid, signal.SIGKILL)
    shell.process.communicate()


def test_the_commands_of_the_first_steps_lead_to_an_alarm(shell: Shell, tmp_path: Path) -> None:
    page = PAGE.read_text()
    with redis(tmp_path / "redis") as broker:
        ports = set(re.findall(r"127\.0\.0\.1:(\d+)", page))
        free = dict(zip(ports, map(str, free_ports(len(ports))), strict=True))
        free["6379"] = str(urlsplit(broker.url).port)
        page = re.sub(r"(?<=127\.0\.0\.1:)\d+", lambda port: free[port[0]], page)
        (project,) = re.findall(r"^```python\n(.*?)^```", page, re.MULTILINE | re.DOTALL)
        (tmp_path / "proj.py").write_text(project)
        install, *blocks = re.findall(r"^```console\n(.*?)^```", page, re.MULTILINE | re.DOTALL)
        assert "pip install" in install
        for step in "".join(blocks).removeprefix("$ ").split("\n$ "):
            command, *lines = step.splitlines()
            eventually(lambda c=command, told=lines: shell.says(c, told), 90, f"`{command}` says {lines}")
        for endpoint in (free["2379"], free["22379"], free["32379"]):
            eventually(lambda port=endpoint: not listens(int(port)), 60, "the last step stops the nodes")


def listens(port: int) -> bool:
    with socket.socket() as probe:
        return probe.connect_ex(("127.0.0.1", port)) == 0
