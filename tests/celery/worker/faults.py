"""Make a body hang, or freeze a process or the store, and wait for the claim to be freed."""

import os
import signal
from collections.abc import Callable, Iterator
from contextlib import contextmanager
from pathlib import Path

from jobguard.celery.task.pool.shared_files import WorkerLease
from jobguard.runs.keys import Occurrence
from jobguard.runs.records.run import Attempt
from jobguard.system.clock import boottime
from tests.harness.clocks import HOUR_S
from tests.harness.stores import Node
from tests.harness.workers import PATIENCE_S, Bench, WorkerProcess, directory_of, until

ENDLESS = {"TEST_TTL": "600"}  # so claims go because they are freed, and not with their lease


def freed(bench: Bench, occurrence: Occurrence) -> Attempt:
    """Wait until the claim is gone, and return the lost attempt. The run must be open for a rerun."""
    until(lambda: bench.active(occurrence) is None, "the claim is freed")
    attempt = bench.attempt(occurrence, 1)
    opened = bench.open(occurrence)
    assert attempt is not None
    assert opened is not None
    assert (opened.n, opened.r) == (1, 0)
    return attempt


def _is_frozen(pid: int) -> bool:
    """Whether all threads of the process have stopped. Without /proc, they are assumed to have."""
    try:
        return all(") T " in each.read_text() for each in Path(f"/proc/{pid}/task").glob("*/stat"))
    # A thread has just ended.
    except FileNotFoundError, ProcessLookupError:
        return False


@contextmanager
def stopped(pid: int) -> Iterator[None]:
    os.kill(pid, signal.SIGSTOP)
    try:
        # On a busy host, a process's threads may work on for a moment after the signal was sent.
        until(lambda: _is_frozen(pid), "it has stopped")
        yield
    finally:
        os.kill(pid, signal.SIGCONT)


@contextmanager
def silent(store: Node) -> Iterator[None]:
    """Let the store take connections and answer nothing."""
    store.pause()
    try:
        yield
    finally:
        store.resume()
        store.wait_until_ready()


@contextmanager
def hanging(
    bench: Bench, worker: WorkerProcess, until_moment: Callable[[WorkerLease], float]
) -> Iterator[None]:
    """Let the worker's main process hang, and move its lease's end so that this moment of it is now.

    The lease has an hour. So its next moment, and its end, are further away than the test's patience.
    """
    file = directory_of(worker.process.pid).lease_file()
    with stopped(worker.process.pid):
        lease = file.read()
        assert lease.ttl == HOUR_S
        file.write(WorkerLease(lease.id, lease.expires_at - until_moment(lease) + boottime(), lease.ttl))
        assert file.read().expires_at > boottime() + PATIENCE_S
        yield
        file.write(lease)
