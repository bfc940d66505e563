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
from contextlib import suppress

_OF_A_NODE = ("encodings.idna", "importlib.readers", "jobguard_store.api.fast_path")
PREPARED = {
    "jobguard_store": ("jobguard_store.__main__", *_OF_A_NODE),
    "tests.processes.fillable": ("tests.processes.fillable", *_OF_A_NODE),
    "tests.harness.celery_command": (
        "tests.harness.celery_command",
        "celery.backends.redis",
        *(f"celery.bin.{each}" for each in ("beat", "call", "control", "migrate", "multi", "worker")),
        "celery.concurrency.prefork",
        "celery.worker.consumer",
        "cffi.cparser",
        "jobguard.celery.beat",
        "jobguard.celery.worker.boot",
        "jobguard.cli",
        "kombu.transport.redis",
    ),
}
"""Programs with the modules that each of their processes imports."""


def serve(asking: socket.socket) -> list[str] | None:
    """Fork for each request. Return the program's arguments in the forked process, and None at the end."""
    signal.signal(signal.SIGCHLD, reap)
    while True:
        size, files, _, _ = socket.recv_fds(asking, 4, 2)
        if not size:
            return None
        arguments, environment, own_group = json.loads(asking.recv(int.from_bytes(size), socket.MSG_WAITALL))
        log, told = files
        if os.fork() == 0:
            asking.close()
            signal.signal(signal.SIGCHLD, signal.SIG_DFL)
            become(environment, log)
            program = os.fork()
            if program == 0:
                os.close(told)
                if own_group:
                    os.setpgid(0, 0)
                return list(arguments)
            os.write(told, str(program).encode())
            os.write(told, str(os.waitstatus_to_exitcode(os.waitpid(program, 0)[1])).encode())
            os._exit(0)
        os.close(log)
        os.close(told)


def reap(*_: object) -> None:
    """Reap the processes that waited for a program. Its CPU time then counts as ours: see costs.py."""
    with suppress(ChildProcessError):
        while os.waitpid(-1, os.WNOHANG)[0]:
            pass


def become(environment: dict[str, str], log: int) -> None:
    """Take the environment and the output of the program that was asked for."""
    os.environ.clear()
    os.environ.update(environment)
    time.tzset()
    os.dup2(log, 1)
    os.dup2(log, 2)
    os.close(log)


if __name__ == "__main__":
    program = sys.argv[1]
    for module in PREPARED[program]:
        importlib.import_module(module)
    gc.collect()
    gc.freeze()
    arguments = serve(socket.socket(fileno=int(sys.argv[2])))
    if arguments is not None:
        sys.stdout.reconfigure(write_through=True)  # type: ignore[union-attr]
        faulthandler.enable()  # a crash of the interpreter shows in the log
        sys.argv = [program, *arguments]
        sys.modules.pop(PREPARED[program][0])  # it runs as the main module instead
        runpy.run_module(program, run_name="__main__", alter_sys=True)
