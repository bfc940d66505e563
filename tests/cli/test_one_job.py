"""The commands show what is wrong with one job, and stop its run, by the job's name."""

import json
from collections.abc import Callable
from datetime import timedelta

import pytest
from click.testing import Result
from msgspec.structs import replace

from jobguard import Client, observe, schedules
from jobguard.etcd.txn import put_op
from jobguard.once import Turn
from jobguard.operate.audited import Actor
from jobguard.operate.release_holders import HolderChanged, run_to_stop, stop_run
from jobguard.runs.keys import Keys, Occurrence
from jobguard.runs.records.encoding import decode, encode
from jobguard.runs.records.run import Active, Attempt, Open, Verdict
from jobguard.runs.records.worker import Worker, task_digests
from tests.harness.sample_records import NOT_SOON, NOW, done, ended, occurrence, put, run_of

Run = Callable[..., Result]

ANN = Actor(by="ann", via="test", reason="asked for")


@pytest.fixture
def digest(client: Client) -> None:
    schedules.add(client, "digest", schedules.Definition(task="t", cron=NOT_SOON), actor=ANN)


def hang(client: Client) -> Occurrence:
    ended(client, *(done("digest", 86400 * day) for day in (3, 2, 1)))
    keys, lease = Keys(client.namespace), client.grant(600).id
    run = run_of(client, "digest", lease=lease)
    claim = replace(decode(client.get(keys.active(run)).value, Active), since=NOW - timedelta(hours=3))
    client.txn(
        success=[put_op(keys.active(run), encode(claim), lease), put_op(keys.running(run), encode(claim))]
    )
    ended(client, done("digest", 1, Verdict.SKIPPED))
    return run


def wait(client: Client) -> Occurrence:
    run = occurrence("digest", 5)
    put(client, Keys(client.namespace).open(run), Open(n=1, r=0, job="digest", nominal=run.nominal, task="t"))
    return run


@pytest.mark.usefixtures("digest")
def test_a_hanging_job_is_hanging_in_each_command_until_it_is_stopped(client: Client, run: Run) -> None:
    hanging = hang(client)
    assert run("jobs").stdout.splitlines()[1].split()[:4] == [
        "digest",
        "hanging",
        occurrence("", 86400).stamp,
        "ran",
    ]
    assert run("jobs", "digest").stdout.startswith("digest: hanging\n")
    assert json.loads(run("jobs", "digest", "-o", "json").stdout)["health"]["state"] == "hanging"
    assert run("runs", "show", "digest").stdout.startswith(f"digest of {hanging.stamp}: running")
    assert "digest is hanging" in run("doctor").stdout
    lines = [each.strip() for each in run("status").stdout.splitlines()]
    assert {"jobguard runs stack digest", "jobguard runs stop digest"} <= {*lines}
    assert run("runs", "stop", "digest", "--reason", "stuck").exit_code == 2, "it needs --yes"
    assert run("runs", "stop", "digest", "--reason", "stuck", "--yes").exit_code == 0
    assert observe.run(client, observe.run_id(hanging)).verdict == "released"
    assert run("runs", "stop", "digest", "--reason", "stuck", "--yes").exit_code == 3
    assert "did you mean 'digest'" in run("jobs", "digets").stderr


@pytest.mark.usefixtures("digest")
@pytest.mark.parametrize("by", ["the printed command", "its job", "its job, after an older failure"])
def test_a_stopped_run_is_undone_work_that_can_be_repeated(client: Client, run: Run, by: str) -> None:
    hanging = hang(client)
    if "failure" in by:
        ended(client, done("digest", 7200, Verdict.FAILED))
    for host in "ab":
        client.put(client.key("elections", "beat", "1", host), '{"host":"h"}')
    printed = run("runs", "stop", "digest", "--reason", "stuck", "--yes").stdout.splitlines()[-1]
    assert printed == f"  jobguard runs again digest {hanging.stamp}"
    status = run("status")
    if "failure" not in by:
        assert (status.exit_code, printed in status.stdout) == (0, True)
        assert "was stopped by an operator" in status.stdout
    again = run(*printed.split()[1:]) if "printed" in by else run("runs", "again", "digest")
    assert again.exit_code == 0, again.output
    assert observe.audit(client).items[0].what.startswith(f"the run of {hanging.stamp},")
    assert run("runs", "again", "digest").exit_code == 3, "its repeat is about to start"


@pytest.mark.usefixtures("digest")
def test_a_stopped_run_is_not_repeated_by_name_once_a_later_run_has_succeeded(
    client: Client, run: Run
) -> None:
    ended(client, done("digest", 600, Verdict.RELEASED), done("digest", 60))
    assert "did not end badly" in run("runs", "again", "digest").stderr


@pytest.mark.usefixtures("digest")
def test_a_failed_run_is_shown_with_its_traceback_and_fails_the_doctor(client: Client, run: Run) -> None:
    for host in "ab":
        client.put(client.key("elections", "beat", "1", host), '{"host":"h"}')
    assert run("doctor").exit_code == 0
    failed = replace(
        done("digest", 60, Verdict.FAILED), error="KeyError: 'price'", failed_in="tasks.py:4 in f"
    )
    traceback = "Traceback:\n  File \"tasks.py\"\nKeyError: 'price'"
    attempt = Attempt(n=1, r=0, host="h", pid=1, nonce="x", since=NOW, traceback=traceback)
    put(client, Keys(client.namespace).attempt(failed.occurrence, 1), attempt)
    ended(client, failed, done("digest", 1, Verdict.SKIPPED))
    assert "\nWhere: tasks.py:4 in f\n" in run("runs", "show", "digest").stdout
    no_log = "Log lines: Not recorded. To record them, start the workers with JOBGUARD_RECORD_OUTPUT=1."
    assert f"  KeyError: 'price'\n\n{no_log}\n\n{traceback}\n" in run("runs", "show", "digest").stdout
    assert run("doctor").exit_code == 1


@pytest.mark.usefixtures("digest")
def test_a_waiting_run_can_be_ended(client: Client, run: Run) -> None:
    waiting = wait(client)
    assert run("runs", "stop", "digest", "--reason", "x", "--yes", "--then", "rerun").exit_code == 2
    assert run("runs", "stop", "digest", "--reason", "no such queue", "--yes").exit_code == 0
    found = observe.run(client, observe.run_id(waiting))
    assert (found.verdict, found.started, "no such queue" in found.why) == ("released", 0, True)
    assert observe.audit(client).items[0].what == "while it was waiting"


@pytest.mark.usefixtures("digest")
def test_a_run_that_has_started_since_the_operator_looked_is_left_alone(client: Client) -> None:
    wait(client)
    seen = run_to_stop(client, "digest")
    run_of(client, "digest", lease=client.grant(600).id)
    with pytest.raises(HolderChanged):
        stop_run(client, seen, actor=ANN)
    assert observe.run(client, seen.id).verdict == "running"


def test_the_run_of_a_dead_host_can_be_given_up(client: Client, run: Run) -> None:
    turn = client.once("backup", cron="0 2 * * *", zone="UTC").take()
    assert isinstance(turn, Turn)
    turn.session.close()
    assert run("runs", "stop", "backup", "--reason", "done by hand", "--yes").exit_code == 0
    assert [each.verdict for each in observe.runs(client).items] == ["released"]
    assert run("status").exit_code == 0
    assert "celery" not in run("doctor").stdout


@pytest.mark.usefixtures("digest")
def test_the_times_of_a_job_s_runs_can_be_given_to_runs_show(client: Client, run: Run) -> None:
    ended(client, done("digest", 60, Verdict.FAILED))
    run("runs", "again", "digest")
    due = [row.split()[0] for row in run("jobs", "digest").stdout.splitlines()[-2:]]
    shown = [run("runs", "show", "digest", each).stdout.splitlines()[0] for each in due]
    assert sorted(line.split()[-1] for line in shown) == ["failed", "waiting"]


@pytest.mark.usefixtures("digest")
def test_nobody_is_advised_to_start_a_job_that_is_running_again(client: Client, run: Run) -> None:
    ended(client, done("digest", 86400, Verdict.FAILED))
    keys, lease = Keys(client.namespace), client.grant(600).id
    again = run_of(client, "digest", lease=lease)
    claim = replace(decode(client.get(keys.active(again)).value, Active), since=client.store_time())
    client.put(keys.active(again), encode(claim), lease)
    put(client, keys.running(again), claim)
    (fix,) = (each.fix for each in observe.status(client).attention if each.state == "failed")
    assert fix.endswith("\nanother run is in progress, so wait for its result before you start one")
    assert "another run of digest is running or about to start" in run("runs", "again", "digest").stderr


def test_the_default_of_on_lost_is_not_shown_as_a_choice(client: Client, run: Run) -> None:
    for job, policy in (("default", {}), ("chosen", {"on_lost": "fail"})):
        schedules.add(client, job, schedules.Definition(task="t", cron=NOT_SOON, policy=policy), actor=ANN)
    assert "on_lost=fail unless resumable, " in run("jobs", "default").stdout
    assert "on_lost=fail, " in run("jobs", "chosen").stdout


def test_long_intervals_are_shown_in_larger_units(client: Client, run: Run) -> None:
    definition = schedules.Definition(task="t", every_seconds=2592000, offset_seconds=2034211)
    stored = schedules.add(client, "tidy", definition, actor=ANN)
    assert (stored.text, stored.words) == (
        "every 2592000 s, 2034211 s later",
        "Every 30 days, counted from 1970-01-24 13:03:31 UTC",
    )
    for command in (["jobs"], ["jobs", "tidy"]):
        assert "every 30 days, counted from 1970-01-24 13:03:31 UTC" in run(*command).stdout
    schedules.add(client, "sweep", schedules.Definition(task="t", every_seconds=5400), actor=ANN)
    assert "every 1 h 30 min" in run("jobs", "sweep").stdout


def connect(client: Client, name: str, queues: tuple[str, ...] | None, *tasks: str) -> None:
    entry = Worker(worker=name, host="h", pid=1, since=NOW, queues=queues, tasks=task_digests(tasks))
    put(client, Keys(client.namespace).worker(name), entry)


def test_a_worker_with_many_queues_has_a_short_row(client: Client, run: Run) -> None:
    connect(client, "w1", tuple(f"q{number}" for number in range(40)))
    assert " q0,q1,q2,q3 and 36 more " in run("workers").stdout


def test_adding_a_job_warns_if_it_is_certain_that_no_worker_knows_its_task(client: Client, run: Run) -> None:
    def warns(job: str, task: str) -> bool:
        added = run("schedules", "add", job, "--task", task, "--every", "1h")
        assert added.exit_code == 0
        return f"no worker with jobguard knows the task {task}" in added.stderr

    assert not warns("a", "typo")
    connect(client, "w1", ("celery",), "t")
    assert (warns("b", "typo"), warns("c", "t")) == (True, False)
    connect(client, "old", None)
    assert not warns("d", "typo")
