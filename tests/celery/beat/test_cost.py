"""What a tick of the scheduler costs, counted in steps, so the result does not depend on the machine."""

import math
from dataclasses import dataclass, field
from datetime import UTC, datetime, timedelta
from pathlib import Path
from typing import Any
from unittest.mock import patch

import celery.beat
import pytest
from celery import Celery

from jobguard.celery.beat.leader_store import LeaderStore
from jobguard.celery.beat.namespace import Registration
from jobguard.celery.beat.plan.planner import Planner
from jobguard.celery.beat.schedule.job import ScheduledJob
from jobguard.celery.beat.scheduler import Scheduler
from jobguard.celery.beat.send.sending import SendResult, Sent
from jobguard.client import Client
from jobguard.etcd.wire import KeyValue, RangeResponse, RequestOp, ResponseHeader, ResponseOp, TxnResponse
from jobguard.jobs.policy import Policy
from jobguard.jobs.times import Every
from jobguard.runs.keys import Keys
from jobguard.runs.records.encoding import decode, encode
from jobguard.runs.records.run import Open
from jobguard.runs.records.schedule import Cursor, Deploy, Identity
from jobguard.runs.transaction_parts import TOGETHER, Fence
from tests.celery.stage import begun_term, publish
from tests.harness.ports import REFUSING
from tests.harness.stores import KINDS, Kind, running

pytestmark = pytest.mark.slow

START = datetime(2026, 11, 24, 2, tzinfo=UTC)
MANY, DUE = 10_000, 7
KEYS = Keys("scale")
EVERY_MINUTE = Every(timedelta(minutes=1))


@dataclass
class Store:
    """A store in which all definitions are installed already. It counts the transactions."""

    jobs: dict[str, ScheduledJob]
    asked: int = 0
    store_replaced_at: float = 0.0

    def cluster_id(self) -> int:
        return 1

    def clock_offset(self) -> float:
        return 0.0

    def prefix(self, prefix: bytes) -> RangeResponse:
        kvs: tuple[KeyValue, ...] = ()
        if prefix == KEYS.prefix("schedules"):
            kvs = tuple(
                KeyValue(key=KEYS.schedule(name), value=encode(job.definition(START, 0)), mod_revision=1)
                for name, job in self.jobs.items()
            )
        if prefix == KEYS.prefix("cursors"):
            cursor = encode(Cursor(nominal=START, nonce="x"))
            kvs = tuple(KeyValue(key=KEYS.cursor(name), value=cursor, mod_revision=1) for name in self.jobs)
        return RangeResponse(kvs=kvs)

    def txn(self, success: list[RequestOp]) -> TxnResponse:
        """Return the deploy and the identity."""
        found = (Deploy(registered=START), Identity(id="x", since=START, cluster="1"))
        kvs = [KeyValue(value=encode(record), mod_revision=1) for record in found]
        return TxnResponse(responses=tuple(ResponseOp(response_range=RangeResponse(kvs=(kv,))) for kv in kvs))

    def txn_until_known(
        self, compare: Any, success: tuple[RequestOp, ...], failure: Any, **_: Any
    ) -> TxnResponse:
        self.asked += 1
        return TxnResponse(
            succeeded=True, header=ResponseHeader(revision=self.asked), responses=_all_succeed(success)
        )


def _all_succeed(operations: tuple[RequestOp, ...]) -> tuple[ResponseOp, ...]:
    return tuple(
        ResponseOp(response_txn=TxnResponse(succeeded=True, responses=_all_succeed(each.request_txn.success)))
        if each.request_txn
        else ResponseOp()
        for each in operations
    )


@dataclass
class Stage:
    store: Store
    now: datetime = START
    sent: list[str] = field(default_factory=list)

    def leader(self) -> Planner:
        store = LeaderStore(self.store, KEYS, Fence(b"lead", 1), lambda: self.now)  # type: ignore[arg-type]
        return begun_term(
            Registration(store, registered=START), self.store.jobs.values(), self.publish
        ).planner

    def publish(self, record: Any, job: Any) -> SendResult:
        self.sent.append(record.job)
        return SendResult(Sent.YES)


def job(number: int) -> ScheduledJob:
    """Return a job that is due every minute if its number is below DUE, and once a day otherwise."""
    period = timedelta(minutes=1) if number < DUE else timedelta(days=1)
    return ScheduledJob(f"job {number}", "t", Every(period), Policy(), 0)


@pytest.mark.covers("T6")
def test_a_tick_costs_by_what_is_due_not_by_what_exists(monkeypatch: pytest.MonkeyPatch) -> None:
    stage = Stage(Store({each.name: each for each in map(job, range(MANY))}))
    leader = stage.leader()
    assert stage.store.asked == 0  # a takeover by equal code writes nothing

    computed: list[Every] = []
    after = Every.after

    def counted(self: Every, moment: datetime) -> Any:
        computed.append(self)
        return after(self, moment)

    monkeypatch.setattr(Every, "after", counted)
    stage.now += timedelta(seconds=59)
    leader.plan_due()
    assert (stage.store.asked, len(computed)) == (0, 0)
    stage.now += timedelta(seconds=1)
    leader.plan_due()
    assert sorted(stage.sent) == [f"job {number}" for number in range(DUE)]
    assert stage.store.asked == 2  # planned, and noted as published
    assert len(computed) <= 4 * DUE


def test_after_a_downtime_a_tick_sends_a_thousand_runs_at_most() -> None:
    """A leader that planned all of them first would finish no tick in time, and resign."""
    stage = Stage(Store({each.name: each for each in map(job, range(MANY))}))
    leader = stage.leader()
    stage.now += timedelta(days=1)
    for tick in range(1, MANY // 1000 + 1):
        following = leader.plan_due()
        assert len(stage.sent) == tick * 1000
    assert following
    assert following > stage.now
    assert len(set(stage.sent)) == MANY
    # Each part is planned, and noted as published. A job with many missed runs is planned alone.
    assert stage.store.asked == 2 * 10 * math.ceil(1000 / TOGETHER) + DUE


def test_a_tick_compares_no_entry_that_nobody_touched(monkeypatch: pytest.MonkeyPatch) -> None:
    app = Celery("beats", broker="memory://", set_as_current=False)
    app.conf.jobguard_endpoints = [f"http://{REFUSING}"]
    app.conf.jobguard_timeout = 0.2
    app.conf.beat_schedule = {f"job {number}": {"task": "t", "schedule": 60} for number in range(100)}
    scheduler = Scheduler(app)
    compared: list[Any] = []
    equal = celery.beat.ScheduleEntry.editable_fields_equal

    def counted(self: Any, other: Any) -> bool:
        compared.append(self)
        return bool(equal(self, other))

    monkeypatch.setattr(celery.beat.ScheduleEntry, "editable_fields_equal", counted)
    scheduler.tick()
    assert compared == []
    monkeypatch.setattr(app, "send_task", lambda *args, **how: None)
    sent = Open(n=1, r=0, job="job 3", nominal=START, task="t")
    # Celery puts a new entry in the place of each that was sent.
    assert publish(scheduler, sent).sent is Sent.YES
    scheduler.tick()
    assert compared == []
    scheduler.schedule["job 7"] = scheduler.Entry(name="job 7", task="t", schedule=5, app=app)
    scheduler.tick()
    assert scheduler._loop.source.reading.jobs["job 7"].times == Every(timedelta(seconds=5))
    scheduler.close()
    app.close()


@pytest.mark.covers("T6", "B14", "P15")
@pytest.mark.parametrize("kind", KINDS)
def test_a_thousand_that_are_due_at_once_are_planned_in_few_requests(
    kind: Kind, tmp_path: Path, monkeypatch: pytest.MonkeyPatch
) -> None:
    """Each request waits for the disk. `make bench` measures the time."""
    jobs = {
        f"job {number}": ScheduledJob(f"job {number}", "t", EVERY_MINUTE, Policy(), 0)
        for number in range(1000)
    }
    now, sent = START, []

    def publish(record: Any, job: Any) -> SendResult:
        if not sent:  # workers need not wait until all are planned
            assert other.prefix(KEYS.prefix("open"), keys_only=True).count == TOGETHER
        sent.append(record.job)
        return SendResult(Sent.YES)

    with (
        running(kind, tmp_path) as cluster,
        Client(cluster.endpoints, timeout=30) as client,
        Client(cluster.endpoints, timeout=30) as other,
    ):
        client.put(b"lead", b"")
        lead = client.get(b"lead")
        assert lead
        store = LeaderStore(client, KEYS, Fence(b"lead", lead.create_revision), lambda: now)
        leader = begun_term(Registration(store), jobs.values(), publish).planner
        now += timedelta(minutes=1)
        with patch.object(client.endpoints, "ask", wraps=client.endpoints.ask) as ask:
            leader.plan_due()
        opened = [decode(kv.value, Open) for kv in client.prefix(KEYS.prefix("open")).kvs]
    assert ask.call_count <= 2 * math.ceil(1000 / TOGETHER) < 40  # to plan a part, and to note its messages
    assert len(opened) == len(set(sent)) == len(sent) == 1000
    assert {each.published for each in opened} == {1}
    assert {each.planner for each in opened} == {leader.dispatcher.nonce}
