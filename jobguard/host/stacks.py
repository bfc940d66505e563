"""Read the Python stack of another thread or process, without disturbing it.

A process offers a stack by a thread that sleeps on a named pipe. Woken, that thread writes the stack to a
file. It cannot while C code holds the GIL. `faulthandler` could, but it reads frames without a lock, and may
crash the process if they change.

Invariant: no local variable is read, and no signal is sent.
"""

import gc
import json
import os
import sys
import time
from collections.abc import Callable, Iterator
from contextlib import contextmanager, suppress
from pathlib import Path
from types import FrameType
from typing import NamedTuple

from jobguard.host.threads import native_thread

_PATIENCE_S = 2.0  # for the thread to get the GIL
_PAUSE_S = 0.02
_TRIES = 5  # a greenlet may be suspended between the look at it and the look at the threads
_ASK, _QUIT = b"?", b"q"


class Call(NamedTuple):
    file: str
    line: int
    function: str


def current_greenlet() -> object:
    module = sys.modules.get("greenlet")
    return module and module.getcurrent()


@contextmanager
def _without_garbage_collection() -> Iterator[None]:
    """Python 3.11 may collect garbage inside `sys._current_frames`, and then deadlocks on its own lock."""
    was_enabled = gc.isenabled()
    gc.disable()
    try:
        yield
    finally:
        if was_enabled:
            gc.enable()


@_without_garbage_collection()
def calls_from(first: FrameType | None, greenlet: object) -> list[Call]:
    """Return the calls from the frame `first` on, the most recent last. Empty if that call has returned.

    It runs in another thread of this process, where `current_greenlet` has returned `greenlet`.
    """
    for _ in range(_TRIES):
        # A greenlet has a frame only while it is suspended. Otherwise its thread has it.
        for frame in (getattr(greenlet, "gr_frame", None), *sys._current_frames().values()):
            calls = []
            while frame is not None:
                calls.append(Call(frame.f_code.co_filename, frame.f_lineno or 0, frame.f_code.co_name))
                if frame is first:
                    return calls[::-1]
                frame = frame.f_back
    return []


def offer_stack(pipe: Path, answer: Path, stack: Callable[[], list[Call]]) -> None:
    """Let `read_stack` get the result of `stack` for as long as this process lives. Raises OSError."""
    pipe.unlink(missing_ok=True)  # of an earlier process with the same id
    os.mkfifo(pipe, 0o600)
    requests = os.open(pipe, os.O_RDWR)  # as a writer, too, so that a read never finds the pipe's end

    def serve() -> None:
        with suppress(OSError):  # a task has closed the pipe
            while os.read(requests, 1) == _ASK:
                with suppress(OSError):  # the disk is full, so this reader gets no stack
                    answer.write_text(json.dumps(stack()))

    def stop() -> None:
        os.write(requests, _QUIT)

    native_thread(serve, "jobguard-stacks", stop).start()


def read_stack(pipe: Path, answer: Path) -> list[Call]:
    """Return the stack that a process offers. Empty if it does not answer. Raises OSError if it is gone."""
    answer.unlink(missing_ok=True)
    requests = os.open(pipe, os.O_WRONLY | os.O_NONBLOCK)
    try:
        os.write(requests, _ASK)
    finally:
        os.close(requests)
    until = time.monotonic() + _PATIENCE_S
    while time.monotonic() < until:
        with suppress(FileNotFoundError, ValueError):  # it is not written yet, or only in part
            return [Call(*each) for each in json.loads(answer.read_text())]
        time.sleep(_PAUSE_S)
    return []
