"""A program that is ended for good leaves no child that could reach the next user of its ports."""

import socket
import sys
from pathlib import Path

import pytest

from tests.harness.actors import Actor
from tests.harness.patience import PATIENCE_S

pytestmark = pytest.mark.slow

CHILD_KEEPS_A_CONNECTION = """
import os, socket, sys
if os.fork():
    os.wait()
else:
    socket.create_connection(("127.0.0.1", int(sys.argv[1]))).recv(1)
"""


def test_a_child_is_killed_with_its_programs_group(tmp_path: Path) -> None:
    with socket.create_server(("127.0.0.1", 0)) as server:
        server.settimeout(PATIENCE_S)
        command = [sys.executable, "-c", CHILD_KEEPS_A_CONNECTION, str(server.getsockname()[1])]
        actor = Actor("web", command, {}, tmp_path / "web.log")
        actor.ensure()
        connection, _ = server.accept()
    with connection:
        connection.settimeout(PATIENCE_S)
        actor.kill_group()
        assert connection.recv(1) == b""
