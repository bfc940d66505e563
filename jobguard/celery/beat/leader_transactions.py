"""Carry out a leader's transactions. If one fails, the error says whether the beat may keep leading."""

from collections.abc import Iterator, Sequence
from contextlib import contextmanager
from datetime import UTC, datetime, timedelta
from typing import TypeVar

from celery.utils.log import get_logger

from jobguard.client import Client
from jobguard.errors import OutcomeUnknown, Unavailable
from jobguard.runs.transaction_parts import Deposed, Transaction, together

logger = get_logger("jobguard.beat")

T = TypeVar("T")

AFTER_FAILURE = timedelta(seconds=30)
LONG_AGO = datetime.min.replace(tzinfo=UTC)


class LeadershipEnded(Exception):
    """This beat does not lead any more, so it stops planning and publishing runs."""


class NamespaceTaken(Exception):
    """The namespace belongs to another project, so this beat stops leading. The text names that project."""


class Stale(Exception):
    """The store has changed since this beat read it, so the beat reads it again before the next step."""


@contextmanager
def isolated(what: str) -> Iterator[None]:
    """If the `with` block raises an error that concerns only `what`, such as one job, log it and continue.

    Errors that concern all jobs, such as a silent store, are raised.
    """
    try:
        yield
    except (LeadershipEnded, Stale, Unavailable, OutcomeUnknown):
        raise
    except Exception:
        logger.exception("jobguard: %s is postponed for %d s", what, AFTER_FAILURE.total_seconds())


def send(client: Client, step: Transaction[T]) -> T:
    """Carry out a transaction and return its outcome. Raises LeadershipEnded, Unavailable, OutcomeUnknown."""
    outcome = step.send(client)
    if isinstance(outcome, Deposed):
        raise LeadershipEnded
    return outcome


def send_all(client: Client, steps: Sequence[Transaction[T]]) -> list[T]:
    """Carry out independent transactions as one. Raises LeadershipEnded, Unavailable, OutcomeUnknown."""
    if len(steps) == 1:
        return [send(client, steps[0])]
    outcomes = together(steps).send(client)
    if any(isinstance(outcome, Deposed) for outcome in outcomes):
        raise LeadershipEnded
    return outcomes
