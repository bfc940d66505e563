"""What the body of a task can ask: its run, by `jobguard.current()`, and its key, by `jobguard.held()`.

jobguard sets the run and the key before it calls the body. `client.once` and the executor for APScheduler set
the run, too.

Invariant: nothing here imports Celery, and only a run's `progress` makes network calls.
"""

from collections.abc import Callable
from dataclasses import dataclass, field
from datetime import datetime
from typing import Any, Protocol

from jobguard.errors import NotGuarded
from jobguard.system.block_variables import BlockVariable


class HandedOver(BaseException):
    """Raised by `checkpoint` to end a resumable body, because of a shutdown or a deploy's hold."""


class Progress(Protocol):
    """Where a run's checkpoints are kept. `Run` explains the methods."""

    def checkpoint(
        self, value: object, done: int | None, total: int | None, session: object = None
    ) -> None: ...
    def last_checkpoint(self) -> Any: ...
    def last_success(self) -> datetime | None: ...


class _NoProgress:
    """The progress of a `Run` that a program has made itself. It keeps nothing."""

    def checkpoint(
        self, value: object, done: int | None, total: int | None, session: object = None
    ) -> None: ...
    def last_checkpoint(self) -> None: ...
    def last_success(self) -> None: ...


@dataclass(frozen=True, slots=True, kw_only=True)
class Run:
    """One attempt at a scheduled run, as the task's body sees it."""

    job: str
    # This is the planned time in UTC. It is the same for every attempt.
    nominal_time: datetime
    # All attempts and repeats share this UUID, so it can be an idempotency key for other services.
    key: str = ""
    # Attempts count from 1. Celery's own retries stay within one attempt.
    attempt: int
    # Tokens only grow, so a resource that has seen a larger one rejects this run. They can be compared only
    # within one cluster.
    fencing_token: int
    cluster_id: int
    check_held: Callable[[], None] = field(repr=False)
    progress: Progress = field(default_factory=_NoProgress, repr=False, compare=False)

    def checkpoint(
        self, value: object, *, done: int | None = None, total: int | None = None, session: object = None
    ) -> None:
        """Save this run's progress: up to 4 KiB of JSON. `done` and `total` are shown to operators.

        The next attempt repeats the work since then. Inside Django's `transaction.atomic`, or a transaction
        of the SQLAlchemy `session`, it is stored when that commits. Otherwise call it after your own commit.
        Raises LockLost if the claim is gone, and ConfigurationError for an invalid value.

        If the body has read `last_checkpoint` and its worker is shutting down, this call or that commit
        raises a BaseException to end the body, and another worker continues.
        """
        self.progress.checkpoint(value, done, total, session)

    @property
    def last_checkpoint(self) -> Any:
        """The value that an earlier attempt or retry of this run stored last, or None.

        A body that reads this and stores checkpoints is resumable: it is started again if its worker dies.
        """
        return self.progress.last_checkpoint()

    @property
    def last_success(self) -> datetime | None:
        """The latest planned time before this run's at which the job has succeeded, or None.

        The first use asks the store, and raises Unavailable if that does not answer.
        """
        return self.progress.last_success()

    def check(self) -> None:
        """Raise LockLost if this run's claim may have passed to another worker.

        It reads only memory, so call it before each step that must not happen twice. The claim can still pass
        on right after the check. So send `fencing_token` with each write, and let the database reject older
        tokens.
        """
        self.check_held()


@dataclass(frozen=True, slots=True, kw_only=True)
class ParentRun:
    """The scheduled run that has sent a task, as that subtask sees it. The fields are those of `Run`."""

    job: str
    nominal_time: datetime
    key: str


@dataclass(frozen=True, slots=True, kw_only=True)
class Held:
    """The key that a call holds by its task's `once`, `lock` or `limit`, as the task's body sees it."""

    # This is the task's name, with the arguments that make the key.
    name: str
    # The token is larger than that of every earlier holder in the same cluster. With `limit`, several calls
    # hold a token at the same time.
    fencing_token: int
    cluster_id: int
    check_held: Callable[[], None] = field(repr=False)

    def check(self) -> None:
        """Raise LockLost if the key may have passed to another call. It reads only memory, so it is cheap."""
        self.check_held()


RUN = BlockVariable[Run]("jobguard_run")
HELD = BlockVariable[Held]("jobguard_held")


def current() -> Run:
    """Return the scheduled run that the calling code belongs to: a Celery task's, or one of `client.once`.

    Raises NotGuarded elsewhere: in a plain or eager call, in a task that was not scheduled, after the
    body has ended, and in a thread that has no copy of the body's context.
    """
    run = RUN.get()
    # It does not return None, because code that needs a fencing token must not continue without one.
    if run is None:
        raise NotGuarded(
            "this code is not the body of a scheduled run, so there is no run to return: "
            "catch NotGuarded if the task is also called by hand"
        )
    return run


def held() -> Held:
    """Return the key that the calling task holds by its `jobguard` option.

    Raises NotGuarded if it holds none, as in a plain or eager call.
    """
    key = HELD.get()
    if key is None:
        raise NotGuarded("this code is not the body of a task with a jobguard option, run by a worker")
    return key
