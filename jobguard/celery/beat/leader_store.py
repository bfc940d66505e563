"""The store as the leading beat uses it: transactions that may end its term.

The exceptions here concern the whole term. An error that concerns only one job is caught by `isolated`.
"""

from collections.abc import Callable, Iterator, Sequence
from contextlib import contextmanager
from dataclasses import dataclass, field
from datetime import UTC, datetime, timedelta

from jobguard.celery.beat.full_store import log_failure
from jobguard.client import Client
from jobguard.errors import OutcomeUnknown, Unavailable
from jobguard.observe.reader import Reader
from jobguard.runs.keys import Keys, cluster_name
from jobguard.runs.restore import DatabasePast
from jobguard.runs.transaction_parts import Deposed, Fence, Transaction, together

# A job or a run is postponed for this long after an error of its own.
AFTER_FAILURE = timedelta(seconds=30)
LONG_AGO = datetime.min.replace(tzinfo=UTC)


class LeadershipEnded(Exception):
    """This beat does not lead any more, so it stops planning and publishing runs."""


class NamespaceTaken(Exception):
    """The namespace belongs to another project, so this beat stops leading. The text names that project."""


class AwaitsStandbys(Exception):
    """The store was restored, and this beat plans nothing until the others have had time to join it."""


class Stale(Exception):
    """The store has changed since this beat read it, so the beat reads it again before the next step."""


@dataclass(frozen=True, slots=True)
class LeaderStore:
    """A namespace during one term of leadership. Each write compares the `fence`, which proves that term."""

    client: Client
    keys: Keys
    fence: Fence
    # The clock raises LeadershipEnded if this host's time disagrees with the store's.
    clock: Callable[[], datetime]
    past: DatabasePast = field(default_factory=DatabasePast)

    @property
    def reader(self) -> Reader:
        return Reader(self.client, keys=self.keys)

    @property
    def cluster(self) -> str:
        """The store's cluster. Raises LeadershipEnded if a failover has changed it during this term."""
        cluster = cluster_name(self.client.cluster_id())
        if self.past.cluster not in ("", cluster):
            raise LeadershipEnded
        return cluster

    def send[T](self, step: Transaction[T]) -> T:
        """Return the outcome of a transaction. Raises LeadershipEnded, Unavailable or OutcomeUnknown."""
        outcome = step.send(self.client)
        if isinstance(outcome, Deposed):
            raise LeadershipEnded
        return outcome

    def send_all[T](self, steps: Sequence[Transaction[T]]) -> list[T]:
        """Send independent transactions as one, and return their outcomes. Raises as `send` does."""
        if len(steps) <= 1:
            return [self.send(step) for step in steps]
        outcomes = together(steps).send(self.client)
        if any(isinstance(outcome, Deposed) for outcome in outcomes):
            raise LeadershipEnded
        return outcomes


@contextmanager
def isolated(what: str, postpone: Callable[[Exception], None] | None = None) -> Iterator[None]:
    """If the `with` block raises an error that concerns only `what`, such as one job, log it and continue.

    `postpone` gets the error, and puts `what` off for AFTER_FAILURE. Errors that concern all jobs, such as a
    silent store, are raised.
    """
    try:
        yield
    except LeadershipEnded, Stale, Unavailable, OutcomeUnknown:
        raise
    except Exception as error:  # noqa: BLE001 - it is logged
        if postpone is None:
            log_failure(f"{what} has failed; the next round tries again", error)
        else:
            log_postponed(what, error)
            postpone(error)


def log_postponed(what: str, error: Exception) -> None:
    log_failure(f"{what} is postponed for {AFTER_FAILURE.total_seconds():.0f} s", error)
