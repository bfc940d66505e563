"""A beat with another scheduler ends once ours sends the same jobs, unless some job would stop."""

import json
from collections.abc import Iterator
from datetime import UTC, datetime
from typing import Any

import celery.beat
import pytest
import redis
from celery import Celery, signals

import jobguard
from jobguard.celery.beat.namespace import NamespaceOwner
from jobguard.celery.scheduler_tables import entries_of, shared_entries
from jobguard.celery.stock_beat import LEADER_CHECK_S, LeadingSchedule, StockBeat, leading_schedule
from jobguard.client import Client
from jobguard.runs.records.encoding import encode
from jobguard.runs.records.schedule import Identity
from jobguard.settings import Settings
from tests.harness.beats import beats
from tests.harness.ports import refusing_port
from tests.harness.workers import Bench, until


@pytest.fixture
def app() -> Iterator[Celery]:
    with Celery("stock", broker="memory://localhost", set_as_current=False) as app:
        app.conf.beat_schedule = {
            "digest": {"task": "news.digest", "schedule": 3600.0},
            "report": {"task": "news.report", "schedule": 3600.0},
        }
        yield app


def test_entries_that_both_beats_send_are_told_from_the_others() -> None:
    ours = {"digest": "news.digest", "report": "other.report", "more": "t"}
    entries = {"digest": "news.digest", "celery.backend_cleanup": "celery.backend_cleanup"}
    assert shared_entries(entries, ours) == (["digest"], [])
    assert shared_entries({**entries, "report": "news.report"}, ours) == (["digest"], ["report"])


def test_a_beat_without_entries_of_its_own_runs_on(app: Celery) -> None:
    app.conf.beat_schedule = {}
    assert watched(app, "digest").tick() > 0


def watched(app: Celery, *in_force: str) -> StockBeat:
    beat = StockBeat(celery.beat.Scheduler(app), Settings())
    beat._leading = LeadingSchedule("h1 pid 7", {name: f"news.{name}" for name in in_force})
    return beat


def test_a_replaced_beat_ends_before_it_sends_again(app: Celery, caplog: pytest.LogCaptureFixture) -> None:
    with pytest.raises(SystemExit):
        watched(app, "digest", "report").tick()
    assert "this beat exits, because h1 pid 7 leads and sends the same jobs" in caplog.text
    assert "celery.beat.Scheduler" in caplog.text


def test_a_beat_with_an_entry_of_its_own_runs_on_and_says_so_once(
    app: Celery, caplog: pytest.LogCaptureFixture
) -> None:
    beat = watched(app, "digest")
    assert 0 < beat.tick() <= LEADER_CHECK_S
    beat._leading = LeadingSchedule("h1 pid 7", {"digest": "news.digest"})
    beat.tick()
    (said,) = caplog.messages
    assert "both send digest" in said
    assert "it alone sends report" in said


def test_a_scheduler_that_may_hide_entries_runs_on(app: Celery, caplog: pytest.LogCaptureFixture) -> None:
    class DueOnly(celery.beat.Scheduler):  # type: ignore[misc]
        schedule = property(lambda self: {}, lambda self, value: None)

    report = celery.beat.ScheduleEntry("report", "news.report", schedule=3600.0, app=app)
    app.conf.beat_schedule["report"] = report  # Celery takes this instead of a dict, too
    beat = StockBeat(DueOnly(app), Settings())
    assert entries_of(beat._scheduler) == ({"digest": "news.digest", "report": "news.report"}, False)
    beat._leading = LeadingSchedule("h1 pid 7", {"digest": "news.digest", "report": "news.report"})
    beat.tick()
    assert "both send digest, report" in caplog.text
    assert "DueOnly, may have others" in caplog.text


def test_a_beat_whose_workers_our_leader_does_not_reach_runs_on(
    app: Celery, bench: Bench, monkeypatch: pytest.MonkeyPatch
) -> None:
    """Staging and production share a namespace, with the same entries and a broker each."""
    election = bench.keys.key("elections", "beat", "1", "nonce")
    bench.client.put(election, '{"host": "h1", "pid": 7}')
    theirs = Identity(id="x", since=datetime(2026, 12, 23, tzinfo=UTC), app="stock", broker="redis://live/0")
    bench.client.put(bench.keys.identity(), encode(theirs))
    beat = StockBeat(celery.beat.Scheduler(app), Settings(namespace=bench.namespace))
    with Client([bench.store.url], namespace=bench.namespace, timeout=30) as client:
        found = leading_schedule(client)
        assert found == LeadingSchedule("h1 pid 7", {}, "redis://live/0")
        asked = []

        def objection(self: NamespaceOwner, client: Client, *, ask_workers: bool) -> str:
            asked.append(ask_workers)
            return "none of them answers here"

        monkeypatch.setattr(NamespaceOwner, "objection", objection)
        assert [beat._reaches_our_workers(client, found) for _ in range(2)] == [False, False]
        assert asked == [True], "the workers are not asked at each look"
        monkeypatch.undo()
        assert beat._reaches_our_workers(client, LeadingSchedule("h2 pid 8", {})) is False
        beat._ask_again_at = 0.0
        assert beat._reaches_our_workers(client, LeadingSchedule("h2 pid 8", {}))


def test_only_an_app_that_jobguard_is_installed_in_is_watched(app: Celery) -> None:
    """The signal is Celery's, and there is one for all apps of the process."""
    jobguard.install(Celery("another", set_as_current=False))
    service = celery.beat.Service(app, scheduler_cls=celery.beat.Scheduler)
    signals.beat_init.send(sender=service)
    assert "tick" not in vars(service.scheduler)


@pytest.mark.slow
def test_without_a_store_a_stock_beat_goes_on(app: Celery) -> None:
    app.conf.jobguard_endpoints = [f"http://127.0.0.1:{refusing_port()}"]
    jobguard.install(app)
    service = celery.beat.Service(app, scheduler_cls=celery.beat.Scheduler)
    signals.beat_init.send(sender=service)
    assert "tick" in vars(service.scheduler)
    assert service.scheduler.tick() > 0


@pytest.mark.slow
def test_a_replaced_beat_sends_nothing_however_often_it_is_started(bench: Bench) -> None:
    def unguarded() -> int:
        with redis.Redis.from_url(bench.broker) as connection:
            raw: list[bytes] = connection.lrange("celery", 0, -1)  # type: ignore[assignment]
        found: list[dict[str, Any]] = [json.loads(each)["headers"] for each in raw]
        return sum("jobguard" not in headers for headers in found)

    environment = {"TEST_GUARD": "1", "TEST_SCHEDULE": {"work": 0.5}}
    with beats(bench) as on:
        old = on.start(TEST_STOCK_BEAT="1", **environment)
        until(lambda: unguarded() >= 2, "it sends alone, and runs on")
        ours = on.start(**environment)
        assert old.process.wait(60) == 0
        until(lambda: ours.leads, "our beat says that it leads")
        assert "this beat exits, because" in old.log
        sent = unguarded()
        again = on.start(TEST_STOCK_BEAT="1", **environment)
        assert again.process.wait(60) == 0
        assert "this beat exits, because" in again.log
        assert unguarded() == sent
