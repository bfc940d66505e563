"""jobguard's connections try every node of the broker, and wait for none forever."""

import os
import signal
import socket
import ssl
from collections.abc import Iterator
from concurrent.futures import ThreadPoolExecutor
from pathlib import Path
from typing import Any
from unittest.mock import patch

import amqp
import pytest
import redis
from celery import Celery
from kombu import Connection
from kombu.exceptions import OperationalError

from jobguard.celery import broker_link, broker_nodes
from jobguard.celery.ask_broker import connection_error, queue_lengths
from jobguard.celery.ask_workers import ask, why_no_remote_control
from jobguard.celery.beat.scheduler import Scheduler
from jobguard.celery.beat.send.sending import Sent
from jobguard.celery.broker_link import BrokerBlocked, BrokerLink
from jobguard.doctor.broker import broker, kombu_release, messages
from tests.celery.beat.messages import NOWHERE, record
from tests.celery.stage import publish
from tests.harness import redis_broker
from tests.harness.certificates import Authority
from tests.harness.clocks import HOUR_S
from tests.harness.patience import PATIENCE_S
from tests.harness.ports import REFUSING
from tests.harness.redis_broker import Broker
from tests.harness.workers import Bench, until

DEAD = [f"redis://{REFUSING}/{number}" for number in range(4)]


@pytest.fixture
def app(monkeypatch: pytest.MonkeyPatch) -> Iterator[Celery]:
    monkeypatch.setattr(broker_nodes, "_known", {})
    with Celery(set_as_current=False) as app:
        app.conf.jobguard_endpoints = NOWHERE
        app.conf.beat_schedule = {"work": {"task": "beats.work", "schedule": 5.0}}
        yield app


@pytest.fixture
def nodes(app: Celery, tmp_path: Path, monkeypatch: pytest.MonkeyPatch) -> Iterator[list[Broker]]:
    """These two servers share no data, so a test sees which of them has got a message."""
    monkeypatch.setattr(broker_link, "BROKER_ANSWER_S", 2.0)
    with redis_broker.running(tmp_path / "a") as first, redis_broker.running(tmp_path / "b") as second:
        app.conf.broker_url = [first.url, second.url]
        yield [first, second]


@pytest.fixture
def beat(app: Celery, nodes: list[Broker]) -> Iterator[Scheduler]:
    """This beat has sent one message to the first node."""
    scheduler = Scheduler(app)
    assert publish(scheduler, record()).sent is Sent.YES
    yield scheduler
    scheduler.broker_link.close()


def command(node: Broker, *words: object) -> Any:
    with redis.Redis.from_url(node.url) as client:
        return client.execute_command(*words)  # type: ignore[no-untyped-call]


def queued(node: Broker) -> int:
    return int(command(node, "LLEN", "celery"))


# --- choosing a node ---


@pytest.mark.parametrize("strategy", ["round-robin", "shuffle"])
def test_every_url_is_tried_and_those_that_have_failed_come_last(
    app: Celery, redis_url: str, strategy: str, monkeypatch: pytest.MonkeyPatch
) -> None:
    app.conf.broker_url = ";".join([*DEAD, redis_url])
    app.conf.broker_failover_strategy = strategy
    assert connection_error(app) is None
    tried = []
    connect = Connection.ensure_connection

    def note(connection: Any, **how: Any) -> Any:
        tried.append(connection.as_uri())
        return connect(connection, **how)

    monkeypatch.setattr(Connection, "ensure_connection", note)
    assert queue_lengths(app, ["unused"]) == {"unused": 0}
    assert broker(app).text == f"{Connection(redis_url).as_uri()} answers"
    assert tried == [Connection(redis_url).as_uri()] * 2


def test_a_silent_sentinel_is_asked_only_once(app: Celery, monkeypatch: pytest.MonkeyPatch) -> None:
    """Some releases of redis-py would ask it again and again, with pauses, before they try the next."""
    monkeypatch.setattr(broker_link, "_SENTINEL_ANSWER_S", 0.01)
    app.conf.broker_transport_options = {"master_name": "main"}
    connect = redis.Connection._connect
    with (
        socket.create_server(("127.0.0.1", 0)) as silent,
        patch.object(redis.Connection, "_connect", autospec=True, side_effect=connect) as connects,
    ):
        app.conf.broker_url = f"sentinel://127.0.0.1:{silent.getsockname()[1]}/0"
        assert "No master found" in str(connection_error(app))
    assert connects.call_count == 1


def test_the_broker_is_unreachable_if_all_its_nodes_are(app: Celery) -> None:
    app.conf.broker_url = DEAD
    assert "refused" in str(connection_error(app))


@pytest.mark.slow
def test_a_beat_sends_again_after_an_outage_although_the_first_node_stays_dead(
    beat: Scheduler, nodes: list[Broker]
) -> None:
    os.kill(nodes[0].pid, signal.SIGKILL)
    with redis.Redis.from_url(nodes[1].url) as only_client:
        only_client.config_set("maxclients", 1)
        assert publish(beat, record()).sent is Sent.NO
        only_client.config_set("maxclients", 100)
    assert publish(beat, record()).sent is Sent.YES
    assert queued(nodes[1]) == 1


@pytest.mark.slow
@pytest.mark.parametrize(
    "fault",
    [("CLIENT", "PAUSE", 3_600_000, "WRITE"), ("REPLICAOF", *REFUSING.split(":"))],
    ids=["blocks", "has become a replica"],
)
def test_a_message_goes_to_the_next_node_if_the_first_takes_no_writes(
    beat: Scheduler, nodes: list[Broker], fault: tuple[object, ...]
) -> None:
    command(nodes[0], *fault)
    assert publish(beat, record()).sent is Sent.YES
    assert queued(nodes[1]) == 1


@pytest.mark.slow
def test_a_rejected_message_is_no_reason_to_leave_a_node(beat: Scheduler, nodes: list[Broker]) -> None:
    command(nodes[0], "SET", "celery", "not a list")
    assert publish(beat, record()).sent is Sent.REJECTED
    assert queued(nodes[1]) == 0


@pytest.mark.slow
def test_a_frozen_node_gets_no_copy_of_a_message(
    beat: Scheduler, nodes: list[Broker], monkeypatch: pytest.MonkeyPatch
) -> None:
    monkeypatch.setattr(broker_link, "_TRUSTED_S", 0.0)
    os.kill(nodes[0].pid, signal.SIGSTOP)
    assert publish(beat, record()).sent is Sent.YES
    os.kill(nodes[0].pid, signal.SIGCONT)
    assert [queued(node) for node in nodes] == [1, 1]


@pytest.mark.parametrize(
    ("is_patient", "max_retries", "tries"), [(False, 0, 1), (False, 3, 2), (True, 0, 1), (True, 3, 4)]
)
def test_a_message_gets_a_second_try_and_on_a_patient_link_all_that_its_policy_allows(
    app: Celery, redis_url: str, is_patient: bool, max_retries: int, tries: int
) -> None:
    policy = {"max_retries": max_retries, "interval_start": 0, "interval_step": 0}
    app.conf.broker_url = redis_url
    with (
        patch.object(redis.Redis, "lpush", side_effect=redis.ConnectionError) as push,
        BrokerLink(app, is_patient=is_patient) as connection,
        pytest.raises(OperationalError),
    ):
        connection.Producer().publish("work", "unused", retry=True, retry_policy=policy)
    assert push.call_count == tries


def test_a_silent_connection_is_kept_only_while_rabbitmq_blocks_it(app: Celery) -> None:
    """A new connection would not know of the alarm, and would take one more message."""
    app.conf.broker_url = f"pyamqp://{REFUSING}//"
    link = BrokerLink(app)
    notices = link.connection.transport_options
    with patch.object(link.connection, "collect") as drop:
        notices["on_blocked"]("low on memory")
        link.distrust()
        drop.assert_not_called()
        notices["on_unblocked"]()
        link.distrust()
        drop.assert_called_once()


def test_a_notice_of_an_alarm_is_read_before_a_connection_is_given_up(app: Celery) -> None:
    """Without confirmations, the blocked connection may hold messages that count as sent."""
    app.conf.broker_url = f"pyamqp://{REFUSING}//"
    link = BrokerLink(app)

    def read_notice(**_: object) -> None:
        link.connection.transport_options["on_blocked"]("low on memory")
        raise TimeoutError

    with (
        patch.object(Connection, "connected", new=True),
        patch.object(link.connection, "drain_events", read_notice),
        patch.object(link.connection, "collect") as drop,
    ):
        link.distrust()
    drop.assert_not_called()


def test_a_silent_tls_connection_to_rabbitmq_is_dropped_without_waiting(
    app: Celery, tmp_path: Path, monkeypatch: pytest.MonkeyPatch
) -> None:
    authority = Authority(tmp_path)
    pair = authority.issue("node")
    tls = ssl.SSLContext(ssl.PROTOCOL_TLS_SERVER)
    tls.load_cert_chain(pair.cert, pair.key)
    # The test's server completes the TLS handshake, but speaks no AMQP. So py-amqp must not wait for it.
    monkeypatch.setattr(amqp.Connection, "drain_events", lambda self, timeout: self._on_open_ok())
    with socket.create_server(("127.0.0.1", 0)) as listener, ThreadPoolExecutor() as threads:
        listener.settimeout(PATIENCE_S)
        app.conf.broker_url = f"amqp://127.0.0.1:{listener.getsockname()[1]}"
        app.conf.broker_use_ssl = {"ca_certs": str(authority.cacert)}
        link = BrokerLink(app, answer_s=HOUR_S)
        accepted = threads.submit(lambda: tls.wrap_socket(listener.accept()[0], server_side=True))
        link.open()
        with accepted.result():
            threads.submit(link.drop).result(PATIENCE_S)
    assert not link.connection.connected


def test_doctor_warns_of_a_kombu_whose_last_read_from_redis_cannot_be_abandoned(
    app: Celery, monkeypatch: pytest.MonkeyPatch
) -> None:
    app.conf.broker_url = DEAD[0]
    assert list(kombu_release(app)) == []
    monkeypatch.delattr("kombu.transport.redis.Channel._in_poll")
    assert [(finding.check, finding.status) for finding in kombu_release(app)] == [("kombu", "warn")]


# --- questions ---


def test_an_alarm_of_rabbitmq_is_no_refusal_of_remote_control(app: Celery, redis_url: str) -> None:
    app.conf.broker_url = redis_url
    assert why_no_remote_control(app, BrokerBlocked()) == ""


@pytest.mark.slow
def test_questions_to_a_frozen_broker_fail_and_work_again_afterwards(
    app: Celery, nodes: list[Broker]
) -> None:
    app.conf.broker_url = nodes[0].url
    os.kill(nodes[0].pid, signal.SIGSTOP)
    with pytest.raises(OperationalError):
        ask(app, "ping")
    with pytest.raises(OperationalError):
        queue_lengths(app, ["celery"])
    assert connection_error(app)
    os.kill(nodes[0].pid, signal.SIGCONT)
    assert ask(app, "ping") == {}


@pytest.mark.slow
def test_a_worker_is_heard_whatever_the_polling_interval_is(app: Celery, bench: Bench) -> None:
    app.conf.broker_url = bench.broker
    app.conf.broker_transport_options = {"polling_interval": 3600, "socket_timeout": 3600}
    assert ask(app, "ping") == {}
    bench.worker()
    until(lambda: ask(app, "ping"), "the worker answers")


@pytest.mark.parametrize(("chosen", "used"), [(None, 5), (30, 30)])
def test_the_apps_own_timeout_comes_first_and_a_silent_sentinel_takes_only_a_second(
    app: Celery, chosen: int | None, used: int
) -> None:
    app.conf.broker_url = f"sentinel://{REFUSING}/0"
    login = {"password": "secret"}
    app.conf.broker_transport_options = {
        "master_name": "main",
        "socket_timeout": chosen,
        "sentinel_kwargs": login,
    }
    options = BrokerLink(app).connection.transport_options
    assert (options["master_name"], options["socket_timeout"]) == ("main", used)
    briefly = {"socket_timeout": 1, "socket_connect_timeout": 1, "retry": None}
    assert options["sentinel_kwargs"] == login | briefly
    warnings = [finding.check for finding in messages(app, {}, {}) if finding.status == "warn"]
    assert ("sentinel" in warnings) == (chosen is None)
