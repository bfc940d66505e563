"""Fixtures for users' tests: a real node of the store, and a run for task bodies that a test calls itself.

    pytest_plugins = ["jobguard.testing"]       # in conftest.py

    def test_digest(jobguard_run):
        send_digest.apply()                     # in the task, jobguard.current() returns a run
        assert jobguard_run.checkpoints == [1, 2, 3]
        jobguard_run.given(last_checkpoint=2)   # as if an earlier attempt had come so far
        jobguard_run.lose()                     # from here on, the run's check() raises LockLost

    def test_import(jobguard_client):
        with jobguard_client.lock("import"): ...

Without pytest, use `node()` and `fake_run()`.
"""

import itertools
import json
import os
import socket
import subprocess
import sys
import tempfile
import time
from collections.abc import Callable, Iterator
from contextlib import contextmanager
from dataclasses import dataclass, field
from datetime import UTC, datetime
from importlib.util import find_spec
from pathlib import Path
from threading import Event
from typing import Any

import pytest

from jobguard.body import current
from jobguard.body.commits import Commits, commit_in_tests
from jobguard.body.current import Run
from jobguard.client import Client
from jobguard.errors import ConfigurationError, JobguardError, LockLost
from jobguard.runs.checkpoints import Position
from jobguard.runs.keys import Occurrence, run_key
from jobguard.system.extras import install_command

__all__ = ["FakeRun", "fake_run", "jobguard_client", "jobguard_run", "jobguard_store", "node"]

_START_S = 60.0
# As with a real store, a later run has a larger token.
_tokens = itertools.count(1)
_namespaces = itertools.count(1)


@contextmanager
def node() -> Iterator[str]:
    """Run a store of one node, on a free port and in a temporary folder, and yield its client URL.

    It takes half a second to start. Raises ConfigurationError if the extra `store` is not installed.
    """
    if find_spec("jobguard_store") is None:
        raise ConfigurationError(f"a node needs the store: {install_command('store')}")
    with tempfile.TemporaryDirectory(prefix="jobguard-testing-") as folder:
        client_url, peer_url = _free_urls(2)
        command = [sys.executable, "-m", "jobguard_store", "--data-dir", folder]
        command += ["--listen-client-urls", client_url, "--advertise-client-urls", client_url]
        command += ["--listen-peer-urls", peer_url, "--initial-advertise-peer-urls", peer_url]
        command += ["--initial-cluster", f"default={peer_url}"]
        log = Path(folder) / "log"
        with log.open("wb") as written:
            process = subprocess.Popen(command, stdin=subprocess.DEVNULL, stdout=written, stderr=written)
        try:
            _wait_until_it_serves(client_url, process, log)
            yield client_url
        finally:
            process.terminate()
            process.wait(_START_S)


def _free_urls(count: int) -> list[str]:
    sockets = [socket.socket() for _ in range(count)]
    try:
        for listener in sockets:
            listener.bind(("127.0.0.1", 0))
        return [f"http://127.0.0.1:{bound.getsockname()[1]}" for bound in sockets]
    finally:
        for listener in sockets:
            listener.close()


def _wait_until_it_serves(url: str, process: "subprocess.Popen[bytes]", log: Path) -> None:
    until = time.monotonic() + _START_S
    with Client([url], timeout=1.0) as client:
        while True:
            try:
                # Any linearizable read shows that the node has elected itself.
                client.get("/ready")
            except JobguardError as error:
                if process.poll() is not None or time.monotonic() > until:
                    raise RuntimeError(f"the node does not serve: {error}\n{log.read_text()}") from error
                time.sleep(0.01)
            else:
                return


@dataclass
class _FakeProgress:
    check: Callable[[], None] = lambda: None
    stored: list[Any] = field(default_factory=list)
    # The earlier checkpoint is kept as JSON, so that each body gets a copy of its own.
    earlier: str = "null"
    succeeded: datetime | None = None

    def __post_init__(self) -> None:
        self.commits = Commits(self._store)

    def checkpoint(self, value: object, done: int | None, total: int | None, session: object = None) -> None:
        position = Position.of(value, done, total)
        self.check()
        commit_in_tests()
        if not self.commits.hold_back(position, session):
            self._store([position])

    def _store(self, positions: list[Position], _may_leave: bool = True) -> None:
        self.stored += (json.loads(position.value) for position in positions)

    def last_checkpoint(self) -> Any:
        return json.loads(self.earlier)

    def last_success(self) -> datetime | None:
        return self.succeeded


@dataclass(frozen=True, slots=True, kw_only=True)
class FakeRun(Run):
    """A run that exists in no store, for a task body that a test calls itself."""

    _lost: Event = field(default_factory=Event, repr=False)
    progress: _FakeProgress = field(default_factory=_FakeProgress, repr=False, compare=False)

    @property
    def checkpoints(self) -> list[Any]:
        """The values that bodies have passed to `checkpoint`, in order, once their transactions committed."""
        commit_in_tests()
        for connection in self.progress.commits.connections:
            connection.commit_in_tests()
        return self.progress.stored

    def given(self, *, last_checkpoint: object = None, last_success: datetime | None = None) -> None:
        """Set what bodies read from now on, as if an earlier attempt and an earlier run had left it."""
        self.progress.earlier = Position.of(last_checkpoint, None, None).value
        self.progress.succeeded = last_success

    def lose(self) -> None:
        """Make `check` and `checkpoint` raise LockLost, as if another worker had taken over the run."""
        self._lost.set()


@contextmanager
def fake_run(
    job: str = "test",
    *,
    nominal_time: datetime | None = None,
    attempt: int = 1,
    fencing_token: int | None = None,
) -> Iterator[FakeRun]:
    """Make `jobguard.current()` and `jobguard.parent_run()` return a run of `job` within the `with` block.

    Each run has a larger fencing token than the one before. `jobguard.held()` works too, with the same token.
    """
    lost = Event()

    def check_held() -> None:
        if lost.is_set():
            raise LockLost(f"{job} was lost: the test said so")

    nominal_time = nominal_time or datetime.now(UTC).replace(microsecond=0)
    run = FakeRun(
        job=job,
        nominal_time=nominal_time,
        key=run_key("testing", Occurrence(job, nominal_time)),
        attempt=attempt,
        fencing_token=next(_tokens) if fencing_token is None else fencing_token,
        cluster_id=1,
        check_held=check_held,
        _lost=lost,
        progress=_FakeProgress(check_held),
    )
    held = current.Held(
        name=job, fencing_token=run.fencing_token, cluster_id=run.cluster_id, check_held=check_held
    )
    with current.within(current.RUN, run), current.within(current.HELD, held):
        yield run


@pytest.fixture(scope="session")
def jobguard_store() -> Iterator[str]:
    """The client URL of a real node, which all tests of the session share."""
    with node() as url:
        yield url


@pytest.fixture
def jobguard_client(jobguard_store: str) -> Iterator[Client]:
    """A client of the node that `jobguard_store` runs, with a namespace of its own for each test."""
    namespace = f"testing-{os.getpid()}-{next(_namespaces)}"
    with Client([jobguard_store], namespace=namespace) as client:
        yield client


@pytest.fixture
def jobguard_run(request: pytest.FixtureRequest) -> Iterator[FakeRun]:
    """The run that `jobguard.current()` returns in every task body that the test calls."""
    with fake_run(str(request.node.name)) as run:
        yield run
