"""An entry that goes to every worker, or once to each tenant: each message runs, and none is sent twice."""

from collections.abc import Iterator
from types import SimpleNamespace
from typing import Any
from unittest.mock import Mock

import celery.beat
import pytest
from celery import Celery, Task
from celery.signals import after_task_publish
from kombu import Exchange, Queue
from kombu.common import Broadcast

from jobguard.celery.beat.scheduler import Scheduler
from jobguard.celery.beat.send.outgoing import why_broadcast
from jobguard.celery.beat.send.sending import RunToSend, Sent
from jobguard.celery.broker_nodes import BrokerNodes
from jobguard.celery.kept_scheduler.kept_jobs import _apply_entry
from jobguard.runs.records.header import HEADER, read_header
from tests.celery.beat.messages import NOWHERE, PerTenant, record
from tests.celery.stage import publish

FANOUT = Exchange("all", type="fanout")


@pytest.fixture
def app() -> Iterator[Celery]:
    with Celery("beats", broker="memory://", set_as_current=False) as app:
        app.conf.jobguard_endpoints = NOWHERE
        app.conf.beat_schedule = {"work": {"task": "beats.work", "schedule": 5.0}}
        yield app


@pytest.fixture
def sent() -> Iterator[list[dict[str, Any]]]:
    found: list[dict[str, Any]] = []

    def keep(headers: dict[str, Any], **_: Any) -> None:
        found.append(headers)

    after_task_publish.connect(keep)
    yield found
    after_task_publish.disconnect(keep)


def tenants(sent: list[dict[str, Any]]) -> list[tuple[str, bool]]:
    return [(each["tenant"], each[HEADER] is not None) for each in sent]


ALL = [("north", True), ("south", False), ("west", False)]


def test_the_first_message_is_the_run_and_the_others_are_ordinary_calls(app: Celery, sent: Any) -> None:
    assert publish(PerTenant(app), record()).sent is Sent.YES
    assert tenants(sent) == ALL
    assert len({each["id"] for each in sent}) == 3


@pytest.mark.parametrize("again", [{"published": 1}, {"n": 2}, {"r": 1}])
def test_another_beat_sends_only_the_guarded_message_again(app: Celery, sent: Any, again: Any) -> None:
    assert publish(PerTenant(app), record(**again)).sent is Sent.YES
    assert tenants(sent) == ALL[:1]


def test_so_does_a_beat_that_could_not_record_the_first_sending(app: Celery, sent: Any) -> None:
    scheduler = PerTenant(app)
    publish(scheduler, record())
    publish(scheduler, record())
    assert tenants(sent) == ALL + ALL[:1]


@pytest.mark.parametrize(
    ("server", "again", "is_reported"), [("b", {}, True), ("a", {}, False), ("b", {"n": 2}, False)]
)
def test_messages_that_stay_on_a_server_without_workers_are_reported(
    app: Celery, caplog: pytest.LogCaptureFixture, server: str, again: Any, is_reported: bool
) -> None:
    scheduler = PerTenant(app)
    scheduler.broker_link.open()
    nodes = scheduler.broker_link.nodes = BrokerNodes(["a", "b"], share_data=False)
    publish(scheduler, record())
    nodes.home = server
    for published in (1, 2):
        publish(scheduler, record(published=published, **again))
    assert caplog.text.count("2 of 3 messages were not sent: it went to another server") == is_reported


def test_if_the_first_message_fails_the_others_wait_for_it(app: Celery, sent: Any) -> None:
    scheduler, errors, send_task = PerTenant(app), [ValueError("refused")], app.send_task

    def fail_once(*args: Any, **options: Any) -> Any:
        if errors:
            raise errors.pop()
        return send_task(*args, **options)

    app.send_task = fail_once
    assert publish(scheduler, record()).sent is Sent.REJECTED
    assert publish(scheduler, record()).sent is Sent.YES
    assert tenants(sent) == ALL


def broadcasting(app: Celery) -> None:
    app.conf.task_queues = (Queue("celery"), Broadcast("all"))
    app.conf.task_routes = {"beats.work": {"queue": "all"}}


def test_a_broadcast_is_an_ordinary_call_and_is_sent_once(app: Celery, sent: Any) -> None:
    broadcasting(app)
    scheduler = Scheduler(app)
    for _ in range(2):
        outcome = publish(scheduler, record())
        assert outcome.sent is Sent.UNCLAIMABLE
        assert "fanout exchange 'all'" in outcome.why
    assert [each[HEADER] for each in sent] == [None]


def test_so_is_the_broadcast_of_a_kept_scheduler(app: Celery, sent: Any) -> None:
    broadcasting(app)
    scheduler = celery.beat.Scheduler(app)
    source: Any = SimpleNamespace(scheduler=scheduler, app=app, name="theirs")
    seen = _apply_entry(
        source,
        scheduler.schedule["work"],
        scheduler.producer,
        RunToSend(record(), Mock(), {"job": "work"}, ""),
    )
    assert (seen.has_left, seen.broadcast) == (True, why_broadcast(app, "all", None))
    assert [each[HEADER] for each in sent] == [None]


def test_a_kept_scheduler_keeps_what_the_project_has_wrapped_around_its_sending(
    app: Celery, sent: Any
) -> None:
    scheduler = celery.beat.Scheduler(app)
    wrapper = scheduler.apply_async = Mock(wraps=scheduler.apply_async)
    source: Any = SimpleNamespace(scheduler=scheduler, app=app, name="theirs")
    for _ in range(2):
        _apply_entry(
            source,
            scheduler.schedule["work"],
            scheduler.producer,
            RunToSend(record(), Mock(), {"job": "work"}, ""),
        )
    assert (wrapper.call_count, len(sent)) == (2, 2)


@pytest.mark.parametrize(
    ("broker", "queues", "is_broadcast"),
    [
        ("amqp", [Broadcast("all")], True),
        ("amqp", [Queue("a", FANOUT), Queue("b", FANOUT)], True),
        ("amqp", [Queue("shared", FANOUT)], False),
        ("redis", [Queue("shared", FANOUT)], True),
        ("redis", [Queue("a", Exchange("all")), Broadcast("other")], False),
    ],
)
def test_a_run_stays_guarded_unless_several_workers_get_its_message(
    app: Celery, broker: str, queues: list[Queue], is_broadcast: bool
) -> None:
    app.conf.update(broker_url=f"{broker}://127.0.0.1", task_queues=queues)  # nothing connects to it
    assert bool(why_broadcast(app, "all", queues[:1])) is is_broadcast


def test_a_message_carries_our_header_though_its_task_replaces_the_headers(app: Celery) -> None:
    class Tenants(Task):  # type: ignore[misc]
        def apply_async(self, *args: Any, **options: Any) -> Any:
            return super().apply_async(*args, **{**options, "headers": {"tenant": "a"}})

    @app.task(name="beats.work", base=Tenants, shared=False)
    def work() -> None: ...

    sent: list[dict[str, Any]] = []

    def note(headers: dict[str, Any], **_: Any) -> None:
        sent.append(headers)

    after_task_publish.connect(note)
    try:
        assert publish(Scheduler(app), record()).sent is Sent.YES
    finally:
        after_task_publish.disconnect(note)
    assert [each["tenant"] for each in sent] == ["a"]
    header = read_header(sent[0].get("jobguard"))
    assert header
    assert header.occurrence == record().occurrence
