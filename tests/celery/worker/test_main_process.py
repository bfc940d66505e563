"""The worker's main process by itself, against a store: what it does for pool processes, and to them."""

import threading
import time
from collections.abc import Callable
from datetime import UTC, datetime, timedelta
from types import SimpleNamespace
from typing import Any
from unittest.mock import Mock

import msgspec
import pytest
from celery import Celery
from celery.concurrency import prefork, solo
from celery.exceptions import Retry
from celery.states import RETRY
from kombu.asynchronous.timer import Timer

from jobguard.celery.task import guard
from jobguard.celery.task.guard import TaskGuard
from jobguard.celery.task.messages.delivery import notes_of
from jobguard.celery.task.pool.pool_process import PoolProcess
from jobguard.celery.task.pool.shared_files import (
    Activity,
    ActivityReport,
    ReportFile,
    WorkerDirectory,
    WorkerLease,
)
from jobguard.celery.worker.boot import KeepLease
from jobguard.celery.worker.claims import claim_audit, reaper
from jobguard.celery.worker.main_process import MainProcess
from jobguard.celery.worker.request import on_revoked
from jobguard.celery.worker.shared import Shared
from jobguard.celery.worker.worker_entry import WorkerEntry, advertisement
from jobguard.client import Client
from jobguard.errors import NotPermitted, ServerError, Unavailable
from jobguard.etcd.wire import LeaseTimeToLiveResponse, encode, int64
from jobguard.runs import claim_endings, claims
from jobguard.runs.claims import Claimed
from jobguard.runs.keys import Occurrence, task_id
from jobguard.runs.records.header import header
from jobguard.runs.records.run import Attempt, Done, Outcome, Verdict
from jobguard.runs.transaction_parts import see
from jobguard.session import State
from jobguard.settings import Settings
from jobguard.system.clock import boottime
from jobguard.system.threads import BackgroundWork
from tests.celery.worker.pool_reports import TASK, claim, delivery, report, request_of
from tests.harness.patience import PATIENCE_S, in_time
from tests.harness.ports import refusing_port
from tests.harness.workers import Bench, until

__all__ = ["report"]


def test_each_reason_for_which_there_is_no_lease_is_said_once(
    directory: WorkerDirectory, monkeypatch: pytest.MonkeyPatch, caplog: pytest.LogCaptureFixture
) -> None:
    """The store answers slowly at first, and then says what is wrong, such as a password."""
    settings = Settings(endpoints=(f"http://127.0.0.1:{refusing_port()}",))
    main = MainProcess(Shared(settings, directory, "w1@test"), advertisement("w1@test", "prefork", 1))
    answers = [Unavailable(text) for text in ("timed out", "wrong password", "timed out", "wrong password")]

    def session(*_: Any) -> None:
        raise answers.pop(0)

    monkeypatch.setattr("jobguard.celery.worker.leases.lease_keeper.Session", session)
    while answers:
        main.keeper.have_lease()
    said = [record.args[0] for record in caplog.records if "others run" in record.msg]
    assert [str(each) for each in said] == ["timed out", "wrong password"]


def test_a_pool_that_stays_full_of_any_tasks_is_listed_so(
    bench: Bench, main: MainProcess, monkeypatch: pytest.MonkeyPatch
) -> None:
    def is_full() -> bool:
        return any(each.full for each in bench.advertised().values())

    until(lambda: main.entry._written[0], "it is listed")
    main.entry._written = 0, msgspec.structs.replace(main.entry._written[1], concurrency=2)
    monkeypatch.setattr("celery.worker.state.reserved_requests", tasks := {"a", "b"})
    assert not main.entry._is_full(), "short tasks cause no writes"
    monkeypatch.setattr("jobguard.celery.worker.worker_entry._FULL_S", 0.1)
    until(is_full, "it is listed as full")
    tasks.pop()
    until(lambda: not is_full(), "it has room again")


class PoolBuiltOnSolo(solo.TaskPool):
    """celery-aio-pool has such a class."""


@pytest.mark.parametrize(
    ("pool", "loop_ran", "active", "queues"),
    [
        (prefork.TaskPool, "long ago", {"a task"}, ()),
        (prefork.TaskPool, "just now", set(), ("celery",)),
        (prefork.TaskPool, "never", set(), ("celery",)),
        (solo.TaskPool, "long ago", set(), ()),
        (solo.TaskPool, "long ago", {"a task"}, ("celery",)),
        (PoolBuiltOnSolo, "long ago", {"a task"}, ("celery",)),
    ],
)
def test_a_worker_whose_event_loop_is_stuck_lists_no_queues(
    pool: type, loop_ran: str, active: set[str], queues: tuple[str, ...], monkeypatch: pytest.MonkeyPatch
) -> None:
    """After the crash of a RabbitMQ node, it passed for a busy worker, and the alarm took an hour."""
    monkeypatch.setattr("celery.worker.state.active_requests", active)
    worker = advertisement("w1@test", pool.__module__.rpartition(".")[2], 1)
    entry = WorkerEntry(Mock(), worker, Mock())
    consumer = Mock(task_consumer=Mock(queues=[SimpleNamespace(name="celery")]))
    app = Mock(tasks={})
    app.amqp.queues.consume_from = {"celery": SimpleNamespace(name="celery")}
    entry.report_routes_of(Mock(consumer=consumer, pool=Mock(spec=pool), app=app))
    if loop_ran != "never":
        entry._loop_ran_at = time.monotonic() - 3600
    if loop_ran == "just now":
        entry.note_loop_runs()
    listed = entry._with_routes(worker)
    assert listed.queues == queues
    assert (listed.last_queues, bool(listed.stall)) == (((), False) if queues else (("celery",), True))


@pytest.mark.parametrize("connections", [1, 2])
def test_a_running_event_loop_keeps_saying_so(connections: int, monkeypatch: pytest.MonkeyPatch) -> None:
    """Otherwise every worker would seem stuck soon after its start."""
    clock = Mock(return_value=time.monotonic())
    monkeypatch.setattr("kombu.asynchronous.timer.monotonic", clock)
    worker = Mock(pool=object())
    step = KeepLease(worker)
    timer = Timer()
    hub = Mock(call_repeatedly=timer.call_repeatedly, call_later=timer.call_after)
    for _ in range(connections):
        step.register_with_event_loop(worker, hub)
    note = worker.jobguard_main.entry.note_loop_runs
    for _ in range(3):
        note.reset_mock()
        clock.return_value += 60
        due = [scheduled.entry for scheduled in timer.queue if not scheduled.entry.canceled]
        timer.clear()
        for entry in due:
            entry()
        note.assert_called_once_with()


def test_a_worker_that_ends_its_last_tasks_is_no_consumer_any_more(bench: Bench, main: MainProcess) -> None:
    """Beats on the broker to which its project had moved waited for it, for hours if a task took so long."""

    def brokers() -> list[str]:
        found = bench.client.prefix(bench.keys.prefix("consumers")).kvs
        return [bench.keys.parts(kv.key)[1] for kv in found]

    until(lambda: main.entry._written[0], "it is listed")
    main.entry._written = 0, msgspec.structs.replace(main.entry._written[1], broker="redis://old/0")
    until(lambda: brokers() == ["redis://old/0"], "it takes messages there")
    main.entry.takes_no_more()
    until(lambda: brokers() == [], "it takes none")
    assert bench.client.get(bench.keys.worker("w1@test"))  # and guards


@pytest.mark.slow
def test_a_body_is_not_stopped_because_a_node_is_behind(
    bench: Bench, main: MainProcess, report: ReportFile, monkeypatch: pytest.MonkeyPatch
) -> None:
    """A node tells a lease's keys without a quorum, so an old leader that is cut off may not know all."""
    claim(bench, main, report)

    def behind(self: Client, id: int, keys: bool = False) -> LeaseTimeToLiveResponse:
        return LeaseTimeToLiveResponse(ID=int64(id), TTL=int64(3), keys=())

    monkeypatch.setattr(Client, "time_to_live", behind)
    main._audit()
    assert main.shared.directory.asked_to_stop() == []


def test_a_retry_that_another_worker_has_just_begun_is_not_given_back(
    bench: Bench, main: MainProcess, monkeypatch: pytest.MonkeyPatch
) -> None:
    """The attempt before it was on our lease when we listed the lease's keys."""
    occurrence = bench.plan("work", "run_once")
    theirs, ours = bench.client.grant(60).id, main.shared.lease.id
    attempt = Attempt(n=1, r=0, host="there", pid=1, nonce="b" * 32, since=datetime.now(UTC))
    step = claims.claim(bench.keys, occurrence, attempt, lease=theirs)
    assert isinstance(step.read(bench.client.txn(step.compare, step.success, step.failure)), Claimed)
    active = bench.keys.active(occurrence)
    monkeypatch.setattr(claim_audit, "_keys_on", lambda _, lease: (active,) if lease == ours else ())
    main._audit()
    assert bench.client.get(active)


@pytest.mark.slow
def test_a_body_whose_claim_is_gone_is_stopped(bench: Bench, main: MainProcess, report: ReportFile) -> None:
    occurrence = claim(bench, main, report)
    main._audit()
    assert main.shared.directory.asked_to_stop() == []
    bench.client.delete(bench.keys.active(occurrence))
    main._audit()
    assert main.shared.directory.asked_to_stop() == ["a" * 32]


@pytest.mark.slow
def test_a_body_that_ended_since_its_report_was_read_has_lost_nothing(
    main: MainProcess, report: ReportFile
) -> None:
    """Its claim ended with it. A worker of threads logged now and then that a body had lost its claim."""
    lease = main.shared.lease.id
    reports = [
        ActivityReport(incarnation, Activity.UNSTOPPABLE, nonce * 32, lease)
        for incarnation, nonce in (("", "b"), (report.incarnation, "c"))
    ]
    assert claim_audit._stop_bodies_without_claim(main.shared, reports, set(), lease) == []
    assert main.shared.directory.asked_to_stop() == []


def test_bodies_have_their_grace_when_the_lease_is_lost_while_the_keeper_looks_at_it(
    directory: WorkerDirectory,
) -> None:
    """The keeper took a lease that was long over for the current one, and killed bodies unasked."""
    settings = Settings(endpoints=(f"http://127.0.0.1:{refusing_port()}",))
    main = MainProcess(Shared(settings, directory, "w1@test"), advertisement("w1@test", "prefork", 1))
    before = WorkerLease(7, boottime() + 8, 10)
    answers = iter(((before.expires_at, State.HELD), (0.0, State.LOST)))

    class Lost:
        """A session that is lost between the first look and the second."""

        lease_id, ttl = before.id, before.ttl
        deadline = property(lambda _: next(answers)[0])
        state = property(lambda _: next(answers)[1])

    main.shared.lease, main.shared.session = before, Lost()  # type: ignore[assignment]
    main.keeper._publish_lease()
    assert main.shared.lease == WorkerLease(answer_due_at=main.shared.lease.answer_due_at)
    assert main.keeper._kill_at[before.id] > before.expires_at - 8


def test_two_threads_that_begin_at_once_are_one_process_to_the_worker(
    main: MainProcess, monkeypatch: pytest.MonkeyPatch
) -> None:
    """The main process reads the reports of one object, and would free the claims of another."""
    both = threading.Barrier(2)

    def slow(*args: Any) -> PoolProcess:
        both.wait(30)
        return PoolProcess(*args)

    monkeypatch.setattr(guard, "PoolProcess", slow)
    ours = TaskGuard(Celery("threads", set_as_current=False))

    def begin(nonce: str) -> None:
        ours.own_process().report(Activity.UNSTOPPABLE, nonce, 1)

    threads = [threading.Thread(target=begin, args=(nonce,)) for nonce in ("a", "b")]
    for thread in threads:
        thread.start()
    for thread in threads:
        thread.join()
    assert sorted(report.nonce for report in ours.reports()) == ["a", "b"]


@pytest.mark.covers("P14")
@pytest.mark.parametrize(("behind_s", "due_s"), [(3600.0, 6600), (-3600.0, 3000)])
def test_a_retry_is_not_due_before_its_message_may_run(
    bench: Bench, main: MainProcess, monkeypatch: pytest.MonkeyPatch, behind_s: float, due_s: int
) -> None:
    """Beats go by the store's clock. On a worker an hour behind, a retry in 50 minutes was taken for late."""
    monkeypatch.setattr(Client, "clock_offset", lambda _: behind_s)
    app = Celery("retrying", set_as_current=False)
    app.conf.update(jobguard_endpoints=[bench.store.url], jobguard_namespace=bench.namespace)
    task, occurrence, ours = app.tasks["celery.backend_cleanup"], bench.plan("work", "t"), TaskGuard(app)
    main.shared.reports_here = ours.reports

    def body() -> None:
        notes_of(task.request).body.retry_at = datetime.now(UTC) + timedelta(seconds=3000)
        raise Retry

    task.push_request(id="1", retries=0)
    with pytest.raises(Retry):
        ours.run(task, task.request, header(bench.namespace, occurrence, 1), body)
    guard.after_delivery(task, RETRY)
    opened = bench.open(occurrence)
    assert opened is not None
    assert opened.retry_at is not None
    assert (opened.retry_at - datetime.now(UTC)).total_seconds() == pytest.approx(due_s, abs=600)


@pytest.mark.slow
def test_a_retry_that_expires_before_its_attempt_has_handed_over_ends_the_run(
    bench: Bench, main: MainProcess, report: ReportFile, monkeypatch: pytest.MonkeyPatch
) -> None:
    """The attempt could not reach the store. No beat sends a retry with its own arguments, so the run stayed
    open for a day, and could block its job.
    """
    occurrence = claim(bench, main, report)
    work: list[Callable[[], float | None]] = []
    with monkeypatch.context() as patch:
        patch.setattr(main.shared, "background", SimpleNamespace(add=work.append))
        on_revoked(main.shared, TASK, request_of(occurrence, 1), expired=True)
    (settle,) = work
    assert settle() is not None
    active, claimed = bench.client.get(bench.keys.active(occurrence)), bench.open(occurrence)
    attempt = see(bench.client.get(bench.keys.attempt(occurrence, 1)), Attempt)
    assert active
    assert claimed
    assert attempt
    step = claim_endings.retry(
        bench.keys,
        claimed,
        token=active.create_revision,
        claimed=attempt.record,
        ended=msgspec.structs.replace(attempt.record, outcome=Outcome.RETRY),
        eta=datetime.now(UTC),
        own_call=True,
    )
    step.read(bench.client.txn(step.compare, step.success, step.failure))
    assert settle() is None
    assert bench.verdict(occurrence).verdict is Verdict.EXPIRED
    # Celery may have marked the task as revoked before the attempt stored "RETRY", so callers must be told.
    assert bench.client.get(bench.keys.unanswered(task_id(bench.namespace, occurrence, 1)))


@pytest.mark.slow
def test_a_body_that_is_terminated_while_it_runs_without_the_store_has_failed(
    bench: Bench, main: MainProcess, report: ReportFile, monkeypatch: pytest.MonkeyPatch
) -> None:
    """The body has begun, although it has no claim. So "expired" would be untrue."""
    occurrence = bench.plan("work", "t")
    monkeypatch.setattr("jobguard.celery.worker.request.revoked", {"1"})
    report.write(Activity.UNSTOPPABLE, "d" * 32)
    on_revoked(main.shared, TASK, request_of(occurrence), terminated=True)
    verdict = bench.verdict(occurrence)
    assert (verdict.verdict, verdict.reason) == (Verdict.FAILED, "terminated by a revoke")


@pytest.mark.parametrize(
    "before", [{}, {"r": 1, "own_call": True}, {"r": 1, "unguarded": "old@test"}], ids=str
)
def test_a_retry_that_expires_ends_the_run_if_the_one_before_ran_without_a_claim(
    bench: Bench, main: MainProcess, before: dict[str, object]
) -> None:
    """The store still shows the earlier retry as open. A beat would send that again, or wait for a day."""
    occurrence = bench.plan("work", "t", **before)
    on_revoked(main.shared, TASK, request_of(occurrence, 2), expired=True)
    verdict = bench.verdict(occurrence)
    assert (verdict.verdict, verdict.r) == (Verdict.EXPIRED, 2)


def test_a_message_that_expires_before_its_run_is_planned_ends_the_run(
    bench: Bench, main: MainProcess
) -> None:
    """It was sent without the store. The beat planned the run afterwards, and sent it again."""
    occurrence = Occurrence("work", datetime(2026, 11, 24, tzinfo=UTC))
    request = request_of(occurrence, 1)
    request.jobguard["without_store"] = True
    on_revoked(main.shared, TASK, request, expired=True)
    assert bench.verdict(occurrence).verdict is Verdict.EXPIRED


def test_a_retry_that_is_given_up_is_lost_also_if_the_one_before_ran_without_a_claim(
    bench: Bench, main: MainProcess
) -> None:
    occurrence = bench.plan("work", "t", r=1, own_call=True)
    main.reaper.give_up(delivery(occurrence, 2))
    lost = until(lambda: (told := bench.attempt(occurrence, 1, 2)) and told.outcome, "it is given up")
    assert lost == Outcome.LOST


@pytest.mark.slow
def test_the_keeper_goes_on_after_a_bug(
    main: MainProcess, monkeypatch: pytest.MonkeyPatch, caplog: Any
) -> None:
    """Without it pool processes see no renewals, so the worker stops all bodies and never runs one again."""
    monkeypatch.setattr(main.keeper, "_kill_late_bodies", lambda: 1 / 0)
    until(lambda: "division by zero" in caplog.text, "the bug strikes")
    before = main.shared.lease.expires_at
    until(lambda: main.keeper._lease_file.read().expires_at > before, "the next renewal is told")


@pytest.mark.slow
@pytest.mark.parametrize(
    "refusal", [ServerError(8, "space exceeded"), NotPermitted(3, "invalid password")], ids=str
)
def test_an_outcome_waits_for_a_store_that_is_full_or_refuses_the_login(
    bench: Bench,
    main: MainProcess,
    report: ReportFile,
    monkeypatch: pytest.MonkeyPatch,
    caplog: Any,
    refusal: ServerError,
) -> None:
    """An operator fixes that. Otherwise a run that has finished would count as lost, and run again."""
    occurrence = claim(bench, main, report)
    active = bench.client.get(bench.keys.active(occurrence))
    assert active
    done = Done(
        job="work",
        nominal=occurrence.nominal,
        verdict=Verdict.RAN,
        nonce="a" * 32,
        finished=occurrence.nominal,
    )
    step = claim_endings.finish(bench.keys, occurrence, token=active.create_revision, done=done)
    request = step.request
    full = True
    original = Client.txn_until_known

    def refuse(self: Client, compare: Any = (), *args: Any, **kwargs: Any) -> Any:
        if full and tuple(compare) == step.compare:
            raise refusal
        return original(self, compare, *args, **kwargs)

    monkeypatch.setattr(Client, "txn_until_known", refuse)
    main.shared.directory.leave_unsent("a" * 32, encode(request))
    report.write(Activity.NOTHING)
    until(lambda: refusal.text in caplog.text, "it was refused")
    for _ in range(3):
        main.outbox.send_unsent()
    assert caplog.text.count(refusal.text) == 1
    full = False
    assert bench.verdict(occurrence).verdict is Verdict.RAN
    until(lambda: not main.shared.directory.unsent(), "nothing is left to send")


def test_a_process_that_cannot_be_killed_does_not_hold_up_the_thread_that_gets_leases(
    monkeypatch: pytest.MonkeyPatch,
) -> None:
    monkeypatch.setattr(reaper, "is_running", lambda _: True)
    monkeypatch.setattr(reaper, "kill_group", lambda _: None)
    monkeypatch.setattr(reaper, "_EXIT_TIMEOUT_S", 0.01)
    assert not reaper.end_process_group(2**22 + 1)


def test_background_work_with_a_bug_is_not_dropped(monkeypatch: pytest.MonkeyPatch, caplog: Any) -> None:
    """It may be the work that keeps the lease. Without that the worker would never run anything again."""
    monkeypatch.setattr("jobguard.system.threads.AFTER_BUG_S", 0.05)
    background = BackgroundWork()
    outcomes = iter([ZeroDivisionError("a bug"), None])
    done = threading.Event()

    def work() -> None:
        if (outcome := next(outcomes)) is not None:
            raise outcome
        done.set()

    background.add(work)
    background.start()
    try:
        in_time(done.wait(30))
        assert "a bug" in caplog.text
    finally:
        background.stop(30)


def test_a_worker_looks_after_its_predecessors_as_soon_as_it_has_a_lease(
    bench: Bench, directory: WorkerDirectory, monkeypatch: pytest.MonkeyPatch
) -> None:
    """A beat may start a rerun before the first audit, which comes after a third of the lease's time."""
    settings = Settings(endpoints=(bench.store.url,), namespace=bench.namespace, session_ttl=3600)
    main = MainProcess(Shared(settings, directory, "w1@test"), advertisement("w1@test", "prefork", 1))
    has_sent = threading.Event()
    monkeypatch.setattr(main, "_audit", lambda: None)
    monkeypatch.setattr(main.outbox, "send_left", has_sent.set)
    main.start()
    try:
        in_time(has_sent.wait(PATIENCE_S))
    finally:
        main.stop()
