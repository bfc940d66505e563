"""Read the Python stack of another thread or process, without disturbing it.

A process offers its stacks by a thread that sleeps on a named pipe. Woken, that thread writes all stacks to a
file. It cannot while C code holds the GIL. Only then does the reader send a signal, whose handler in
`faulthandler` needs no GIL. The signal goes to the sleeping thread alone, so it interrupts no system call of
another thread. It is the last resort, because that handler is safe only while the stacks do not change.

Invariant: no local variable is read.
"""

import codecs
import faulthandler
import os
import re
import signal
import sys
import threading
import time
from collections.abc import Callable
from contextlib import suppress
from functools import partial
from pathlib import Path
from types import FrameType
from typing import NamedTuple

from jobguard.host.threads import native_thread

_SIGNAL = signal.SIGWINCH  # ignored by default, so it kills no process whose handler a library has reset
_PATIENCE_S = 1.0  # for the thread to get the GIL
_HANDLER_S = 0.3
_PAUSE_S = 0.02
_TRIES = 5  # a greenlet may be suspended between the look at it and the look at the threads
_DUMP, _QUIT = b"d", b"q"
_END = b"End\n"
_CALL = re.compile(r'^  File "(.*)", line (\d+) in (.*)$', re.MULTILINE)


class Call(NamedTuple):
    file: str
    line: int
    function: str


def current_greenlet() -> object:
    module = sys.modules.get("greenlet")
    return module and module.getcurrent()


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


def offer_stacks(pipe: Path, dump: Path) -> None:
    """Let `read_stacks` read this process's stacks for as long as it lives. Raises OSError."""
    pipe.unlink(missing_ok=True)  # of an earlier process with the same id
    os.mkfifo(pipe, 0o600)
    requests = os.open(pipe, os.O_RDWR)  # as a writer, too, so that a read never finds the pipe's end
    output = os.open(dump, os.O_WRONLY | os.O_CREAT | os.O_TRUNC | os.O_APPEND, 0o600)
    may_signal = signal.getsignal(_SIGNAL) in (signal.SIG_DFL, signal.SIG_IGN)
    if may_signal:
        faulthandler.register(_SIGNAL, output, all_threads=True)

    def serve() -> None:
        with suppress(OSError):  # the disk is full, or a task has closed the files: readers get no stacks
            os.write(output, b"%d\n" % (threading.get_native_id() if may_signal else 0))
            while os.read(requests, 1) == _DUMP:
                faulthandler.dump_traceback(output, all_threads=True)
                os.write(output, _END)

    def stop() -> None:
        os.write(requests, _QUIT)

    native_thread(serve, "jobguard-stacks", stop).start()


def read_stacks(pid: int, pipe: Path, dump: Path) -> list[list[Call]]:
    """Return the last 100 calls of each thread of a process that offers its stacks, the main thread first.

    The list is empty if the process does not answer. Raises OSError if it is gone.
    """
    first_line = dump.read_bytes().partition(b"\n")[0]
    if not first_line.isdigit():
        return []
    os.truncate(dump, len(first_line) + 1)
    requests = os.open(pipe, os.O_WRONLY | os.O_NONBLOCK)
    try:
        os.write(requests, _DUMP)
    finally:
        os.close(requests)
    is_complete = partial(_wait_until, lambda: dump.read_bytes().endswith(_END))
    if not is_complete(_PATIENCE_S) and _signal_thread(pid, int(first_line)):
        is_complete(_HANDLER_S)  # the handler writes no mark at its end
    text = dump.read_bytes().partition(_END)[0].decode("ascii", "replace")
    threads = re.split(r"^(?:Current t|T)hread 0x", text, flags=re.MULTILINE)[1:]
    return [[_call(*found) for found in reversed(_CALL.findall(each))] for each in reversed(threads)]


def _call(file: str, line: str, function: str) -> Call:
    return Call(_unescaped(file), int(line), _unescaped(function))


def _unescaped(name: str) -> str:
    escape = r"\\(?:x[0-9a-f]{2}|u[0-9a-f]{4}|U000[0-9a-f]{5})"
    return re.sub(escape, lambda found: codecs.decode(found[0], "unicode_escape"), name)


def _wait_until(is_done: Callable[[], bool], patience_s: float) -> bool:
    until = time.monotonic() + patience_s
    while not is_done():
        if time.monotonic() >= until:
            return False
        time.sleep(_PAUSE_S)
    return True


def _signal_thread(pid: int, thread: int) -> bool:
    """Send the signal to one thread of a process. Returns False where the C library cannot, as on macOS."""
    import ctypes  # here, because it is seldom needed

    tgkill = getattr(ctypes.CDLL(None), "tgkill", None)
    if not thread or tgkill is None:
        return False
    # A stopped process would handle the signal when it continues, while its stacks change.
    state = Path(f"/proc/{pid}/stat").read_bytes().rpartition(b")")[2].split()[0]
    return state.lower() != b"t" and tgkill(pid, thread, int(_SIGNAL)) == 0
