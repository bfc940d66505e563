"""Jobs in a real store, and senders whose rounds the test makes itself."""

import json
from collections.abc import Iterator
from contextlib import contextmanager
from datetime import UTC, datetime, timedelta
from itertools import count
from typing import Any

import pytest
from msgspec.structs import replace

from jobguard import Client, schedules
from jobguard.alarms.sender import BEAT, Sender, senders
from jobguard.errors import Unavailable
from jobguard.operate.audited import Actor
from jobguard.runs.records.run import Verdict
from jobguard.settings import Settings
from tests.harness.receiver import Receiver
from tests.harness.sample_records import NOT_SOON, done, ended

ANN = Actor(by="ann", via="test", reason="asked for")
SECRET = "whsec_MfKQ9r8GKYqrTwjUPD8ILPZIo2LaLaSw"
TOKEN = "s3cr3tt0ken"


class Desk:
    def __init__(self, client: Client) -> None:
        self.client = client
        self.beat = client.election("beat", 300)
        self.beat.campaign()
        self._senders: list[Sender] = []
        self._seconds_ago = count(1000, -1)
        self.report_due = datetime.now(UTC) - timedelta(days=1)

    def next_morning(self) -> None:
        self.report_due = datetime.now(UTC)

    def add(self, *jobs: str, **about: Any) -> None:
        for job in jobs:
            schedules.add(self.client, job, schedules.Definition(task="t", cron=NOT_SOON, **about), actor=ANN)

    def fail(self, *jobs: str, error: str = "the database is down") -> None:
        for job in jobs:
            ended(self.client, replace(done(job, next(self._seconds_ago), Verdict.FAILED), error=error))

    def succeed(self, *jobs: str) -> None:
        for job in jobs:
            run = done(job, next(self._seconds_ago))
            ended(self.client, replace(run, finished=self.client.store_time()))

    def sender(self, role: str = BEAT, client: Client | None = None, **settings: Any) -> Sender:
        secret = SECRET if "webhook" in settings else None
        chosen = Settings(session_ttl=300, webhook_secret=secret, **settings)
        (made,) = senders(chosen, role, client or self.client)
        self._senders.append(made)
        return made

    def close(self) -> None:
        for each in self._senders:
            each.close()
        self.beat.resign()


def work(*some: Sender) -> None:
    """Do what the threads of these senders do every five seconds."""
    for sender in some:
        sender.round(timeout=0)
        for outbox in sender.channel.outboxes:
            outbox.round(sender.fence)


def chat_url(service: Receiver) -> str:
    """Return the URL by which Apprise takes this receiver for Mattermost."""
    return f"mmost://127.0.0.1:{service.port}/{TOKEN}"


def chat_texts(service: Receiver) -> list[str]:
    return [json.loads(each.body)["text"] for each in service.requests]


def titles(service: Receiver) -> list[str]:
    return [each.splitlines()[0].partition(": ")[2] for each in chat_texts(service)]


@contextmanager
def outage(client: Client) -> Iterator[pytest.MonkeyPatch]:
    def down(*_: object, **__: object) -> None:
        raise Unavailable("no node answers")

    with pytest.MonkeyPatch.context() as patch:
        for name in ("txn", "txn_known", "prefix"):
            patch.setattr(client, name, down)
        yield patch
