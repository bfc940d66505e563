"""Several schedulers, like those of several processes, with one store."""

import asyncio
import pickle
import re
import subprocess
import sys
from collections.abc import Callable, Iterator
from datetime import UTC, datetime, timedelta
from pathlib import Path
from threading import Event, Thread, current_thread
from typing import Any
from unittest.mock import Mock

import msgspec
import pytest
from apscheduler.schedulers.asyncio import AsyncIOScheduler
from apscheduler.schedulers.background import BackgroundScheduler

import jobguard
from jobguard import schedules
from jobguard.apscheduler import Interrupted
from jobguard.body import stacks
from jobguard.client import Client
from jobguard.errors import Unavailable
from jobguard.history.one_offs import forget_ended_jobs
from jobguard.observe.facts import schedules as stored
from jobguard.observe.facts.runs import runs
from jobguard.observe.health.jobs import lateness
from jobguard.observe.views.overview import status
from jobguard.operate.stacks import stack
from jobguard.runs import host_runs
from jobguard.runs.host_runs import holder_key
from jobguard.runs.keys import Keys
from jobguard.runs.records.encoding import decode, encode
from jobguard_webui import create_app
from tests.apscheduler.schedulers import (
    DONE,
    ERROR,
    EXECUTED,
    MISSED,
    OURS,
    SECOND,
    SKIPPED,
    YEARLY,
    Processes,
    fails,
    gate,
    held,
    job_store_in,
    now,
    processes,
    shut_down,
    work,
)
from tests.harness.patience import in_time
from tests.harness.ports import REFUSING
from tests.harness.proxy import proxied
from tests.harness.stores import eventually

__all__ = ["gate", "processes"]

STEPS: list[int] = []


@pytest.mark.slow
@pytest.mark.parametrize(
    "times",
    [
        {"trigger": "interval", "seconds": 0.3},
        {"trigger": "interval", "seconds": 0.3, "jitter": 0.2},
        {"trigger": "cron", "second": "*", "jitter": 0.5},
    ],
    ids=str,
)
def test_each_planned_time_runs_once_without_an_id(processes: Processes, times: dict[str, Any]) -> None:
    processes.with_job(count=3, max_instances=99, coalesce=False, **times)
    eventually(lambda: len(DONE) >= 4)
    processes.stop()
    step, planned = SECOND * times.get("seconds", 1), [run.nominal_time for run in DONE]
    assert not any((each - datetime(1970, 1, 1, tzinfo=UTC)) % step for each in planned)
    assert len(set(planned)) == len(planned) == processes.verdicts().count("ran")
    assert len({run.job for run in DONE}) == 1
    assert [event.retval for event in processes.events if event.code == EXECUTED] == ["done"] * len(planned)


@pytest.mark.slow
def test_the_pages_show_the_job_and_notice_when_it_is_late(
    processes: Processes, monkeypatch: pytest.MonkeyPatch
) -> None:
    processes.with_job(id="report", next_run_time=now(), jitter=3600, **YEARLY)
    assert processes.settle() == [EXECUTED]
    client, next_year = processes.client, datetime(now().year + 1, 1, 1, tzinfo=UTC)
    (job,) = stored.schedules(client).items
    assert (job.job, job.task, job.text, job.words) == (
        "report",
        f"{work.__module__}.work",
        "cron[month='1'] UTC",
        "",
    )
    browser = create_app(client, token="a token for tests").test_client()
    browser.post("/sign-in", data={"token": "a token for tests", "name": "ada"}, headers=OURS)
    for page in ("/schedules", f"/schedules/{job.id}"):
        assert "cron[month=&#39;1&#39;] UTC" in browser.get(page, follow_redirects=True).text
    assert "report" in browser.get("/runs", follow_redirects=True).text
    monkeypatch.setattr(client, "store_time", lambda: next_year + 3500 * SECOND)
    assert not lateness.late(client).items
    monkeypatch.setattr(client, "store_time", lambda: next_year + 4000 * SECOND)
    assert [each.job for each in lateness.late(client).items] == ["report"]


@pytest.mark.parametrize("times", [YEARLY, {"trigger": "interval", "weeks": 520}], ids=str)
def test_a_run_at_start_up_is_shared_and_one_by_hand_is_not(
    processes: Processes, times: dict[str, Any]
) -> None:
    jobs = [processes.with_job(next_run_time=now(), **times) for _ in range(3)]
    assert processes.settle() == [EXECUTED]
    jobs[0].modify(next_run_time=now())
    assert processes.settle() == [EXECUTED, EXECUTED]
    eventually(lambda: len({job.next_run_time for job in jobs}) == 1, what="the common next run")


def test_an_interval_stays_on_the_common_times_when_it_is_changed(processes: Processes) -> None:
    soon = (now() + 600 * SECOND).replace(second=1)
    job = processes.with_job(trigger="interval", weeks=1, next_run_time=soon)
    assert job.next_run_time == soon
    assert job.pause().next_run_time is None
    assert f"{job.resume().next_run_time:%a %T.%f}" == "Thu 00:00:00.000000"
    assert f"{job.reschedule('interval', days=3).next_run_time:%T.%f}" == "00:00:00.000000"


def test_jobs_in_a_shared_job_store_get_the_anchor_and_stay_apschedulers_own(
    processes: Processes, tmp_path: Path
) -> None:
    before = BackgroundScheduler(jobstores={"default": job_store_in(tmp_path)}, timezone=UTC)
    before.start(paused=True)
    before.add_job(work, "interval", weeks=520, id="old")
    before.add_job(work, args=["one-off"], misfire_grace_time=600)
    # APScheduler may otherwise start the due job while it shuts down.
    before.remove_jobstore("default")
    before.shutdown()
    for _ in range(2):
        scheduler = processes.new(jobstores={"default": job_store_in(tmp_path)})
        scheduler.start(paused=True)
    (one_off, old) = scheduler.get_jobs()
    assert f"{old.next_run_time:%T.%f}" == "00:00:00.000000"
    assert b"jobguard" not in pickle.dumps(old.trigger)
    for executor in processes.executors:  # both have read it before one removes it
        executor.submit_job(one_off, [one_off.next_run_time])
    one_off.remove()
    assert processes.settle() == [EXECUTED]


def test_one_off_jobs_run_once_and_are_forgotten_after_a_week(processes: Processes) -> None:
    moment = now()
    for user in ("ann", "ben"):
        processes.with_job(trigger="date", run_date=moment, args=[user], count=2)
    processes.with_job(id="stays", next_run_time=moment, **YEARLY)
    assert processes.settle() == [EXECUTED] * 3
    for days, left in ((6, 3), (8, 1)):
        forget_ended_jobs(processes.client, moment + timedelta(days=days))
        assert len(stored.schedules(processes.client).items) == len(processes.verdicts()) == left
    processes.with_job(trigger="date", run_date=moment - timedelta(days=8), misfire_grace_time=None)
    assert processes.settle()[3:] == [MISSED]


@pytest.mark.parametrize(("coalesce", "count"), [(True, 1), (False, 3)])
def test_runs_of_the_past_are_caught_up_once(processes: Processes, coalesce: bool, count: int) -> None:
    start = now().replace(microsecond=0) - timedelta(hours=2.5)
    how = {"start_date": start, "next_run_time": start, "misfire_grace_time": None, "coalesce": coalesce}
    processes.with_job(trigger="interval", hours=1, count=2, **how)
    assert processes.settle() == [EXECUTED] * count
    assert [run.nominal_time for run in DONE] == [start + timedelta(hours=each) for each in range(3)][-count:]


def test_a_run_that_no_process_has_started_is_recorded_as_missed(processes: Processes) -> None:
    start = now().replace(microsecond=0) - timedelta(hours=3.5)
    how = {"trigger": "interval", "hours": 1, "id": "digest", "start_date": start, "misfire_grace_time": None}
    job = processes.with_job(next_run_time=None, **how)
    processes.executors[0].submit_job(job, [start, start + timedelta(hours=3)])
    assert (processes.settle(), processes.verdicts()) == ([EXECUTED] * 2, ["ran", "missed", "ran"])


def resumable(lose: Callable[[], object]) -> None:
    run = jobguard.current()
    for step in range(run.last_checkpoint or 0, 3):
        STEPS.append(step)
        run.checkpoint(step + 1)
        if (step, run.attempt) == (1, 1):
            lose()
            run.checkpoint(step + 1)


def test_a_resumable_job_continues_in_its_own_process_after_it_has_lost_its_claim(
    processes: Processes,
) -> None:
    STEPS.clear()
    claim = holder_key(Keys(processes.client.namespace), "newsletter")
    processes.with_job(resumable, args=[lambda: processes.client.delete(claim)], id="newsletter")
    assert (processes.settle(), STEPS, processes.verdicts()) == ([EXECUTED], [0, 1, 2], ["ran"])


def test_the_error_of_a_job_that_was_cut_off_reaches_its_listeners(
    processes: Processes, monkeypatch: pytest.MonkeyPatch
) -> None:
    def fail_while_cut_off() -> None:
        # By the time the store answers again, a standby has the run.
        monkeypatch.setattr(host_runs, "end", Mock(side_effect=[Unavailable("no node answers"), None]))
        raise OSError("no route to the database")

    processes.with_job(fail_while_cut_off, id="digest")
    assert processes.settle() == [ERROR]


def test_a_misfire_is_reported_unless_another_process_has_the_run(processes: Processes) -> None:
    how = {"trigger": "date", "run_date": now() - 30 * SECOND}
    processes.with_job(misfire_grace_time=1, **how)
    assert processes.settle() == [MISSED]
    processes.with_job(**how)
    assert processes.settle() == [MISSED, EXECUTED]
    processes.with_job(misfire_grace_time=1, **how)
    assert processes.settle() == [MISSED, EXECUTED]


def test_the_work_of_submitting_jobs_makes_none_of_them_late(
    processes: Processes, monkeypatch: pytest.MonkeyPatch
) -> None:
    due = now() - 10 * SECOND
    clock = Mock(wraps=datetime, now=Mock(return_value=due))
    for module in ("executor", "own_delay"):
        monkeypatch.setattr(f"jobguard.apscheduler.{module}.datetime", clock)
    scheduler = processes.new()
    submit = processes.executors[0]._start_thread

    def submit_slowly(*args: Any, **kwargs: Any) -> None:
        clock.now.return_value += 2 * SECOND
        submit(*args, **kwargs)

    monkeypatch.setattr(processes.executors[0], "_start_thread", submit_slowly)
    for customer in range(3):
        scheduler.add_job(work, "date", run_date=due, args=[customer], misfire_grace_time=1)
    scheduler.start()
    assert processes.settle() == [EXECUTED] * 3
    # The first of these was due while the others were submitted. The second would be late anyway.
    for run_date in (due + SECOND, due - 5 * SECOND):
        scheduler.add_job(work, "date", run_date=run_date, misfire_grace_time=1)
        codes = processes.settle()
    assert codes[3:] == [EXECUTED, MISSED]


def generator() -> Iterator[None]:
    yield


async def coroutine() -> None: ...


@pytest.mark.parametrize(
    ("function", "text"), [(fails, "no paper"), (generator, "generator"), (coroutine, "AsyncIOScheduler")]
)
def test_a_failure_is_reported_once(processes: Processes, function: Any, text: str) -> None:
    processes.with_job(function, "date", run_date=now(), count=2)
    assert processes.settle() == [ERROR]
    assert text in str(processes.events[0].exception)
    assert processes.verdicts() == ["failed"]


@pytest.mark.parametrize(
    ("max_instances", "verdicts"), [(1, ["ran", "skipped", "skipped"]), (2, ["ran", "ran", "skipped"])]
)
def test_runs_never_overlap(
    processes: Processes, gate: Event, max_instances: int, verdicts: list[str]
) -> None:
    job = processes.with_job(held, args=[gate], id="report", max_instances=max_instances, **YEARLY)
    for count in (1, 2, 3):
        job.modify(next_run_time=now())
        eventually(lambda: len(processes.verdicts()) == count)  # noqa: B023
    eventually(lambda: len(DONE) == 1)
    gate.set()
    codes = processes.settle()
    assert processes.verdicts() == verdicts
    assert (codes.count(EXECUTED), codes.count(SKIPPED)) == (verdicts.count("ran"), verdicts.count("skipped"))


@pytest.mark.slow
def test_a_paused_job_says_that_it_did_not_run(
    processes: Processes, caplog: pytest.LogCaptureFixture
) -> None:
    job = processes.with_job(id="report", next_run_time=now(), **YEARLY)
    processes.settle()
    schedules.pause(processes.client, "report", actor=schedules.Actor("ann", "test", "the printer is broken"))
    job.modify(next_run_time=now() + SECOND)
    eventually(lambda: len(processes.events) == 2)
    assert processes.settle() == [EXECUTED, MISSED]
    assert "the printer is broken" in caplog.text


def test_standing_by_delays_neither_other_jobs_nor_a_shutdown(processes: Processes, gate: Event) -> None:
    how = {"trigger": "date", "run_date": now(), "args": [gate], "id": "slow"}
    processes.with_job(held, **how)
    eventually(lambda: DONE)
    standby = processes.new(max_workers=1)
    standby.add_job(held, **how)
    standby.start()
    eventually(lambda: processes.standing_by("slow"))
    standby.add_job(work)
    eventually(lambda: processes.events)
    shut_down(standby)
    assert processes.verdicts() == ["running", "ran"]
    gate.set()
    assert processes.settle() == [EXECUTED, EXECUTED]


def test_a_process_that_ends_waits_for_its_job_and_starts_no_other(processes: Processes, gate: Event) -> None:
    processes.with_job(held, args=[gate])
    eventually(lambda: DONE)
    (scheduler,), (executor,) = processes.schedulers, processes.executors
    ending = Thread(target=executor._wait_at_exit)
    ending.start()
    in_time(executor._stopping.wait(60))
    scheduler.add_job(work)
    eventually(lambda: processes.events)
    assert ending.is_alive()
    gate.set()
    ending.join(60)
    assert processes.settle() == [MISSED, EXECUTED]
    assert processes.verdicts() == ["ran"]


@pytest.mark.slow
def test_without_the_store_nothing_runs_and_the_job_says_so(processes: Processes) -> None:
    with Client([f"http://{REFUSING}"], timeout=0.1) as client:
        scheduler = processes.new(client=client)
        scheduler.start()
        scheduler.add_job(work, misfire_grace_time=1)
        assert processes.settle() == [ERROR]
    assert isinstance(processes.events[0].exception, Unavailable)
    assert not DONE


@pytest.mark.slow
def test_a_store_that_returns_within_the_grace_time_costs_no_run(
    processes: Processes, monkeypatch: pytest.MonkeyPatch
) -> None:
    namespace = processes.client.namespace
    with (
        proxied(processes.client.urls[0]) as proxy,
        Client([proxy.url], namespace=namespace, timeout=1) as client,
    ):
        pings, ping = [], client.ping
        monkeypatch.setattr(client, "ping", lambda: (pings.append(1), ping()))
        proxy.freeze()
        scheduler = processes.new(client=client)
        scheduler.add_job(work)
        scheduler.start()
        eventually(lambda: len(pings) > 1)
        proxy.thaw()
        assert processes.settle() == [EXECUTED]


def test_processes_that_disagree_about_a_job_say_so(
    processes: Processes, caplog: pytest.LogCaptureFixture
) -> None:
    for zone in ("UTC", "Asia/Tokyo"):
        processes.with_job(id="report", timezone=zone, next_run_time=now(), **YEARLY)
        processes.settle()
    assert "runs cron[month='1'] Asia/Tokyo here, and cron[month='1'] UTC in another process" in caplog.text
    moment = now()
    for user in ("ann", "ben"):
        processes.with_job(trigger="date", run_date=moment, id="mail", args=[user])
        codes = processes.settle()
    assert codes == [EXECUTED, EXECUTED, MISSED]
    assert "give each its own id" in caplog.text


def test_jobs_that_differ_only_in_objects_need_an_id(
    processes: Processes, caplog: pytest.LogCaptureFixture
) -> None:
    scheduler = processes.new()
    for _ in range(2):
        scheduler.add_job(work, args=[object()], next_run_time=now(), **YEARLY)
    scheduler.start()
    assert processes.settle() == [EXECUTED]
    assert "all jobs that differ only in them count as one" in caplog.text
    assert "does not run, because it looks like another: give it an id" in caplog.text


async def test_asyncio_runs_coroutines_and_listeners_in_its_loop(processes: Processes) -> None:
    threads, moment = [], now()

    async def job() -> None:
        threads.append(current_thread())
        work()

    for _ in range(2):
        scheduler = processes.new(AsyncIOScheduler)
        scheduler.add_listener(lambda _: threads.append(current_thread()), EXECUTED)
        scheduler.add_job(job, "date", run_date=moment, id="coroutine")
        scheduler.add_job(work, "date", run_date=moment, id="function")
        scheduler.start()
    await asyncio.to_thread(processes.settle)
    assert sorted(run.job for run in DONE) == ["coroutine", "function"]
    assert threads == [current_thread()] * 3
    for scheduler in processes.schedulers:
        scheduler.shutdown()


async def test_a_coroutine_that_a_shutdown_cancels_is_taken_over_after_its_cleanup(
    processes: Processes,
) -> None:
    steps, moment = [], now()

    async def job() -> None:
        attempt = jobguard.current().attempt
        steps.append(f"{attempt} begins")
        try:
            await asyncio.sleep(60 if attempt == 1 else 0)
        finally:
            await asyncio.sleep(0.2)
            steps.append(f"{attempt} ends")

    first, second = processes.new(AsyncIOScheduler), processes.new(AsyncIOScheduler)
    for scheduler, condition in ((first, lambda: steps), (second, lambda: processes.standing_by("job"))):
        scheduler.add_job(job, "date", run_date=moment, id="job")
        scheduler.start()
        await asyncio.to_thread(eventually, condition)
    first.shutdown()
    await asyncio.to_thread(processes.settle)
    second.shutdown()
    assert steps == ["1 begins", "1 ends", "2 begins", "2 ends"]
    assert {type(event.exception) for event in processes.events} == {Interrupted, type(None)}
    assert processes.verdicts() == ["ran"]


def test_status_says_how_to_start_a_failed_job_again(processes: Processes) -> None:
    outcomes = iter([0, 1])
    job = processes.with_job(lambda: 1 / next(outcomes), id="digest", next_run_time=now(), **YEARLY)
    assert processes.settle() == [ERROR]
    (failed,) = status(processes.client).attention
    assert "jobguard runs again digest" in failed.fix
    assert re.search(r"test_executor.py:\d+ in <lambda>", runs(processes.client).items[0].failed_in)
    job.modify(next_run_time=now())
    assert processes.settle() == [ERROR, EXECUTED]
    assert status(processes.client).state == "well"


def test_jobs_and_their_listeners_share_lasting_threads(processes: Processes) -> None:
    threads, scheduler = [], processes.new(max_workers=2)
    scheduler.add_listener(lambda _: threads.append(current_thread()), EXECUTED)
    scheduler.start()
    for count in (1, 1, 1, 6):  # at a time
        assert len(set(threads)) <= 1
        for _ in range(count):
            scheduler.add_job(lambda: threads.append(current_thread()))
        processes.settle()
    assert len(threads) == 18
    assert len(set(threads)) <= 2
    scheduler.shutdown()
    eventually(lambda: not any(each.is_alive() for each in threads))


def test_a_job_may_shut_its_scheduler_down(processes: Processes) -> None:
    scheduler = processes.new()
    scheduler.add_job(scheduler.shutdown, id="last", next_run_time=now(), **YEARLY)
    scheduler.start()
    eventually(lambda: processes.events)
    assert processes.verdicts() == ["ran"]


def test_an_exit_with_0_is_a_success(processes: Processes) -> None:
    processes.with_job(sys.exit, args=[0])
    assert processes.settle() == [EXECUTED]
    assert processes.verdicts() == ["ran"]


def test_an_operator_can_read_the_stack_of_a_job(
    processes: Processes, gate: Event, monkeypatch: pytest.MonkeyPatch
) -> None:
    monkeypatch.setattr(stacks, "_SHORT_S", 0.0)
    processes.with_job(held, args=[gate], id="slow")
    eventually(lambda: DONE)
    (running,) = runs(processes.client).items
    assert stack(processes.client, running.id).frames[0].function == "held"


@pytest.mark.parametrize("option", ["start_date", "next_run_time"])
def test_a_daily_job_keeps_its_hour(processes: Processes, option: str) -> None:
    first = (now() + timedelta(days=3)).replace(hour=9, minute=0, second=0, microsecond=250)
    job = processes.with_job(trigger="interval", days=1, **{option: first})
    assert job.trigger.start_date == first.replace(microsecond=0)
    assert job.next_run_time.replace(microsecond=0) == job.trigger.start_date


def test_a_start_that_each_process_computes_is_ignored_with_a_warning(
    processes: Processes, caplog: pytest.LogCaptureFixture
) -> None:
    processes.with_job(trigger="interval", weeks=520, id="plain")
    assert not caplog.text
    start = (now() + timedelta(hours=6)).replace(second=7, microsecond=250)
    job = processes.with_job(trigger="interval", days=1, start_date=start, id="delayed")
    assert start < job.next_run_time < start + timedelta(days=1)
    assert caplog.text.count("ignores the time of day in its start_date") == 1


def test_a_start_that_is_round_by_chance_adds_no_run(
    processes: Processes, caplog: pytest.LogCaptureFixture
) -> None:
    midnight = (now() - timedelta(days=2)).replace(hour=0, minute=0, second=0, microsecond=0)

    def fire(start: datetime, fired: datetime) -> list[datetime]:
        scheduler = processes.new()
        job = scheduler.add_job(work, "interval", days=1, start_date=start, id="a", misfire_grace_time=None)
        scheduler.start(paused=True)
        processes.executors[-1].submit_job(scheduler.get_job(job.id), [fired])
        eventually(lambda: not processes.executors[-1]._threads)
        return [run.nominal_time for run in DONE]

    nine, day = midnight.replace(hour=9), timedelta(days=1)
    assert fire(nine.replace(second=7, microsecond=250) - day, midnight) == [midnight]
    assert fire(nine.replace(microsecond=250), nine) == [midnight]
    assert "both run" not in caplog.text
    assert fire(nine.replace(microsecond=250), nine + day) == [midnight, nine + day]  # the other is gone


@pytest.mark.slow
def test_apscheduler_4_is_refused_in_a_sentence(tmp_path: Path) -> None:
    (tmp_path / "apscheduler.py").touch()  # like version 4, it has no module `events`
    command = [sys.executable, "-c", "import jobguard.apscheduler"]
    ended = subprocess.run(command, cwd=tmp_path, capture_output=True, text=True, timeout=120, check=False)
    assert "needs APScheduler 3" in ended.stderr.splitlines()[-1]


@pytest.mark.slow
def test_a_job_ends_before_any_exit_handler_runs(processes: Processes) -> None:
    program = """if True:
        import atexit, sys, threading, jobguard
        from apscheduler.schedulers.background import BackgroundScheduler
        from jobguard.apscheduler import OnceExecutor
        executor = OnceExecutor(jobguard.Client(sys.argv[1:], namespace="exit handler", timeout=30))
        scheduler, begun = BackgroundScheduler(executors={"default": executor}), threading.Event()
        work = lambda: (begun.set(), executor._stopping.wait(), print("job"))
        scheduler.add_job(work, id="last", misfire_grace_time=None)
        scheduler.start()
        atexit.register(print, "handler")
        begun.wait()
    """
    command = [sys.executable, "-c", program, *processes.client.urls]
    assert subprocess.check_output(command, text=True, timeout=120).split() == ["job", "handler"]


def test_jitter_costs_no_run_after_a_failover(processes: Processes) -> None:
    client = processes.client
    start, day = now().replace(microsecond=0) - 1800 * SECOND, timedelta(days=1)
    times = {"days": 1, "start_date": start - day, "jitter": 3600, "misfire_grace_time": None}
    job = processes.with_job(work, "interval", id="sync", next_run_time=None, **times)
    processes.executors[0].submit_job(job, [start - day])
    processes.settle()
    (stored,) = client.prefix(Keys(client.namespace).once("sync")).kvs
    record = decode(stored.value, host_runs.OnceJob)
    client.put(stored.key, encode(msgspec.structs.replace(record, cluster="former")))
    job.modify(next_run_time=now())
    assert processes.settle() == [EXECUTED, EXECUTED]
