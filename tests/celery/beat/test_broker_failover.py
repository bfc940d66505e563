"""A leader that cannot reach the broker gives way, but only to a beat that can."""

import tempfile
from collections.abc import Callable, Iterator
from contextlib import ExitStack

import pytest
from celery import Celery

from jobguard import observe
from jobguard.celery.beat import election
from jobguard.celery.beat.scheduler import Scheduler
from jobguard.client import Client
from jobguard.observe.problems import Kind
from tests.celery.beat.test_health import told
from tests.harness.ports import REFUSING
from tests.harness.workers import Bench, until

DOWN, UP = f"redis://{REFUSING}/0", "memory://"
Start = Callable[[str], Scheduler]


@pytest.fixture
def start(bench: Bench, monkeypatch: pytest.MonkeyPatch) -> Iterator[Start]:
    """Start a beat with this broker, and wait until it stands for election."""
    monkeypatch.setattr(election, "FAILOVER_S", 0.1)
    monkeypatch.setattr(election, "_STANDBY_S", 0.1)
    monkeypatch.setattr(tempfile, "tempdir", str(bench.directory))
    started: list[Scheduler] = []
    with ExitStack() as stack:

        def start(broker: str) -> Scheduler:
            app = stack.enter_context(Celery("beats", broker=broker, set_as_current=False))
            app.conf.update(jobguard_endpoints=[bench.store.url], jobguard_namespace=bench.namespace)
            app.conf.update(jobguard_beat_ttl=20, jobguard_session_ttl=20)
            app.conf.beat_schedule = {"work": {"task": "t", "schedule": 1}}
            started.append(scheduler := Scheduler(app))
            stack.callback(scheduler._loop.end_term)
            stack.callback(scheduler.close)
            scheduler.tick()
            candidates = bench.keys.prefix("elections", "beat")
            until(lambda: len(bench.client.prefix(candidates).kvs) == len(started), "it is a candidate")
            return scheduler

        yield start


def tick_until(beats: list[Scheduler], condition: Callable[[], object], what: str) -> None:
    until(lambda: [each.tick() for each in beats] and condition(), what)


def error_in_status(bench: Bench) -> str:
    with Client(bench.store.url, namespace=bench.namespace, timeout=30) as client:
        return "".join(each.text for each in observe.status(client).attention if each.kind is Kind.NO_BROKER)


def test_the_lead_passes_to_the_one_beat_that_reaches_the_broker(bench: Bench, start: Start) -> None:
    beats = [start(DOWN), start(DOWN), start(UP)]
    tick_until(beats, lambda: "work" in beats[2]._loop.publisher.queues, "the third beat sends a run")
    assert not error_in_status(bench)


def test_while_the_broker_is_down_for_all_the_leader_stays_and_the_error_is_shown(
    bench: Bench, start: Start, monkeypatch: pytest.MonkeyPatch
) -> None:
    beats, tries = [start(DOWN), start(DOWN)], []
    first = beats[0]._loop
    fence, connect = until(first._election.fence, "it leads"), first._failover._connect
    tick_until(beats, lambda: beats[1]._loop._failover.error, "the standby has tried, too")
    monkeypatch.setattr(first._failover, "_connect", lambda: tries.append(1) or connect())
    tick_until(beats, lambda: len(tries) > 3, "the leader has tried again and again")
    assert first._election.fence() == fence
    assert "refused" in error_in_status(bench)
    tick_until(beats, lambda: told(bench, 6, "no broker") and told(bench, 6, "refused"), "health says so")

    monkeypatch.setattr(election, "connection_error", lambda app: None)
    tick_until(beats, lambda: not error_in_status(bench) and told(bench, 0, "pid"), "the broker is back")
    assert first._election.fence() == fence
