"""An app whose beat reaches neither a store nor a broker."""

from collections.abc import Iterator
from contextlib import suppress
from typing import Any
from unittest.mock import patch

import pytest
from celery import Celery

from jobguard.celery.broker_link import BrokerLink
from tests.celery.beat.messages import NOWHERE


@pytest.fixture(autouse=True)
def links_closed() -> Iterator[None]:
    """Close the connections to the broker, which a beat leaves open until its process ends."""
    with patch.object(BrokerLink, "__init__", autospec=True, side_effect=BrokerLink.__init__) as made:
        yield
    for call in made.call_args_list:
        # The test may have ended the broker, or kept the link from being made.
        with suppress(Exception):
            call.args[0].drop()


@pytest.fixture
def app() -> Iterator[Celery]:
    with Celery("beats", broker="memory://", set_as_current=False) as app:
        app.conf.jobguard_endpoints = NOWHERE
        app.conf.jobguard_timeout = 0.2
        app.conf.beat_schedule = {"work": {"task": "beats.work", "schedule": 5.0, "args": (1,)}}
        yield app


@pytest.fixture
def published(app: Celery, monkeypatch: pytest.MonkeyPatch) -> list[dict[str, Any]]:
    """Collect what would reach the broker."""
    found: list[dict[str, Any]] = []

    def send_task(name: str, args: Any, kwargs: Any, **options: Any) -> Any:
        found.append({"name": name, "args": args, **options})

    monkeypatch.setattr(app, "send_task", send_task)
    return found
