"""What a worker does if its reply to a remote-control request fails."""

import os
import signal
from collections.abc import Iterator
from contextlib import closing
from pathlib import Path
from unittest.mock import patch
from uuid import uuid4

import pytest
import redis
from celery import Celery
from kombu.exceptions import OperationalError
from kombu.messaging import Producer

from jobguard.celery.ask_workers import ask
from jobguard.celery.control_links import ControlLink
from jobguard.celery.worker.remote_control import give_up_replies
from tests.harness import redis_broker
from tests.harness.stores import Node
from tests.harness.workers import Bench, until

FULL = redis.ResponseError("command not allowed when used memory > 'maxmemory'")
REFUSED = "jobguard: the broker has refused a reply"


@pytest.fixture
def app(redis_url: str) -> Iterator[Celery]:
    with Celery(broker=redis_url, set_as_current=False) as app:
        app.conf.control_exchange = uuid4().hex
        give_up_replies(app)
        yield app


def reply(app: Celery, error: Exception) -> None:
    """Reply as a worker does, while each try raises `error`."""
    with (
        app.connection_for_read() as connection,
        patch.object(Producer, "_publish", autospec=True, side_effect=error),
    ):
        node = app.control.mailbox.Node("w1", None, connection.default_channel, {"ping": lambda _: "pong"})
        node.dispatch("ping", reply_to={"exchange": "replies", "routing_key": "asker"}, ticket="1")


def test_a_refused_reply_is_only_logged(app: Celery, caplog: pytest.LogCaptureFixture) -> None:
    reply(app, FULL)
    (line,) = caplog.messages
    assert line.startswith(REFUSED)
    assert "maxmemory" in line


def test_a_broken_connection_is_left_to_celery_which_resets_its_remote_control(app: Celery) -> None:
    with pytest.raises(OperationalError, match="cut"):
        reply(app, redis.ConnectionError("cut"))


@pytest.mark.slow
def test_a_worker_survives_a_full_redis_and_broken_connections_and_replies_again(
    tmp_path: Path, store: Node
) -> None:
    with (
        redis_broker.running(tmp_path / "broker") as server,
        redis.Redis.from_url(server.url) as admin,
        closing(Bench(tmp_path, store, server.url, namespace=uuid4().hex)) as bench,
        Celery(broker=server.url, set_as_current=False) as asking,
    ):
        worker = bench.worker()
        until(lambda: ask(asking, "ping"), "the worker replies")
        os.kill(worker.process.pid, signal.SIGSTOP)
        control = ControlLink(asking)
        # The request stays open, because its queue would be deleted if it ended without a reply.
        with closing(control.link), patch.object(control, "_collect", return_value=["not read"]):
            control.broadcast(asking, "ping", reply=True)
            admin.config_set("maxmemory", 1)
            os.kill(worker.process.pid, signal.SIGCONT)
            until(lambda: "maxmemory" in worker.log, "Redis refuses the reply")
            admin.config_set("maxmemory", 0)
        assert "Control command error" not in worker.log
        assert REFUSED in worker.log
        until(lambda: ask(asking, "ping"), "the worker replies when Redis has room")
        admin.client_kill_filter(_type="normal")
        admin.client_kill_filter(_type="pubsub")
        until(lambda: ask(asking, "ping"), "the worker replies on new connections")
