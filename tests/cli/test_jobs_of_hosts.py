"""Jobs that hosts start themselves need no beat, and no command offers what only a beat can do."""

from collections.abc import Callable
from datetime import timedelta

import msgspec
import pytest
from click.testing import Result
from flask.testing import FlaskClient

from jobguard import Client
from jobguard.observe import job_id, runs
from jobguard.once import Turn
from jobguard.operate.manual_runs import Wanted, bad_runs
from jobguard.runs.host_runs import OnceJob
from jobguard.runs.keys import Keys
from jobguard.runs.records.encoding import decode, encode
from jobguard_webui import create_app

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
    assert "no other host stood by" in told.stdout
    assert told.stdout.startswith("A run of backup was lost.\n\nbackup: lost since ")
    assert "fix: call it again on a host" in told.stdout, "its scheduler is not the cause"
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
    for pause in (("pause", "backup", "--reason", "new disks"), ("resume", "backup")):
        assert run(*pause).exit_code == 0
        assert run("schedules", "late").stdout == ""
        assert run("status").exit_code == 0


def test_a_job_that_a_host_runs_is_not_removed(client: Client, run: Run) -> None:
    with client.once("backup", cron="0 2 * * *", zone="UTC"):
        told = run("schedules", "remove", "backup", "--reason", "renamed")
    assert told.exit_code != 0
    assert "a host runs 'backup' at this moment" in told.stderr
    known = client.get(Keys(client.namespace).once("backup"))
    assert known
    assert decode(known.value, OnceJob).runs == ()
