"""The worker's main process frees the claims of dead pool processes, and looks after their messages."""

import dataclasses
import itertools
import os
import signal
import subprocess
import threading
from collections.abc import Callable
from types import SimpleNamespace
from typing import Any

import msgspec
import pytest
from celery.app.task import Context
from celery.exceptions import WorkerLostError
from kombu.exceptions import EncodeError

from jobguard.celery.task.messages.delivery import Delivery
from jobguard.celery.task.messages.message_fate import Death
from jobguard.celery.task.pool.shared_files import Activity, ActivityReport, ReportFile, WorkerDirectory
from jobguard.celery.worker.claims import claim_audit, reaper
from jobguard.celery.worker.leases.lease_keeper import LeaseKeeper
from jobguard.celery.worker.main_process import MainProcess
from jobguard.celery.worker.request import guarded_request
from jobguard.celery.worker.shared import Shared
from jobguard.celery.worker.worker_entry import advertisement
from jobguard.errors import Unavailable
from jobguard.runs.keys import Occurrence
from jobguard.runs.records.run import Done, Verdict
from jobguard.settings import Settings
from tests.celery.worker.pool_reports import SOME_RUN, claim, deaths, delivery, report
from tests.harness.patience import in_time
from tests.harness.workers import Bench, until

__all__ = ["report"]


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
        content_type = "application/json"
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
    in_time(tried.wait(30))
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
def test_a_pool_process_runs_until_it_is_gone() -> None:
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
    in_time(failed.wait(30))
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
