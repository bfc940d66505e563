"""A run for task bodies that a test calls itself."""

import itertools
import json
from collections.abc import Callable, Iterator
from contextlib import contextmanager
from dataclasses import dataclass, field
from datetime import UTC, datetime
from threading import Event
from typing import Any

from jobguard.body import current
from jobguard.body.commits import Commits, commit_in_tests
from jobguard.body.current import Run
from jobguard.errors import LockLost
from jobguard.etcd.isolation import CLUSTER_ID
from jobguard.runs.checkpoints import Position
from jobguard.runs.keys import Occurrence, run_key
from jobguard.testing.isolation import is_active
from jobguard.testing.store import the_store

# As with a real store, a later run has a larger token.
_tokens = itertools.count(1)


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
    if fencing_token is None:
        fencing_token = the_store().next_token() if is_active() else next(_tokens)
    run = FakeRun(
        job=job,
        nominal_time=nominal_time,
        key=run_key("testing", Occurrence(job, nominal_time)),
        attempt=attempt,
        fencing_token=fencing_token,
        cluster_id=CLUSTER_ID if is_active() else 1,
        check_held=check_held,
        _lost=lost,
        progress=_FakeProgress(check_held),
    )
    held = current.Held(
        name=job, fencing_token=run.fencing_token, cluster_id=run.cluster_id, check_held=check_held
    )
    with current.RUN.set_to(run), current.HELD.set_to(held):
        yield run
