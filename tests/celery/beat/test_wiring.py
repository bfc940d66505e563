"""Each service and report of a beat has a test through a whole beat, which fails if it is not connected.

The others are tested beside their parts:

    scout, further messages         send/test_whole_beat.py
    redbeat's runs while leading    schedule/test_redbeat_runs.py
    late jobs                       report/test_overdue_log.py
    own entries of a leader         report/test_own_entries.py
    runs planned after an outage    report/test_outage_report.py
    making way only once            test_restored_deploy.py
    promises, cut-off workers       tests/celery/worker/leases/test_spared_bodies.py
    leftovers, unsent, run counts   tests/celery/kept_scheduler/test_django_rows.py
    roll call                       tests/postgres/test_celery.py
    watchdog, role log, pulse,
    heartbeat, alarms               tests/simulation/beat_faults/scenes.py
"""

import threading
from collections.abc import Callable, Iterator
from contextlib import ExitStack, closing
from datetime import UTC, datetime, timedelta
from typing import Any

import pytest
from celery.result import AsyncResult
from redbeat import RedBeatSchedulerEntry
from redbeat.schedulers import get_redis

from jobguard import schedules
from jobguard.celery.beat.loop import Loop
from jobguard.celery.beat.namespace import Project
from jobguard.celery.beat.recover import promises
from jobguard.celery.beat.scheduler import Scheduler
from jobguard.client import Client
from jobguard.errors import Unavailable
from jobguard.etcd.space import Space
from jobguard.history.summarise import catch_up
from jobguard.observe.problems import Kind
from jobguard.runs.keys import Keys
from jobguard.runs.records.clash import OwnEntries
from jobguard.runs.records.encoding import decode
from jobguard.runs.records.run import Unanswered
from jobguard.runs.records.schedule import Obstacle, Unfit
from jobguard.runs.records.subtasks import OpenAccount, Origin
from jobguard.runs.records.worker import BeatMessage, OtherBeats, call_digest
from tests.celery.stage import ANN, Stage, concerns, job, real_beat
from tests.harness import stores
from tests.harness.clocks import HOUR_S
from tests.harness.ports import REFUSING
from tests.harness.receiver import receiver
from tests.harness.sample_records import occurrence, put
from tests.harness.workers import PATIENCE_S, until
from tests.history.past_runs import ended, left

pytestmark = pytest.mark.slow

MakeBeat = Callable[..., Scheduler]


@pytest.fixture
def client(store: stores.Node, request: pytest.FixtureRequest) -> Iterator[Client]:
    """One kind of store is enough, because the wiring is the same on each."""
    with Client(store.url, namespace=request.node.name, timeout=30) as client:
        yield client


@pytest.fixture
def stage(client: Client) -> Stage:
    return Stage(client, Keys(client.namespace), now=datetime.now(UTC))


@pytest.fixture
def make_beat(stage: Stage, redis_url: str, monkeypatch: pytest.MonkeyPatch) -> Iterator[MakeBeat]:
    """Return a function that makes a beat whose job "work" is not due, and whose lease does not expire."""
    monkeypatch.setattr("jobguard.celery.beat.report.overdue_log.OVERDUE_CHECK_S", 1.0)
    quiet = {
        "beat_schedule": {"work": {"task": "t", "schedule": 3e7}},
        "jobguard_session_ttl": HOUR_S,
        "jobguard_beat_ttl": HOUR_S,
        "worker_enable_remote_control": False,
    }

    def make(broker: str = redis_url, **conf: Any) -> Scheduler:
        return beats.enter_context(closing(real_beat(stage, broker, "work", **quiet | conf)))

    with ExitStack() as beats:
        yield make


def tick_until(beat: Scheduler, condition: Callable[[], Any], what: str) -> Any:
    return until(lambda: beat.tick() >= 0 and condition(), what)


# --- the leader ---


def test_a_leader_reports_a_dead_broker_although_no_run_is_due(
    stage: Stage, make_beat: MakeBeat, monkeypatch: pytest.MonkeyPatch
) -> None:
    monkeypatch.setattr("jobguard.celery.beat.services.BROKER_TEST_S", 0.1)
    monkeypatch.setattr("jobguard.celery.beat.broker_watch.QUIET_OUTAGE_S", 0.0)
    monkeypatch.setattr("jobguard.celery.beat.handover._LEADER_S", 0.1)
    beat = make_beat(f"redis://{REFUSING}/0")
    stored = tick_until(beat, lambda: stage.client.get(stage.keys.unfit()), "it asks for a successor")
    assert decode(stored.value, Unfit).obstacle is Obstacle.BROKER
    assert stage.open() == []


def test_a_leader_logs_a_beat_without_jobguard(
    stage: Stage, make_beat: MakeBeat, caplog: pytest.LogCaptureFixture
) -> None:
    message = BeatMessage(task="t", call=call_digest((), {}), origin="gen4121@h9", at=stage.now)
    put(stage.client, stage.keys.other_beats("w1@test"), OtherBeats(worker="w1@test", messages=(message,)))
    tick_until(make_beat(), lambda: "(h9 pid 4121) sends work a second time" in caplog.text, "it is logged")


def test_a_leader_adds_verdicts_to_the_summaries(stage: Stage, make_beat: MakeBeat) -> None:
    ended(stage.client, "other", range(1))
    tick_until(make_beat(), lambda: stage.client.get(stage.keys.summary("other")), "the job has a summary")


def test_a_leader_deletes_verdicts_that_are_too_old(stage: Stage, make_beat: MakeBeat) -> None:
    ended(stage.client, "removed", range(3))
    catch_up(stage.client)
    tick_until(make_beat(), lambda: left(stage.client, "removed") == [], "they are deleted")


def test_a_leader_notifies_the_callers_of_an_attempt_that_was_given_up(
    stage: Stage, make_beat: MakeBeat, monkeypatch: pytest.MonkeyPatch
) -> None:
    monkeypatch.setattr("jobguard.celery.beat.services.CALLERS_S", 0.1)
    monkeypatch.setattr("jobguard.celery.beat.recover.callers.CALLERS_S", 0.1)
    task_id = stage.keys.namespace
    put(stage.client, stage.keys.unanswered(task_id), Unanswered(task="t", reason="lost", at=stage.now))
    beat = make_beat(result_backend="cache+memory://")
    tick_until(beat, lambda: AsyncResult(task_id, app=beat.app).state == "REVOKED", "its callers know")


def test_a_leader_closes_the_subtask_account_of_a_run_that_is_gone(stage: Stage, make_beat: MakeBeat) -> None:
    run = occurrence("work", 60)
    key = stage.keys.open_account(run)
    put(stage.client, key, OpenAccount(origin=Origin(ns=stage.keys.namespace, job="work", nominal=run.stamp)))
    tick_until(make_beat(), lambda: stage.client.get(key) is None, "the account is closed")


def test_a_leader_reports_that_an_outage_has_held_up_a_run_that_was_already_sent(
    stage: Stage, make_beat: MakeBeat, monkeypatch: pytest.MonkeyPatch, caplog: pytest.LogCaptureFixture
) -> None:
    def refuse(*_: object, **__: object) -> None:
        raise Unavailable("no endpoint answers")

    monkeypatch.setattr("jobguard.celery.beat.report.outage_report._DELAY_MIN", timedelta())
    beat = make_beat()
    tick_until(beat, stage.schedule, "it leads")
    schedules.trigger(stage.client, "work", actor=ANN)
    tick_until(beat, lambda: any(run.published for run in stage.open()), "the run is sent")
    with monkeypatch.context() as outage:
        outage.setattr("jobguard.etcd.endpoints.Endpoints.ask", refuse)
        tick_until(beat, lambda: "nothing is planned while" in caplog.text, "it has no store")
    tick_until(beat, lambda: stage.client.get(stage.keys.outages()), "the outage is recorded")


# --- a beat that does not lead ---


def test_a_standby_reports_an_entry_that_only_it_has(
    stage: Stage, make_beat: MakeBeat, monkeypatch: pytest.MonkeyPatch
) -> None:
    monkeypatch.setattr("jobguard.celery.beat.report.own_entries._DUE_TIMES", 1)
    stage.term(job("shared"))
    beat = make_beat(beat_schedule={name: {"task": "t", "schedule": 1.0} for name in ("shared", "own")})
    reports = stage.keys.prefix("own-entries")
    (stored,) = tick_until(beat, lambda: stage.client.prefix(reports).kvs, "it is reported")
    assert decode(stored.value, OwnEntries).jobs == ["own"]


def test_a_standby_makes_promises_while_its_keep_alive_waits_for_the_broker(
    stage: Stage, make_beat: MakeBeat, monkeypatch: pytest.MonkeyPatch
) -> None:
    is_waiting = threading.Event()
    has_promised = threading.Event()

    def keep_alive(*_: object) -> None:
        is_waiting.set()
        has_promised.wait(HOUR_S)

    monkeypatch.setattr(promises, "keep_alive", keep_alive)
    monkeypatch.setattr(promises.Promises, "_keep_promising", lambda _: has_promised.set())
    monkeypatch.setattr(Loop, "_store_answers", lambda *_: not is_waiting.is_set())
    stage.term()
    beat = make_beat(worker_enable_remote_control=True, jobguard_session_ttl=15)
    tick_until(beat, has_promised.is_set, "it makes a promise")


def test_a_standby_keeps_the_history_within_its_budget(
    stage: Stage, make_beat: MakeBeat, monkeypatch: pytest.MonkeyPatch
) -> None:
    monkeypatch.setattr("jobguard.history.budget.read_space", lambda _: Space(used=10_000, quota=30_000))
    ended(stage.client, "removed", range(50))
    catch_up(stage.client)
    stage.term()
    tick_until(make_beat(), lambda: len(left(stage.client, "removed")) < 50, "the oldest are deleted")


def test_a_beat_in_the_namespace_of_another_project_tells_status_and_its_own_receivers(
    stage: Stage, make_beat: MakeBeat, monkeypatch: pytest.MonkeyPatch
) -> None:
    monkeypatch.setattr("jobguard.celery.beat.report.clash.FAULT_AFTER_S", 0.0)
    monkeypatch.setattr("jobguard.alarms.sender.ALARM_ROUND_S", 0.2)
    stage.term(job("posts"), project=Project("blog"))
    with receiver() as alarms:
        beat = make_beat(jobguard_notify=[alarms.url.replace("http", "json")])
        tick_until(beat, lambda: any(b"'blog'" in sent.body for sent in alarms.requests), "an alarm is sent")
        tick_until(beat, lambda: stage.client.prefix(stage.keys.prefix("clashes")).kvs, "it is stored")
    assert Kind.SHARED_NAMESPACE in {concern.kind for concern in concerns(stage)}


# --- the end ---


def test_the_services_end_with_their_beat(make_beat: MakeBeat) -> None:
    before = set(threading.enumerate())

    def services() -> list[threading.Thread]:
        return [thread for thread in set(threading.enumerate()) - before if thread.name == "jobguard-store"]

    beat = make_beat()
    tick_until(beat, services, "they run")
    beat.close()
    until(lambda: not services(), "they have ended")


def test_a_beat_that_ends_writes_its_last_runs_to_redbeat(
    stage: Stage, make_beat: MakeBeat, redis_url: str, monkeypatch: pytest.MonkeyPatch
) -> None:
    # Otherwise the service might write them before the end.
    monkeypatch.setattr("jobguard.celery.beat.schedule.redbeat_runs.RedbeatRuns.write", lambda _: None)
    monkeypatch.setattr("jobguard.celery.beat.schedule.redbeat_runs._CLOSE_S", PATIENCE_S)
    beat = make_beat(
        beat_schedule={"work": {"task": "t", "schedule": 1.0}},
        redbeat_redis_url=redis_url,
        redbeat_key_prefix=f"{stage.keys.namespace}:",
    )
    with closing(get_redis(beat.app)):
        entry = next(RedBeatSchedulerEntry("work", "t", 1.0, app=beat.app).save())
        tick_until(
            beat,
            lambda: any(run.published and run.nominal > entry.last_run_at for run in stage.open()),
            "a run",
        )
        beat.close()
        assert RedBeatSchedulerEntry.from_key(entry.key, beat.app).last_run_at > entry.last_run_at
