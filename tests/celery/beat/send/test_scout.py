"""The scout leads a beat to the node of the broker at which a worker replies."""

from collections.abc import Iterator
from typing import Any

import pytest
from celery import Celery

from jobguard.celery import broker_nodes
from jobguard.celery.ask_workers import ask
from jobguard.celery.beat.send.scout import Scout
from jobguard.celery.broker_link import BrokerLink
from tests.harness.distance import distant


class Deployment:
    """Two URLs lead to one Redis, but the worker replies only through the URL on which it `listens`."""

    def __init__(self, app: Celery, urls: list[str]) -> None:
        self.urls = app.conf.broker_url = urls
        self.listens = urls[0]
        self.pings = 0
        self.replies_after_s = 0.0
        self.scout = Scout(app)
        self.scout.look()
        self.link = BrokerLink(app)
        app.control.broadcast = self._broadcast

    def _broadcast(self, _command: str, connection: Any, timeout: float, **_: object) -> list[dict[str, str]]:
        self.pings += 1
        is_heard = f":{connection.port}/" in self.listens and timeout > self.replies_after_s
        return [{"w1": "pong"}] if is_heard else []

    def sends_to(self) -> int:
        port = self.link.open().port
        return next(number for number, url in enumerate(self.urls) if f":{port}/" in url)


@pytest.fixture
def deployment(app: Celery, redis_url: str, monkeypatch: pytest.MonkeyPatch) -> Iterator[Deployment]:
    monkeypatch.setattr(broker_nodes, "_known", {})
    with distant(redis_url, 0.0) as spare:
        deployment = Deployment(app, [redis_url, spare.url(redis_url)])
        yield deployment
        deployment.link.drop()


def test_without_a_failure_no_worker_is_asked(deployment: Deployment) -> None:
    deployment.scout.look()
    assert (deployment.sends_to(), deployment.pings) == (0, 0)


@pytest.mark.parametrize("listens", [0, 1])
def test_a_beat_returns_to_the_first_node_only_if_the_workers_are_there(
    deployment: Deployment, listens: int
) -> None:
    deployment.link.nodes.note_failure(deployment.urls[0], has_stalled=False)
    assert deployment.sends_to() == 1
    deployment.listens = deployment.urls[listens]
    deployment.scout.look()
    assert deployment.sends_to() == listens


def test_a_beat_follows_workers_that_have_moved_and_return(app: Celery, deployment: Deployment) -> None:
    deployment.listens = deployment.urls[1]
    assert ask(app, "ping") == {}
    deployment.scout.look()
    assert deployment.sends_to() == 1
    deployment.listens = deployment.urls[0]
    deployment.scout.look()
    assert deployment.sends_to() == 0


def test_a_beat_follows_workers_whose_replies_are_late(app: Celery, deployment: Deployment) -> None:
    deployment.listens = deployment.urls[1]
    deployment.replies_after_s = 3.0
    assert ask(app, "ping") == {}
    deployment.scout.look()
    assert deployment.sends_to() == 1
