"""Before Celery 5.7, a beat's messages have no header. The workers together know it by their times."""

import os
import random
import socket
from collections.abc import Iterable, Iterator
from datetime import UTC, datetime, timedelta
from itertools import accumulate
from types import SimpleNamespace
from typing import Any
from unittest.mock import patch
from uuid import uuid4

import pytest
import time_machine
from msgspec.structs import replace

from jobguard.celery.worker.other_beats import WRITE_S, OtherBeatMessages
from jobguard.client import Client
from jobguard.observe.facts.beats import OtherBeat, other_beats
from jobguard.runs.keys import Keys
from jobguard.runs.records.encoding import encode
from jobguard.runs.records.header import HEADER
from jobguard.runs.records.schedule import Control, StoredSchedule
from jobguard.settings import Settings
from tests.celery.stage import START, Stage, operators, shared_of

EACH_MINUTE = range(7, 360, 60)
DIGEST = StoredSchedule(
    job="digest",
    task="news.send",
    text="",
    fingerprint="every 60000000 us",
    since=START,
    args=["all"],
    portable=True,
)


class Workers:
    """Three workers that take messages in turn. The job `digest` is due each minute."""

    def __init__(self, client: Client, jobs: Any = None) -> None:
        self.client = client
        self.keys = Keys(client.namespace)
        self.began = self.now = datetime.now(UTC)
        client.put(self.keys.schedule("digest"), encode(DIGEST))
        self.all = []
        for name in ("w1", "w2", "w3"):
            shared = shared_of(client, self.keys, client.grant(3600).id)
            shared.name = name
            shared.settings = Settings(jobs=jobs or {})
            self.all.append(OtherBeatMessages(shared))
        # A worker reads the schedule after its first call.
        self.receive([0, 0, 0], args=["warm-up"])

    def receive(self, seconds: Iterable[float], args: Any = ("all",), id: str = "", **headers: Any) -> None:
        written_at = 0.0
        for number, second in enumerate(seconds):
            call = {"task": "news.send", "args": args, "kwargs": {}, "origin": "gen4121@h9"}
            request: Any = SimpleNamespace(id=id or str(uuid4()), request_dict=call | headers)
            self.now = self.began + timedelta(seconds=second)
            with time_machine.travel(self.now, tick=False):
                self.all[number % len(self.all)].note(request)
            if second >= written_at + WRITE_S:
                written_at = second
                self.write()
        self.write()

    def write(self) -> None:
        for worker in self.all:
            worker.write()

    def reported(self) -> list[OtherBeat]:
        with patch.object(self.client, "store_time", lambda: self.now):
            return other_beats(self.client)


@pytest.fixture
def workers(stage: Stage) -> Iterator[Workers]:
    with operators(stage) as client, client.election("beat", 3600):
        yield Workers(client)


def test_a_beat_is_reported_with_what_was_seen_until_it_stops(workers: Workers) -> None:
    workers.receive([20, 95, 101], origin="gen7@web")
    workers.receive(EACH_MINUTE)
    (beat,) = workers.reported()
    assert "(h9 pid 4121) keeps sending the task and arguments of digest on schedule" in beat.text
    workers.now += timedelta(minutes=3)
    assert workers.reported() == []


def test_a_disabled_job_with_the_same_call_hides_no_beat(stage: Stage) -> None:
    with operators(stage) as client, client.election("beat", 3600):
        former = replace(DIGEST, job="daily digest", fingerprint="every 86400000000 us", disabled=True)
        client.put(stage.keys.schedule(former.job), encode(former))
        workers = Workers(client)
        workers.receive(EACH_MINUTE)
        assert len(workers.reported()) == 1


def test_one_call_of_another_job_is_not_reported_with_the_job_that_is_sent_twice(stage: Stage) -> None:
    with operators(stage) as client, client.election("beat", 3600):
        daily = replace(DIGEST, job="report", fingerprint="every 86400000000 us", args=["daily"])
        client.put(stage.keys.schedule(daily.job), encode(daily))
        workers = Workers(client)
        workers.receive(EACH_MINUTE)
        workers.receive([370] * 3, args=["daily"])
        assert [beat.jobs for beat in workers.reported()] == [["digest"]]


def test_one_call_of_a_sender_that_has_stopped_does_not_report_it_again(workers: Workers) -> None:
    workers.receive(EACH_MINUTE)
    workers.receive([3600])
    assert workers.reported() == []
    workers.receive([3660])
    assert len(workers.reported()) == 1


def test_a_program_may_stand_in_for_a_paused_job(workers: Workers) -> None:
    workers.client.put(workers.keys.control("digest"), encode(Control(paused=True)))
    workers.receive(EACH_MINUTE)
    assert workers.reported() == []


@pytest.mark.covers("other_senders")
def test_a_job_can_be_exempted(stage: Stage) -> None:
    with operators(stage) as client, client.election("beat", 3600):
        workers = Workers(client, {"digest": {"other_senders": "ignore"}})
        workers.receive(EACH_MINUTE)
        assert workers.reported() == []


def test_a_busy_queue_does_not_end_the_report(workers: Workers) -> None:
    workers.receive(EACH_MINUTE)
    workers.receive([3600] * 50)
    assert [beat.last_at for beat in workers.reported()] == [workers.now]


@pytest.mark.parametrize(
    "how",
    [
        pytest.param({"args": ["some"]}, id="other arguments"),
        pytest.param({"parent_id": "p"}, id="a task sends them"),
        pytest.param({"retries": 1}, id="retries"),
        pytest.param({"id": "same"}, id="a postponed call comes back"),
        pytest.param({HEADER: None}, id="our broadcasts"),
        pytest.param({"origin": f"gen{os.getpid()}@{socket.gethostname()}"}, id="our beat's other tenant"),
    ],
)
def test_other_messages_with_the_jobs_period_are_not_reported(workers: Workers, how: dict[str, Any]) -> None:
    workers.receive(EACH_MINUTE, **how)
    assert workers.reported() == []


def test_calls_that_only_each_single_worker_gets_once_a_minute_are_not_reported(workers: Workers) -> None:
    workers.receive(range(0, 500, 20))
    assert workers.reported() == []


def test_the_only_beat_is_not_reported_while_the_workers_are_switched_first(stage: Stage) -> None:
    with operators(stage) as client:
        workers = Workers(client)
        workers.receive(EACH_MINUTE)
        assert workers.reported() == []


@pytest.mark.slow
@pytest.mark.parametrize(("a_second", "calls"), [(10, 6000), (1, 600), (1 / 60, 300)])
def test_random_calls_are_never_reported(workers: Workers, a_second: float, calls: int) -> None:
    chance = random.Random(calls)
    workers.receive(accumulate(chance.expovariate(a_second) for _ in range(calls)))
    assert workers.client.get(workers.keys.arrivals("digest")), "the calls were compared with the schedule"
    assert not workers.client.prefix(workers.keys.prefix("other-beats")).kvs


def test_a_crowd_of_calls_causes_few_writes_and_hides_no_later_beat(workers: Workers) -> None:
    key = workers.keys.arrivals("digest")
    workers.receive(range(1, 41), origin="gen7@web")
    full = workers.client.get(key)
    workers.receive(range(50, 600, 50), origin="gen7@web")
    assert workers.client.get(key) == full
    workers.receive(600 + second for second in EACH_MINUTE)
    assert [beat.pid for beat in workers.reported()] == [4121]
