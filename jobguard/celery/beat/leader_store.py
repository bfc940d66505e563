"""The store as the leading beat uses it: transactions that may end its term, and a watch for changes.

An error concerns either the whole term, as the three exceptions here do, or one job. Then it is `isolated`.
"""

import logging
import time
from collections import deque
from collections.abc import Callable, Iterator, Sequence
from contextlib import contextmanager
from dataclasses import dataclass
from datetime import UTC, datetime, timedelta
from threading import Event, Thread
from typing import TypeVar

from celery.utils.log import get_logger

from jobguard.client import Client
from jobguard.errors import MAKE_ROOM, JobguardError, OutcomeUnknown, Unavailable
from jobguard.etcd.space import is_full
from jobguard.etcd.wire import KeyValue
from jobguard.runs.keys import Keys, cluster_name
from jobguard.runs.transaction_parts import Deposed, Fence, Transaction, together
from jobguard.watch import Watch

logger = get_logger("jobguard.beat")
T = TypeVar("T")

AFTER_FAILURE = timedelta(seconds=30)  # for so long, one job or run is postponed after an error of its own
LONG_AGO = datetime.min.replace(tzinfo=UTC)
_POLL_S = 30.0
_AGAIN_S = 1.0
STORE_FULL = f"jobguard: the store is full, so no run is planned and no beat is elected: {MAKE_ROOM}"
_FULL_AGAIN_S = 300.0
_quiet_until = 0.0


class LeadershipEnded(Exception):
    """This beat does not lead any more, so it stops planning and publishing runs."""


class NamespaceTaken(Exception):
    """The namespace belongs to another project, so this beat stops leading. The text names that project."""


class Stale(Exception):
    """The store has changed since this beat read it, so the beat reads it again before the next step."""


@dataclass(frozen=True, slots=True)
class LeaderStore:
    """A namespace during one term of leadership. Each write compares the `fence`, which proves that term."""

    client: Client
    keys: Keys
    fence: Fence
    clock: Callable[[], datetime]  # raises LeadershipEnded if it disagrees with the store's

    @property
    def cluster(self) -> str:
        return cluster_name(self.client.cluster_id())

    def send(self, step: Transaction[T]) -> T:
        """Return the outcome of a transaction. Raises LeadershipEnded, Unavailable or OutcomeUnknown."""
        outcome = step.send(self.client)
        if isinstance(outcome, Deposed):
            raise LeadershipEnded
        return outcome

    def send_all(self, steps: Sequence[Transaction[T]]) -> list[T]:
        """Send independent transactions as one, and return their outcomes. Raises as `send` does."""
        if len(steps) <= 1:
            return [self.send(step) for step in steps]
        outcomes = together(steps).send(self.client)
        if any(isinstance(outcome, Deposed) for outcome in outcomes):
            raise LeadershipEnded
        return outcomes


@contextmanager
def isolated(what: str, postpone: Callable[[], None] | None = None) -> Iterator[None]:
    """If the `with` block raises an error that concerns only `what`, such as one job, log it and continue.

    `postpone` is called then, and puts `what` off for AFTER_FAILURE. Errors that concern all jobs, such as a
    silent store, are raised.
    """
    try:
        yield
    except (LeadershipEnded, Stale, Unavailable, OutcomeUnknown):
        raise
    except Exception:
        if postpone is None:
            logger.exception("jobguard: %s has failed; the next round tries again", what)
        else:
            log_postponed(what)
            postpone()


def log_postponed(what: str) -> None:
    """Log the exception that is being handled."""
    logger.exception("jobguard: %s is postponed for %d s", what, AFTER_FAILURE.total_seconds())


def log_full_store() -> None:
    """Log one sentence while the store is full, instead of a traceback for each write that it rejects."""
    global _quiet_until
    if time.monotonic() >= _quiet_until:
        _quiet_until = time.monotonic() + _FULL_AGAIN_S
        logger.error("%s", STORE_FULL)


def _replace_traceback(record: logging.LogRecord) -> bool:
    error = record.exc_info[1] if record.exc_info else None
    if isinstance(error, JobguardError) and is_full(error):
        log_full_store()
        return False
    return True


# Each part of the beat logs its own failures, and all of them use this logger.
logger.addFilter(_replace_traceback)


class Changes:
    """Collects changes in the store, with a thread for each watched key or prefix.

    Invariant: these threads only collect the changes. The loop's own thread takes them and acts on them.
    """

    def __init__(self, client: Client) -> None:
        self._client = client
        self._changes: deque[KeyValue] = deque()
        self._gap = Event()
        self._closed = Event()
        self._watches: dict[bytes, Watch] = {}

    def start(self, keys: dict[bytes, bool], revision: int) -> None:
        """Watch `keys` for changes made after `revision`. A key maps to True if it is a prefix."""
        for key, prefix in keys.items():
            self._watches[key] = Watch(self._client, key, prefix=prefix, start_revision=revision + 1)
            Thread(target=self._follow, args=(key,), name="jobguard-changes", daemon=True).start()

    def take(self) -> Iterator[KeyValue]:
        """Yield the records changed since the last call, oldest first. A deleted record has no value.

        All changes of one revision come together.
        """
        while self._changes:
            yield self._changes.popleft()

    def missed_some(self) -> bool:
        """Return whether a watch has ended. If so, the caller must read all watched keys again."""
        return self._gap.is_set()

    def close(self) -> None:
        self._closed.set()
        for watch in self._watches.values():
            watch.close()

    def _follow(self, key: bytes) -> None:
        try:
            with self._watches[key] as watch:
                while not self._closed.is_set():
                    batch = watch.poll(_POLL_S)
                    events = batch.events if batch else ()
                    # A whole tuple at once, so that the other thread never takes a part of a revision.
                    self._changes.extend(tuple(event.kv for event in events if event.kv))
        except JobguardError as error:
            if not self._closed.wait(_AGAIN_S):
                logger.info(
                    "jobguard: %s has to be read again, because a watch ended: %s", key.decode(), error
                )
        finally:
            self._gap.set()
