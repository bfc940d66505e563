"""Functions are called at each orderly end of a process, and no signal is caught for that."""

import signal
import subprocess
import sys

import pytest

from tests.harness.patience import PATIENCE_S

pytestmark = pytest.mark.slow

START = """
import os, pickle, signal, sys, threading
from jobguard.system.process_end import call_before_end

def hook():
    call_before_end(lambda: os.write(1, b"called "))
"""
TERMINATE = "os.kill(os.getpid(), signal.SIGTERM)"
ENDS = {
    "the end of a script": ("hook()", 0),
    "os._exit": ("hook(); pickle.loads(pickle.dumps(os._exit))(3)", 3),
    "os.execv": ("hook(); os.execv(sys.executable, [sys.executable, '-c', 'raise SystemExit(6)'])", 6),
    "an earlier handler": (f"signal.signal(15, lambda *_: sys.exit(4)); hook(); {TERMINATE}; input()", 4),
    "a later handler": (f"hook(); signal.signal(15, lambda *_: sys.exit(5)); {TERMINATE}; input()", 5),
    "as uvicorn does": (
        "signal.signal(15, print); hook(); signal.signal(15, signal.SIG_DFL); signal.raise_signal(15)",
        -signal.SIGTERM,
    ),
    "a child of multiprocessing, beside a program's own os._exit": (
        "import multiprocessing; os._exit = lambda code, end=os._exit: end(code); call_before_end(int); "
        "child = multiprocessing.get_context('fork').Process(target=hook); child.start(); child.join()",
        0,
    ),
    "a process of Celery's pool, beside a program's own os._exit": (
        "from celery.concurrency.prefork import process_destructor; "
        "os._exit = lambda code, end=os._exit: end(code); hook(); process_destructor(1, 0); os._exit(7)",
        7,
    ),
    "an ignored SIGTERM": (f"signal.signal(15, signal.SIG_IGN); hook(); {TERMINATE}", 0),
}


@pytest.mark.parametrize(("program", "exit_code"), ENDS.values(), ids=ENDS)
def test_the_function_is_called_and_the_process_ends_as_without_it(program: str, exit_code: int) -> None:
    command = [sys.executable, "-c", START + program]
    ended = subprocess.run(command, capture_output=True, text=True, timeout=PATIENCE_S, check=False)
    assert (ended.returncode, ended.stdout) == (exit_code, "called "), ended.stderr


def test_a_program_without_a_handler_takes_no_step_after_sigterm() -> None:
    command = [sys.executable, "-c", f"{START}hook(); {TERMINATE}; os.write(1, b'next step')"]
    ended = subprocess.run(command, capture_output=True, text=True, timeout=PATIENCE_S, check=False)
    assert (ended.returncode, ended.stdout) == (-signal.SIGTERM, ""), ended.stderr


@pytest.mark.parametrize("function", ["os._exit", "os.execv", "signal.raise_signal"])
def test_a_function_that_the_program_has_replaced_stays_replaced(function: str) -> None:
    program = f"{START}{function} = print; call_before_end(int); assert {function} is print"
    command = [sys.executable, "-c", program]
    ended = subprocess.run(command, capture_output=True, text=True, timeout=PATIENCE_S, check=False)
    assert (ended.returncode, ended.stderr) == (0, "")


def test_no_module_is_imported_for_the_hook() -> None:
    # A thread sets the hook. A child that is forked during that thread's import would wait for it forever.
    program = (
        "import sys; from jobguard.system.process_end import call_before_end; before = {*sys.modules}; "
        "call_before_end(int); print({*sys.modules} - before)"
    )
    command = [sys.executable, "-c", program]
    assert subprocess.check_output(command, text=True, timeout=PATIENCE_S) == "set()\n"
