"""Jobs that are behind are seen from outside: by a beat that does not lead, on the command line, in REST."""

from collections.abc import Iterator
from dataclasses import replace
from datetime import UTC, datetime, timedelta

import pytest
from celery import Celery

from jobguard import observe
from jobguard.celery.beat.report.overdue_log import OverdueLog
from jobguard.celery.beat.scheduler import Scheduler
from jobguard.celery.beat.send.sending import Sent
from jobguard.client import Client
from jobguard.jobs.message_times import timing_of
from jobguard.observe.health.jobs.lateness import Lateness
from jobguard.runs.keys import Keys
from jobguard.runs.records.encoding import decode, encode
from jobguard.runs.records.run import Open
from jobguard.runs.records.schedule import StoredSchedule
from jobguard.runs.whereabouts import Workers
from jobguard.settings import Settings
from tests.celery.stage import START, Stage, job, operators
from tests.harness.beats import campaigning
from tests.harness.workers import Bench, until

pytestmark = pytest.mark.covers("P5")

AGO = timedelta(hours=1)


@pytest.fixture
def operator(stage: Stage) -> Iterator[Client]:
    """An hour ago a beat led, and nothing was planned since."""
    stage.now = datetime.now(UTC) - AGO
    with operators(stage) as client:
        yield client


def states(lateness: Lateness) -> dict[str, str]:
    return {each.job: each.state for each in lateness.look().items}


def test_a_run_that_is_not_planned_published_or_started_is_behind(stage: Stage, operator: Client) -> None:
    lateness = Lateness(operator)
    assert states(lateness) == {}
    jobs = job("work", every_s=60), job("rare", every_s=86400 * 365 * 50)
    leader = stage.term(*jobs)
    (late,) = lateness.look().items
    assert (late.job, late.state) == ("work", "not planned")
    assert late.seconds > 3500
    assert late.nominal_time == leader.definitions.planned["work"].cursor.record.nominal.replace(
        second=0, microsecond=0
    ) + timedelta(minutes=1)
    stage.now += timedelta(minutes=1)
    stage.broker = Sent.NO
    leader.plan_due()
    assert {each.state: each.why for each in lateness.look().items} == {
        "not planned": late.why,  # the next one, by now
        "not published": "the leading beat has not sent it",
    }
    stage.broker = Sent.YES
    stage.now += timedelta(seconds=10)
    stage.recover(leader)
    assert {each.state for each in lateness.look().items} == {"not planned", "not started"}
    stage.fleet.state = Workers.MIXED
    stage.recover(leader)
    assert {each.state for each in lateness.look().items} == {"not planned"}
    (run,) = observe.runs(operator).items
    assert run.why == "No guarded worker has claimed attempt 1; w9@old may have run it."


def test_a_run_stays_behind_when_its_message_is_sent_again(stage: Stage, operator: Client) -> None:
    leader = stage.term(job("work", every_s=60, start_deadline=7200))
    stage.now += timedelta(minutes=1)
    leader.plan_due()
    stage.now, stage.fleet.state = datetime.now(UTC), Workers.GUARDED
    stage.recover(leader)
    assert stage.open()[0].published == 2
    assert "not started" in {each.state for each in Lateness(operator).look().items}


def test_a_run_on_time_is_not_behind(stage: Stage, operator: Client) -> None:
    leader = stage.term(job("work", every_s=5))
    stage.now = datetime.now(UTC)
    leader.plan_due()
    assert states(Lateness(operator)) == {}


def test_a_run_with_a_countdown_is_not_behind_before_its_start(stage: Stage, operator: Client) -> None:
    leader = stage.term(replace(job("work", every_s=60), timing=timing_of({"countdown": 7200})))
    stage.now += timedelta(minutes=1)
    leader.plan_due()
    assert {each.state for each in Lateness(operator).look().items} == {"not planned"}  # the next one


@pytest.mark.parametrize(("hours", "behind"), [(0, False), (1, True)])
def test_a_retry_that_no_worker_starts_is_behind(
    stage: Stage, operator: Client, hours: int, behind: bool
) -> None:
    """Other runs of its job may wait for it, and it does not end as lost while a worker has its message."""
    stage.now = datetime.now(UTC) - timedelta(hours=2)
    leader = stage.term(job("work", every_s=60))
    stage.now += timedelta(minutes=1)
    leader.plan_due()
    since = stage.open()[0].nominal - START
    claimed = stage.claim(since // timedelta(minutes=1))
    assert "not started" not in {each.state for each in Lateness(operator).look().items}, "it runs"
    stage.retry(claimed, eta_s=since.total_seconds() + (2.1 - hours) * 3600)
    found = [each.why for each in Lateness(operator).look().items if each.state == "not started"]
    assert found == ["no worker has started attempt 1 retry 1"] * behind


def test_each_late_job_is_logged_once_and_so_is_the_end(
    stage: Stage, operator: Client, caplog: pytest.LogCaptureFixture
) -> None:
    caplog.set_level("INFO")
    leader = stage.term(*(job(f"j{number:02}", every_s=10) for number in range(13)))
    settings = Settings(endpoints=tuple(operator.urls), namespace=operator.namespace, timeout=30)
    standby = OverdueLog(Client.from_settings(settings))
    for _ in range(3):
        standby.look_for_late_jobs()
    assert caplog.text.count("is not planned") == 10
    assert caplog.text.count("and 3 more are overdue") == 1
    stage.now = datetime.now(UTC)
    leader.plan_due()
    for _ in range(3):
        standby.look_for_late_jobs()
    assert caplog.text.count("no run is overdue any more; jobguard status shows whether they ran") == 1


@pytest.mark.covers("B8")
def test_a_standby_beat_reports_a_leader_that_does_nothing(
    bench: Bench, monkeypatch: pytest.MonkeyPatch, caplog: pytest.LogCaptureFixture
) -> None:
    caplog.set_level("INFO")
    monkeypatch.setattr("jobguard.celery.beat.report.overdue_log.OVERDUE_CHECK_S", 0.05)
    since = datetime.now(UTC) - AGO
    stuck = StoredSchedule(job="work", task="t", text="", fingerprint="every 60000000 us", since=since)
    keys = Keys(bench.namespace)
    bench.client.put(keys.schedule("work"), encode(stuck))
    settings = Settings(endpoints=(bench.store.url,), namespace=bench.namespace)
    with monkeypatch.context() as elsewhere:
        elsewhere.setattr("socket.gethostname", lambda: "elsewhere")
        idle = campaigning(settings)
        until(idle.fence, "somebody leads and does nothing")
    with Celery("beats", broker="memory://", set_as_current=False) as app:
        app.conf.jobguard_endpoints = [bench.store.url]
        app.conf.jobguard_namespace = bench.namespace
        scheduler = Scheduler(app)
        until(lambda: scheduler.tick() >= 0 and "work of " in caplog.text, "it is said")
        scheduler.close()
    idle.close()
    assert "is not planned" in caplog.text
    assert "leads, and has not planned it" in caplog.text
    assert caplog.text.count("leads; this beat stands by") == 1


def test_a_run_names_the_queue_to_which_its_message_was_routed(
    bench: Bench, monkeypatch: pytest.MonkeyPatch
) -> None:
    # Before 5.7, Celery's signals cannot tell one object's method from another's.
    monkeypatch.setattr("celery.utils.dispatch.signal._make_id", lambda it: id(getattr(it, "__func__", it)))
    with Celery("beats", broker="memory://", set_as_current=False) as app:
        app.conf.jobguard_endpoints = [bench.store.url]
        app.conf.jobguard_namespace = bench.namespace
        app.conf.task_routes = {"t": {"queue": "reports"}}
        app.conf.beat_schedule = {"work": {"task": "t", "schedule": 0.5}}
        for_the_banner, scheduler = Scheduler(app, lazy=True), Scheduler(app)

        def published() -> list[Open]:
            scheduler.tick()
            opened = bench.client.prefix(bench.keys.prefix("open", "work")).kvs
            return [record for kv in opened if (record := decode(kv.value, Open)).published]

        assert until(published, "a run is published")[0].queue == "reports"
        scheduler.close()
        for_the_banner.close()


def test_a_beat_does_not_name_itself_as_the_other_leader(
    bench: Bench, caplog: pytest.LogCaptureFixture
) -> None:
    """After an outage of the store, its own old candidate may still be first in the queue."""
    caplog.set_level("INFO")
    settings = Settings(endpoints=(bench.store.url,), namespace=bench.namespace)
    ours = campaigning(settings)
    until(ours.fence, "we lead")
    OverdueLog(Client.from_settings(settings)).look_for_late_jobs()
    ours.close()
    assert "stands by" not in caplog.text
