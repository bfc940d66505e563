"""What happens between the claim of a run and its body, in this process and without a worker."""

import dataclasses
import gc
import signal
import weakref
from collections.abc import Callable, Iterator
from contextlib import contextmanager, nullcontext
from datetime import UTC, datetime, timedelta
from functools import partial
from typing import Any

import pytest
from celery import Celery
from celery.exceptions import Ignore, Reject, SoftTimeLimitExceeded
from opentelemetry import trace

from jobguard.body.current import current
from jobguard.celery.task import guard, subtasks
from jobguard.celery.task.guard import TaskGuard
from jobguard.celery.task.messages import resend
from jobguard.celery.task.messages.delivery import notes_of
from jobguard.celery.task.options import call_limits
from jobguard.celery.task.options.call_limit_option import read_option
from jobguard.celery.task.options.call_limits import HeldKey, LimitedCall
from jobguard.celery.task.pool.pool_process import PoolProcess
from jobguard.celery.task.pool.shared_files import Activity, Rival, WorkerLease
from jobguard.celery.task.rejected import _running_instead
from jobguard.celery.worker.main_process import MainProcess
from jobguard.client import Client
from jobguard.errors import LockLost, Unavailable
from jobguard.operate.audited import Actor
from jobguard.operate.holds import KeptHold
from jobguard.runs import claims
from jobguard.runs.call_limits import KEY_OF_RUN, Completed
from jobguard.runs.claims import Claimed, Rejected, RejectionReason, overlap_text
from jobguard.runs.holds import Hold
from jobguard.runs.keys import HOLD, Occurrence
from jobguard.runs.records.encoding import decode, encode
from jobguard.runs.records.header import HEADER, header
from jobguard.runs.records.run import Active, Attempt, Open, Verdict
from jobguard.runs.summary.job_summary import JobSummary
from jobguard.system.clock import boottime
from tests.harness.workers import Bench, until


@pytest.fixture
def app(bench: Bench, main: MainProcess) -> Celery:
    app = Celery("guarded", broker="memory://", backend="cache+memory://", set_as_current=False)
    app.conf.update(jobguard_endpoints=[bench.store.url], jobguard_namespace=bench.namespace)
    return app


@pytest.fixture
def task(app: Celery) -> Iterator[Any]:
    task = app.tasks["celery.backend_cleanup"]
    task.push_request(id="1", retries=0)
    yield task
    task.pop_request()


def test_a_soft_limit_keeps_no_late_run_from_its_verdict(
    bench: Bench, app: Celery, task: Any, monkeypatch: pytest.MonkeyPatch
) -> None:
    """The run would count as lost. `on_lost` could then start it again, after its deadline."""

    def exceed(*_: Any) -> None:
        raise SoftTimeLimitExceeded

    send = PoolProcess.send_or_leave

    def send_slowly(*args: Any) -> Any:
        signal.raise_signal(signal.SIGUSR1)
        return send(*args)

    monkeypatch.setattr(PoolProcess, "can_be_stopped", lambda _: True)
    monkeypatch.setattr(PoolProcess, "send_or_leave", send_slowly)
    late = bench.plan("late", "t", deadline=datetime.now(UTC) - timedelta(minutes=1))
    before = signal.signal(signal.SIGUSR1, exceed)
    try:
        with pytest.raises(Ignore):
            TaskGuard(app).run(task, task.request, header(bench.namespace, late, 1), lambda: None)
    finally:
        signal.signal(signal.SIGUSR1, before)
    assert bench.verdict(late).verdict is Verdict.LATE


def test_no_body_begins_after_its_worker_has_lost_the_lease(
    bench: Bench, main: MainProcess, app: Celery, task: Any, monkeypatch: pytest.MonkeyPatch
) -> None:
    """The process stood still after the claim. With `on_suspect: continue`, nothing would stop the body."""
    report = PoolProcess.report

    def stand_still(process: PoolProcess, activity: Activity, *args: Any) -> None:
        report(process, activity, *args)
        if activity is Activity.UNSTOPPABLE:
            monkeypatch.setattr(PoolProcess, "lease", lambda _: WorkerLease())

    monkeypatch.setattr(PoolProcess, "report", stand_still)
    occurrence, began = bench.plan("suspended", "t"), []
    with pytest.raises(LockLost, match="before the body began"):
        TaskGuard(app).run(
            task, task.request, header(bench.namespace, occurrence, 1), lambda: began.append("it")
        )
    assert began == []


@contextmanager
def claims_answered_late(
    lease_after: Callable[[WorkerLease], WorkerLease], *, can_be_stopped: bool = True
) -> Iterator[None]:
    """Change the worker's lease while the store takes a claim."""
    send = PoolProcess.send
    with pytest.MonkeyPatch.context() as away:

        def answer_late(process: PoolProcess, *args: Any) -> Any:
            answer, lease = send(process, *args), process.lease()
            if isinstance(answer, Claimed):
                away.setattr(PoolProcess, "lease", lambda _: lease_after(lease))
            return answer

        away.setattr(PoolProcess, "send", answer_late)
        away.setattr(PoolProcess, "can_be_stopped", lambda _: can_be_stopped)
        yield


def ended(_: WorkerLease) -> WorkerLease:
    return WorkerLease()


def about_to_end(lease: WorkerLease) -> WorkerLease:
    return WorkerLease(lease.id, boottime() + 60, ttl=600)


@pytest.mark.parametrize("lease_after", [ended, about_to_end])
def test_a_claim_that_outlasts_its_lease_is_taken_back_and_the_run_is_not_lost(
    bench: Bench, app: Celery, task: Any, lease_after: Callable[[WorkerLease], WorkerLease]
) -> None:
    """The store takes the claim after a long outage, because its new leader has renewed every lease."""
    occurrence = bench.plan("waited", "t")
    ours = header(bench.namespace, occurrence, 1)
    with claims_answered_late(lease_after), pytest.raises(Ignore, match="left unclaimed"):
        TaskGuard(app).run(task, task.request, ours, lambda: "too early")
    until(lambda: bench.active(occurrence) is None, "the claim is taken back")
    assert TaskGuard(app).run(task, task.request, ours, lambda: "result") == "result"


def test_a_run_keeps_no_result_for_the_garbage_collector(bench: Bench, app: Celery, task: Any) -> None:
    """A cycle would keep the large results of several runs in a pool process."""
    ours = header(bench.namespace, bench.plan("forgotten", "t"), 1)
    gc.disable()
    try:
        result = weakref.ref(TaskGuard(app).run(task, task.request, ours, lambda: {"a large result"}))
        assert result() is None
    finally:
        gc.enable()


def test_a_body_that_nothing_stops_begins_as_long_as_the_lease_lives(
    bench: Bench, app: Celery, task: Any
) -> None:
    ours = header(bench.namespace, bench.plan("in a thread", "t"), 1)
    with claims_answered_late(about_to_end, can_be_stopped=False):
        assert TaskGuard(app).run(task, task.request, ours, lambda: "result") == "result"


def test_all_messages_that_follow_the_retry_of_an_old_worker_say_that_no_beat_sends_them(
    bench: Bench, app: Celery, task: Any, monkeypatch: pytest.MonkeyPatch
) -> None:
    """Otherwise, workers would leave them to the beats, and the beats to the workers, for a day."""

    def hand_back() -> None:
        assert getattr(task.request, HEADER)["own_call"], "a retry copies this header"
        raise Reject(requeue=True)

    sent = []
    monkeypatch.setattr(resend, "send", lambda _, header, *__: sent.append(header))
    ours = header(bench.namespace, bench.plan("old", "t"), 1)
    task.request.update({"retries": 1, HEADER: ours})
    with pytest.raises(Reject):
        TaskGuard(app).run(task, task.request, ours, hand_back)
    assert [each.own_call for each in sent] == [True]


def test_the_retry_of_an_old_worker_is_sent_again_if_its_claim_is_taken_back(
    bench: Bench, app: Celery, task: Any, monkeypatch: pytest.MonkeyPatch
) -> None:
    """Its claim has told the beats that only this message has the arguments, so they do not send it."""
    sent = []
    monkeypatch.setattr(resend, "send", lambda _, header, *__: sent.append(header))
    task.request.retries = 1
    with claims_answered_late(ended), pytest.raises(Ignore, match="left unclaimed"):
        TaskGuard(app).run(
            task, task.request, header(bench.namespace, bench.plan("old", "t"), 1), lambda: None
        )
    assert [each.own_call for each in sent] == [True]


def test_no_body_begins_after_an_operator_has_released_its_run(
    bench: Bench, app: Celery, task: Any, monkeypatch: pytest.MonkeyPatch
) -> None:
    """The process stood still after the claim. The run may have begun again elsewhere, and have ended."""
    monkeypatch.setattr(guard, "_SOON_S", 0)
    occurrence, began = bench.plan("released", "t"), []

    def release(_: object) -> None:
        bench.client.delete(bench.keys.active(occurrence))

    monkeypatch.setattr(guard.ClaimedRun, "end_if_late", release)
    with pytest.raises(LockLost, match="was taken from it"):
        TaskGuard(app).run(
            task, task.request, header(bench.namespace, occurrence, 1), lambda: began.append("it")
        )
    assert began == []


def test_a_body_that_returns_after_its_claim_is_gone_has_no_result(
    bench: Bench, app: Celery, task: Any
) -> None:
    occurrence = bench.plan("released", "t")
    release = partial(bench.client.delete, bench.keys.active(occurrence))
    with pytest.raises(LockLost, match=r"its claim \(token \d+\) was gone: not recorded as ran"):
        TaskGuard(app).run(task, task.request, header(bench.namespace, occurrence, 1), release)
    assert bench.verdict(occurrence).verdict is Verdict.UNRECORDED


@pytest.mark.parametrize("case", ["returns", "raises", "is warned"])
def test_a_superseded_body_is_noted_if_it_has_done_all_its_work(
    bench: Bench, app: Celery, task: Any, case: str
) -> None:
    run = bench.plan("work", "t")
    guard = TaskGuard(app)

    def body() -> None:
        stored = bench.client.get(bench.keys.attempt(run, 1))
        assert stored
        claimed = decode(stored.value, Attempt)
        bench.client.delete(bench.keys.active(run))
        bench.client.put(stored.key, encode(claimed.as_active().as_attempt(outcome="lost")))
        if case == "is warned":
            guard.own_process().directory.ask_to_stop(claimed.nonce)
            with pytest.raises(LockLost):
                current().check()
        if case == "raises":
            raise ValueError

    with pytest.raises(ValueError if case == "raises" else LockLost):
        guard.run(task, task.request, header(bench.namespace, run, 1), body)
    assert len(bench.client.prefix(bench.keys.prefix("late-finishes")).kvs) == (case == "returns")


@pytest.fixture
def locked(app: Celery) -> Iterator[Any]:
    """A task that needs a key, while it is called."""

    @app.task(name="locked", jobguard={"lock": []})
    def locked() -> None: ...

    locked.push_request(id="1", retries=0)
    yield locked
    locked.pop_request()


def run_in_turn(
    bench: Bench, app: Celery, locked: Any, occurrence: Occurrence, body: Any, *, window: float = 0.0
) -> Any:
    """Run the task as a scheduled run, and its body when it has the key."""
    guard, request, asked = TaskGuard(app), locked.request, read_option(locked)
    assert asked is not None
    option = dataclasses.replace(asked, window=window)

    def take_turn() -> Any:
        return call_limits.run(guard.own_process(), option, locked, request, "locked()", body)

    return guard.run(locked, request, header(bench.namespace, occurrence, 1), take_turn)


def test_nobody_stops_a_process_that_only_gives_the_key_of_its_task_up(
    bench: Bench, app: Celery, locked: Any, monkeypatch: pytest.MonkeyPatch
) -> None:
    """While the store is away, that may take until the lease ends. The run has returned, and is not lost."""
    leave, activities = LimitedCall.leave, []

    def see(call: LimitedCall, *args: Any) -> bool:
        activities.extend(each.activity for each in call.process.reports())
        return leave(call, *args)

    monkeypatch.setattr(LimitedCall, "leave", see)
    occurrence = bench.plan("locked", "locked")
    assert run_in_turn(bench, app, locked, occurrence, lambda: "result") == "result"
    assert activities == [Activity.NOTHING]
    assert bench.verdict(occurrence).verdict is Verdict.RAN


def test_no_body_begins_that_lost_its_claim_while_it_waited_for_its_key(
    bench: Bench, app: Celery, locked: Any, monkeypatch: pytest.MonkeyPatch
) -> None:
    """The worker has a new lease by then, and the key depends on that."""
    take, began = LimitedCall.take, []

    def take_late(call: LimitedCall) -> HeldKey:
        held = take(call)
        assert isinstance(held, HeldKey)
        new = dataclasses.replace(held.lease, id=held.lease.id + 1)
        monkeypatch.setattr(PoolProcess, "lease", lambda _: new)
        return dataclasses.replace(held, lease=new)

    monkeypatch.setattr(LimitedCall, "take", take_late)
    with pytest.raises(LockLost, match="before the body began"):
        run_in_turn(bench, app, locked, bench.plan("waited", "locked"), lambda: began.append("it"))
    assert began == []


def test_a_body_that_was_told_to_stop_and_returned_has_not_completed(
    bench: Bench, app: Celery, locked: Any
) -> None:
    """It has caught RunAborted. With the option `once`, the next attempt would be skipped."""

    def swallow() -> None:
        notes_of(locked.request).claimed[0].flag("the worker's lease was lost", 0.0)

    with pytest.raises(LockLost, match="was stopped"):
        run_in_turn(bench, app, locked, bench.plan("stopped", "locked"), swallow, window=60)
    assert bench.client.get(bench.keys.completed("locked()")) is None


def test_a_run_that_cannot_ask_for_its_key_starts_when_the_store_is_back(
    bench: Bench, app: Celery, locked: Any, monkeypatch: pytest.MonkeyPatch
) -> None:
    def fail(_: LimitedCall) -> None:
        raise Unavailable("no leader")

    occurrence = bench.plan("locked", "locked")
    with monkeypatch.context() as away:
        away.setattr(LimitedCall, "take", fail)
        with pytest.raises(Reject, match="no leader") as rejected:
            run_in_turn(bench, app, locked, occurrence, lambda: "result")
    assert rejected.value.requeue
    assert run_in_turn(bench, app, locked, occurrence, lambda: "result") == "result"
    assert bench.verdict(occurrence).verdict is Verdict.RAN


def test_a_run_has_run_though_the_window_after_it_is_not_recorded_in_time(
    bench: Bench, app: Celery, locked: Any, monkeypatch: pytest.MonkeyPatch
) -> None:
    """The store was away, and the worker's main process goes on trying."""
    send = PoolProcess.send_or_leave

    def send_too_late(process: PoolProcess, nonce: str, *args: Any) -> Any:
        return None if nonce.endswith(KEY_OF_RUN) else send(process, nonce, *args)

    monkeypatch.setattr(PoolProcess, "send_or_leave", send_too_late)
    occurrence = bench.plan("once", "locked")
    assert run_in_turn(bench, app, locked, occurrence, lambda: "result", window=60) == "result"
    assert bench.verdict(occurrence).verdict is Verdict.RAN


def test_a_lease_that_seems_to_have_ended_fails_no_run_that_has_returned(
    bench: Bench, app: Celery, locked: Any, monkeypatch: pytest.MonkeyPatch
) -> None:
    """While the store has no quorum, no lease ends there. With `on_suspect: continue`, the body goes on."""

    send = Client.txn_known

    def lose_store() -> str:
        monkeypatch.setattr(PoolProcess, "holds", lambda *_: False)
        monkeypatch.setattr(Client, "txn_known", refuse_once)
        return "result"

    def refuse_once(*_: Any, **__: Any) -> None:
        monkeypatch.setattr(Client, "txn_known", send)
        raise Unavailable("no leader")

    occurrence = bench.plan("continued", "locked")
    assert run_in_turn(bench, app, locked, occurrence, lose_store) == "result"
    assert bench.verdict(occurrence).verdict is Verdict.RAN


def test_a_run_waits_for_its_turn_though_its_message_says_that_it_is_skipped(
    bench: Bench, app: Celery, task: Any
) -> None:
    """One beat sent the message without the store, and another one has planned the run since, to catch up."""
    first, second = (bench.plan("caught up", "t", overlap="wait") for _ in range(2))
    guard = TaskGuard(app)

    def while_it_runs() -> None:
        task.push_request(id="2", retries=0)
        try:
            with pytest.raises(Ignore):
                guard.run(task, task.request, header(bench.namespace, second, 1, "skip"), lambda: None)
        finally:
            task.pop_request()

    guard.run(task, task.request, header(bench.namespace, first, 1), while_it_runs)
    assert bench.open(second)
    assert bench.done(second) is None


@pytest.mark.parametrize(
    ("in_the_way", "usual_s", "waits"),
    [
        pytest.param({"trigger": "manual", "overlap": "wait", "repeat": 1}, 7200, True, id="a repeat"),
        pytest.param({"trigger": "backfill", "overlap": "wait"}, 2100, True, id="a backfill"),
        pytest.param({"trigger": "catch-up"}, 2100, True, id="a catch-up"),
        pytest.param({"overlap": "wait"}, 2100, True, id="a run that has waited"),
        pytest.param({"overlap": "wait"}, 4000, False, id="a job that never catches up"),
        pytest.param({}, 2100, False, id="a regular run"),
    ],
)
def test_work_for_another_period_costs_no_run(
    bench: Bench, app: Celery, task: Any, in_the_way: dict[str, Any], usual_s: float, waits: bool
) -> None:
    now = datetime.now(UTC)
    first = bench.plan("bill", "t", period_s=3600, **in_the_way)
    second = bench.plan("bill", "t", period_s=3600, deadline=now + timedelta(hours=1))
    bench.client.put(bench.keys.summary("bill"), encode(JobSummary(took=[usual_s])))
    attempt = Attempt(n=1, r=0, host="here", pid=1, nonce="n", since=now)
    claims.claim(bench.keys, first, attempt, lease=0).send(bench.client)
    with pytest.raises(Ignore):
        TaskGuard(app).run(task, task.request, header(bench.namespace, second, 1), lambda: None)
    if not waits:
        assert bench.verdict(second).verdict is Verdict.SKIPPED
        return
    opened = bench.open(second)
    assert opened is not None
    assert (opened.overlap, opened.published) == ("wait", 0), "the beat sends it when the job is free"
    assert opened.deadline is not None
    assert opened.deadline >= now + timedelta(hours=23)


def test_a_window_ends_by_the_stores_clock(
    bench: Bench, app: Celery, locked: Any, monkeypatch: pytest.MonkeyPatch
) -> None:
    """Otherwise a worker whose clock is a day ahead would keep the task from running for a day."""
    monkeypatch.setattr(Client, "clock_offset", lambda _: -3600.0)
    run_in_turn(bench, app, locked, bench.plan("ahead", "locked"), lambda: None, window=60)
    (completed,) = bench.client.prefix(bench.keys.prefix("completed")).kvs
    assert decode(completed.value, Completed).until < datetime.now(UTC)


def test_no_run_is_skipped_for_one_that_has_ended_since(bench: Bench, app: Celery, task: Any) -> None:
    other = bench.plan("overlap", "t")
    TaskGuard(app).run(task, task.request, header(bench.namespace, other, 1), lambda: None)
    claim = Active(n=1, r=0, host="here", pid=1, nonce="n", since=other.nominal)
    refused = Rejected(RejectionReason.OVERLAP, overlap_text(other, claim), claim, other=other)
    assert _running_instead(TaskGuard(app).own_process(), refused) is None


def test_a_run_behind_one_that_may_be_dead_goes_back_to_the_beat(
    bench: Bench, app: Celery, task: Any
) -> None:
    """After an outage, the catch-up run was skipped for a run that ended as lost a moment later."""
    dead, catch_up = bench.plan("outage", "t"), bench.plan("outage", "t")
    attempt = Attempt(n=1, r=0, host="here", pid=1, nonce="n", since=dead.nominal)
    claims.claim(bench.keys, dead, attempt, lease=0).send(bench.client)
    bench.client.delete(bench.keys.active(dead))
    with pytest.raises(Ignore):
        TaskGuard(app).run(task, task.request, header(bench.namespace, catch_up, 1), lambda: None)
    opened = bench.open(catch_up)
    assert opened is not None
    assert opened.published == 0


def test_a_rerun_is_held(bench: Bench, app: Celery, task: Any) -> None:
    run, bodies, now = bench.plan("work", "t"), [], datetime.now(UTC)
    bench.client.put(bench.keys.open(run), encode(Open(n=2, r=0, job="work", nominal=run.nominal, task="t")))
    hold = Hold(
        id="1",
        by="ann",
        since=now,
        covers_from=now,
        until=now + timedelta(hours=1),
    )
    bench.client.put(bench.keys.key(HOLD, "record"), encode(hold))
    bench.client.put(bench.keys.key(HOLD, "process"), b"1")
    with pytest.raises(Ignore):
        TaskGuard(app).run(task, task.request, header(bench.namespace, run, 2), lambda: bodies.append(run))
    assert bodies == []


@pytest.mark.parametrize("is_time_up", [False, True])
def test_a_queued_run_goes_back_to_the_beat_for_as_long_as_a_hold_lasts(
    bench: Bench, app: Celery, task: Any, is_time_up: bool
) -> None:
    run, bodies = bench.plan("work", "t"), []
    with Client([bench.store.url], namespace=bench.namespace, timeout=30) as client:
        KeptHold(
            client, Actor(by="ann", via="test"), lasts=timedelta(hours=-1 if is_time_up else 1), ttl_s=600
        )
    with nullcontext() if is_time_up else pytest.raises(Ignore):
        TaskGuard(app).run(task, task.request, header(bench.namespace, run, 1), lambda: bodies.append(run))
    opened = bench.open(run)
    assert (bodies, opened and opened.published) == (([run], None) if is_time_up else ([], 0))


@pytest.mark.covers("on_suspect")
@pytest.mark.parametrize(
    "case", ["default", "continue", "stop", "stop for all", "rerun", "older beat", "resumable", "warned"]
)
def test_an_outcome_counts_after_the_lease_if_the_body_has_noticed_nothing(
    bench: Bench, app: Celery, task: Any, monkeypatch: pytest.MonkeyPatch, case: str
) -> None:
    if case.startswith(("continue", "stop")):
        app.conf.jobguard_jobs = {"*" if "all" in case else "work": {"on_suspect": case.split()[0]}}
    run = bench.plan("work", "t", reruns=int(case == "rerun"))
    sent = header(bench.namespace, run, 1, asks=case != "older beat")

    def body() -> str:
        if case == "resumable":
            assert current().last_checkpoint is None
        (report,) = guard.reports()
        assert report.sparing.keeps_claim == (case not in ("stop", "stop for all", "older beat"))
        assert (report.sparing.rival is Rival.RERUN) == (case in ("rerun", "resumable"))
        bench.client.delete(bench.keys.active(run))  # its lease has expired
        if case in ("default", "continue"):
            current().checkpoint(1, done=1)
        if case == "resumable":
            with pytest.raises(LockLost):
                current().checkpoint(1)
        if case == "warned":
            monkeypatch.setattr(PoolProcess, "lease", lambda _: WorkerLease())
            with pytest.raises(LockLost):
                current().check()
        return "result"

    counts, guard = case in ("default", "continue", "rerun"), TaskGuard(app)
    with nullcontext() if counts else pytest.raises(LockLost):
        guard.run(task, task.request, sent, body)
    assert bench.verdict(run).verdict is (Verdict.RAN if counts else Verdict.UNRECORDED)


@pytest.mark.covers("on_suspect")
@pytest.mark.parametrize(
    ("facts", "next_in_s", "continues"),
    [
        pytest.param({}, 3600, True, id="the next run is due in an hour"),
        pytest.param({}, -60, False, id="the next run is due"),
        pytest.param({"overlap": "wait"}, -60, False, id="the next run waits"),
        pytest.param({"overlap": "allow"}, -60, True, id="runs may overlap"),
        pytest.param({"period_s": 0}, 3600, False, id="an older beat has planned it"),
        pytest.param({"reruns": 1}, 3600, False, id="a rerun would follow"),
        pytest.param({"reruns": 1, "lost": 1}, 3600, True, id="its reruns are used up"),
        pytest.param({"reruns": 1, "overlap": "allow"}, 3600, False, id="a run never overlaps with itself"),
    ],
)
def test_a_body_that_nothing_reaches_continues_until_another_could_start(
    bench: Bench, app: Celery, task: Any, facts: dict[str, Any], next_in_s: int, continues: bool
) -> None:
    run, guard = Occurrence("work", datetime.now(UTC) - timedelta(hours=1)), TaskGuard(app)
    fields = {"period_s": 3600 + next_in_s, **facts}
    bench.client.put(
        bench.keys.open(run), encode(Open(n=1, r=0, job="work", nominal=run.nominal, task="t", **fields))
    )

    def body() -> None:
        with pytest.MonkeyPatch.context() as outage:
            outage.setattr(PoolProcess, "lease", lambda _: WorkerLease())
            with nullcontext() if continues else pytest.raises(LockLost):
                current().check()

    guard.run(task, task.request, header(bench.namespace, run, 1, asks=True), body)


def test_after_an_outage_the_first_message_waits_for_the_new_lease(
    bench: Bench, app: Celery, task: Any, monkeypatch: pytest.MonkeyPatch
) -> None:
    """The beat is back a moment before the worker, which sent the catch-up run on three times."""
    lease, overdue = PoolProcess.lease, [WorkerLease(answer_due_at=boottime() - 60)] * 5
    monkeypatch.setattr(PoolProcess, "lease", lambda self: overdue.pop() if overdue else lease(self))
    run = bench.plan("catches up", "t")
    assert TaskGuard(app).run(task, task.request, header(bench.namespace, run, 1), lambda: "ran") == "ran"


@dataclasses.dataclass(frozen=True)
class FrozenError(Exception):
    code: int


def raise_frozen() -> None:
    raise FrozenError(7)


def test_a_subtask_may_raise_a_frozen_dataclass() -> None:
    with pytest.raises(FrozenError), subtasks.sending():
        raise_frozen()


def test_a_run_that_raises_a_frozen_dataclass_fails_with_that_error(
    bench: Bench, app: Celery, task: Any
) -> None:
    app.conf.jobguard_record_output = True
    run = bench.plan("frozen", "t")
    with pytest.raises(FrozenError):
        TaskGuard(app).run(task, task.request, header(bench.namespace, run, 1), raise_frozen)
    assert bench.verdict(run).error == "FrozenError: 7"


def test_the_span_of_a_task_names_its_run(bench: Bench, app: Celery, task: Any) -> None:
    attributes: dict[str, Any] = {}

    class Span(trace.NonRecordingSpan):
        def set_attributes(self, more: Any) -> None:
            attributes.update(more)

    run = bench.plan("digest", "t")
    with trace.use_span(Span(trace.INVALID_SPAN_CONTEXT)):
        TaskGuard(app).run(task, task.request, header(bench.namespace, run, 1), lambda: None)
    assert attributes == {"jobguard.job": "digest", "jobguard.planned_time": run.stamp, "jobguard.attempt": 1}
