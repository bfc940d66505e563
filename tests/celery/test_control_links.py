"""Remote control keeps its connections, and waits for a distant worker's reply."""

import math
import threading
import time
from collections.abc import Callable, Iterator
from contextlib import contextmanager, suppress
from functools import partial
from itertools import count
from types import SimpleNamespace
from typing import Any
from unittest.mock import patch
from uuid import uuid4

import pytest
import redis
from celery import Celery

from jobguard.celery import ask_workers, broker_link, control_links
from jobguard.celery.ask_workers import CLOCK, PROMISE, Question, ask
from jobguard.celery.beat.recover.promises import Promises
from jobguard.celery.control_links import ControlLink
from jobguard.system.clock import boottime
from tests.harness.clocks import HOUR_S, VirtualTime
from tests.harness.distance import Distance, distant
from tests.harness.patience import PATIENCE_S, in_time
from tests.harness.stores import eventually

FIREWALL_FORGETS_S = 240


@pytest.fixture
def distance(redis_url: str) -> Iterator[Distance]:
    with distant(redis_url, 0.0) as distance:
        yield distance


@pytest.fixture
def app(redis_url: str, distance: Distance, monkeypatch: pytest.MonkeyPatch) -> Iterator[Celery]:
    monkeypatch.setattr(ask_workers, "WORKER_ANSWER_S", PATIENCE_S)
    with Celery(broker=distance.url(redis_url), set_as_current=False) as app:
        app.conf.control_exchange = uuid4().hex
        yield app


@pytest.fixture
def clock(monkeypatch: pytest.MonkeyPatch) -> VirtualTime:
    monkeypatch.setattr(control_links, "time", clock := VirtualTime())
    monkeypatch.setattr(broker_link, "time", clock)
    return clock


@contextmanager
def worker(app: Celery, url: str, before_reply: Callable[[Any, dict[str, Any]], None]) -> Iterator[None]:
    """Reply to `ping` as the worker w1."""
    is_over = threading.Event()
    with Celery(broker=url, set_as_current=False) as own, own.connection_for_read() as connection:
        own.conf.control_exchange = app.conf.control_exchange
        mailbox = own.control.mailbox(connection)
        mailbox.producer_pool = None
        node = mailbox.Node("w1", handlers={"ping": lambda _: "pong"}, channel=connection.default_channel)

        def on_request(body: dict[str, Any], message: Any) -> None:
            before_reply(node, body)
            node.handle_message(body, message)

        def listen() -> None:
            while not is_over.is_set():
                with suppress(TimeoutError):
                    connection.drain_events(timeout=0.02)

        node.listen(callback=on_request)
        with suppress(TimeoutError):
            # Redis subscribes only now.
            connection.drain_events(timeout=0.02)
        thread = threading.Thread(target=listen)
        thread.start()
        try:
            yield
        finally:
            is_over.set()
            thread.join()


def test_further_requests_open_no_connection(app: Celery, redis_url: str, distance: Distance) -> None:
    with worker(app, redis_url, lambda *_: None):
        assert ask(app, "ping", ["w1"]) == {"w1": "pong"}
        opened = distance.opened
        assert ask(app, "ping", ["w1"]) == {"w1": "pong"}
        control_links.broadcast(app, "ping", destination=["w2"])
        assert distance.opened == opened


def test_a_connection_that_was_closed_while_it_was_idle_costs_no_reply(
    app: Celery, redis_url: str, distance: Distance, monkeypatch: pytest.MonkeyPatch
) -> None:
    monkeypatch.setattr(broker_link, "_TRUSTED_S", 0.0)
    with worker(app, redis_url, lambda *_: None):
        assert ask(app, "ping", ["w1"])
        distance.cut()
        assert ask(app, "ping", ["w1"])


@pytest.fixture
def long_timeouts(monkeypatch: pytest.MonkeyPatch) -> dict[str, float]:
    """Return transport options with which only the test of a connection ends before an hour is over."""
    monkeypatch.setattr(broker_link, "_TRUSTED_S", 0.0)
    monkeypatch.setattr(broker_link, "_BRIEF_TEST_S", 0.05)
    return {"socket_timeout": HOUR_S, "read_timeout": HOUR_S}


def test_a_silently_dropped_connection_does_not_hold_a_request_for_the_apps_timeout(
    app: Celery, redis_url: str, distance: Distance, long_timeouts: dict[str, float]
) -> None:
    app.conf.broker_transport_options = long_timeouts
    with worker(app, redis_url, lambda *_: None):
        assert ask(app, "ping", ["w1"])
        distance.forget()
        assert ask(app, "ping", ["w1"])


@pytest.mark.slow
def test_a_silently_dropped_connection_to_rabbitmq_does_not_hold_a_request_either(
    app: Celery, rabbitmq_url: str, long_timeouts: dict[str, float]
) -> None:
    app.conf.broker_transport_options = long_timeouts
    with distant(rabbitmq_url, 0.0) as distance, worker(app, rabbitmq_url, lambda *_: None):
        app.conf.broker_url = distance.url(rabbitmq_url)
        assert ask(app, "ping", ["w1"])
        distance.forget()
        assert ask(app, "ping", ["w1"])


def test_a_link_is_replaced_without_waiting_for_a_reply_that_cannot_come(
    app: Celery, redis_url: str, distance: Distance, long_timeouts: dict[str, float]
) -> None:
    app.conf.broker_transport_options = long_timeouts | {"health_check_interval": 1e-6}
    control = ControlLink(app)
    connection = control.link.open()
    distance.forget()
    # Only the connection for replies stays dropped.
    connection.default_channel.pool.disconnect()
    assert control.broadcast(app, "ping", reply=True, timeout=0.01) == []
    with worker(app, redis_url, lambda *_: None):
        assert control.broadcast(app, "ping", reply=True, timeout=PATIENCE_S, limit=1)
    control.link.drop()


def test_a_connection_that_a_firewall_may_have_forgotten_is_replaced_without_a_test(
    app: Celery, redis_url: str, distance: Distance, clock: VirtualTime
) -> None:
    with worker(app, redis_url, lambda *_: None):
        assert ask(app, "ping", ["w1"])
        clock.sleep(FIREWALL_FORGETS_S)
        opened = distance.opened
        assert ask(app, "ping", ["w1"])
        assert distance.opened > opened


def test_a_standby_keeps_its_connection_ready_for_a_promise(
    app: Celery, redis_url: str, distance: Distance, clock: VirtualTime, monkeypatch: pytest.MonkeyPatch
) -> None:
    # Time must also pass while a link listens.
    skipped_s = clock.monotonic
    monkeypatch.setattr(clock, "monotonic", lambda: skipped_s() + time.monotonic())
    monkeypatch.setattr(control_links, "_WAIT_S", PATIENCE_S)
    promises = Promises(app, 15.0, store_answers=lambda _: True, joined_at=lambda: 0.0)
    requests = []
    with worker(app, redis_url, lambda _, request: requests.append(request)):
        assert ask(app, "ping", ["w1"])
        opened = distance.opened
        for _ in range(FIREWALL_FORGETS_S // 10):
            clock.sleep(10)
            promises.stay_ready()
        assert ask(app, "ping", ["w1"])
    assert (len(requests), distance.opened) == (1 + 3 + 1, opened)


def test_a_standby_that_has_started_before_the_workers_gets_ready_without_waiting_a_minute(
    app: Celery, redis_url: str, distance: Distance, monkeypatch: pytest.MonkeyPatch
) -> None:
    monkeypatch.setattr(control_links, "broadcast", partial(control_links.broadcast, limit=1))
    assert control_links.broadcast(app, "ping", reply=True, timeout=0.01) == []
    with worker(app, redis_url, lambda *_: None):
        Promises(app, 15.0, store_answers=lambda _: True, joined_at=lambda: 0.0).stay_ready()
        opened = distance.opened
        assert ask(app, "ping", ["w1"])
    assert distance.opened == opened


def test_a_beat_that_has_had_no_workers_for_long_pings_only_once_a_minute_again(
    app: Celery, clock: VirtualTime, monkeypatch: pytest.MonkeyPatch
) -> None:
    control_links.broadcast(app, "ping")
    requests = []
    monkeypatch.setattr(control_links, "broadcast", lambda *_, **how: requests.append(how))
    (control,) = control_links._idle_links(app)
    control.link.drop()
    clock.sleep(HOUR_S)
    control.link.note_use()
    clock.sleep(10)
    control_links.keep_alive(app)
    assert requests == []
    clock.sleep(60)
    control_links.keep_alive(app)
    assert len(requests) == 1


def test_the_thread_for_promises_sends_no_keep_alive(
    app: Celery, clock: VirtualTime, monkeypatch: pytest.MonkeyPatch
) -> None:
    control_links.broadcast(app, "ping")
    clock.sleep(FIREWALL_FORGETS_S)
    requests = []
    monkeypatch.setattr(control_links, "broadcast", lambda *_, **how: requests.append(how))
    Promises(app, 15.0, store_answers=lambda _: True, joined_at=lambda: 0.0).renew()
    assert requests == []


def test_a_reply_to_an_earlier_request_does_not_take_the_place_of_this_one(
    app: Celery, redis_url: str
) -> None:
    def reply_late(node: Any, request: dict[str, Any]) -> None:
        node.reply({"w1": "late"}, ticket="earlier", **request["reply_to"])

    with worker(app, redis_url, reply_late):
        assert ask(app, "ping", ["w1"]) == {"w1": "pong"}


def test_a_reply_may_be_as_much_later_as_a_connection_takes(
    app: Celery, redis_url: str, monkeypatch: pytest.MonkeyPatch
) -> None:
    monkeypatch.setattr(control_links, "_LATER_MAX_S", PATIENCE_S)
    control = ControlLink(app)
    control.link.open()
    control.link.connect_s = PATIENCE_S
    with worker(app, redis_url, lambda *_: time.sleep(0.05)):
        assert control.broadcast(app, "ping", reply=True, timeout=0.01) == [{"w1": "pong"}]
    control.link.drop()


@pytest.fixture(params=["redis_url", pytest.param("rabbitmq_url", marks=pytest.mark.slow)])
def broker_url(request: pytest.FixtureRequest, app: Celery, monkeypatch: pytest.MonkeyPatch) -> str:
    """Return the broker of an app whose requests hardly wait for their replies."""
    monkeypatch.setattr(ask_workers, "WORKER_ANSWER_S", 0.01)
    monkeypatch.setattr(control_links, "_LATER_MAX_S", 0.0)
    monkeypatch.setattr(control_links, "SILENT_MAX_S", HOUR_S)
    url: str = request.getfixturevalue(request.param)
    app.conf.broker_url = url
    return url


def test_a_late_reply_counts_at_the_next_question_and_has_the_date_of_its_own(
    app: Celery, broker_url: str
) -> None:
    may_reply = threading.Event()
    question = Question(app, "ping")
    with worker(app, broker_url, lambda *_: may_reply.wait(PATIENCE_S)):
        assert question.ask() == {}
        asked_by = boottime()
        may_reply.set()
        # No worker has this name, so only the first request gets a reply.
        (reply,) = eventually(lambda: question.ask(["w2"])).values()
    assert reply.answer == "pong"
    assert reply.asked_at < asked_by


def test_a_late_reply_to_the_keep_alive_does_not_cost_the_connection(app: Celery, broker_url: str) -> None:
    """The next promise would first have to connect, which takes two seconds at a distance."""
    assert control_links.broadcast(app, "ping", reply=True, timeout=0.01) == []
    (control,) = control_links._idle_links(app)
    assert not control.link.connection.connected
    control_links.keep_alive(app)
    assert control.link.connection.connected


def test_a_reply_that_no_thread_has_read_is_no_silence(
    app: Celery, redis_url: str, monkeypatch: pytest.MonkeyPatch
) -> None:
    monkeypatch.setattr(control_links, "_WAIT_S", PATIENCE_S)
    with worker(app, redis_url, lambda *_: None):
        control_links.broadcast(app, "ping", reply=True, timeout=0, on_late=lambda _: None)
        (control,) = control_links._idle_links(app)
        monkeypatch.setattr(control_links, "SILENT_MAX_S", -PATIENCE_S)
        control.listen(0)
    assert control.link.connection.connected


def test_another_request_passes_a_late_reply_on(app: Celery, broker_url: str) -> None:
    may_reply = threading.Event()
    late: list[Any] = []
    with worker(app, broker_url, lambda *_: may_reply.wait(PATIENCE_S)):
        assert not control_links.broadcast(app, "ping", reply=True, timeout=0.01, on_late=late.append)
        may_reply.set()
        eventually(lambda: not ask(app, "ping", ["w2"]) and late)
    assert late == [{"w1": "pong"}]


def test_an_idle_beat_passes_a_late_reply_on(app: Celery, broker_url: str) -> None:
    may_reply = threading.Event()
    late: list[Any] = []
    promises = Promises(app, 15.0, store_answers=lambda _: True, joined_at=lambda: 0.0)
    with (
        worker(app, broker_url, lambda *_: may_reply.wait(PATIENCE_S)),
        patch("jobguard.celery.beat.recover.promises.keep_alive"),
    ):
        assert not control_links.broadcast(app, "ping", reply=True, timeout=0.01, on_late=late.append)
        may_reply.set()
        eventually(lambda: promises.stay_ready() or late)
    assert late == [{"w1": "pong"}]


def test_redis_keeps_no_queue_for_replies_that_are_no_longer_awaited(
    app: Celery, redis_url: str, monkeypatch: pytest.MonkeyPatch
) -> None:
    bindings = f"_kombu.binding.reply.{app.conf.control_exchange}.pidbox"
    with redis.Redis.from_url(redis_url) as admin:
        control_links.broadcast(app, "ping", reply=True, timeout=0, on_late=pytest.fail)
        control_links.read_late_replies(app)
        assert admin.scard(bindings) == 1
        later = time.monotonic() + control_links.LATE_MAX_S
        monkeypatch.setattr(control_links, "time", SimpleNamespace(monotonic=count(later).__next__))
        control_links.read_late_replies(app)
        assert admin.scard(bindings) == 0


def test_a_link_that_awaits_late_replies_is_replaced_after_a_long_silence(
    app: Celery, distance: Distance, monkeypatch: pytest.MonkeyPatch
) -> None:
    ping = partial(control_links.broadcast, app, "ping", reply=True, timeout=0, on_late=pytest.fail)
    monkeypatch.setattr(control_links, "SILENT_MAX_S", HOUR_S)
    ping()
    (control,) = control_links._idle_links(app)
    assert control.link.connection.connected
    monkeypatch.setattr(control_links, "SILENT_MAX_S", -HOUR_S)
    ping()
    assert not control.link.connection.connected


def test_a_worker_gets_its_promise_although_its_reply_is_late(app: Celery, broker_url: str) -> None:
    has_promise = threading.Event()
    promises = Promises(app, HOUR_S, store_answers=lambda _: False, joined_at=lambda: 0.0)

    def reply_late(node: Any, request: dict[str, Any]) -> None:
        node.handlers[PROMISE] = lambda _, **promise: promise["clocks"] == {"w1": 7.0} and has_promise.set()
        node.handlers["ping"] = lambda *_, **__: {CLOCK: 7.0}
        if request["method"] == "ping":
            time.sleep(5 * ask_workers.WORKER_ANSWER_S)

    with worker(app, broker_url, reply_late):
        promises.renew()
        in_time(has_promise.wait(PATIENCE_S))
        promises._unanswered_at = -math.inf
        promises._pings.wait(PATIENCE_S)
