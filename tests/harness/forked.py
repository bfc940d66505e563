"""Start Python programs without importing everything again: fork them from a process that has done so.

The tests start more than a thousand nodes, workers and beats. Importing takes each of them nearly a second of
processor time, which was half of what the whole suite took. What is forked is a process of its own all the
same: it has its own id, files and environment, runs the program's main function, and can be killed.
"""

import atexit
import json
import os
import socket
import subprocess
import sys
import threading
from collections.abc import Mapping, Sequence
from functools import cache
from inspect import signature
from pathlib import Path
from typing import IO, Any

from tests.harness import template

ROOT = Path(__file__).parents[2]
JOBGUARD = str(Path(sys.executable).with_name("jobguard"))

_DJANGO_PROJECTS = {
    "shop",
    "tests.celery.kept_scheduler.projects.with_django",
    "tests.celery.old_schedules_app",
}
_READ_AT_START = ("LD_PRELOAD", "PYTHONPATH", "PYTHON_LAZY_IMPORTS")
_UNDERSTOOD = {"cwd", "env", "process_group", "start_new_session", "stderr", "stdin", "stdout", "text"}
_OF_POPEN = signature(subprocess.Popen._execute_child)  # type: ignore[attr-defined]
_ASKING = threading.Lock()  # a request has two parts, which another thread must not come between

Command = Sequence[str | Path]
Process = subprocess.Popen[Any]


def popen(command: Command, **how: Any) -> Process:
    """Start a command as `subprocess.Popen` does, but fork it if it is a prepared program.

    Only tests fork. Benchmarks measure processes as users start them.
    """
    env = how.get("env") or os.environ
    is_alike = all(env.get(name) == os.environ.get(name) for name in _READ_AT_START)
    forks = "PYTEST_VERSION" in os.environ and is_alike and how.keys() <= _UNDERSTOOD and _prepared(command)
    return (Forked if forks else subprocess.Popen)(command, **how)


def run(
    command: Command, *, check: bool = False, timeout: float = 120, **how: Any
) -> subprocess.CompletedProcess[str]:
    """Run a command to its end, and capture its output as text."""
    with popen(command, stdout=subprocess.PIPE, stderr=subprocess.PIPE, text=True, **how) as process:
        try:
            out, errors = process.communicate(timeout=timeout)
        finally:
            process.kill()
    assert not (check and process.returncode), f"{command} ended with {process.returncode}:\n{out}{errors}"
    return subprocess.CompletedProcess(command, process.returncode, out, errors)


def start(
    command: Command,
    log: IO[bytes],
    env: Mapping[str, str] | None = None,
    own_group: bool = False,
    own_session: bool = False,
) -> Process:
    """Start a command in the project's folder, with its output in `log`."""
    group = 0 if own_group else None
    return popen(
        command,
        cwd=ROOT,
        env=env,
        stdin=subprocess.DEVNULL,
        stdout=log,
        stderr=log,
        process_group=group,
        start_new_session=own_session,
    )


def _prepared(command: Command) -> str | None:
    """Return the template for a command, if there is one."""
    words = list(map(str, command))
    if {"gevent", "eventlet"} & set(words):  # they patch the standard library, before it is used
        return None
    if words[0] == JOBGUARD:
        return "jobguard_store" if words[1:2] == ["store"] else "jobguard"
    if words[:2] != [sys.executable, "-m"]:
        return None
    if words[2] != "celery" and _DJANGO_PROJECTS.intersection(words[:5]):
        return "django"
    return words[2] if words[2] in template.PREPARED else None


class Forked(subprocess.Popen[Any]):
    """A process that is the child of a template. `Popen` makes its pipes, and talks to it."""

    def _execute_child(self, *positional: Any) -> None:
        given = _OF_POPEN.bind(self, *positional).arguments
        pipes = [
            given[name] for name in ("p2cread", "p2cwrite", "c2pread", "c2pwrite", "errread", "errwrite")
        ]
        streams = [given[name] for name in ("p2cread", "c2pwrite", "errwrite")]
        request = template.Request(
            command=list(map(str, given["args"])),
            environment=dict(given["env"] or os.environ),
            folder=os.path.abspath(given["cwd"] or "."),
            own_group=given["process_group"] == 0,
            own_session=given["start_new_session"],
        )
        asked = json.dumps(request).encode()
        told, self._ended = socket.socketpair(socket.AF_UNIX, socket.SOCK_SEQPACKET)
        with told, _ASKING:
            asking = _template(_prepared(request.command), os.getpid())
            files = [ours if other == -1 else other for ours, other in enumerate(streams)]
            socket.send_fds(asking, [len(asked).to_bytes(4)], [*files, told.fileno()])
            asking.sendall(asked)
        self._close_pipe_fds(*pipes)  # type: ignore[attr-defined]
        self._ended.settimeout(120)
        self.pid = int(self._ended.recv(16))

    def wait(self, timeout: float | None = None) -> int:
        if self.returncode is None:
            self._ended.settimeout(None if timeout is None else max(timeout, 0))
            try:
                code = self._ended.recv(16)
            except TimeoutError, BlockingIOError:
                raise subprocess.TimeoutExpired(self.args, timeout or 0) from None
            self.returncode = int(code)
            self._ended.close()
        return self.returncode

    def poll(self) -> int | None:
        try:
            return self.wait(0)
        except subprocess.TimeoutExpired:
            return None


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
