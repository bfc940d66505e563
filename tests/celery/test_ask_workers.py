"""No question waits forever for a broker that has frozen."""

import os
import signal
from pathlib import Path

import pytest
import redis
from celery import Celery
from kombu import pools
from kombu.exceptions import OperationalError

from jobguard.celery import ask_broker, ask_workers, broker_link
from jobguard.doctor.broker import messages
from tests.harness import redis_broker


@pytest.mark.slow
def test_questions_to_a_frozen_broker_fail_and_work_again_afterwards(
    tmp_path: Path, monkeypatch: pytest.MonkeyPatch
) -> None:
    monkeypatch.setattr(broker_link, "_BROKER_ANSWER_S", 2.0)
    with redis_broker.running(tmp_path) as broker, Celery(broker=broker.url, set_as_current=False) as app:
        assert ask_workers.ask(app, "ping") == {}
        os.kill(broker.pid, signal.SIGSTOP)
        with pytest.raises((OperationalError, redis.TimeoutError)):
            ask_workers.ask(app, "ping")
        with pytest.raises((OperationalError, redis.TimeoutError)):
            ask_broker.queue_lengths(app, ["celery"])
        assert ask_broker.connection_error(app)
        os.kill(broker.pid, signal.SIGCONT)
        assert ask_workers.ask(app, "ping") == {}


@pytest.mark.parametrize(("chosen", "used"), [(None, 5), (30, 30)])
def test_the_apps_own_timeout_comes_first_and_sentinel_needs_one(chosen: int | None, used: int) -> None:
    with Celery(broker="sentinel://127.0.0.1:1/0", set_as_current=False) as app:
        app.conf.broker_transport_options = {"master_name": "main", "socket_timeout": chosen}
        options = broker_link.connection_with_timeouts(app).transport_options
        warnings = [finding.check for finding in messages(app, {}, {}) if finding.status == "warn"]
    assert (options["master_name"], options["socket_timeout"]) == ("main", used)
    assert ("sentinel" in warnings) == (chosen is None)


def test_an_app_with_a_small_pool_can_begin_to_send_during_a_question(
    monkeypatch: pytest.MonkeyPatch,
) -> None:
    # Kombu's pools and their limit belong to the whole process.
    connections = pools.Connections(limit=pools.use_global_limit)
    monkeypatch.setattr(pools, "connections", connections)
    monkeypatch.setattr(pools, "_groups", [connections])
    monkeypatch.setattr(pools, "_limit", [10])
    with Celery(broker="memory://", set_as_current=False) as app:
        app.conf.broker_pool_limit = 3
        monkeypatch.setattr(app.control, "broadcast", lambda *_, **__: app.pool.limit)
        assert ask_workers.broadcast(app, "ping") == 3
