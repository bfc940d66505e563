"""Jobs that hosts start themselves need no beat, and no command offers what only a beat can do."""

from collections.abc import Callable
from datetime import UTC, datetime, timedelta
from typing import Any

import msgspec
import pytest
from click.testing import Result
from flask.testing import FlaskClient

from jobguard import Client
from jobguard.errors import ConfigurationError
from jobguard.history.one_offs import REMEMBERED, forget_ended_jobs
from jobguard.jobs.times import At
from jobguard.observe import job_id, runs, status
from jobguard.observe.health.jobs.check import HealthCheck, job_health
from jobguard.observe.problems import Kind
from jobguard.once import Turn
from jobguard.operate.audited import Actor
from jobguard.operate.definition import Definition
from jobguard.operate.import_schedules import OldSchedule, import_schedules
from jobguard.operate.manual_runs import Wanted, bad_runs
from jobguard.runs.host_runs import OnceJob, OnceRun
from jobguard.runs.keys import Keys, Occurrence
from jobguard.runs.records.encoding import decode, encode
from jobguard.runs.records.run import Done, Verdict
from jobguard.runs.records.schedule import CODE, HOSTS, RUN_TIME, Control, Cursor
from jobguard.runs.summary.trimming import needed
from jobguard_webui import create_app
from tests.harness.sample_records import done, ended, put

Run = Callable[..., Result]

OURS = {"Sec-Fetch-Site": "same-origin"}


@pytest.fixture
def pages(client: Client) -> FlaskClient:
    browser = create_app(client, token="t").test_client()
    assert browser.post("/sign-in", data={"token": "t", "name": "ada"}, headers=OURS).status_code == 303
    return browser


def run_once(client: Client, job: str, *, fails: bool = False) -> None:
    @client.once(job, cron="0 2 * * *", zone="UTC")
    def body() -> None:
        if fails:
            raise OSError("disk full")

    if fails:
        with pytest.raises(OSError, match="disk full"):
            body()
    else:
        body()


def test_all_is_well_without_a_beat(client: Client, run: Run, pages: FlaskClient) -> None:
    run_once(client, "backup")
    told = run("status")
    assert (told.exit_code, told.stdout.splitlines()[0]) == (0, "All is well.")
    assert "none is needed: hosts start all jobs themselves" in run("doctor").stdout
    assert "</strong> beat" not in pages.get("/").text
    assert (
        "\njobguard_beat_has_leader{} 1.0"
        in pages.get("/metrics", headers={"Authorization": "Bearer t"}).text
    )


def test_a_failed_run_is_started_again_on_a_host(client: Client, run: Run, pages: FlaskClient) -> None:
    run_once(client, "backup", fails=True)
    told = run("status").stdout
    assert told.startswith("backup failed.\n")
    assert "then call it again on a host, with `again` set" in told
    assert bad_runs(client, Wanted()).runs == []
    refused = run("runs", "again", "backup").stderr
    assert ("its hosts start it" in refused, "--again" in refused) == (True, True)
    (failed,) = runs(client).items
    for page in ("/", f"/runs/{failed.id}"):
        assert "Run it again" not in pages.get(page).text
    page = pages.get(f"/schedules/{job_id('backup')}").text
    assert "Run now" not in page
    assert "--again" not in page, "a function has no command"
    assert "job.again = True" in page
    assert "a standby host takes over" in page
    assert "No worker" not in run("runs", "show", "backup").stdout


def test_commands_and_functions_that_fail_for_one_reason_get_their_own_advice(
    client: Client, run: Run
) -> None:
    for name, command in {"dump": "./dump", "rollup": "./rollup", "digest": "", "report": ""}.items():
        job = client.once(name, cron="0 2 * * *", zone="UTC")
        job.command = command
        turn = job.take()
        assert isinstance(turn, Turn)
        turn.finish(error="disk full")
    functions, commands = run("status").stdout.split("\n\n")[1:]
    assert "jobs: digest, report" in functions
    assert "--again" not in functions
    assert "jobs: dump, rollup" in commands
    assert "repeat its line on a host, with --again" in commands


def test_a_run_that_no_host_takes_over_is_reported(client: Client, run: Run) -> None:
    turn = client.once("backup", cron="0 2 * * *", zone="UTC").take()
    assert isinstance(turn, Turn)
    turn.session.close()  # as after SIGTERM
    told = run("status")
    assert told.exit_code != 0
    assert "No other host stood by" in told.stdout
    assert told.stdout.startswith("A run of backup was lost.\n\nbackup: lost since ")
    assert "then call it again on a host" in told.stdout, "its scheduler is not the cause"
    run_once(client, "backup")
    assert run("status").exit_code == 0


def test_a_job_that_no_host_starts_any_more_can_be_removed(
    client: Client, run: Run, pages: FlaskClient
) -> None:
    for job in ("old name", "older name"):
        run_once(client, job)
    told = run("schedules", "remove", "old name", "--reason", "renamed")
    assert (told.exit_code, told.stdout) == (0, "old name is no longer planned.\n")
    page = f"/schedules/{job_id('older name')}/remove"
    assert "until a host starts it again" in pages.get(page).text
    assert pages.post(page, data={"reason": "renamed"}, headers=OURS).status_code == 303
    assert client.prefix(Keys(client.namespace).prefix("once")).kvs == ()
    assert len(runs(client).items) == 2
    run_once(client, "old name")  # its run has ended already
    assert len(runs(client).items) == 2


def test_a_paused_job_is_not_late(client: Client, run: Run) -> None:
    """Its hosts may be down while they are mended, and that is what the pause is for."""
    run_once(client, "backup")
    key = Keys(client.namespace).once("backup")
    found = client.get(key)
    assert found
    job = decode(found.value, OnceJob)
    client.put(key, encode(msgspec.structs.replace(job, latest=job.latest - timedelta(days=3))))
    assert "no host has started it" in run("schedules", "late").stdout
    assert run("pause", "backup", "--reason", "new disks").exit_code == 0
    assert (run("schedules", "late").stdout, run("status").exit_code) == ("", 0)
    assert run("resume", "backup").exit_code == 0
    assert "no host has started it" in run("schedules", "late").stdout, "it was due before the pause"
    covering = Control(since=job.latest - timedelta(days=3), until=datetime.now(UTC))
    client.put(Keys(client.namespace).control("backup"), encode(covering))
    assert (run("schedules", "late").stdout, run("status").exit_code) == ("", 0)


def test_a_job_that_a_host_runs_is_not_removed(client: Client, run: Run) -> None:
    with client.once("backup", cron="0 2 * * *", zone="UTC"):
        told = run("schedules", "remove", "backup", "--reason", "renamed")
    assert told.exit_code != 0
    assert "a host runs 'backup' at this moment" in told.stderr
    known = client.get(Keys(client.namespace).once("backup"))
    assert known
    assert decode(known.value, OnceJob).runs == ()


# --- a job moves between hosts and a beat ---

TODAY = datetime.now(UTC).replace(second=0, microsecond=0)
DAILY = f"{TODAY.minute} {TODAY.hour} * * *"
DAY, HOUR = timedelta(days=1), timedelta(hours=1)


def ran_on_hosts(client: Client, at: datetime, **facts: Any) -> None:
    """Write what hosts leave of a daily backup that they last ran `at` that time."""
    times = Definition(task="./backup", cron=DAILY, zone="UTC").record("backup", by="web1", since=at)
    known = msgspec.structs.asdict(times) | {"source": HOSTS, "started_by": "command"} | facts
    put(client, Keys(client.namespace).once("backup"), OnceJob(**known, latest=at))
    ended(client, Done(job="backup", nominal=at, verdict=Verdict.RAN, nonce="x", finished=at, trigger="host"))


def moved_to_a_beat(client: Client, since: datetime, *ran: datetime, source: str = RUN_TIME) -> None:
    keys, times = Keys(client.namespace), Definition(task="app.backup", cron=DAILY, zone="UTC")
    record = times.record("backup", by="ada", since=since)
    put(client, keys.schedule("backup"), msgspec.structs.replace(record, source=source))
    put(client, keys.cursor("backup"), Cursor(nominal=max([since, *ran]), nonce="x"))
    ended(
        client, *(Done(job="backup", nominal=at, verdict=Verdict.RAN, nonce="x", finished=at) for at in ran)
    )


def test_a_job_that_has_moved_to_a_beat_is_only_the_beats(client: Client, run: Run) -> None:
    ran_on_hosts(client, TODAY - 2 * DAY)
    check = HealthCheck(client)
    assert [each.kind for each in check.look().items] == [Kind.NO_HOST]
    moved_to_a_beat(client, TODAY - 2 * DAY + HOUR, TODAY - DAY, TODAY)
    (job,) = check.look().items
    assert (job.state, job.by_hosts, job.started_by, job.due_next) == ("well", False, "", TODAY + DAY)
    assert run("schedules", "late").stdout == ""


ADD = ("schedules", "add", "backup", "--task", "app.backup", "--cron", DAILY)


def test_a_schedule_gets_the_name_of_a_job_of_hosts_only_after_that_was_removed(
    client: Client, run: Run
) -> None:
    ran_on_hosts(client, TODAY)
    refused = run(*ADD)
    assert refused.exit_code == 4
    assert "jobguard schedules remove backup" in refused.stderr
    assert [each.by_hosts for each in job_health(client).items] == [True]
    assert run("status").exit_code == 0
    assert run("schedules", "remove", "backup", "--reason", "moves to a beat").exit_code == 0
    assert run(*ADD).exit_code == 0
    assert [(each.by_hosts, each.state) for each in job_health(client).items] == [(False, "well")]
    assert [each.kind for each in status(client).attention] == [Kind.NO_LEADER, Kind.NO_WORKER]


def test_an_import_leaves_out_the_name_of_a_job_of_hosts(client: Client, run: Run) -> None:
    ran_on_hosts(client, TODAY)
    old = OldSchedule(job="backup", definition=Definition(task="app.backup", cron=DAILY), digest="1")
    (move,) = import_schedules(client, "redbeat", [old], actor=Actor("ann", "cli"), write=True)
    assert (move.step, "hosts start" in move.text) == ("cannot", True)
    assert run("status").exit_code == 0


def test_the_name_of_a_finished_one_off_job_of_hosts_is_free(client: Client, run: Run) -> None:
    ran_on_hosts(client, TODAY, fingerprint=At(TODAY).fingerprint)
    assert run(*ADD).exit_code == 0


def test_a_host_does_not_take_the_verdict_of_a_beats_job_for_its_own(client: Client, run: Run) -> None:
    """Otherwise its command would never run, and its line would exit with 0."""
    ran_on_hosts(client, TODAY - DAY)
    moved_to_a_beat(client, TODAY - HOUR, TODAY, source=CODE)
    with pytest.raises(ConfigurationError, match="a Celery beat plans a job called 'backup'"):
        client.once("backup", cron=DAILY, zone="UTC").take()
    assert "Hosts used to start backup" in run("status").stdout


def test_a_deploy_that_takes_the_name_of_a_job_of_hosts_is_reported_until_that_is_removed(
    client: Client, run: Run
) -> None:
    ran_on_hosts(client, TODAY - 2 * DAY)
    moved_to_a_beat(client, TODAY - 2 * DAY + HOUR, TODAY - DAY, TODAY, source=CODE)
    assert run("pause", "backup", "--reason", "new disks").exit_code == 0
    told = run("status").stdout
    assert "Hosts used to start backup, and no longer can." in told
    assert "jobguard schedules remove backup" in told
    removed = run("schedules", "remove", "backup", "--reason", "moved")
    assert removed.stdout == "backup is no longer a job of hosts. The beat keeps it.\n"
    report = job_health(client)
    assert ([each.paused for each in report.items], report.loose_ends.shared_names) == ([True], [])
    assert "comes from the code" in run("schedules", "remove", "backup", "--reason", "again").stderr


def test_a_moved_job_is_late_if_the_beat_does_not_plan_it(client: Client) -> None:
    ran_on_hosts(client, TODAY - 2 * DAY)
    moved_to_a_beat(client, TODAY - 2 * DAY + HOUR)
    assert [(each.kind, each.behind) for each in job_health(client).items] == [(Kind.NOT_PLANNED, 1)]


def test_the_former_times_of_a_moved_job_need_not_be_readable(client: Client) -> None:
    ran_on_hosts(client, TODAY, fingerprint="of a later version")
    assert job_health(client).loose_ends.unknown_times == ["backup"]
    moved_to_a_beat(client, TODAY)
    assert job_health(client).loose_ends.unknown_times == []


def test_a_run_that_was_left_out_in_the_move_is_reported_until_the_beat_has_run_the_job(
    client: Client, run: Run
) -> None:
    ran_on_hosts(client, TODAY - DAY)
    moved_to_a_beat(client, TODAY + timedelta(microseconds=1))
    check = HealthCheck(client)
    assert [(each.kind, each.since) for each in check.look().items] == [(Kind.NO_HOST, TODAY)]
    told = run("status").stdout
    assert "jobguard trigger backup" in told
    assert "schedules remove" not in told, "that would remove the beat's schedule"
    ended(client, done("backup", 0))
    assert [each.state for each in check.look().items] == ["well"]


def test_a_move_that_is_rolled_back_does_not_hide_a_run_that_was_left_out(client: Client, run: Run) -> None:
    ran_on_hosts(client, TODAY - DAY)
    moved_to_a_beat(client, TODAY + timedelta(microseconds=1))
    assert run("schedules", "remove", "backup", "--reason", "back to cron").exit_code == 0
    assert [(each.kind, each.since) for each in job_health(client).items] == [(Kind.NO_HOST, TODAY)]


def test_a_run_that_a_host_has_abandoned_is_reported_after_the_move(client: Client, run: Run) -> None:
    ran_on_hosts(client, TODAY - DAY, runs=(OnceRun(nominal=TODAY - DAY, holder="dead"),))
    client.delete(Keys(client.namespace).done(Occurrence("backup", TODAY - DAY)))
    moved_to_a_beat(client, TODAY - HOUR, TODAY)
    assert [each.kind for each in job_health(client).items] == [Kind.ABANDONED]
    assert run("runs", "stop", "backup", "--reason", "moved", "--yes").exit_code == 0
    assert [each.state for each in job_health(client).items] == ["well"]


@pytest.mark.parametrize("was_on_hosts", [False, True])
def test_hosts_owe_no_run_that_a_beat_has_planned(client: Client, run: Run, was_on_hosts: bool) -> None:
    if was_on_hosts:
        ran_on_hosts(client, TODAY - 4 * DAY)
    moved_to_a_beat(client, TODAY - 4 * DAY + HOUR, TODAY - 3 * DAY, TODAY - 2 * DAY)
    assert run("schedules", "remove", "backup", "--reason", "back to cron").exit_code == 0
    assert [each.since for each in job_health(client).items] == [TODAY - DAY] * was_on_hosts
    with client.once("backup", cron=DAILY, zone="UTC"):
        pass
    missed = [each.nominal_time for each in runs(client).items if each.verdict != "ran"]
    assert missed == [TODAY - DAY] * was_on_hosts
    status = run("status")
    assert (status.exit_code, "was missed" in status.stdout) == (0, was_on_hosts)
    assert status.stdout.startswith("Nothing is urgent." if was_on_hosts else "All is well.")


def test_the_history_of_a_moved_job_is_trimmed(client: Client) -> None:
    ran_on_hosts(client, TODAY - 2 * DAY)
    moved_to_a_beat(client, TODAY - 2 * DAY + HOUR, TODAY - DAY, TODAY)
    need = needed(Keys(client.namespace), "backup").send(client)
    assert not need.prevents_duplicate(TODAY - DAY)
    assert need.prevents_duplicate(TODAY + DAY)


def test_an_ended_one_off_of_hosts_does_not_take_the_beats_job_with_it(client: Client, run: Run) -> None:
    long_ago = TODAY - REMEMBERED - DAY
    ran_on_hosts(client, long_ago, fingerprint=At(long_ago).fingerprint)
    moved_to_a_beat(client, TODAY - HOUR, TODAY)
    assert run("pause", "backup", "--reason", "new disks").exit_code == 0
    forget_ended_jobs(client, TODAY)
    assert [(each.paused, each.last_run) for each in job_health(client).items] == [(True, TODAY)]
