"""Each planned time ends with a verdict, and a deploy alarms nobody without need.

The schedulers here fire only when a test says so, and the tests move the store's time.
"""

from collections.abc import Iterator
from contextlib import contextmanager
from datetime import datetime, timedelta
from pathlib import Path
from threading import Event
from typing import Any
from unittest.mock import patch

import pytest
from apscheduler.jobstores.memory import MemoryJobStore
from click.testing import CliRunner

import jobguard
from jobguard import schedules
from jobguard.alarms.cases import Quiet
from jobguard.alarms.rules import excuse
from jobguard.apscheduler import OnceExecutor
from jobguard.apscheduler.attendance import Attendance
from jobguard.cli import main
from jobguard.client import Client
from jobguard.observe.facts.runs import runs
from jobguard.observe.health.jobs.check import health_of
from jobguard.observe.problems import Kind
from jobguard.observe.views.overview import status
from jobguard.runs import host_runs
from jobguard.runs.holds import Hold
from jobguard.runs.keys import HOLD, Keys
from jobguard.runs.records.encoding import encode
from tests.apscheduler.schedulers import DONE, MISSED, SECOND, Processes, job_store_in, now, shut_down, work
from tests.apscheduler.schedulers import processes as processes
from tests.harness.patience import in_time
from tests.harness.stores import eventually

MINUTE = timedelta(minutes=1)
HOUR = timedelta(hours=1)
DAY = timedelta(days=1)


class Server:
    """One process with the job `sync`, which is first due at `start`, and then after each `period`."""

    def __init__(
        self, processes: Processes, start: datetime, period: timedelta, function: Any = work, **options: Any
    ) -> None:
        self.scheduler = processes.new()
        self.executor = processes.executors[-1]
        options = {"seconds": period.total_seconds(), "misfire_grace_time": 1, **options}
        self.job = self.scheduler.add_job(function, "interval", start_date=start, id="sync", **options)
        with patch.object(OnceExecutor, "_attend"):
            self.scheduler.start()
        self.attendance = Attendance(processes.client, self.executor._jobs)

    def begin(self, planned: datetime) -> None:
        self.executor.submit_job(self.job, [planned])

    def fire(self, planned: datetime) -> None:
        self.begin(planned)
        eventually(lambda: not self.executor._threads)

    def look(self, moment: datetime) -> None:
        with at(moment):
            self.executor._adopt_runs(self.attendance)
            eventually(lambda: not self.executor._threads)


@pytest.fixture
def start() -> datetime:
    """A time so far ahead that no scheduler fires by itself, and no run is late when a test fires it."""
    return now().replace(microsecond=0) + DAY


@contextmanager
def at(moment: datetime) -> Iterator[None]:
    with (
        patch.object(Client, "store_time", return_value=moment),
        patch("jobguard.operate.manual_runs.store_time", return_value=moment),
    ):
        yield


def problem(client: Client, moment: datetime) -> tuple[Kind | None, Quiet | None]:
    """Return the job's problem, and why it raises no alarm."""
    with at(moment):
        job = health_of(client, "sync")
    return job.kind, excuse(job, job.kind) if job.kind else None


def paste_advice(client: Client, moment: datetime) -> None:
    env = {"JOBGUARD_ENDPOINTS": ",".join(client.urls), "JOBGUARD_NAMESPACE": client.namespace}
    with at(moment):
        (concern,) = (concern for concern in status(client).attention if concern.jobs)
        (command,) = (line for line in concern.fix.splitlines() if "jobguard runs again" in line)
        answer = CliRunner().invoke(main, command.split()[1:], env=env)
    assert answer.exit_code == 0, answer.output


# --- runs that no process has started ---


def test_a_run_that_was_due_in_a_restart_is_missed_and_can_be_repeated(
    processes: Processes, start: datetime
) -> None:
    Server(processes, start, DAY).fire(start)
    new = Server(processes, start, DAY)
    due = start + DAY
    new.look(due + 60 * SECOND)
    assert processes.verdicts() == ["ran"]
    new.look(due + 62 * SECOND)
    assert problem(processes.client, due + 10 * MINUTE) == (Kind.MISSED, None)
    paste_advice(processes.client, due + 10 * MINUTE)
    new.look(due + 10 * MINUTE)
    assert processes.verdicts() == ["ran", "missed", "ran"]
    assert problem(processes.client, due + 20 * MINUTE) == (None, None)


def test_a_run_that_the_next_one_has_passed_over_is_missed_without_an_alarm(
    processes: Processes, start: datetime
) -> None:
    server = Server(processes, start, 20 * SECOND)
    # A process whose clock is behind starts one of the runs that were passed over.
    for seconds in (0, 60, 40):
        server.fire(start + seconds * SECOND)
    server.look(start + 80 * SECOND)
    assert processes.verdicts() == ["ran"] * 3
    server.look(start + 102 * SECOND)
    assert processes.verdicts() == ["ran", "missed", "ran", "ran"]
    assert problem(processes.client, start + 102 * SECOND) == (None, None)
    assert problem(processes.client, start + 10 * MINUTE) == (Kind.NO_HOST, None)


@pytest.mark.parametrize("is_passed_over", [False, True])
def test_runs_are_missed_although_a_restart_gives_their_interval_a_new_start(
    processes: Processes, is_passed_over: bool
) -> None:
    latest = now().replace(minute=0, second=0, microsecond=0)
    first = latest - 2 * HOUR
    Server(processes, first, HOUR, misfire_grace_time=None).fire(first)
    # An interval without a `start_date` gets such a start in each new process.
    new = Server(processes, latest + 2 * HOUR, HOUR)
    if is_passed_over:
        new.fire(latest + 2 * HOUR)
    new.look(latest + HOUR)
    assert processes.verdicts() == ["ran", "missed", "missed"] + ["ran"] * is_passed_over


def test_a_job_whose_start_is_postponed_misses_no_run(processes: Processes, start: datetime) -> None:
    Server(processes, start, DAY).fire(start)
    Server(processes, start + 30 * DAY, DAY).look(start + 3 * DAY)
    assert processes.verdicts() == ["ran"]
    assert problem(processes.client, start + 3 * DAY) == (None, None)


def test_a_postponed_job_has_missed_no_run_once_it_has_started(processes: Processes, start: datetime) -> None:
    Server(processes, start, 10 * SECOND).fire(start)
    postponed = start + 30 * SECOND
    new = Server(processes, postponed, 10 * SECOND)
    new.fire(postponed)
    # The process reads its job again at each run, and before it records missed runs.
    with patch("jobguard.apscheduler.known_jobs.datetime") as clock:
        clock.now.return_value = postponed
        new.executor._jobs.present("sync")
    new.look(postponed + MINUTE)
    assert processes.verdicts() == ["ran", "ran"]


def test_a_job_misses_no_run_between_its_end_and_a_new_beginning(
    processes: Processes, start: datetime
) -> None:
    Server(processes, start, DAY, end_date=start + HOUR).fire(start)
    Server(processes, start, DAY).look(start + 3 * DAY + HOUR)
    assert processes.verdicts() == ["ran"]


def test_jitter_gives_no_missed_run_a_second_verdict(processes: Processes, start: datetime) -> None:
    server = Server(processes, start, DAY, jitter=30)
    for days in (0, 3):
        server.fire(start + days * DAY)
    server.look(start + 3 * DAY)
    assert processes.verdicts() == ["ran", "missed", "missed", "ran"]


def test_a_frequent_job_that_keeps_missing_its_runs_raises_an_alarm_after_an_hour(
    processes: Processes, start: datetime
) -> None:
    server = Server(processes, start, MINUTE)
    server.fire(start)
    server.look(start + 125 * SECOND)
    assert problem(processes.client, start + 125 * SECOND) == (Kind.REPLACED, Quiet.REPLACED)
    server.look(start + 70 * MINUTE)
    assert problem(processes.client, start + 70 * MINUTE) == (Kind.MISSED, None)
    assert sum(run.count for run in runs(processes.client).items if run.verdict == "missed") == 68


@pytest.mark.parametrize("jitter", [None, 30])
def test_a_run_that_its_grace_time_allows_is_spared_until_an_operator_repeats_it(
    processes: Processes, start: datetime, jitter: int | None
) -> None:
    server = Server(processes, start, DAY, misfire_grace_time=3600, jitter=jitter)
    server.fire(start)
    later = start + DAY + 10 * MINUTE
    server.look(later)
    assert (processes.verdicts(), problem(processes.client, later)) == (["ran"], (Kind.NO_HOST, None))
    paste_advice(processes.client, later)
    server.look(later)
    server.look(later + 120 * MINUTE)
    assert processes.verdicts() == ["ran", "missed", "ran"]
    assert problem(processes.client, later + 120 * MINUTE) == (None, None)
    assert problem(processes.client, later + DAY) == (Kind.NO_HOST, None)


def test_a_run_that_may_wait_in_a_hold_is_spared(processes: Processes, start: datetime) -> None:
    server = Server(processes, start, DAY)
    server.fire(start)
    end = start + DAY + 10 * MINUTE
    hold = Hold(id="1", by="ann", since=start + DAY, covers_from=start + DAY, until=end)
    processes.client.put(Keys(processes.client.namespace).key(HOLD, "record"), encode(hold))
    server.look(end + 5 * SECOND)
    assert processes.verdicts() == ["ran"]
    server.look(end + 20 * SECOND)
    assert processes.verdicts() == ["ran", "missed"]


def test_a_paused_job_misses_no_run(processes: Processes, start: datetime) -> None:
    server = Server(processes, start, MINUTE)
    server.fire(start)
    schedules.pause(processes.client, "sync", actor=schedules.Actor("ann", "test", "a migration"))
    server.look(start + 30 * MINUTE)
    assert processes.verdicts() == ["ran"]


def test_an_edit_makes_no_alarm_of_a_short_gap(processes: Processes, start: datetime) -> None:
    Server(processes, start, MINUTE).fire(start)
    edited = Server(processes, start, 5 * MINUTE)
    edited.executor._jobs.get(edited.job).since = start + 70 * SECOND
    edited.look(start + 125 * SECOND)
    assert processes.verdicts() == ["ran", "missed"]
    assert problem(processes.client, start + 125 * SECOND) == (Kind.REPLACED, Quiet.REPLACED)


@pytest.mark.parametrize(
    ("shift", "period", "deployed", "missed"),
    [
        (-HOUR, DAY, DAY - HOUR + 10 * SECOND, [DAY - HOUR]),
        (-HOUR, DAY, DAY - HOUR - 10 * SECOND, []),
        (HOUR, DAY, 12 * HOUR, []),
        (HOUR, HOUR, 20 * HOUR + 10 * SECOND, []),
    ],
    ids=["due in the deploy", "due after it", "the day has had its run", "now more often"],
)
def test_a_run_that_is_moved_to_a_time_that_has_passed_is_missed(
    processes: Processes,
    start: datetime,
    shift: timedelta,
    period: timedelta,
    deployed: timedelta,
    missed: list[timedelta],
) -> None:
    Server(processes, start, DAY).fire(start)
    edited = Server(processes, start + shift % DAY, period)
    edited.executor._jobs.get(edited.job).since = start + deployed
    edited.look(start + deployed + 5 * SECOND)
    edited.look(start + deployed + 10 * SECOND)
    assert processes.verdicts() == ["ran"], "a process whose clock is behind may still start it"
    if deployed < shift % DAY:
        edited.fire(start + shift % DAY)
    edited.look(start + deployed + 90 * SECOND)
    listed = runs(processes.client).items
    assert [run.nominal_time - start for run in listed if run.verdict == "missed"] == missed


def test_a_first_run_that_is_dropped_is_missed(processes: Processes, start: datetime) -> None:
    server = Server(processes, start, DAY)
    with patch("jobguard.apscheduler.own_delay.OwnDelay.lateness", return_value=2 * SECOND):
        server.fire(start)
    for seconds, verdicts in ((60, []), (62, ["missed"])):
        with at(start + seconds * SECOND):
            server.executor._record_first_runs()
        assert processes.verdicts() == verdicts
    assert [event.code for event in processes.events] == [MISSED]
    assert problem(processes.client, start + 10 * MINUTE) == (Kind.MISSED, None)


def test_a_past_one_off_job_that_the_store_may_have_forgotten_is_not_missed(processes: Processes) -> None:
    server = Server(processes, now() + DAY, DAY)
    server.executor._started_at -= 10 * DAY
    for days in (1, 8):
        run_date = now() - days * DAY
        server.scheduler.add_job(work, "date", run_date=run_date, id=f"ago-{days}", misfire_grace_time=1)
    eventually(lambda: len(processes.events) == 2)
    server.executor._record_first_runs()
    assert [(run.job, run.verdict) for run in runs(processes.client).items] == [("ago-1", "missed")]


def test_a_job_whose_scheduler_has_died_is_late_and_raises_an_alarm(
    processes: Processes, start: datetime
) -> None:
    server = Server(processes, start, MINUTE)
    server.fire(start)
    later = start + 4 * MINUTE
    # The process's own clock has passed the job's next time, and its scheduler has not fired.
    with patch("jobguard.apscheduler.missed_runs.datetime") as clock:
        clock.now.return_value = later
        server.look(later)
    assert problem(processes.client, later) == (Kind.NO_HOST, None)


def start_after(processes: Processes, run_date: datetime, job_store: Any, **job: Any) -> None:
    """Start and end a process whose job store has a one-off job that is too late."""
    server = Server(processes, now() + DAY, DAY)
    server.scheduler.add_jobstore(job_store, "own")
    before = len(processes.events)
    server.scheduler.add_job(work, "date", run_date=run_date, jobstore="own", misfire_grace_time=1, **job)
    eventually(lambda: len(processes.events) > before)
    server.executor._record_first_runs()
    shut_down(server.scheduler)


def test_a_stored_one_off_job_that_a_restart_drops_is_missed_once_for_each_date(
    processes: Processes, tmp_path: Path
) -> None:
    first = now() - 2 * HOUR
    for run_date, count in ((first, 1), (first, 1), (first + HOUR, 2)):
        start_after(processes, run_date, job_store_in(tmp_path), id="remind")
        assert processes.verdicts() == ["missed"] * count
        job = health_of(processes.client, "remind")
        assert (job.kind, excuse(job, job.kind)) == (Kind.MISSED, None)


def test_a_past_date_is_not_missed_if_the_job_is_in_memory_or_has_no_lasting_name(
    processes: Processes, tmp_path: Path
) -> None:
    past = now().replace(microsecond=0) - HOUR
    start_after(processes, past, MemoryJobStore(), id="launch")
    start_after(processes, past, job_store_in(tmp_path), args=[past])
    assert processes.verdicts() == []


# --- runs that a deploy ends ---


@pytest.fixture
def gate(processes: Processes) -> Iterator[Event]:
    gate = Event()
    yield gate
    gate.set()
    # A run that ended only after the store had gone would keep the interpreter from exiting.
    eventually(lambda: not any(executor._threads for executor in processes.executors))


def shut_down_and_exit(processes: Processes, server: Server, *, is_orderly: bool = True) -> None:
    """Let the store see what it sees when uvicorn exits under a run. The function itself stays blocked."""
    if is_orderly:
        server.scheduler.shutdown(wait=False)
    assert processes.client.delete(host_runs.holder_key(Keys(processes.client.namespace), "sync"))


def blocked_run(processes: Processes, server: Server, planned: datetime) -> None:
    begun = len(DONE)
    server.begin(planned)
    eventually(lambda: len(DONE) > begun)


def blocks_on(gate: Event) -> Any:
    def sync() -> None:
        run = jobguard.current()
        work()
        if run.nominal_time.minute % 2 == 0:
            in_time(gate.wait(60))

    return sync


def test_deploys_under_a_frequent_job_raise_no_alarm(
    processes: Processes, start: datetime, gate: Event
) -> None:
    start = start.replace(minute=0)
    for planned in (start + minutes * MINUTE for minutes in (0, 2, 4, 6)):
        old = Server(processes, start, MINUTE, blocks_on(gate))
        blocked_run(processes, old, planned)
        shut_down_and_exit(processes, old)
        assert problem(processes.client, planned + 30 * SECOND) == (Kind.REPLACED, Quiet.REPLACED)
        # The deploy may also fail.
        assert problem(processes.client, planned + 4 * MINUTE) == (Kind.NO_HOST, None)
        with at(planned + MINUTE):
            Server(processes, start, MINUTE, blocks_on(gate)).fire(planned + MINUTE)
        assert problem(processes.client, planned + 90 * SECOND) == (None, None)
    assert processes.verdicts() == ["lost", "ran"] * 4
    with at(planned + 90 * SECOND):
        assert sum(setback.runs for setback in health_of(processes.client, "sync").setbacks) == 4


@pytest.mark.parametrize(("period", "is_orderly"), [(DAY, True), (MINUTE, False)])
def test_a_nightly_run_that_is_lost_and_any_crash_raise_an_alarm_at_once(
    processes: Processes, start: datetime, gate: Event, period: timedelta, is_orderly: bool
) -> None:
    start = start.replace(minute=0)
    old = Server(processes, start, period, blocks_on(gate))
    blocked_run(processes, old, start)
    shut_down_and_exit(processes, old, is_orderly=is_orderly)
    assert problem(processes.client, start + 30 * SECOND) == (Kind.ABANDONED, None)


@pytest.mark.parametrize(("is_orderly", "kind"), [(True, None), (False, Kind.CRASHING)])
def test_orderly_deploys_under_a_run_that_progresses_are_no_crashes(
    processes: Processes, start: datetime, gate: Event, is_orderly: bool, kind: Kind | None
) -> None:
    def sync() -> None:
        run = jobguard.current()
        run.checkpoint((run.last_checkpoint or 0) + 1)
        work()
        in_time(gate.wait(60))

    server = Server(processes, start, DAY, sync)
    blocked_run(processes, server, start)
    for attempts in (2, 3, 4):
        shut_down_and_exit(processes, server, is_orderly=is_orderly)
        server = Server(processes, start, DAY, sync)
        server.executor._adopt_runs(server.attendance)
        eventually(lambda: len(DONE) == attempts)  # noqa: B023
    assert problem(processes.client, now())[0] is kind


def test_processes_get_time_to_continue_a_run_after_a_pause(
    processes: Processes, start: datetime, gate: Event
) -> None:
    def sync() -> None:
        jobguard.current().checkpoint(jobguard.current().last_checkpoint)
        work()
        in_time(gate.wait(60))

    server = Server(processes, start, DAY, sync)
    blocked_run(processes, server, start)
    shut_down_and_exit(processes, server)
    end = now() + 60 * MINUTE
    schedules.pause(processes.client, "sync", until=end, actor=schedules.Actor("ann", "test", "a migration"))
    assert problem(processes.client, end + 5 * SECOND) == (None, None)
    assert problem(processes.client, end + 5 * MINUTE) == (Kind.ABANDONED, None)
