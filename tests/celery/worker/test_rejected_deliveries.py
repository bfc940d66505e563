"""Rejected deliveries: the worker drops them, and operators can see them as refusals."""

from datetime import timedelta
from types import SimpleNamespace
from typing import Any
from unittest.mock import patch

import pytest
from celery import Celery
from celery.app.task import Context
from celery.exceptions import Ignore

from jobguard import Client, observe
from jobguard.celery.task import rejected
from jobguard.celery.task.messages import resend
from jobguard.celery.task.messages.delivery import Delivery
from jobguard.celery.task.pool.pool_process import PoolProcess
from jobguard.celery.task.pool.shared_files import REJECTED_MAX, WorkerDirectory
from jobguard.celery.worker.outbox import WorkerOutbox
from jobguard.observe import Refusal
from jobguard.runs.claims import Rejected, RejectionReason
from jobguard.runs.keys import Keys, Occurrence
from jobguard.runs.records.encoding import decode, encode
from jobguard.runs.records.header import header
from jobguard.runs.records.worker import RejectedDelivery
from jobguard.settings import Settings
from tests.celery.stage import shared_of
from tests.harness.ports import refusing_port
from tests.harness.sample_records import NOW
from tests.harness.stores import KINDS, Node
from tests.harness.workers import Bench, until

both_stores = pytest.mark.parametrize("store", KINDS, indirect=True, scope="session")


def rejected_deliveries(bench: Bench, times: int, what: str) -> list[Refusal]:
    """Wait until the store shows at least so many rejected deliveries."""
    with Client([bench.store.url], namespace=bench.namespace, timeout=30) as client:

        def ask() -> list[Refusal] | None:
            found = observe.refusals(client).items
            return found if len(found) >= times else None

        return until(ask, what)


@pytest.mark.slow
@both_stores
def test_the_same_message_three_times_is_one_run_and_two_rejected_deliveries(bench: Bench) -> None:
    worker = bench.worker("-c", "3", TEST_TTL="600")
    occurrence, gate = bench.plan("digest", "run_once"), bench.gate("digest")
    sent = [bench.send(occurrence, "run_once", 1, str(gate)) for _ in range(3)]
    started = bench.started(occurrence)
    refusals = rejected_deliveries(bench, 2, "two refusals")
    active = bench.active(occurrence)
    assert active is not None
    for refusal in refusals:
        assert (refusal.job, refusal.nominal_time, refusal.attempt) == ("digest", occurrence.nominal, 1)
        assert (refusal.reason, refusal.task_id, refusal.worker) == ("running", sent[0], "w1@test")
        assert refusal.pid in bench.children(worker)
        assert refusal.holder is not None
        assert refusal.holder.pid == started["pid"] != refusal.pid
        assert (refusal.holder.fencing_token, refusal.holder.host) == (started["token"], active.host)
        assert f"already running on {active.host} pid {started['pid']}" in refusal.why
    gate.touch()
    bench.verdict(occurrence)
    assert len(rejected_deliveries(bench, 2, "the refusals stay")) == 2
    assert bench.events(occurrence) == ["started", "finished"]
    assert worker.stop() == 0
    until(lambda: not bench.client.prefix(bench.keys.prefix("refusals")).kvs, "they go with its lease")


@pytest.mark.slow
@pytest.mark.parametrize("pool", ["solo", "threads"])
def test_other_pools_report_rejected_deliveries_too(bench: Bench, pool: str) -> None:
    bench.worker("-P", pool)
    occurrence = bench.plan("digest", "run_once")
    for _ in range(2):
        bench.send(occurrence, "run_once")
    (refusal,) = rejected_deliveries(bench, 1, "the second delivery is rejected")
    assert refusal.reason in ("running", "done")
    assert refusal.holder is not None
    assert refusal.holder.fencing_token == bench.started(occurrence)["token"]


@pytest.mark.slow
def test_a_storm_leaves_the_last_few_and_stops_nobody(bench: Bench) -> None:
    worker = bench.worker("-c", "2")
    occurrence, gate = bench.plan("digest", "run_once"), bench.gate("digest")
    for _ in range(40):
        bench.send(occurrence, "run_once", 1, str(gate))
    until(lambda: worker.log.count(" not run: ") == 39, "all others are dropped")
    last = bench.plan("report", "run_once")
    bench.send(last, "run_once")
    assert bench.verdict(last).worker == "w1@test"
    rejected_deliveries(bench, REJECTED_MAX, "a full ring")
    until(lambda: bench.shared_files("refusal-*") == [] or None, "all were taken")
    assert len(rejected_deliveries(bench, REJECTED_MAX, "the ring")) == REJECTED_MAX
    gate.touch()
    bench.verdict(occurrence)
    assert bench.events(occurrence) == ["started", "finished"]


# --- without a worker ---


def record(text: str) -> bytes:
    return encode(
        RejectedDelivery(
            job="a", nominal=NOW, n=1, reason="running", text=text, at=NOW, worker="w", host="h", pid=1
        )
    )


@pytest.mark.parametrize(("passed_on", "goes_on"), [(0, True), (9, True), (10, False)])
def test_a_message_of_another_namespace_is_rejected_and_handed_back_for_two_minutes(
    directory: WorkerDirectory, monkeypatch: pytest.MonkeyPatch, passed_on: int, goes_on: bool
) -> None:
    """One host has a typo in its namespace, and the others must still get the job's messages."""
    sent: list[Any] = []
    monkeypatch.setattr(resend, "send", lambda *message, **_: sent.append(message) or True)
    settings = Settings(endpoints=(f"http://127.0.0.1:{refusing_port()}",), namespace="ours")
    process = PoolProcess(settings, directory)
    request = Context(id="1", retries=0, hostname="w1@test")
    task = SimpleNamespace(name="t", acks_late=False)
    theirs = header("theirs", Occurrence("digest", NOW), 1) | {"passed_on": passed_on}
    with pytest.raises(Ignore, match="theirs"):
        rejected.reject_other_namespace(process, Delivery.read(task, request, theirs))
    assert [message[1].passed_on for message in sent] == [passed_on + 1] * goes_on
    (left,) = directory.take_rejected()
    told = decode(left, RejectedDelivery)
    assert (told.job, told.reason) == ("digest", "namespace")
    assert told.text.startswith(
        "it belongs to namespace 'theirs', and this worker serves 'ours': set jobguard_namespace"
    )


@pytest.mark.parametrize("why", ["own_call", "without_store"])
@pytest.mark.parametrize(("passed_on", "goes_on"), [(0, True), (2999, True), (3000, False)])
def test_a_message_that_no_beat_may_send_again_goes_on_to_a_worker_of_its_namespace(
    directory: WorkerDirectory, monkeypatch: pytest.MonkeyPatch, why: str, passed_on: int, goes_on: bool
) -> None:
    """A retry with arguments of its own was gone, and its run stayed open and blocked the job for a day.

    A run that was sent without the store was gone, too, and its caller waited for ever if another beat had
    skipped the run.
    """
    sent: list[Any] = []
    monkeypatch.setattr(resend, "send", lambda *message, **_: sent.append(message) or True)
    monkeypatch.setattr(resend, "store_revoked", lambda *_: None)
    process: Any = SimpleNamespace(settings=Settings(namespace="ours"), directory=directory, pid=1)
    theirs = header("theirs", Occurrence("digest", NOW), 1) | {why: True, "passed_on": passed_on}
    request = Context(id="1", retries=1, hostname="w1@test")
    task = Celery(set_as_current=False).task(header, name="t")
    with pytest.raises(Ignore, match="theirs"):
        rejected.reject_other_namespace(process, Delivery.read(task, request, theirs))
    assert [message[1].passed_on for message in sent] == [passed_on + 1] * goes_on


@pytest.mark.parametrize(("passed_on", "due_in_s", "goes_on"), [(10, 0, False), (9, 0, True), (10, 2, True)])
def test_a_run_of_a_store_that_is_gone_does_not_go_round_all_day(
    monkeypatch: pytest.MonkeyPatch, passed_on: int, due_in_s: int, goes_on: bool
) -> None:
    """These processes began after our store had replaced the other, so they know nothing of it."""
    sent: list[Any] = []
    monkeypatch.setattr(resend, "send", lambda *message, **_: sent.append(message) or True)
    monkeypatch.setattr(rejected, "_report", lambda *_: None)
    due = NOW + timedelta(seconds=due_in_s)
    said = header("ours", Occurrence("digest", due), 1, identity="gone") | {"passed_on": passed_on}
    request = Context(id="1", retries=0, hostname="w1@test")
    task = Celery(set_as_current=False).task(header, name="t")
    delivery = Delivery.read(task, request, said)
    process: Any = SimpleNamespace(client=SimpleNamespace(store_replaced_at=0.0), settings=Settings())
    refused = Rejected(RejectionReason.ELSEWHERE, "elsewhere", since=NOW + timedelta(seconds=1))
    with pytest.raises(Ignore):
        rejected.reject(process, delivery, refused)
    assert bool(sent) is goes_on


@pytest.mark.parametrize(
    ("without_store", "passed_on", "goes_on"), [(True, 9, 1), (True, 10, 0), (False, 0, 0)]
)
def test_a_run_that_was_sent_without_the_store_waits_until_a_beat_has_planned_it(
    directory: WorkerDirectory,
    monkeypatch: pytest.MonkeyPatch,
    without_store: bool,
    passed_on: int,
    goes_on: int,
) -> None:
    """It began half a minute late or not at all, and its callers were told that it had been revoked."""
    sent: list[Any] = []
    revoked: list[Any] = []
    monkeypatch.setattr(resend, "send", lambda *message, **_: sent.append(message) or True)
    monkeypatch.setattr(resend, "store_revoked", lambda *told: revoked.append(told))
    said = header("ours", Occurrence("digest", NOW), 1, without_store=without_store) | {
        "passed_on": passed_on
    }
    request = Context(id="1", retries=0, hostname="w1@test")
    delivery = Delivery.read(Celery(set_as_current=False).task(header, name="t"), request, said)
    process: Any = SimpleNamespace(settings=Settings(), directory=directory, pid=1)
    with pytest.raises(Ignore):
        rejected.reject(process, delivery, Rejected(RejectionReason.UNKNOWN, "this run is not open"))
    assert (len(sent), len(revoked)) == (goes_on, 1 - goes_on)


def test_the_first_skip_is_told_at_the_default_log_level(caplog: pytest.LogCaptureFixture) -> None:
    for _ in range(2):
        rejected._log_first_skip("first skip")
    (said,) = caplog.records
    assert said.levelname == "WARNING"
    assert "a run of first skip is skipped" in said.getMessage()


def test_files_are_bounded_whole_and_taken_once(directory: WorkerDirectory) -> None:
    for number in range(REJECTED_MAX + 4):
        directory.leave_rejected(record(str(number)))
    assert sorted(directory.take_rejected()) == sorted(record(str(n)) for n in range(REJECTED_MAX))
    assert directory.take_rejected() == []
    assert directory.files.names() == ["lease"]


def test_a_ring_never_outgrows_its_slots(directory: WorkerDirectory, store: Node) -> None:
    keys = Keys("a ring of refusals")
    with Client([store.url], namespace=keys.namespace, timeout=30) as client:
        lease = client.grant(600).id
        ring = WorkerOutbox(shared_of(client, keys, lease, directory))
        for number in range(3 * 9):
            directory.leave_rejected(record(str(number)))
            if number % 9 == 8:
                ring.write_rejected()
        kept = {kv.value for kv in client.prefix(keys.prefix("refusals")).kvs}
        assert len(kept) == REJECTED_MAX
        assert {record(str(number)) for number in range(18, 27)} <= kept
        client.revoke(lease)
        directory.leave_rejected(record("the lease has ended"))
        ring.write_rejected()
        directory.leave_rejected(record("there is no lease"))
        WorkerOutbox(shared_of(client, keys, 0, directory)).write_rejected()
        assert client.prefix(keys.prefix("refusals")).kvs == ()


def test_a_store_that_is_away_costs_one_call_and_the_record(directory: WorkerDirectory) -> None:
    with Client([f"http://127.0.0.1:{refusing_port()}"], timeout=0.5) as nowhere:
        ring = WorkerOutbox(shared_of(nowhere, Keys(), 7, directory))
        directory.leave_rejected(record("nobody hears"))
        with patch.object(nowhere.endpoints, "ask", wraps=nowhere.endpoints.ask) as ask:
            ring.write_rejected()
        ask.assert_called_once()
    assert directory.take_rejected() == []
