"""Run real beats, and read the messages and records that they write."""

import json
import time
from collections.abc import Callable, Iterator
from contextlib import contextmanager
from dataclasses import dataclass, field
from threading import Thread
from typing import Any

import redis

from jobguard.celery.beat.election import BeatElection
from jobguard.celery.beat.role import Role, decide
from jobguard.runs.keys import Occurrence
from jobguard.runs.records.encoding import decode
from jobguard.runs.records.header import HEADER, Header, read_header
from jobguard.runs.records.run import Open
from jobguard.settings import Settings
from tests.harness import forked, rabbitmq
from tests.harness.celery_command import CELERY
from tests.harness.workers import Bench, CeleryProcess, until

# Policies under which no run is missed or skipped, even if the host pauses for a while.
PATIENT = {
    "TEST_JOBS": '{"work": {"overlap": "allow", "catch_up": {"all": 50}, "start_deadline": 3600}}',
    "TEST_TTL": "10",
}


@dataclass(frozen=True)
class Message:
    """A message in the queue."""

    task_id: str
    header: Header
    headers: dict[str, Any]

    @property
    def occurrence(self) -> Occurrence:
        return self.header.occurrence


class BeatProcess(CeleryProcess):
    @property
    def leads(self) -> bool:
        return self.terms > 0

    @property
    def terms(self) -> int:
        """How often this beat has become the leader."""
        return self.log.count("this beat leads")


@dataclass
class Beats:
    """The beats of a test, which use the store and the broker of its bench."""

    bench: Bench
    beats: list[BeatProcess] = field(default_factory=list)

    def start(self, app: str = "tests.celery.beat_app", **environment: Any) -> BeatProcess:
        name = f"beat{len(self.beats) + 1}"
        path = self.bench.directory / f"{name}.log"
        texts = {
            key: each if isinstance(each, str) else json.dumps(each) for key, each in environment.items()
        }
        command = [*CELERY, "-A", app, "beat", "-l", "INFO", "--pidfile="]
        command += ["--schedule", str(self.bench.directory / "stock-schedule")]  # for Celery's own scheduler
        with path.open("wb") as log:
            process = forked.start(command, log, self.bench.environment(**texts))
        beat = BeatProcess(name, process, path)
        self.beats.append(beat)
        return beat

    def close(self) -> None:
        for beat in self.beats:
            if beat.process.poll() is None:
                beat.kill()

    def messages(self, queue: str = "celery") -> list[Message]:
        """Return the messages that no worker has taken, oldest first."""
        if self.bench.on_rabbitmq:
            return [_message(headers) for headers in rabbitmq.headers(self.bench.broker, queue)]
        with redis.Redis.from_url(self.bench.broker) as connection:
            raw: list[bytes] = connection.lrange(queue, 0, -1)  # type: ignore[assignment]
        return [_message(json.loads(each)["headers"]) for each in reversed(raw)]

    def wait_for_messages(self, count: int) -> list[Message]:
        return until(lambda: found if len(found := self.messages()) >= count else None, f"{count} messages")

    def opened(self) -> dict[Occurrence, Open]:
        found = self.bench.client.prefix(self.bench.keys.prefix("open")).kvs
        return {self.bench.keys.occurrence(kv.key): decode(kv.value, Open) for kv in found}


class Campaign(BeatElection):
    """A beat's election, with a thread that does for it what the loop does. It leads without planning."""

    role = Role()

    def start(self) -> None:
        self.thread = Thread(target=self._turn, name="campaign", daemon=True)
        self.thread.start()

    def _turn(self) -> None:
        while not self._closed:
            self.role = decide(self.condition())
            self.carry_out(self.role.action)
            time.sleep(0.05)


@dataclass
class Owner:
    """Stands for `NamespaceOwner`, with the answers that a test gives."""

    answer: Callable[[], str] = str
    is_unsure: Callable[[], bool] = bool

    def before_leading(self, *_: object, **__: object) -> str:
        return self.answer()

    objection = before_leading


def campaigning(settings: Settings, owner: Owner | None = None) -> Campaign:
    campaign = Campaign(settings, owner or Owner())  # type: ignore[arg-type]
    campaign.start()
    return campaign


def _message(headers: dict[str, Any]) -> Message:
    header = read_header(headers.get(HEADER))
    assert header is not None, headers
    return Message(headers["id"], header, headers)


@contextmanager
def beats(bench: Bench) -> Iterator[Beats]:
    found = Beats(bench)
    try:
        yield found
    finally:
        found.close()


def period_due_in(seconds: float) -> int:
    """Return an interval of a minute or more whose next time comes as soon as possible after `seconds`."""
    moment = time.time() + seconds
    return min(range(60, 100), key=lambda period: -moment % period)
