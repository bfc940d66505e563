"""A Django project, in a process of its own, whose bodies store checkpoints inside `transaction.atomic`.

Its argument is the URL of a store.
"""

import itertools
import sys
from collections.abc import Callable, Iterator
from contextlib import contextmanager, suppress
from functools import partial
from typing import Any

import django
import pytest
from django.conf import settings
from django.db import transaction
from django.test import TestCase

import jobguard
from jobguard.body.current import HandedOver
from jobguard.errors import LockLost
from jobguard.once import Turn
from jobguard.runs.keys import Keys
from jobguard.runs.records.encoding import decode
from jobguard.runs.records.run import Checkpoint
from jobguard.testing import fake_run

client, numbers = jobguard.Client([sys.argv[1]], namespace="atomic", timeout=60), itertools.count()
Stored = Callable[[], int | None]
CASES: list[Callable[[jobguard.Run, Stored], None]] = []


def case(function: Any) -> None:
    CASES.append(function)


@contextmanager
def rolled_back(using: str = "default") -> Iterator[None]:
    with transaction.atomic(using):
        yield
        transaction.set_rollback(True, using)


@case
def outside_a_block(run: jobguard.Run, stored: Stored) -> None:
    run.checkpoint(1)
    assert stored() == 1


@case
def at_the_outermost_commit(run: jobguard.Run, stored: Stored) -> None:
    with transaction.atomic():
        run.checkpoint(1)
        with transaction.atomic():
            run.checkpoint(2)
        assert stored() is None
    assert stored() == 2


@case
def never_after_a_rollback(run: jobguard.Run, stored: Stored) -> None:
    with transaction.atomic():
        run.checkpoint(1)
        with rolled_back():
            run.checkpoint(2)
    with rolled_back():
        run.checkpoint(3)
    with transaction.atomic():
        pass
    assert stored() == 1


@case
def when_all_databases_have_committed(run: jobguard.Run, stored: Stored) -> None:
    with transaction.atomic():
        with transaction.atomic("second"):
            run.checkpoint(1)
        assert stored() is None
    with transaction.atomic(), rolled_back("second"):
        run.checkpoint(2)
    with rolled_back(), transaction.atomic("second"):
        run.checkpoint(3)
    assert stored() == 1


@case
def in_order(run: jobguard.Run, stored: Stored) -> None:
    with transaction.atomic():
        run.checkpoint(1)
    run.checkpoint(2)
    assert stored() == 2


def once() -> Any:
    return client.once(f"job-{next(numbers)}", cron="@yearly", zone="UTC")


def in_the_store(turn: Turn) -> int | None:
    kv = client.get(Keys(client.namespace).checkpoint(turn.progress.run))
    return int(decode(kv.value, Checkpoint).value) if kv else None


def shut_down() -> None:
    raise HandedOver


def hand_over() -> None:
    """It follows a commit and the program's own hooks, and spares a body that is one transaction."""
    hooks: list[int] = []
    with suppress(HandedOver), once() as turn:
        run, turn.progress.after_resumable = jobguard.current(), shut_down
        for step in range((run.last_checkpoint or 0) + 1, 5):
            with transaction.atomic():
                run.checkpoint(step)
                transaction.on_commit(partial(hooks.append, step))
    assert (hooks, in_the_store(turn)) == ([1, 2], 2)


def failing_hook() -> None:
    """Django drops the hooks after one that raises, but the transaction has committed."""
    with pytest.raises(ZeroDivisionError), once() as turn:  # noqa: PT012 - no hand-over may hide the error
        run, turn.progress.after_resumable = jobguard.current(), shut_down
        for step in range((run.last_checkpoint or 0) + 1, 5):
            with transaction.atomic():
                transaction.on_commit(partial(divmod, 1, 2 - step))
                run.checkpoint(step)
    assert in_the_store(turn) == 2


def transaction_around_the_run() -> None:
    with transaction.atomic(), once() as turn:
        jobguard.current().checkpoint(1)
    assert in_the_store(turn) is None


def lost_run() -> None:
    with fake_run() as run, transaction.atomic():
        run.lose()
        with pytest.raises(LockLost):  # at once, so that the transaction can roll back
            run.checkpoint(1)


def with_the_fixture(body: Callable[[jobguard.Run, Stored], None]) -> None:
    with fake_run() as run:
        body(run, lambda: (run.checkpoints or [None])[-1])


def in_a_tests_transaction(body: Callable[[jobguard.Run, Stored], None]) -> None:
    class Test(TestCase):  # pytest-django makes such a class
        databases = "__all__"

    Test.setUpClass()
    try:
        with_the_fixture(body)
    finally:
        Test.tearDownClass()


if __name__ == "__main__":
    sqlite = {"ENGINE": "django.db.backends.sqlite3", "NAME": ":memory:"}
    settings.configure(DATABASES={"default": sqlite, "second": dict(sqlite)})
    django.setup()
    for each in CASES:
        with once() as taken:
            each(jobguard.current(), partial(in_the_store, taken))
        with_the_fixture(each)
        in_a_tests_transaction(each)
    hand_over()
    failing_hook()
    transaction_around_the_run()
    lost_run()
