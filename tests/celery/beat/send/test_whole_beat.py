"""A whole beat looks for the workers, and reports the messages that it could not send."""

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
    monkeypatch.setattr("jobguard.celery.beat.loop.SCOUT_S", 0.1)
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
