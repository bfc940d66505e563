"""Functions are called at each orderly end of a process, and SIGTERM still ends it."""

import signal
import subprocess
import sys

import pytest

from tests.harness.patience import PATIENCE_S

pytestmark = pytest.mark.slow

START = """
import ctypes, os, pickle, signal, sys, threading
from jobguard.system.process_end import call_before_end

def hook():
    call_before_end(lambda: os.write(1, b"called "))
"""
IN_A_THREAD = "thread = threading.Thread(target=hook); thread.start(); thread.join()"
TERMINATE = "os.kill(os.getpid(), signal.SIGTERM)"
# Like a database's driver, this call does not return to Python for a signal.
BLOCK_IN_C = """
mutex = ctypes.create_string_buffer(256)
ctypes.CDLL(None).pthread_mutex_lock(mutex)
threading.Timer(0.1, os.kill, (os.getpid(), signal.SIGTERM)).start()
ctypes.CDLL(None).pthread_mutex_lock(mutex)
"""
CHILDREN = """
for _ in range(20):
    if not (child := os.fork()):
        threading.Event().wait()
    os.kill(child, signal.SIGTERM)
    assert os.waitpid(child, 0)[1] == signal.SIGTERM
"""
ENDS = {
    "the end of a script": ("hook()", 0),
    "os._exit": ("hook(); pickle.loads(pickle.dumps(os._exit))(3)", 3),
    "os.execv": ("hook(); os.execv(sys.executable, [sys.executable, '-c', 'raise SystemExit(6)'])", 6),
    "SIGTERM": (f"{IN_A_THREAD}; {TERMINATE}; threading.Event().wait()", -signal.SIGTERM),
    "SIGTERM during a query": (f"hook(){BLOCK_IN_C}", -signal.SIGTERM),
    "an earlier handler": (f"signal.signal(15, lambda *_: sys.exit(4)); hook(); {TERMINATE}; input()", 4),
    "a later handler": (f"hook(); signal.signal(15, lambda *_: sys.exit(5)); {TERMINATE}; input()", 5),
    "as uvicorn does": (
        "signal.signal(15, print); hook(); signal.signal(15, signal.SIG_DFL); signal.raise_signal(15)",
        -signal.SIGTERM,
    ),
    "a child's SIGTERM spares its parent": (f"hook(){CHILDREN}", 0),
    "an ignored SIGTERM": (f"signal.signal(15, signal.SIG_IGN); hook(); {TERMINATE}", 0),
}


@pytest.mark.parametrize(("program", "exit_code"), ENDS.values(), ids=ENDS)
def test_the_function_is_called_and_the_process_ends_as_without_it(program: str, exit_code: int) -> None:
    command = [sys.executable, "-c", START + program]
    ended = subprocess.run(command, capture_output=True, text=True, timeout=PATIENCE_S, check=False)
    assert (ended.returncode, ended.stdout) == (exit_code, "called "), ended.stderr


def test_sigterm_is_not_caught_under_eventlet() -> None:
    # A green thread at the pipe would block all others, or not run while one of them waits for a query.
    patched = "sys.modules['eventlet.patcher'] = types.SimpleNamespace(is_monkey_patched=lambda _: True)"
    command = [sys.executable, "-c", f"{START}import types; {patched}; hook(){BLOCK_IN_C}"]
    ended = subprocess.run(command, capture_output=True, text=True, timeout=PATIENCE_S, check=False)
    assert (ended.returncode, ended.stdout) == (-signal.SIGTERM, ""), ended.stderr


def test_no_module_is_imported_for_the_hook() -> None:
    # A thread sets the hook. A child that is forked during that thread's import would wait for it forever.
    program = (
        "import sys; from jobguard.system.process_end import call_before_end; before = {*sys.modules}; "
        "call_before_end(int); print({*sys.modules} - before)"
    )
    command = [sys.executable, "-c", program]
    assert subprocess.check_output(command, text=True, timeout=PATIENCE_S) == "set()\n"


def test_a_child_that_is_forked_while_a_thread_sets_the_hook_keeps_its_sigterm() -> None:
    slow_thread = """
import faulthandler, time
register, is_registered = faulthandler.register, threading.Event()
def register_slowly(*args, **kwargs):
    register(*args, **kwargs)
    is_registered.set()
    time.sleep(0.1)
faulthandler.register = register_slowly
threading.Thread(target=hook).start()
is_registered.wait()
if not (child := os.fork()):
    os.kill(os.getpid(), signal.SIGTERM)
    os._exit(0)
assert os.waitpid(child, 0)[1] == signal.SIGTERM
"""
    command = [sys.executable, "-c", START + slow_thread]
    ended = subprocess.run(command, capture_output=True, text=True, timeout=PATIENCE_S, check=False)
    assert (ended.returncode, ended.stdout) == (0, "called "), ended.stderr
