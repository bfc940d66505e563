"""Run a function in a forked child, and fail if it fails there."""

import os
import traceback
import warnings
from collections.abc import Callable

from jobguard.system.forks import allow_forks_beside_threads


def in_child(work: Callable[[], None]) -> None:
    """Run `work` in a forked child, and fail with the exception that it raised there."""
    reader, writer = os.pipe()
    # Forks in a process with threads are the subject of these tests.
    with warnings.catch_warnings():
        allow_forks_beside_threads()
        child = os.fork()
    if child == 0:
        os.close(reader)
        try:
            work()
        except BaseException:  # noqa: BLE001 - the parent reports it
            os.write(writer, traceback.format_exc().encode())
        finally:
            os._exit(0)
    os.close(writer)
    with os.fdopen(reader) as report:
        failure = report.read()
    os.waitpid(child, 0)
    assert not failure, failure
