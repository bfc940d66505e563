"""How a call waits for its task's key: which other calls it waits for, and what it leaves behind."""

import dataclasses
import threading
import time
from collections.abc import Callable
from concurrent.futures import ThreadPoolExecutor
from contextlib import suppress
from dataclasses import replace
from datetime import UTC, datetime, timedelta
from typing import Any

import pytest
from celery import Celery
from celery.app.task import Context
from celery.exceptions import Ignore, Reject

from jobguard import observe
from jobguard.body import current
from jobguard.celery.task.messages import resend
from jobguard.celery.task.messages.delivery import SERIALIZER, Dropped
from jobguard.celery.task.options import call_limits as in_worker
from jobguard.celery.task.options import postponing
from jobguard.celery.task.options.call_limit_option import read_option
from jobguard.celery.task.options.call_limits import HeldKey, LimitedCall
from jobguard.celery.task.pool.pool_process import PoolProcess
from jobguard.celery.task.pool.shared_files import WorkerDirectory, WorkerLease
from jobguard.client import Client
from jobguard.errors import LockLost, Skipped, Unavailable
from jobguard.etcd import wire
from jobguard.locking import lock_queue
from jobguard.runs import call_limits
from jobguard.runs.call_limits import Completed, QueuedCall, TurnQueue
from jobguard.runs.keys import Occurrence, task_id
from jobguard.runs.records.encoding import encode
from jobguard.runs.records.header import HEADER, header
from jobguard.runs.records.subtasks import SUBTASK, Origin, Subtask
from jobguard.runs.transaction_parts import Transaction
from jobguard.settings import Settings
from jobguard.system.clock import boottime
from jobguard.watch import Watch
from tests.celery.stage import Stage
from tests.harness.workers import until

pytestmark = pytest.mark.covers("O4")

NAME = "work(customer=7)"


@pytest.fixture
def process(stage: Stage, directory: WorkerDirectory) -> PoolProcess:
    """This process as part of a worker with threads: it has a lease, and a worker's directory."""
    directory.lease_file().write(WorkerLease(stage.client.grant(600).id, boottime() + 600, 600))
    settings = Settings(
        endpoints=stage.client.urls,
        namespace=stage.keys.namespace,
        session_ttl=3,
        claim_timeout=30,
        timeout=30,
    )
    return PoolProcess(settings, directory)


def call(process: PoolProcess, option: dict[str, Any], *, task_id: str = "ours", r: int = 0) -> LimitedCall:
    app = Celery("line", set_as_current=False)

    @app.task(name="work", shared=False, jobguard=option)
    def work(customer: int) -> None: ...

    task = app.tasks["work"]
    asked = read_option(task)
    assert asked is not None
    return LimitedCall(
        process, asked, task, Context({"id": task_id, "retries": r}), NAME, f"{task_id}-{r}", unscheduled=True
    )


def stands(stage: Stage, task_id: str, ttl: float, *, has_line: bool = False) -> call_limits.QueuedTurn:
    """Put another worker's call in line, on a lease of its own."""
    now = datetime.now(UTC)
    turn = QueuedCall(
        name=NAME, host="h", pid=1, nonce="other", since=now, task_id=task_id, has_line=has_line
    )
    step = call_limits.enter(stage.keys, turn, lease=stage.client.grant(ttl).id, only_if_free=False)
    ours = send(stage.client, step).ours
    assert ours is not None
    return ours


def send(client: Client, step: Transaction[TurnQueue]) -> TurnQueue:
    return step.send(client)


@pytest.mark.slow
@pytest.mark.parametrize("option", [{"lock": ["customer"]}, {"lock": ["customer"], "wait": 0.1}])
def test_a_message_that_outlived_its_worker_runs(
    stage: Stage, process: PoolProcess, option: dict[str, Any]
) -> None:
    """RabbitMQ delivers it again at once. The key that the dead worker held stays until its lease expires."""
    stands(stage, "ours", ttl=2)
    assert isinstance(call(process, option).take(), HeldKey)


@pytest.mark.slow
def test_a_second_delivery_is_dropped_while_the_first_ones_worker_lives(
    stage: Stage, process: PoolProcess
) -> None:
    place = stands(stage, "ours", ttl=10)
    lease, dropped = int(stage.keys.parts(place.key)[2], 16), threading.Event()

    def renew() -> None:
        while not dropped.wait(0.2):
            stage.client.keepalive(lease)

    renewing = threading.Thread(target=renew)
    renewing.start()
    try:
        with pytest.raises(Ignore, match="second delivery"):
            call(process, {"lock": ["customer"]}).take()
    finally:
        dropped.set()
        renewing.join()


def test_a_call_takes_its_own_entry_in_a_restored_store_for_no_other_delivery(
    stage: Stage, process: PoolProcess, monkeypatch: pytest.MonkeyPatch
) -> None:
    """The backup has the entry, on the worker's former lease. That begins its TTL anew, as if renewed."""
    stands(stage, "ours", ttl=600)
    monkeypatch.setattr(LimitedCall, "_is_renewed", lambda *_: True)
    waiting = dataclasses.replace(call(process, {"lock": ["customer"], "wait": 60}), nonce="other")
    assert isinstance(waiting.take(), HeldKey)


def test_a_call_that_waits_while_the_worker_takes_another_lease_has_the_key_on_that(
    stage: Stage, process: PoolProcess
) -> None:
    """A body whose key stood on the old lease would be stopped as soon as it began."""
    before = stands(stage, "before", ttl=60)
    taken: list[HeldKey | Completed] = []
    waiting = threading.Thread(
        target=lambda: taken.append(call(process, {"lock": ["customer"], "wait": 60}).take())
    )
    waiting.start()
    look = call_limits.look(stage.keys, NAME, before.key)
    until(lambda: len(send(stage.client, look).turns) == 2, "it stands in line")
    now = WorkerLease(stage.client.grant(600).id, boottime() + 600, 600)
    process._lease_file.write(now)
    stage.client.delete(before.key)
    waiting.join(60)
    (found,) = taken
    assert isinstance(found, HeldKey)
    assert found.lease == now
    (stood,) = send(stage.client, look).turns
    assert (stood.key, stood.token) == (found.key, found.token)


def test_a_call_that_waited_has_the_key_since_the_end_of_its_wait(
    stage: Stage, process: PoolProcess, monkeypatch: pytest.MonkeyPatch
) -> None:
    monkeypatch.setattr(in_worker, "SHORT_WAIT_S", 0)
    before = stands(stage, "before", ttl=60)
    look = call_limits.look(stage.keys, NAME, before.key)
    with ThreadPoolExecutor(1) as pool:
        waiting = pool.submit(call(process, {"lock": ["customer"], "wait": 60}).take)
        until(lambda: len(send(stage.client, look).turns) == 2, "it stands in line")
        free_at = datetime.now(UTC)
        stage.client.delete(before.key)
        held = waiting.result(60)
    assert isinstance(held, HeldKey)
    (stood,) = send(stage.client, look).turns
    assert stood.turn is not None
    assert (stood.token, stood.turn.nonce) == (held.token, "ours-0")
    assert stood.turn.since >= free_at


def test_a_call_whose_key_goes_at_the_end_of_its_wait_enters_again(
    stage: Stage, process: PoolProcess, monkeypatch: pytest.MonkeyPatch
) -> None:
    """As when the store is restored to an older state just then."""
    monkeypatch.setattr(in_worker, "SHORT_WAIT_S", 0)
    before, begin = stands(stage, "before", ttl=60), call_limits.begin

    def release_it_first(place: bytes, token: int, turn: QueuedCall, *, lease: int) -> Transaction[bool]:
        monkeypatch.setattr(call_limits, "begin", begin)
        stage.client.delete(place)
        return begin(place, token, turn, lease=lease)

    monkeypatch.setattr(call_limits, "begin", release_it_first)
    look = call_limits.look(stage.keys, NAME, before.key)
    with ThreadPoolExecutor(1) as pool:
        waiting = pool.submit(call(process, {"lock": ["customer"], "wait": 60}).take)
        until(lambda: len(send(stage.client, look).turns) == 2, "it stands in line")
        stage.client.delete(before.key)
        held = waiting.result(60)
    assert isinstance(held, HeldKey)
    assert [each.token for each in send(stage.client, look).turns] == [held.token]


def test_a_call_whose_key_goes_while_it_looks_at_its_first_delivery_enters_again(
    stage: Stage, process: PoolProcess, monkeypatch: pytest.MonkeyPatch
) -> None:
    """A call may wait for a whole lease to learn whether the worker of its first delivery lives."""
    monkeypatch.setattr(in_worker, "SHORT_WAIT_S", 0.2)
    first = stands(stage, "ours", ttl=600)

    def store_is_restored_meanwhile(*_: object) -> bool:
        for each in send(stage.client, look).turns:
            stage.client.delete(each.key)
        time.sleep(in_worker.SHORT_WAIT_S)  # stands for that wait; a longer one does no harm
        return False

    look = call_limits.look(stage.keys, NAME, first.key)
    monkeypatch.setattr(LimitedCall, "_is_renewed", store_is_restored_meanwhile)
    held = call(process, {"limit": ["customer"], "at_most": 2, "wait": 60}).take()
    assert isinstance(held, HeldKey)
    assert [each.token for each in send(stage.client, look).turns] == [held.token]


def test_a_window_that_is_over_lets_a_call_wait(stage: Stage, process: PoolProcess) -> None:
    """The record of the last completion is still there, and must not skip the call."""
    before = stands(stage, "before", ttl=60)
    over = datetime.now(UTC) - timedelta(seconds=1)
    done = Completed(name=NAME, host="h", pid=1, nonce="before", finished=over, until=over)
    step = call_limits.complete(stage.keys.completed(NAME), before.key, before.token, done, lease=0)
    assert step.read(stage.client.txn(step.compare, step.success, step.failure))
    stands(stage, "holder", ttl=60)
    began = time.monotonic()
    with pytest.raises(Skipped, match=r"is held by h pid 1 since .*, after 0.4 s"):
        call(process, {"once": ["customer"], "window": 60, "wait": 0.4}).take()
    assert time.monotonic() - began >= 0.4


def test_a_process_that_was_suspended_until_the_wait_was_over_takes_a_free_key(
    stage: Stage, process: PoolProcess, monkeypatch: pytest.MonkeyPatch
) -> None:
    before, moves = stands(stage, "before", ttl=60), LimitedCall._wait_for_change

    def stand_still(
        self: LimitedCall, line: TurnQueue, ours: call_limits.QueuedTurn, lease: WorkerLease, until: float
    ) -> bool:
        stage.client.delete(before.key)
        return moves(self, line, ours, lease, time.monotonic())

    monkeypatch.setattr(LimitedCall, "_wait_for_change", stand_still)
    assert isinstance(call(process, {"lock": ["customer"], "wait": 1000}).take(), HeldKey)


def test_a_place_that_the_main_process_will_remove_is_not_entered_again(
    stage: Stage, process: PoolProcess, monkeypatch: pytest.MonkeyPatch
) -> None:
    """It would be removed while the body runs, and the next in line would run beside it."""
    before = stands(stage, "ours", ttl=60)  # its retry is out, and it lets go a moment later
    known = Client.txn_known

    def lost(self: Client, compare: Any = (), success: Any = (), failure: Any = (), **rest: Any) -> Any:
        deletes = [op for op in success if op.request_delete_range is not None]
        if deletes and self is process.client:
            stage.client.delete(before.key)
            raise Unavailable("as if no node answered")
        return known(self, compare, success, failure, **rest)

    monkeypatch.setattr(Client, "txn_known", lost)
    retry = call(process, {"lock": ["customer"], "wait": 0.1}, r=1)
    with pytest.raises(Unavailable):
        retry.take()
    (left,) = process.directory.unsent().values()
    step = wire.decode(left, wire.TxnRequest)
    stage.client.txn(step.compare, step.success, step.failure)
    look = call_limits.look(stage.keys, NAME, before.key)
    until(lambda: send(stage.client, look).turns == (), "nobody stands in line")


def test_a_call_that_hands_its_message_back_is_out_of_the_queue_before_the_message_comes_again(
    stage: Stage, process: PoolProcess, monkeypatch: pytest.MonkeyPatch
) -> None:
    """Otherwise the next delivery is dropped as a second one, and the caller waits for ever."""
    known, failures = Client.txn_known, [Unavailable("as if no node answered")]

    def late(self: Client, compare: Any = (), success: Any = (), failure: Any = (), **rest: Any) -> Any:
        if failures and self is process.client and any(op.request_delete_range for op in success):
            raise failures.pop()
        return known(self, compare, success, failure, **rest)

    def hand_back() -> None:
        raise Reject("not now", requeue=True)

    monkeypatch.setattr(Client, "txn_known", late)
    ours = call(process, {"lock": ["customer"]})
    with pytest.raises(Reject):
        in_worker.run(process, ours.option, ours.task, ours.request, NAME, hand_back)
    assert not failures
    assert not send(stage.client, call_limits.look(stage.keys, NAME, b"-")).turns


@pytest.mark.parametrize("n", [1, 2])
def test_a_scheduled_run_waits_for_its_own_earlier_delivery(
    stage: Stage, process: PoolProcess, n: int
) -> None:
    """That has given its claim back, or lost it. If this one were dropped, the run would have no body."""
    occurrence, namespace = Occurrence("job", datetime.now(UTC)), stage.keys.namespace
    place = stands(stage, task_id(namespace, occurrence, 1), ttl=60)
    again = replace(
        call(process, {"lock": ["customer"]}, task_id=task_id(namespace, occurrence, n)), unscheduled=False
    )
    setattr(again.request, HEADER, header(namespace, occurrence, n))
    leaving = threading.Timer(0.2, stage.client.delete, (place.key,))
    leaving.start()
    assert isinstance(again.take(), HeldKey)
    leaving.join()


def limited_run(process: PoolProcess, at_most: int = 1, **fields: float) -> LimitedCall:
    run = replace(call(process, {"limit": ["customer"], "at_most": at_most}), unscheduled=False)
    occurrence = Occurrence("job", datetime.now(UTC))
    setattr(run.request, HEADER, header(process.keys.namespace, occurrence, 1, "skip", **fields))
    return run


@pytest.mark.parametrize("at_most", [1, 2])
def test_a_run_without_a_ticket_stands_in_the_queue_behind_a_line(
    stage: Stage, process: PoolProcess, monkeypatch: pytest.MonkeyPatch, at_most: int
) -> None:
    """A line leaves no gap between its calls, so a run that only asked would never get a slot."""
    monkeypatch.setattr(in_worker, "RUN_HOLDS_MAX_S", 600)
    before, *_ = [stands(stage, f"before-{n}", ttl=600, has_line=True) for n in range(at_most)]
    look = call_limits.look(stage.keys, NAME, before.key)
    with ThreadPoolExecutor(1) as pool:
        waiting = pool.submit(limited_run(process, at_most).take)
        until(lambda: waiting.done() or len(send(stage.client, look).turns) > at_most, "it has asked")
        stage.client.delete(before.key)
        assert isinstance(waiting.result(60), HeldKey)


@pytest.mark.parametrize("why", ["no line", "long call", "time limit", "deadline"])
def test_a_run_without_a_ticket_does_not_block_its_process_for_long(
    stage: Stage, process: PoolProcess, monkeypatch: pytest.MonkeyPatch, why: str
) -> None:
    monkeypatch.setattr(in_worker, "RUN_HOLDS_MAX_S", 0.1 if why == "long call" else 3600)
    before = stands(stage, "before", ttl=3600, has_line=why != "no line")
    run = limited_run(process, deadline=time.time() if why == "deadline" else 0.0)
    run.request.timelimit = (1 if why == "time limit" else None, None)
    with pytest.raises(Reject, match="is held by h pid 1"):
        run.take()
    assert len(send(stage.client, call_limits.look(stage.keys, NAME, before.key)).turns) == 1


@pytest.mark.covers("O2")
def test_what_completes_is_recorded_though_the_lease_of_its_window_has_ended(
    stage: Stage, process: PoolProcess
) -> None:
    """After a while without the store, each attempt to record it on that lease would fail, for ever."""
    ran: list[object] = []

    def run(customer: int, body: Callable[[], Any]) -> None:
        first = call(process, {"once": ["customer"], "window": 60}, task_id=str(customer))
        name = first.option.name((customer,), {})
        ran.append(in_worker.run(process, first.option, first.task, first.request, name, body))

    def revoke() -> str:
        kv = stage.client.get(stage.keys.completed("work(customer=7)"))
        assert kv is not None
        stage.client.revoke(kv.lease)
        return "second"

    run(7, lambda: "first")
    second = threading.Thread(target=run, args=(8, revoke), daemon=True)
    second.start()
    second.join(60)
    assert ran == ["first", "second"]
    run(9, lambda: "third")
    found = [stage.client.get(stage.keys.completed(f"work(customer={number})")) for number in (8, 9)]
    assert [kv is not None and kv.lease != 0 for kv in found] == [False, True]
    assert found[0] is not None


def send_mail(process: PoolProcess, task_id: str, body: Callable[[], Any]) -> Any:
    """Run a subtask whose window is its run, always for the same run and recipient."""
    mail = call(process, {"once": ["customer"], "window": "run"}, task_id=task_id)
    origin = Origin(ns=process.keys.namespace, job="digest", nominal="2026-01-01T00:00:00Z")
    subtask = Subtask(origin=origin, n=1, task_id=task_id, sender="a", number=0)
    setattr(mail.request, SUBTASK, encode(subtask).decode())
    return in_worker.run(process, mail.option, mail.task, mail.request, NAME, body)


def test_a_subtask_goes_back_to_the_broker_at_once_if_the_worker_knows_of_an_outage(
    process: PoolProcess, monkeypatch: pytest.MonkeyPatch
) -> None:
    sent: list[tuple[Any, float]] = []
    monkeypatch.setattr(resend, "publish", lambda again, after_s, *_: sent.append((again, after_s)) or True)
    monkeypatch.setattr(process, "lease_to_claim_on", lambda _: pytest.fail("it waits for the store"))
    process._lease_file.write(WorkerLease(answer_due_at=boottime() - 3600))
    with pytest.raises(Dropped, match="sent again"):
        send_mail(process, "first", pytest.fail)
    ((again, after_s),) = sent
    assert (again.options["task_id"], again.options["retries"], after_s) == ("first", 0, 30)
    assert again.options["headers"][postponing.POSTPONED]

    monkeypatch.setattr(resend, "publish", lambda *_: False)
    with pytest.raises(Unavailable):  # so that its run counts it as failed
        send_mail(process, "first", pytest.fail)


@pytest.mark.parametrize(("publish_s", "apart_s"), [(0.001, 0.04), (0.1, 0.4), (5.0, 1.0)])
def test_thousands_of_postponed_subtasks_come_due_one_by_one(
    process: PoolProcess, monkeypatch: pytest.MonkeyPatch, publish_s: float, apart_s: float
) -> None:
    """If each came again after 30 s, the pool would only send them on, and other tasks would wait."""
    pauses: list[float] = []
    clock = [0.0]

    def publish(_: object, after_s: float, *__: object) -> bool:
        pauses.append(after_s)
        clock[0] += publish_s
        return True

    monkeypatch.setattr(resend, "publish", publish)
    monkeypatch.setattr(in_worker, "boottime", lambda: clock[0])
    monkeypatch.setattr(postponing, "boottime", lambda: clock[0])
    monkeypatch.setattr(postponing, "_POSTPONED_MAX_S", 30 + 9.5 * apart_s)
    process._lease_file.write(WorkerLease(answer_due_at=1000.0))
    for number in range(20):
        clock[0] = 5000.0
        with pytest.raises(Dropped):
            send_mail(process, str(number), pytest.fail)
    assert pauses == pytest.approx(2 * [30 + number * apart_s for number in range(10)])


@pytest.fixture
def copies(monkeypatch: pytest.MonkeyPatch) -> list[tuple[Any, float]]:
    """The copies that are published, each with its countdown."""
    sent: list[tuple[Any, float]] = []
    monkeypatch.setattr(resend, "publish", lambda again, after_s, *_: sent.append((again, after_s)) or True)
    monkeypatch.setattr(postponing, "boottime", lambda: 5000.0)
    return sent


@pytest.mark.parametrize(
    ("broker", "options", "longest_s"),
    [("redis://", {"visibility_timeout": 8}, 4), ("sqs://", {"predefined_queues": {"celery": {}}}, 15)],
)
def test_no_call_is_postponed_beyond_the_brokers_visibility_timeout(
    process: PoolProcess, copies: list[tuple[Any, float]], broker: str, options: object, longest_s: float
) -> None:
    ours = call(process, {"limit": [], "at_most": 1})
    ours.task.app.conf.update(broker_url=broker, broker_transport_options=options)
    for after_s in (30.0, *[1.0] * 100):
        postponing.postpone(process, ours.task, ours.request, after_s, key=NAME, apart_s=0.5)
    assert max(after_s for _, after_s in copies) == longest_s


def test_a_backlog_does_not_postpone_the_calls_of_another_key(
    process: PoolProcess, copies: list[tuple[Any, float]]
) -> None:
    ours = call(process, {"limit": ["customer"], "at_most": 1})
    for key in (*[NAME] * 51, "work(customer=8)"):
        postponing.postpone(process, ours.task, ours.request, 1.0, key=key)
    assert [after_s for _, after_s in copies[-2:]] == pytest.approx([3, 1])


def test_a_copy_keeps_its_serializer_and_hides_what_the_call_hid(
    process: PoolProcess, copies: list[tuple[Any, float]]
) -> None:
    ours = call(process, {"limit": [], "at_most": 1})
    request = Context({"id": "ours", "argsrepr": "(card)", "kwargsrepr": "{…}", SERIALIZER: "pickle"})
    postponing.postpone(process, ours.task, request, 1.0, key=NAME)
    options = copies[0][0].options
    assert (options["serializer"], options["argsrepr"], options["kwargsrepr"]) == ("pickle", "(card)", "{…}")
    assert SERIALIZER not in options["headers"]


@pytest.mark.parametrize("option", [{"lock": ["customer"]}, {"once": ["customer"], "window": 60}])
def test_a_call_outlasts_an_outage_and_is_counted_if_it_is_then_skipped(
    stage: Stage, process: PoolProcess, copies: list[tuple[Any, float]], option: dict[str, Any]
) -> None:
    ours, lease = call(process, option), process.lease()

    def deliver(**headers: Any) -> list[str]:
        request = Context({"id": "ours", "retries": 0, **headers})
        assert in_worker.run(process, ours.option, ours.task, request, NAME, pytest.fail) is None
        return [it.kind for it in observe.status(process.client).attention if it.kind == "skipped calls"]

    process._lease_file.write(WorkerLease(answer_due_at=boottime() - 3600))
    with pytest.raises(Dropped, match="sent again"):
        deliver()
    process._lease_file.write(lease)
    stands(stage, "other", ttl=600)
    assert deliver() == []
    assert deliver(**copies[0][0].options["headers"]) == ["skipped calls"]


@pytest.mark.parametrize("option", [{"lock": ["customer"]}, {"once": ["customer"], "window": 60}])
def test_a_call_keeps_its_place_in_a_short_outage(
    process: PoolProcess, copies: list[tuple[Any, float]], option: dict[str, Any]
) -> None:
    """The store is back, but the worker has not renewed its lease yet."""
    ours = call(process, option)
    process._lease_file.write(replace(process.lease(), answer_due_at=boottime() - 5))
    assert in_worker.run(process, ours.option, ours.task, ours.request, NAME, lambda: "ran") == "ran"
    assert not copies


def test_a_call_that_cannot_be_sent_again_keeps_waiting_for_its_limit(
    stage: Stage, process: PoolProcess, monkeypatch: pytest.MonkeyPatch
) -> None:
    holder = stands(stage, "other", ttl=600)

    def fail_while_the_holder_ends(*_: object) -> bool:
        stage.client.delete(holder.key)
        return False

    monkeypatch.setattr(resend, "publish", fail_while_the_holder_ends)
    assert isinstance(call(process, {"limit": ["customer"], "at_most": 1}).take(), HeldKey)
    assert stage.client.get(holder.key) is None


def test_a_postponed_subtask_waits_for_the_entry_that_it_has_left_behind(
    stage: Stage, process: PoolProcess, monkeypatch: pytest.MonkeyPatch
) -> None:
    """The store's answer was lost, and the main process has not deleted the entry yet."""
    left = stands(stage, "ours", ttl=600)
    monkeypatch.setattr(LimitedCall, "_is_renewed", lambda *_: True)
    monkeypatch.setattr(LimitedCall, "_wait_for_change", lambda *_: stage.client.delete(left.key) or True)
    again = call(process, {"once": ["customer"], "window": "run"})
    setattr(again.request, postponing.POSTPONED, True)
    assert isinstance(again.take(), HeldKey)


def test_a_subtask_that_returns_during_an_outage_is_not_repeated(
    stage: Stage, process: PoolProcess, monkeypatch: pytest.MonkeyPatch
) -> None:
    """Its mail is out. The main process records that later, when the worker's lease has expired."""
    lease = process.lease()

    def down(*_: object) -> None:
        raise Unavailable("as if no node answered")

    with monkeypatch.context() as outage:

        def body() -> str:
            outage.setattr(process, "send", down)
            process._lease_file.write(replace(lease, expires_at=boottime() - lease.ttl))
            return "sent"

        assert send_mail(process, "first", body) == "sent"
    stage.client.revoke(lease.id)
    (left,) = process.directory.unsent().values()
    step = wire.decode(left, wire.TxnRequest)
    stage.client.txn(step.compare, step.success, step.failure)
    process._lease_file.write(replace(lease, id=stage.client.grant(600).id))
    assert send_mail(process, "repeat", lambda: "sent twice") is None


@pytest.mark.parametrize("meanwhile", ["its lease lives", "nothing", "another call runs", "another has run"])
def test_a_subtask_regains_its_key_unless_another_call_has_had_it(
    stage: Stage, process: PoolProcess, meanwhile: str
) -> None:
    within, lease = Occurrence("digest", datetime(2026, 1, 1, tzinfo=UTC)), stage.client.grant(600).id
    ours = replace(call(process, {"once": ["customer"], "window": "run"}), within=within)
    held = ours.take()
    assert isinstance(held, HeldKey)
    if meanwhile != "its lease lives":
        stage.client.revoke(held.lease.id)
    if meanwhile in ("its lease lives", "another call runs"):
        stands(stage, "other", ttl=600)
    if meanwhile == "another has run":
        stage.client.put(stage.keys.completed(NAME, within), b"{}")

    is_ours = meanwhile in ("its lease lives", "nothing")
    assert ours.regain(held.key, lease) is is_ours
    assert getattr(stage.client.get(held.key), "lease", None) == (lease if is_ours else None)
    ours.leave(held.key, held.token, held.lease)
    assert stage.client.get(held.key) is None


def test_a_subtask_that_returns_after_its_check_has_failed_is_repeated(
    stage: Stage, process: PoolProcess
) -> None:
    lease = process.lease()

    def body() -> None:
        stage.client.revoke(lease.id)
        process._lease_file.write(replace(lease, id=stage.client.grant(600).id))
        with suppress(LockLost):
            current.held().check()

    with pytest.raises(LockLost):
        send_mail(process, "first", body)
    assert send_mail(process, "repeat", lambda: "sent") == "sent"


@pytest.mark.parametrize("outages", [0, 1])
def test_a_call_reads_the_queue_again_if_its_watch_loses_an_event(
    stage: Stage, process: PoolProcess, monkeypatch: pytest.MonkeyPatch, outages: int
) -> None:
    """Some releases of etcd lose one when they compact. A read that fails does not end the wait."""
    before, look, errors = (
        stands(stage, "before", ttl=600),
        LimitedCall._look,
        [Unavailable("down")] * outages,
    )

    def lose_the_event(*_: Any) -> None:
        stage.client.delete(before.key)

    def look_or_fail(self: LimitedCall, lease: WorkerLease) -> TurnQueue:
        if errors:
            raise errors.pop()
        return look(self, lease)

    monkeypatch.setattr(lock_queue, "_WATCH_MAX_S", 0)
    monkeypatch.setattr(Watch, "poll", lose_the_event)
    monkeypatch.setattr(LimitedCall, "_look", look_or_fail)
    assert isinstance(call(process, {"lock": ["customer"], "wait": 3600}).take(), HeldKey)


def test_a_call_that_gets_its_key_at_the_end_of_an_outage_awaits_the_renewal(
    process: PoolProcess, monkeypatch: pytest.MonkeyPatch
) -> None:
    renewed = process.lease()
    renewal = threading.Timer(0.3, process._lease_file.write, [renewed])
    send_step = process.send

    def answer_late(*args: Any) -> Any:
        monkeypatch.setattr(process, "send", send_step)
        answer = send_step(*args)
        process._lease_file.write(replace(renewed, expires_at=boottime() + 1))
        renewal.start()
        return answer

    monkeypatch.setattr(process, "send", answer_late)
    call(process, {"lock": ["customer"]}).take()
    may_start = process.lease().may_start()
    renewal.join()
    assert may_start
