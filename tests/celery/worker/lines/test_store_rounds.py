"""A worker reports its waiting calls to the store. A report that times out must not stay on the pages."""

from collections.abc import Callable
from datetime import UTC, datetime
from functools import partial
from types import SimpleNamespace
from typing import Any
from unittest.mock import patch

import pytest

from jobguard import Client, observe
from jobguard.celery.worker.lines import store_rounds
from jobguard.errors import OutcomeUnknown
from jobguard.runs.keys import Keys
from jobguard.runs.records.waiting_calls import CallBacklog


@pytest.mark.parametrize("arrives_late", [False, True])
def test_a_backlog_that_has_ended_is_not_shown_after_an_unanswered_write(
    client: Client, request: pytest.FixtureRequest, arrives_late: bool
) -> None:
    client = client.at(client.urls)
    request.addfinalizer(client.close)
    client.namespace = request.node.nodeid
    shared: Any = SimpleNamespace(
        client=client, keys=Keys(client.namespace), lease=client.grant(600), name="w"
    )
    with patch.object(store_rounds, "BackgroundWork") as thread, patch("socket.socketpair", lambda: (0, 0)):
        rounds = store_rounds.StoreRounds(shared)
    backlog = CallBacklog(name="sync(7)", calls=3, since=datetime.now(UTC))
    held_up: list[Callable[[], object]] = []
    call = client._call

    def frozen(*args: Any, **how: Any) -> None:
        held_up.append(partial(call, *args, **how))
        raise OutcomeUnknown("timed out")

    def show(*backlogs: CallBacklog) -> list[CallBacklog]:
        rounds.publish(backlogs)
        (write,) = thread().add.call_args.args
        # The thread repeats work that returns a pause.
        assert write() is None or write() is None
        return observe.waiting_calls(client)

    rounds.publish((backlog,))
    with patch.object(client, "_call", frozen):
        assert thread().add.call_args.args[0]()
    (thaw,) = held_up
    if not arrives_late:
        thaw()
    assert show() == []
    if arrives_late:
        thaw()
    assert observe.waiting_calls(client) == []
    assert not rounds.shows_calls
    assert show(backlog) == [backlog]
