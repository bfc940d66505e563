"""Which results are kept in a verdict, for a process that dies before Celery has stored them."""

from dataclasses import dataclass
from datetime import UTC, datetime
from decimal import Decimal
from functools import partial
from typing import Any
from uuid import UUID

import pytest
from celery import Celery
from celery.app.task import Context
from celery.exceptions import Ignore

from jobguard.celery.task import rejected
from jobguard.celery.task.guard import TaskGuard
from jobguard.celery.task.messages.saved_results import decode_result, encode_result
from jobguard.runs.keys import task_id
from jobguard.runs.records.header import header
from tests.harness.workers import Bench

LINKED = Context(chain=["what follows"])


@dataclass
class Row:
    number: int


def refresh() -> None: ...


class Broken:
    def __json__(self) -> str:
        raise AttributeError("as bugs do")


@pytest.mark.parametrize(
    "result",
    [None, {"a": [1, "é"]}, b"bytes", Decimal("1.50"), UUID(int=7), datetime(2026, 11, 24, 2, tzinfo=UTC)],
    ids=repr,
)
def test_it_comes_back_as_what_celery_would_hand_on(result: Any) -> None:
    assert decode_result(encode_result(None, LINKED, result)) == result


@pytest.mark.parametrize(
    "result", [Row(1), {1, 2}, Broken(), "x" * 100_000], ids=["row", "set", "bug", "long"]
)
def test_what_would_come_back_as_something_else_is_not_kept(result: Any) -> None:
    assert encode_result(None, LINKED, result) is None


@pytest.mark.usefixtures("main")
@pytest.mark.parametrize(("first", "again"), [("a1", "a1"), ("a1", "b2"), ("a1", ""), ("", "b2")])
def test_only_the_runs_message_can_read_its_result(
    bench: Bench, monkeypatch: pytest.MonkeyPatch, first: str, again: str
) -> None:
    """Older beats send no key."""
    monkeypatch.setattr(rejected, "_SETTLES_S", 0.0)
    app = Celery("results", broker="memory://", backend="cache+memory://", set_as_current=False)
    app.conf.update(jobguard_endpoints=[bench.store.url], jobguard_namespace=bench.namespace)
    task, guard, run = (
        app.task(refresh, acks_late=True, shared=False, lazy=False),
        TaskGuard(app),
        bench.plan("refresh", "t"),
    )

    def deliver(key: str, body: Any, **request: Any) -> Any:
        task.push_request(id=task_id(bench.namespace, run, 1), **request)
        try:
            return guard.run(task, task.request, header(bench.namespace, run, 1, result_key=key), body)
        finally:
            task.pop_request()

    with guard.own_process().client:
        deliver(first, lambda: {"token": "s3cr3t"})  # and the process dies before Celery has stored that
        in_clear = b"s3cr3t" in bench.client.get(bench.keys.done(run)).value
        assert in_clear == (not first)
        redeliver = partial(deliver, again, pytest.fail, delivery_info={"redelivered": True})
        if first in ("", again):
            assert redeliver() == {"token": "s3cr3t"}
        else:
            with pytest.raises(Ignore, match="its result was not kept"):
                redeliver()
