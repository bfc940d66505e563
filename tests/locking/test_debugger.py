"""A program waits at a breakpoint in debugpy, which is the debugger of VS Code."""

import itertools
import json
import os
import subprocess
import sys
from collections.abc import Iterator
from contextlib import contextmanager
from pathlib import Path
from typing import Any

import pytest

from jobguard import Client

pytestmark = [pytest.mark.slow, pytest.mark.needs_a_server]

TTL_S = 5
PROGRAM = f"""
import jobguard

with jobguard.client().lock("report", ttl={TTL_S}):
    breakpoint()
    print("still working")
"""


class Editor:
    """Speaks the Debug Adapter Protocol."""

    def __init__(self, adapter: subprocess.Popen[bytes]) -> None:
        self._requests = adapter.stdin
        self._answers = adapter.stdout
        self._numbers = itertools.count(1)

    def request(self, command: str, **arguments: Any) -> None:
        message = {"seq": next(self._numbers), "type": "request", "command": command, "arguments": arguments}
        text = json.dumps(message)
        self._requests.write(f"Content-Length: {len(text)}\r\n\r\n{text}".encode())
        self._requests.flush()

    def wait_for(self, event: str) -> Any:
        while header := self._answers.readline():
            self._answers.readline()
            message = json.loads(self._answers.read(int(header.partition(b":")[2])))
            if message.get("event") == event:
                return message.get("body")
        pytest.fail(f"the debugger ended before the event {event}")


@contextmanager
def debugging(program: Path, client: Client) -> Iterator[Editor]:
    """Start the program. The adapter ends it when the editor hangs up."""
    env = os.environ | {"JOBGUARD_ENDPOINTS": ",".join(client.urls), "JOBGUARD_NAMESPACE": client.namespace}
    command = [sys.executable, "-m", "debugpy.adapter"]
    with subprocess.Popen(command, stdin=subprocess.PIPE, stdout=subprocess.PIPE, env=env) as adapter:
        editor = Editor(adapter)
        editor.request("initialize", adapterID="python")
        editor.request("launch", program=str(program), console="internalConsole", justMyCode=False)
        editor.wait_for("initialized")
        editor.request("configurationDone")
        yield editor


def test_a_lock_stays_held_at_a_breakpoint(client: Client, tmp_path: Path) -> None:
    program = tmp_path / "report.py"
    program.write_text(PROGRAM)
    with debugging(program, client) as editor:
        thread = editor.wait_for("stopped")["threadId"]
        assert not client.lock("report").acquire(timeout=2 * TTL_S)
        editor.request("continue", threadId=thread)
        assert editor.wait_for("exited")["exitCode"] == 0
