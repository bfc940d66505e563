"""Start Python programs without importing everything again: fork them from a process that has done so.

The tests start more than a thousand nodes, workers and beats. Importing takes each of them nearly a second of
processor time, which was half of what the whole suite took. What is forked is a process of its own all the
same: it has its own id, files and environment, runs the program's main function, and can be killed.
"""

import atexit
import json
import os
import signal
import socket
import subprocess
import sys
import threading
from collections.abc import Mapping, Sequence
from contextlib import suppress
from functools import cache
from pathlib import Path
from typing import IO

from tests.harness import template

ROOT = Path(__file__).parents[2]
_ASKING = threading.Lock()  # a request has two parts, which another thread must not come between


class Forked:
    """What tests use of `subprocess.Popen`, for a process that is not our own child."""

    def __init__(self, pid: int, ended: socket.socket) -> None:
        self.pid = pid
        self.returncode: int | None = None
        self._ended = ended

    def wait(self, timeout: float | None = None) -> int:
        if self.returncode is None:
            self._ended.settimeout(timeout)
            try:
                code = self._ended.recv(16)
            except (TimeoutError, BlockingIOError):
                raise subprocess.TimeoutExpired(f"process {self.pid}", timeout or 0) from None
            self.returncode = int(code)
            self._ended.close()
        return self.returncode

    def poll(self) -> int | None:
        try:
            return self.wait(0)
        except subprocess.TimeoutExpired:
            return None

    def send_signal(self, number: int) -> None:
        if self.poll() is None:
            with suppress(ProcessLookupError):  # it has ended, and its exit code is on the way
                os.kill(self.pid, number)

    def terminate(self) -> None:
        self.send_signal(signal.SIGTERM)

    def kill(self) -> None:
        self.send_signal(signal.SIGKILL)


Process = Forked | subprocess.Popen[bytes]


def start(
    command: Sequence[str], log: IO[bytes], env: Mapping[str, str] | None = None, own_group: bool = False
) -> Process:
    """Start a command in the project's folder, with its output in `log`; fork it if it is a prepared program.

    Only tests fork. Benchmarks measure processes as users start them. Pools that patch the standard library
    have to do so before it is used, so they get a fresh interpreter, too.
    """
    env = os.environ if env is None else env
    program = command[2] if command[:2] == [sys.executable, "-m"] else ""
    patched = {"gevent", "eventlet"} & set(command)
    tests = "PYTEST_VERSION" in os.environ
    if (
        tests
        and program in template.PREPARED
        and not patched
        and env.get("PYTHONPATH") == os.environ.get("PYTHONPATH")
    ):
        return _fork(program, command[3:], log, env, own_group)
    return subprocess.Popen(
        command,
        cwd=ROOT,
        env=env,
        stdin=subprocess.DEVNULL,
        stdout=log,
        stderr=log,
        process_group=0 if own_group else None,
    )


def _fork(
    program: str, arguments: Sequence[str], log: IO[bytes], env: Mapping[str, str], own_group: bool
) -> Forked:
    asked = json.dumps([list(arguments), dict(env), own_group]).encode()
    told, ended = socket.socketpair(socket.AF_UNIX, socket.SOCK_SEQPACKET)
    with told, _ASKING:
        asking = _template(program, os.getpid())
        socket.send_fds(asking, [len(asked).to_bytes(4)], [log.fileno(), told.fileno()])
        asking.sendall(asked)
    ended.settimeout(60)
    return Forked(int(ended.recv(16)), ended)


@cache
def _template(program: str, _ours: int) -> socket.socket:
    """Start the template of a program. It ends when this process does."""
    asking, asked = socket.socketpair()
    with asked:
        command = [sys.executable, "-m", template.__name__, program, str(asked.fileno())]
        process = subprocess.Popen(command, cwd=ROOT, pass_fds=[asked.fileno()], stdin=subprocess.DEVNULL)

    def end() -> None:
        asking.close()
        process.wait(60)

    atexit.register(end)
    return asking
