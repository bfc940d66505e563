"""The worker's main process by itself, against a store: what it does for pool processes, and to them."""

import dataclasses
import itertools
import os
import signal
import subprocess
import threading
from collections.abc import Callable, Iterator
from datetime import UTC, datetime, timedelta
from types import SimpleNamespace
from typing import Any

import msgspec
import pytest
from celery import Celery
from celery.app.task import Context
from celery.exceptions import Retry, WorkerLostError
from celery.states import RETRY
from kombu.exceptions import EncodeError

from jobguard.celery.task import guard
from jobguard.celery.task.guard import TaskGuard
from jobguard.celery.task.messages.delivery import Delivery, notes_of
from jobguard.celery.task.messages.message_fate import Death
from jobguard.celery.task.pool.pool_process import PoolProcess
from jobguard.celery.task.pool.shared_files import (
    Activity,
    ActivityReport,
    ReportFile,
    WorkerDirectory,
    WorkerLease,
)
from jobguard.celery.worker.claims import claim_audit, reaper
from jobguard.celery.worker.leases.lease_keeper import LeaseKeeper
from jobguard.celery.worker.main_process import MainProcess
from jobguard.celery.worker.request import guarded_request, on_revoked
from jobguard.celery.worker.shared import Shared
from jobguard.celery.worker.worker_entry import advertisement
from jobguard.client import Client
from jobguard.errors import NotPermitted, ServerError, Unavailable
from jobguard.etcd.wire import LeaseTimeToLiveResponse, TxnRequest, encode, int64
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
from tests.harness.ports import refusing_port
from tests.harness.workers import Bench, until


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


def claim(bench: Bench, main: MainProcess, report: ReportFile, child: str = "") -> Occurrence:
    """Claim a run for the process of this report."""
    lease = main.shared.lease.id
    occurrence = bench.plan("work", "run_once")
    attempt = Attempt(n=1, r=0, host="here", pid=1, nonce="a" * 32, since=datetime.now(UTC), child=child)
    report.write(Activity.NOTHING, attempt.nonce, lease)
    step = claims.claim(bench.keys, occurrence, attempt, lease=lease)
    assert isinstance(step.read(bench.client.txn(step.compare, step.success, step.failure)), Claimed)
    report.write(Activity.STOPPABLE, attempt.nonce, lease)
    return occurrence


TASK = SimpleNamespace(name="run_once", app=Celery(set_as_current=False), time_limit=60, soft_time_limit=50)
SOME_RUN = Occurrence("work", datetime(2026, 11, 24, 2, tzinfo=UTC))


def request_of(run: Occurrence, retries: int = 0) -> Context:
    return Context(id="1", retries=retries, hostname="w1@test", jobguard=header("default", run, 1))


def delivery(run: Occurrence, retries: int = 0) -> Delivery:
    request = request_of(run, retries)
    return Delivery.read(TASK, request, request.jobguard)


def deaths(told: list[Any]) -> list[Death | None]:
    return [found and found[0] for found in told]


@pytest.fixture
def report(main: MainProcess) -> Iterator[ReportFile]:
    process = subprocess.Popen(["sleep", "600"])
    try:
        yield main.shared.directory.new_report_file(process.pid)
    finally:
        process.kill()
        process.wait()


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
def test_a_dead_process_is_remembered_until_celery_has_read_its_last_words(
    main: MainProcess, report: ReportFile
) -> None:
    """Celery's event loop stands still while the broker is away. It reads later how the delivery ended.

    If nothing was known of the process by then, a run that it had left open ended as unclaimed.
    """
    waiting: list[Callable[[], None]] = []
    main.reaper.in_loop = waiting.append
    directory = main.shared.directory
    (pid,) = directory.reports()
    directory.mark_guarded(pid, "t")
    os.kill(pid, signal.SIGKILL)
    until(lambda: not reaper.is_running(pid), "it is dead")
    for _ in range(4):
        main.reaper.forget_dead_processes()
    assert directory.is_guarded(pid, "t")
    waiting.pop()()
    main.reaper.forget_dead_processes()
    assert directory.reports() == {}
    assert not directory.is_guarded(pid, "t")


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


@pytest.mark.slow
@pytest.mark.covers("O6")
def test_the_key_of_a_killed_process_is_free_before_its_message_goes_back(
    bench: Bench, main: MainProcess, report: ReportFile
) -> None:
    """Otherwise the message, delivered again at once, finds that key and is dropped as a second delivery."""
    ((pid, _),) = main.shared.directory.reports().items()
    lease, held = main.shared.lease.id, []
    key = bench.keys.turn("invoice()", lease, "a" * 32)
    report.write(Activity.STOPPABLE, "a" * 32, lease)
    bench.client.put(key, b"{}", lease)

    class Request:
        task, request_dict, worker_pid, _context = SimpleNamespace(jobguard={"lock": []}), {}, pid, Context()

        def on_failure(self, *_: Any) -> None:
            held.append(bench.client.get(key))

    os.kill(pid, signal.SIGKILL)
    request = guarded_request(Request, main)()
    request.on_failure(SimpleNamespace(exception=WorkerLostError()))
    until(lambda: held == [None], "the message goes back, and nobody has the key")


@pytest.mark.slow
def test_what_celery_cannot_say_of_a_dead_process_does_not_end_the_worker(
    main: MainProcess, report: ReportFile, caplog: pytest.LogCaptureFixture
) -> None:
    """Celery 5.5 and 5.6 cannot store that a body raised SystemExit."""
    ((pid, _),) = main.shared.directory.reports().items()
    calls: list[Callable[[], None]] = []
    main.reaper.in_loop = calls.append

    def fail(_: object) -> None:
        raise EncodeError("SystemExit is not JSON serializable")

    os.kill(pid, signal.SIGKILL)
    main.reaper.process_ended(pid, None, Verdict.LOST, "killed", fail)
    until(lambda: calls, "the event loop is to go on with it")
    calls[0]()
    assert "SystemExit is not JSON" in caplog.text


@pytest.mark.slow
def test_the_caller_of_a_process_that_died_hears_of_it_though_the_event_loop_has_ended(
    main: MainProcess, report: ReportFile
) -> None:
    """A worker that stops ends its loop before its last bodies. Their callers heard nothing."""
    ((pid, _),) = main.shared.directory.reports().items()
    main.reaper.in_loop, told = lambda call: None, []
    os.kill(pid, signal.SIGKILL)
    main.reaper.process_ended(pid, None, Verdict.LOST, "killed", told.append)
    main.stop()
    assert told == [None]


@pytest.mark.slow
def test_the_caller_of_a_process_that_died_hears_of_it_though_the_worker_stops_without_a_store(
    main: MainProcess, report: ReportFile, monkeypatch: pytest.MonkeyPatch
) -> None:
    """The worker went on trying to free the lock of the process, until it had stopped."""
    ((pid, _),) = main.shared.directory.reports().items()
    told, tried = list[object](), threading.Event()

    def fail(_: int) -> None:
        tried.set()
        raise Unavailable("as if no node answered")

    monkeypatch.setattr(main.reaper, "_clean_up_after", fail)
    main.reaper.process_ended(pid, None, Verdict.LOST, "killed", told.append)
    assert tried.wait(30)
    main.stop()
    assert told == [None]


@pytest.mark.covers("T21")
def test_a_worker_does_not_reap_itself(
    bench: Bench, main: MainProcess, monkeypatch: pytest.MonkeyPatch
) -> None:
    """If a process dies before it begins a revoked task, Celery names the main process in its place."""
    killed: list[int] = []
    monkeypatch.setattr(reaper, "end_process_group", lambda pid: killed.append(pid) is None)
    occurrence, told = bench.plan("work", "run_once"), list[object]()
    main.reaper.process_ended(os.getpid(), None, Verdict.LOST, "terminated", told.append)
    main.reaper.process_ended(os.getpid(), delivery(occurrence), Verdict.LOST, "terminated", told.append)
    until(lambda: len(told) == 2, "Celery goes on with both")
    assert (killed, deaths(told)) == ([], [None, Death.BEFORE_BODY])


@pytest.mark.slow
@pytest.mark.parametrize("system", ["Linux", "macOS"])
def test_a_pool_process_runs_until_it_is_gone(system: str, monkeypatch: pytest.MonkeyPatch) -> None:
    """Python has no waitid on macOS before 3.13."""
    if system == "macOS":
        monkeypatch.delattr(os, "waitid")
    with subprocess.Popen(["cat"], stdin=subprocess.PIPE) as process:
        assert reaper.is_running(process.pid)
        process.kill()
        process.wait()
        assert not reaper.is_running(process.pid)


@pytest.mark.slow
def test_a_process_of_the_fork_server_is_a_pool_process_too(monkeypatch: pytest.MonkeyPatch) -> None:
    monkeypatch.setattr(reaper.billiard, "get_start_method", lambda allow_none: "forkserver")
    with subprocess.Popen(["sh", "-c", "sleep 60 & echo $!; wait"], stdout=subprocess.PIPE) as server:
        assert server.stdout is not None
        pid = int(server.stdout.readline())
        assert reaper.is_running(pid)
        os.kill(pid, signal.SIGKILL)
        until(lambda: not reaper.is_running(pid), "the server has collected it")


@pytest.mark.slow
def test_the_last_report_of_a_process_stays_until_it_is_reaped(
    main: MainProcess, report: ReportFile, monkeypatch: pytest.MonkeyPatch
) -> None:
    """If the store fails, reaping begins anew, and needs the incarnation to recognise the claim."""
    ((pid, last),) = main.shared.directory.reports().items()
    report.write(Activity.STOPPABLE, "a" * 32, main.shared.lease.id)
    freed, failed = [], threading.Event()

    def free(_: Shared, ours: Delivery, last: ActivityReport, *__: Any) -> tuple[Death, Delivery]:
        if not failed.is_set():
            failed.set()
            raise Unavailable("as if no node answered")
        freed.append(last.incarnation)
        return Death.OTHERWISE, ours

    monkeypatch.setattr(reaper, "free_claim", free)
    os.kill(pid, signal.SIGKILL)
    main.reaper.process_ended(pid, delivery(SOME_RUN), Verdict.LOST, "killed")
    assert failed.wait(30)
    for _ in range(3):
        main._audit()
    until(lambda: freed == [last.incarnation], "its claim is freed by its name")
    until(lambda: not main.shared.directory.reports(), "it is forgotten")


@pytest.mark.slow
def test_a_process_is_killed_once_however_long_the_store_is_away(
    main: MainProcess, report: ReportFile, monkeypatch: pytest.MonkeyPatch
) -> None:
    """Its worker killed its group again each second, when the id might have been another process's."""
    ((pid, _),) = main.shared.directory.reports().items()
    killed, tries = list[int](), itertools.count(1)

    def free(_: Shared, ours: Delivery, *__: object) -> tuple[Death, Delivery]:
        if next(tries) < 4:
            raise Unavailable("as if no node answered")
        return Death.OTHERWISE, ours

    monkeypatch.setattr(reaper, "free_claim", free)
    monkeypatch.setattr(reaper, "end_process_group", lambda pid: killed.append(pid) is None)
    monkeypatch.setattr("jobguard.celery.worker.claims.reaper.AGAIN_S", 0.05)
    told = list[object]()
    main.reaper.process_ended(pid, delivery(SOME_RUN), Verdict.LOST, "killed", told.append)
    until(lambda: told, "its claim is freed")
    assert killed == [pid]


@pytest.mark.slow
def test_a_process_that_took_another_task_after_a_time_limit_has_lost_that_one_too(
    bench: Bench, main: MainProcess, report: ReportFile
) -> None:
    """Its task ended just as the limit struck, and it lived for another tenth of a second.

    When the second task was reported, nothing was known of the process any more. So the claim seemed to be
    another process's, which would give a result, and the caller of the second task waited for ever.
    """
    ((pid, _),) = main.shared.directory.reports().items()
    bench.client.put(bench.keys.child(main.shared.lease.id, report.incarnation), b"{}", main.shared.lease.id)
    occurrence, told = claim(bench, main, report, report.incarnation), list[object]()
    os.kill(pid, signal.SIGKILL)
    for ended, ending in ((bench.plan("limited", "run_once"), Verdict.FAILED), (occurrence, Verdict.LOST)):
        main.reaper.process_ended(pid, delivery(ended), ending, "killed", told.append)
    until(lambda: len(told) == 2, "both are reported")
    assert deaths(told)[1] is Death.OTHERWISE, "Celery tells the caller that the worker was lost"


@pytest.mark.slow
def test_the_incarnation_of_a_process_that_died_between_deliveries_is_deleted(
    bench: Bench, main: MainProcess, report: ReportFile
) -> None:
    """If the process was killed after its outcome was recorded, it stayed as long as the worker."""
    ((pid, _),) = main.shared.directory.reports().items()
    name, told = bench.keys.child(main.shared.lease.id, report.incarnation), list[object]()
    bench.client.put(name, b"{}", main.shared.lease.id)
    report.write(Activity.NOTHING)
    os.kill(pid, signal.SIGKILL)
    main.reaper.process_ended(pid, None, Verdict.LOST, "killed", told.append)
    until(lambda: told, "it is reaped")
    assert bench.client.get(name) is None


def store_away_until_celery_is_told(monkeypatch: pytest.MonkeyPatch) -> list[object]:
    """Return a list for the results that Celery gets. While it is empty, freeing a claim fails."""
    told: list[object] = []

    def free(_: Shared, ours: Delivery, *__: object) -> tuple[Death, Delivery]:
        if not told:
            raise Unavailable("as if no node answered")
        return Death.BEFORE_BODY, ours

    monkeypatch.setattr(reaper, "free_claim", free)
    return told


@pytest.mark.slow
def test_what_is_left_of_an_attempt_is_told_though_celery_could_not_wait_for_it(
    main: MainProcess, report: ReportFile, monkeypatch: pytest.MonkeyPatch
) -> None:
    """If the store was away when its process died, a message that no beat can send was lost with it."""
    ((pid, _),) = main.shared.directory.reports().items()
    told = store_away_until_celery_is_told(monkeypatch)
    monkeypatch.setattr("jobguard.celery.worker.claims.reaper.AGAIN_S", 0.05)
    main.shared.settings = dataclasses.replace(main.shared.settings, claim_timeout=0.0)
    os.kill(pid, signal.SIGKILL)
    main.reaper.process_ended(pid, delivery(SOME_RUN), Verdict.LOST, "killed", told.append, told.append)
    until(lambda: deaths(told) == [None, Death.BEFORE_BODY], "nothing in time, and the rest when it is known")


def test_a_worker_that_never_had_a_lease_also_finds_out_what_is_left_of_an_attempt(
    bench: Bench, directory: WorkerDirectory, monkeypatch: pytest.MonkeyPatch
) -> None:
    """The worker has no claim, so Celery goes on at once. The worker may still have to resend the message."""
    told = store_away_until_celery_is_told(monkeypatch)
    monkeypatch.setattr(LeaseKeeper, "have_lease", lambda _: None)
    settings = Settings(endpoints=(bench.store.url,), namespace=bench.namespace, claim_timeout=600)
    main = MainProcess(Shared(settings, directory, "w1@test"), advertisement("w1@test", "prefork", 1))
    main.start()
    try:
        main.reaper.process_ended(
            None, delivery(SOME_RUN, 1), Verdict.LOST, "killed", told.append, told.append
        )
        until(
            lambda: deaths(told) == [None, Death.BEFORE_BODY],
            "nothing at once, and the rest when it is known",
        )
    finally:
        main.stop()


@pytest.mark.slow
def test_a_message_goes_out_once_more_only_where_no_body_has_begun(
    bench: Bench, main: MainProcess, report: ReportFile
) -> None:
    """It must not if another process has the claim, or if a body ran unguarded."""
    dead = ActivityReport("dead", Activity.CLAIMING, "d" * 32, main.shared.lease.id)

    def left(occurrence: Occurrence, last: ActivityReport, r: int = 0) -> object:
        return reaper.free_claim(main.shared, delivery(occurrence, r), last, Verdict.LOST, "killed")[0]

    planned = bench.plan("planned", "run_once")
    assert left(planned, dead) is Death.BEFORE_BODY
    assert left(planned, dead, r=1) is Death.BEFORE_BODY  # it waited for the try before it to hand over
    assert left(planned, dataclasses.replace(dead, activity=Activity.UNSTOPPABLE)) is Death.NOT_NEEDED
    claimed = claim(bench, main, report)
    assert left(claimed, dead) is Death.NOT_NEEDED
    holder = ActivityReport("", Activity.CLAIMING, "a" * 32, main.shared.lease.id)
    assert left(claimed, holder) is Death.BEFORE_BODY
    assert (bench.active(claimed), bench.attempt(claimed, 1)) == (None, None)


@pytest.mark.parametrize(
    ("n", "verdict", "death"),
    [
        (1, Verdict.RAN, Death.AFTER_VERDICT),
        (1, Verdict.FAILED, Death.AFTER_VERDICT),
        (1, Verdict.LOST, Death.OTHERWISE),
        (2, Verdict.RAN, Death.OTHERWISE),
    ],
)
def test_only_the_outcome_of_this_attempt_is_delivered_again(
    bench: Bench, main: MainProcess, n: int, verdict: Verdict, death: Death
) -> None:
    done = Done(
        job="work", nominal=SOME_RUN.nominal, verdict=verdict, nonce="a", finished=SOME_RUN.nominal, n=n
    )
    bench.client.put(bench.keys.done(SOME_RUN), msgspec.json.encode(done))
    dead = ActivityReport("dead", Activity.NOTHING, "", 0)
    assert reaper.free_claim(main.shared, delivery(SOME_RUN), dead, Verdict.LOST, "killed")[0] is death


@pytest.mark.slow
@pytest.mark.parametrize(
    ("ending", "death"), [(Verdict.FAILED, Death.AFTER_VERDICT), (Verdict.LOST, Death.OTHERWISE)]
)
def test_the_verdict_that_frees_a_dead_claim_is_the_outcome_of_its_attempt(
    bench: Bench, main: MainProcess, report: ReportFile, ending: Verdict, death: Death
) -> None:
    """A hard time limit fails the run, whereas another death only loses the attempt."""
    run = claim(bench, main, report)
    dead = ActivityReport("", Activity.STOPPABLE, "a" * 32, main.shared.lease.id)
    assert reaper.free_claim(main.shared, delivery(run), dead, ending, "killed")[0] is death


def test_a_retry_that_no_beat_can_send_goes_out_again_if_it_died_in_an_unguarded_body(
    bench: Bench, main: MainProcess
) -> None:
    """A beat would send any other run again. This one kept its job waiting for a day."""
    dead = ActivityReport("dead", Activity.UNSTOPPABLE, "d" * 32, 0)
    retry = bench.plan("retried", "run_once", r=1, own_call=True)
    death, known = reaper.free_claim(main.shared, delivery(retry, 1), dead, Verdict.LOST, "killed")
    assert (death, known.header.own_call) == (Death.BEFORE_BODY, True)


def test_an_unguarded_body_that_reaches_its_time_limit_has_failed_and_is_not_sent_again(
    bench: Bench, main: MainProcess, monkeypatch: pytest.MonkeyPatch
) -> None:
    dead = ActivityReport("dead", Activity.UNSTOPPABLE, "d" * 32, 0)
    monkeypatch.setattr(main.reaper, "_clean_up_after", lambda _: dead)
    retry = bench.plan("stopped", "run_once", r=1, own_call=True)
    told: list[object] = []
    monkeypatch.setattr(main.reaper, "_call_in_loop", lambda _, left: told.append(left))
    main.reaper.process_ended(None, delivery(retry, 1), Verdict.FAILED, "hard time limit", then=told.append)
    until(lambda: told, "what is left of it")
    done = bench.verdict(retry)
    assert (*deaths(told), done.verdict, done.r, done.error) == (
        Death.AFTER_VERDICT,
        Verdict.FAILED,
        1,
        "hard time limit",
    )


def test_a_key_that_was_given_up_meanwhile_is_not_said_to_be_freed(main: MainProcess, caplog: Any) -> None:
    claim_audit._remove_place(main.shared, main.shared.keys.turn("invoice()", 1, "gone"))
    assert "freed" not in caplog.text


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
    request = TxnRequest(compare=step.compare, success=step.success, failure=step.failure)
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
        assert done.wait(30)
        assert "a bug" in caplog.text
    finally:
        background.stop(30)
