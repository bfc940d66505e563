"""A job is sent once for each of three tenants, while the broker fails. Only one message has a claim."""

import copy
import json
from collections.abc import Callable, Iterator
from dataclasses import dataclass, field
from datetime import timedelta
from functools import partial
from itertools import count, pairwise
from types import SimpleNamespace
from typing import Any
from unittest.mock import patch

import celery.beat
import pytest
import redis
from celery import Celery
from kombu.messaging import Producer

from jobguard.celery import broker_link, compat
from jobguard.celery.beat.report.further_messages import FurtherMessages
from jobguard.celery.beat.send import producers
from jobguard.celery.beat.send.producers import PATIENCE_S, Producers
from jobguard.celery.beat.send.sending import RunToSend, SendResult, Sent
from jobguard.celery.broker_link import BROKER_ANSWER_S, BrokerLink
from jobguard.celery.kept_scheduler.kept_jobs import _send
from jobguard.errors import OutcomeUnknown, Unavailable
from jobguard.observe.problems import Kind
from jobguard.runs.records.header import header
from jobguard.system.beat_pulse import STALLED_S
from tests.celery.beat.messages import NOWHERE, PerTenant, record
from tests.celery.stage import START, Stage, finish, job, publish, status_of
from tests.harness.clocks import HOUR_S, VirtualTime
from tests.harness.distance import distant

TENANTS = ["north", "south", "west"]


@dataclass
class Broker:
    """Takes the place of Redis's queue. `failures` has how often each tenant's message is still to fail."""

    clock: VirtualTime
    failures: dict[str, float] = field(default_factory=dict)
    stalls: bool = False
    beat_ends_at: str = ""
    queued: list[str] = field(default_factory=list)
    timeouts: list[float] = field(default_factory=list)

    def push(self, client: redis.Redis, message: str) -> None:
        tenant = json.loads(message)["headers"]["tenant"]
        if tenant == self.beat_ends_at:
            raise SystemExit
        self.timeouts.append(client.connection_pool.connection_kwargs["socket_timeout"])
        if self.failures.get(tenant, 0) > 0:
            self.failures[tenant] -= 1
            self.clock.sleep(self.timeouts[-1] * self.stalls)
            raise redis.ConnectionError("the broker is silent")
        self.queued.append(tenant)


@pytest.fixture
def broker(monkeypatch: pytest.MonkeyPatch) -> Broker:
    broker = Broker(VirtualTime())
    monkeypatch.setattr(producers, "time", broker.clock)
    monkeypatch.setattr(broker_link, "time", broker.clock)
    monkeypatch.setattr(redis.Redis, "lpush", lambda client, _queue, message: broker.push(client, message))
    return broker


@pytest.fixture
def app(redis_url: str) -> Iterator[Celery]:
    with Celery("beats", broker=redis_url, set_as_current=False) as app:
        app.conf.jobguard_endpoints = NOWHERE
        app.conf.beat_schedule = {"work": {"task": "beats.work", "schedule": 5.0}}
        yield app


class KeptPerTenant(celery.beat.Scheduler):
    def apply_entry(self, entry: Any, producer: Any = None) -> None:
        for tenant in TENANTS:
            one = copy.copy(entry)
            one.options = {**entry.options, "headers": {"tenant": tenant}}
            super().apply_entry(one, producer=producer)


Send = Callable[[int], bool]


@pytest.fixture(params=["jobguard's scheduler", "the project's own"])
def send(request: pytest.FixtureRequest, app: Celery, stage: Stage) -> Send:
    """Return a function that sends the run of a minute, stores the report, and says if the run is sent."""
    report = FurtherMessages(stage.keys.namespace)
    report.client = stage.client
    ours = PerTenant(app)
    ours._loop.publisher.further_messages = report
    kept = KeptPerTenant(app)
    source: Any = SimpleNamespace(app=app, scheduler=kept, entry_to_send=lambda _: kept.schedule["work"])
    kept_producers = Producers(app)

    def send(minute: int) -> bool:
        run = record(nominal=START + timedelta(minutes=minute))
        with patch.object(stage.client, "store_time", lambda: stage.now):
            if request.param == "jobguard's scheduler":
                has_left = publish(ours, run).has_left
            else:
                message = RunToSend(run, job(), header(stage.keys.namespace, run.occurrence, 1, "skip"), "")
                has_left = _send(source, kept_producers, report, message).has_left
            report.store(stage.client)
        return has_left

    return send


@pytest.mark.parametrize(("is_overtaken", "count"), [(True, 0), (False, len(TENANTS))])
def test_a_kept_scheduler_sends_all_messages_of_a_run_or_none_if_it_is_overtaken(
    app: Celery, sent: list[dict[str, Any]], is_overtaken: bool, count: int
) -> None:
    kept = KeptPerTenant(app)
    source: Any = SimpleNamespace(app=app, scheduler=kept, entry_to_send=lambda _: kept.schedule["work"])
    # Once the first message has left, a worker may end the run, which then looks overtaken.
    message = RunToSend(record(), job(), {"job": "work"}, "", lambda: is_overtaken or bool(sent))
    answer = _send(source, Producers(app), FurtherMessages("default"), message)
    assert len(sent) == count
    assert (answer == SendResult(Sent.NOT_YET)) is is_overtaken


def test_further_messages_wait_longer_than_the_claimed_one(send: Send, broker: Broker) -> None:
    assert send(1)
    assert broker.timeouts == [BROKER_ANSWER_S, PATIENCE_S, PATIENCE_S]


@pytest.fixture
def connects(monkeypatch: pytest.MonkeyPatch) -> list[BrokerLink]:
    """Return a list that gets a link whenever it connects. At a distance, that delays all jobs by seconds."""
    links = []
    connect = BrokerLink._connect

    def noting(link: BrokerLink) -> None:
        links.append(link)
        connect(link)

    monkeypatch.setattr(BrokerLink, "_connect", noting)
    return links


@pytest.mark.parametrize(("pause_s", "count"), [(60, 2), (240, 3)])
def test_a_run_needs_a_new_connection_only_if_a_firewall_may_have_forgotten_the_last(
    send: Send, broker: Broker, connects: list[BrokerLink], pause_s: int, count: int
) -> None:
    assert send(1)
    broker.clock.sleep(pause_s)
    assert send(2)
    assert len(connects) == count


def test_a_frequent_job_keeps_the_connection_for_a_rare_one(
    app: Celery, broker: Broker, connects: list[BrokerLink]
) -> None:
    scheduler = PerTenant(app)
    publish(scheduler, record())
    for _ in range(10):
        broker.clock.sleep(30)
        scheduler.producers.begin_run()
    publish(scheduler, record(nominal=START + timedelta(minutes=5)))
    assert (broker.queued, len(connects)) == (TENANTS * 2, 2)


def test_the_patient_link_is_not_tested_after_the_other_has_lost_its_node(
    app: Celery, broker: Broker, connects: list[BrokerLink]
) -> None:
    scheduler = PerTenant(app)
    publish(scheduler, record())
    scheduler.broker_link.drop()
    broker.clock.sleep(5)
    publish(scheduler, record(nominal=START + timedelta(minutes=5)))
    assert connects[2:] == connects[:2]


def test_a_silently_dropped_patient_link_does_not_hold_a_run_for_its_timeout(
    app: Celery, redis_url: str, broker: Broker, monkeypatch: pytest.MonkeyPatch
) -> None:
    monkeypatch.setattr("jobguard.celery.broker_link._TRUSTED_S", 0.0)
    monkeypatch.setattr("jobguard.celery.broker_link._BRIEF_TEST_S", 0.05)
    app.conf.broker_transport_options = {"socket_timeout": HOUR_S}
    with distant(redis_url, 0.0) as distance:
        app.conf.broker_url = distance.url(redis_url)
        scheduler = PerTenant(app)
        publish(scheduler, record())
        distance.forget()
        # The other link reconnects unnoticed, as it does with `retry_on_timeout`.
        scheduler.broker_link.connection.default_channel.pool.disconnect()
        publish(scheduler, record(nominal=START + timedelta(minutes=5)))
    assert broker.queued == TENANTS * 2


def test_the_apps_own_timeout_holds_for_all(app: Celery, broker: Broker) -> None:
    app.conf.broker_transport_options = {"socket_timeout": 60}
    publish(PerTenant(app), record())
    assert broker.timeouts == [60] * 3


def test_further_messages_get_the_apps_retry_policy(app: Celery, send: Send, broker: Broker) -> None:
    app.conf.task_publish_retry_policy = {"max_retries": 20, "interval_start": 1, "interval_step": 0}
    broker.failures = {"south": 20}
    assert send(1)
    assert broker.queued == TENANTS


def test_a_run_waits_for_a_silent_broker_only_once(app: Celery, send: Send, broker: Broker) -> None:
    app.conf.task_publish_retry_policy = {"max_retries": None}
    broker.failures = {"south": float("inf"), "west": float("inf")}
    broker.stalls = True
    began = broker.clock.monotonic()
    assert send(1)
    assert broker.clock.monotonic() - began < 60
    broker.failures = {}
    assert send(2)
    assert broker.queued == ["north", *TENANTS]


def test_a_message_whose_first_try_uses_up_the_patience_gets_one_retry(send: Send, broker: Broker) -> None:
    broker.failures = {"south": 1}
    broker.stalls = True
    assert send(1)
    assert broker.queued == TENANTS


@pytest.mark.parametrize(("stalls", "queued"), [(False, ["north", "west"]), (True, ["north"])])
def test_without_retries_a_failed_message_stops_the_next_only_if_it_has_used_up_the_patience(
    app: Celery, send: Send, broker: Broker, stalls: bool, queued: list[str]
) -> None:
    app.conf.task_publish_retry = False
    broker.failures = {"south": 1}
    broker.stalls = stalls
    assert send(1)
    assert broker.queued == queued


@pytest.mark.parametrize(("chosen_s", "used_s"), [(None, PATIENCE_S), (5.0, PATIENCE_S), (60.0, 60.0)])
def test_a_message_without_a_claim_waits_for_its_confirmation_at_least_as_long_as_the_patience(
    app: Celery, chosen_s: float | None, used_s: float
) -> None:
    option = compat.confirm_option()
    with patch.object(Producer, "publish") as published:
        Producers(app).make().publish("body", headers={"task": "beats.work"}, **{option: chosen_s})
    assert published.call_args.kwargs[option] == used_s


def test_the_beat_shows_progress_between_its_waits_for_the_broker(app: Celery, broker: Broker) -> None:
    """Otherwise it would resign, and its successor would send the messages again."""
    broker.failures = {"south": float("inf")}
    broker.stalls = True
    scheduler = PerTenant(app)
    shown_at = [broker.clock.monotonic()]
    scheduler.producers = Producers(app, lambda: shown_at.append(broker.clock.monotonic()))
    publish(scheduler, record())
    assert max(later - earlier for earlier, later in pairwise(shown_at)) < STALLED_S


def failures(stage: Stage) -> list[Any]:
    return [each for each in status_of(stage).attention if each.kind is Kind.SUBTASKS_FAILED]


def test_an_unsent_message_fails_status_until_a_run_sends_all(
    send: Send, broker: Broker, stage: Stage
) -> None:
    leader = stage.term()

    def run(minute: int) -> None:
        stage.at(60 * minute)
        leader.plan_due()
        finish(stage, stage.claim(minute))
        assert send(minute)

    broker.failures = {"south": 4}
    run(1)
    (concern,) = failures(stage)
    assert "1 of 3 subtasks failed" in concern.text
    assert "the beat could not send its message" in concern.text
    assert "A repeat sends all of the run's messages again" in str(concern)
    run(2)
    assert not failures(stage)


def next_leader_looks(stage: Stage, seconds: float) -> None:
    stage.at(seconds)
    with patch.object(stage.client, "store_time", lambda: stage.now):
        FurtherMessages(stage.keys.namespace).report_interrupted(stage.client)


def test_the_next_leader_reports_a_run_whose_beat_has_ended_between_two_tenants(
    send: Send, broker: Broker, stage: Stage
) -> None:
    leader = stage.term(job(every_s=3600))
    stage.at(3600)
    leader.plan_due()
    finish(stage, stage.claim(60))
    broker.beat_ends_at = "west"
    with pytest.raises(SystemExit):
        send(60)
    assert broker.queued == ["north", "south"]
    next_leader_looks(stage, 3660)
    assert not failures(stage), "the former leader may still be sending"
    next_leader_looks(stage, 3720)
    (concern,) = failures(stage)
    assert "any number of the run's further messages may be missing" in concern.text
    assert not stage.client.prefix(stage.keys.prefix("sending")).kvs


@pytest.mark.parametrize("failed_write", [0, 1, 2], ids=["the fence", "the mark", "its deletion"])
def test_a_store_that_does_not_answer_stops_no_message_and_causes_no_report(
    send: Send, broker: Broker, stage: Stage, failed_write: int
) -> None:
    writes = count()
    txn = stage.client.txn

    def failing_once(*args: Any, **how: Any) -> Any:
        if next(writes) == failed_write:
            raise Unavailable("the store is down")
        return txn(*args, **how)

    with patch.object(stage.client, "txn", failing_once):
        assert send(1)
    assert broker.queued == TENANTS
    assert not stage.client.prefix(stage.keys.prefix()).kvs


def test_a_mark_that_arrives_after_its_deletion_causes_no_report(
    send: Send, broker: Broker, stage: Stage
) -> None:
    """A frozen node passes its requests on when it thaws. Later runs must still get their marks."""
    leader = stage.term(job(every_s=3600))
    held_up: list[Callable[[], object]] = []
    txn = stage.client.txn

    def freezing_at_the_mark(compare: Any = (), success: Any = (), **how: Any) -> Any:
        if not held_up and any(op.request_put for op in success):
            held_up.append(partial(txn, compare, success))
            raise OutcomeUnknown("timed out")
        return txn(compare, success, **how)

    stage.at(3600)
    leader.plan_due()
    finish(stage, stage.claim(60))
    with patch.object(stage.client, "txn", freezing_at_the_mark):
        assert send(60)
    assert broker.queued == TENANTS
    (thaw,) = held_up
    thaw()
    next_leader_looks(stage, 3720)
    assert not failures(stage)

    broker.beat_ends_at = "west"
    with pytest.raises(SystemExit):
        send(120)
    assert stage.client.prefix(stage.keys.prefix("sending")).kvs


def test_a_run_that_sends_all_its_messages_leaves_nothing(send: Send, broker: Broker, stage: Stage) -> None:
    assert send(1)
    assert not stage.client.prefix(stage.keys.prefix("subtasks")).kvs


@pytest.mark.parametrize("send", ["the project's own"], indirect=True)
def test_a_run_is_not_sent_again_once_a_further_message_has_left(send: Send, broker: Broker) -> None:
    broker.failures = {"north": float("inf")}
    assert send(1)
    assert broker.queued == TENANTS[1:]
