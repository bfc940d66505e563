"""The process that `forked` forks programs from: `python -m tests.harness.template PROGRAM SOCKET`."""

import faulthandler
import gc
import importlib
import json
import os
import runpy
import signal
import socket
import sys
import time
import zoneinfo
from contextlib import suppress
from functools import cache
from importlib import metadata
from typing import NamedTuple

from tests.harness import patience

_OF_A_NODE = ("encodings.idna", "importlib.readers", "jobguard_store.api.fast_path")
_OF_CELERY = (
    "tests.harness.celery_command",
    "celery.backends.redis",
    *(f"celery.bin.{each}" for each in ("beat", "call", "control", "migrate", "multi", "worker")),
    *(f"celery.{each}" for each in ("app.control", "app.log", "apps.beat", "apps.worker", "events")),
    "celery.concurrency.prefork",
    "celery.worker.components",
    "celery.worker.consumer",
    "cffi.cparser",
    "ctypes",
    "jobguard.celery.beat",
    "jobguard.celery.worker.boot",
    "jobguard.cli",
    "kombu.transport.redis",
)
_OF_DJANGO = (
    "cron_descriptor",
    "crontab",
    "django.core.management.commands.migrate",
    "django.db.backends.sqlite3.base",
    "django.db.models",
    "django.template.defaulttags",
    "django.urls",
    "django.utils.log",
    "django.views.debug",
)
PREPARED = {
    "jobguard": ("jobguard.cli.run", "jobguard.cli.run_once", "jobguard.observe", "ctypes", "encodings.idna"),
    "jobguard_store": ("jobguard_store.__main__", *_OF_A_NODE),
    "tests.processes.fillable": ("tests.processes.fillable", *_OF_A_NODE),
    "tests.harness.celery_command": _OF_CELERY,
    "django": (*_OF_CELERY, *_OF_DJANGO),
}
"""The templates, with the modules that each of their processes imports."""
_OF_NODES = ("jobguard_store", "tests.processes.fillable")
_ZONES: list[zoneinfo.ZoneInfo] = []  # a zone stays in the cache while it is referenced


class Request(NamedTuple):
    """A program to start. Its three streams come with the request, and a socket for its id and exit code."""

    command: list[str]
    environment: dict[str, str]
    folder: str
    own_group: bool
    own_session: bool


def prepare(name: str) -> None:
    """Import a template's modules, and read once what each of its processes would read from the disk."""
    metadata.entry_points = metadata.entry_points().select  # type: ignore[assignment]
    for module in PREPARED[name]:
        importlib.import_module(module)
    if name not in _OF_NODES:
        patience.raise_timeouts()
    if name == "django":  # its field for time zones loads them all
        zoneinfo.available_timezones = cache(zoneinfo.available_timezones)
        _ZONES.extend(map(zoneinfo.ZoneInfo, zoneinfo.available_timezones()))


def serve(asking: socket.socket) -> list[str] | None:
    """Fork for each request. Return the command in the forked process, and None at the end."""
    signal.signal(signal.SIGCHLD, reap)
    while True:
        size, files, _, _ = socket.recv_fds(asking, 4, 4)
        if not size:
            return None
        request = Request(*json.loads(asking.recv(int.from_bytes(size), socket.MSG_WAITALL)))
        *streams, told = files
        if os.fork() == 0:
            asking.close()
            signal.signal(signal.SIGCHLD, signal.SIG_DFL)
            program = os.fork()
            if program == 0:
                become(request, streams)
                os.write(told, str(os.getpid()).encode())
                os.close(told)
                return request.command
            close(streams)
            code = os.waitstatus_to_exitcode(os.waitpid(program, 0)[1])
            with suppress(BrokenPipeError):  # the tests have ended
                os.write(told, str(code).encode())
            os._exit(0)
        close(files)


def close(files: list[int]) -> None:
    for each in files:
        os.close(each)


def reap(*_: object) -> None:
    """Reap the processes that waited for a program. Its CPU time then counts as ours: see costs.py."""
    with suppress(ChildProcessError):
        while os.waitpid(-1, os.WNOHANG)[0]:
            pass


def become(request: Request, streams: list[int]) -> None:
    """Take the environment, the folder and the streams of the program that was asked for."""
    if request.own_session:
        os.setsid()
    elif request.own_group:
        os.setpgid(0, 0)
    os.environ.clear()
    os.environ.update(request.environment)
    time.tzset()
    os.chdir(request.folder)
    for number, stream in enumerate(streams):
        os.dup2(stream, number)
    close(streams)


def execute(command: list[str]) -> None:
    """Run a script or `python -m MODULE` as the interpreter does."""
    if command[0] == sys.executable:
        sys.argv, sys.path[0] = command[2:], os.getcwd()
        for name in (sys.argv[0], f"{sys.argv[0]}.__main__"):
            if not hasattr(sys.modules.get(name), "__path__"):  # it runs as the main module instead
                sys.modules.pop(name, None)
        runpy.run_module(sys.argv[0], run_name="__main__", alter_sys=True)
    else:
        sys.argv, sys.path[0] = command, os.path.dirname(command[0])
        runpy.run_path(command[0], run_name="__main__")


if __name__ == "__main__":
    gc.disable()
    prepare(sys.argv[1])
    gc.freeze()
    gc.set_threshold(20_000)
    gc.enable()
    if command := serve(socket.socket(fileno=int(sys.argv[2]))):
        sys.stdout.reconfigure(write_through=True)  # type: ignore[union-attr]
        faulthandler.enable()  # a crash of the interpreter shows in the log
        execute(command)
