"""A whole beat looks for the workers, reports what it could not send, and leaves a successor its runs."""

import logging
from contextlib import closing
from typing import Any

import pytest
from celery import Celery
from kombu.exceptions import OperationalError

from jobguard.celery import broker_nodes
from jobguard.celery.beat.scheduler import Scheduler
from tests.celery.beat.messages import PerTenant
from tests.celery.stage import Stage
from tests.harness.distance import distant
from tests.harness.stores import eventually

pytestmark = pytest.mark.slow


@pytest.fixture
def app(app: Celery, stage: Stage, redis_url: str) -> Celery:
    app.conf.update(
        broker_url=redis_url,
        beat_schedule={"work": {"task": "beats.work", "schedule": 1.0}},
        task_default_queue=stage.keys.namespace,
        jobguard_endpoints=stage.client.urls,
        jobguard_namespace=stage.keys.namespace,
    )
    return app


def test_a_beat_moves_to_the_node_of_the_workers(
    app: Celery, redis_url: str, monkeypatch: pytest.MonkeyPatch
) -> None:
    monkeypatch.setattr(broker_nodes, "_known", {})
    monkeypatch.setattr("jobguard.celery.beat.services.SCOUT_S", 0.1)
    with distant(redis_url, 0.0) as spare:

        def reply_on_the_spare(command: str, connection: Any, **_: object) -> list[dict[str, Any]]:
            return [{"w1": {"ok": "pong"}}] if (command, connection.port) == ("ping", spare.port) else []

        app.conf.broker_url = [redis_url, spare.url(redis_url)]
        app.control.broadcast = reply_on_the_spare
        with closing(Scheduler(app)) as beat:
            eventually(lambda: beat.tick() >= 0 and beat.broker_link.open().port == spare.port)


def test_a_beat_reports_a_tenant_that_it_has_left_out(app: Celery, stage: Stage) -> None:
    send_task = app.send_task

    def leave_out_south(*args: Any, **options: Any) -> Any:
        if options["headers"]["tenant"] == "south":
            raise OperationalError("the broker is silent")
        return send_task(*args, **options)

    app.send_task = leave_out_south
    with closing(PerTenant(app)) as beat:
        eventually(lambda: beat.tick() >= 0 and stage.client.get(stage.keys.failed_subtasks("work")))


@pytest.mark.parametrize(("has_successor", "tenants"), [(True, []), (False, ["north", "south", "west"])])
def test_a_beat_that_has_resigned_in_a_blocked_log_sends_only_what_no_other_has_dealt_with(
    app: Celery,
    stage: Stage,
    sent: list[dict[str, Any]],
    caplog: pytest.LogCaptureFixture,
    monkeypatch: pytest.MonkeyPatch,
    has_successor: bool,
    tenants: list[str],
) -> None:
    app.conf.jobguard_jobs = {"work": {"start_deadline": 2}}
    blocked = []

    def block_once(line: logging.LogRecord) -> bool:
        if "Sending due task" in line.msg and not blocked:
            (run,) = stage.client.prefix(stage.keys.prefix("open")).kvs
            blocked.append(run)
            beat._loop._election.resign()  # as the watchdog does
            if has_successor:
                with closing(PerTenant(app)) as successor:
                    eventually(lambda: successor.tick() >= 0 and not stage.client.get(run.key), 30)
            sent.clear()
        return True

    caplog.set_level(logging.INFO, "celery.beat")
    monkeypatch.setattr(logging.getLogger("celery.beat"), "filters", [block_once])
    with closing(PerTenant(app)) as beat:
        eventually(lambda: beat.tick() >= 0 and blocked)
    assert [each["tenant"] for each in sent] == tenants
