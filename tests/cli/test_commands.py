"""Commands print tables for people and the API's JSON for programs. All other text goes to stderr."""

import json
import os
import signal
import subprocess
import sys
from collections.abc import Callable
from datetime import timedelta
from importlib.metadata import version

import msgspec
import pytest
from click.testing import Result

from jobguard import Client, observe, schedules
from jobguard.operate.audited import Actor
from jobguard.runs.keys import Keys, Occurrence
from jobguard.runs.records.encoding import decode
from jobguard.runs.records.operator import Audit
from jobguard.runs.records.run import Verdict
from jobguard.runs.records.waiting_calls import CallBacklog, WaitingCalls
from jobguard_webui import create_app
from tests.harness.sample_records import NOT_SOON, NOW, done, ended, occurrence, put, queue, rejected, run_of
from tests.harness.stores import eventually

Run = Callable[..., Result]


class Database(msgspec.Struct, frozen=True):
    host: str
    password: str = ""


def test_locks_as_a_table(client: Client, run: Run) -> None:
    with queue(client, "nightly export", contenders=2):
        heads, row = run("locks", "list").stdout.splitlines()
    assert heads.split()[:4] == ["NAME", "KIND", "HOLDER", "SINCE"]
    assert row.startswith("nightly export  lock  host-0 pid 100  2026-11-24T02:00:00Z")


def test_calls_that_wait_for_a_limit_follow_the_locks(client: Client, run: Run) -> None:
    lease = client.grant(600).id
    waiting = WaitingCalls(backlogs=(CallBacklog(name="crm(7)", calls=900, since=NOW),))
    put(client, Keys(client.namespace).waiting_calls(lease), waiting, lease)
    heads, row = run("locks", "list").stdout.splitlines()[-2:]
    assert heads.split() == ["LIMIT", "WAITING", "CALLS", "SINCE"]
    assert row.split()[:2] == ["crm(7)", "900"]
    assert "crm" not in run("locks", "list", "--name", "crm").stdout


def test_json_is_the_body_of_the_api(client: Client, run: Run) -> None:
    token = {"Authorization": "Bearer t"}
    api = create_app(client, token="t").test_client()
    lease = client.grant(600).id
    value = '{"host":"beat-1","pid":7,"since":"2026-11-24T02:00:00Z"}'
    client.put(client.key("elections", "beat", f"{lease:x}", "x"), value, lease)
    client.put(client.key("config", "digest", "batch"), "500")
    rejected(client, run_of(client, "digest", lease=lease))
    ended(client, done("report", 30, Verdict.LATE, "nobody came"))
    for command, path in (
        ("runs list", "runs"),
        ("runs refusals", "refusals"),
        ("config get", "config"),
        ("leaders", "leaders"),
        ("locks list", "locks"),
        ("workers", "workers"),
    ):
        printed = json.loads(run(*command.split(), "-o", "json").stdout)
        body = api.get(f"/api/v1/{path}", headers=token).json
        assert body["revision"] >= printed["revision"]  # because any lease that expires moves it
        assert without_clocks(printed) == without_clocks({**body, "revision": printed["revision"]})
    members = json.loads(run("cluster", "status", "-o", "json").stdout)["members"]
    assert members[0]["build"] in (f"jobguard {version('jobguard')}", f"etcd {members[0]['version']}")
    assert members[0].keys() == api.get("/api/v1/cluster", headers=token).json["members"][0].keys()


def without_clocks(body: dict[str, object]) -> object:
    return json.loads(json.dumps(body), object_hook=lambda o: {**o, "seconds_left": 0})


def test_runs_say_why_they_did_not_start(client: Client, run: Run) -> None:
    ended(client, done("report", 30, Verdict.SKIPPED, "another run is on worker-9"), done("cleanup", 20))
    out = run("runs", "list", "--job", "report").stdout
    assert "skipped" in out
    assert "Not started: another run is on worker-9." in out
    assert "cleanup" not in out


def test_a_row_stays_on_its_line_whatever_the_error_says(client: Client, run: Run) -> None:
    failed = msgspec.structs.replace(done("report", 30, Verdict.FAILED), error="no \x1b[2Jroute\nto host")
    ended(client, failed)
    _, row = run("runs", "list").stdout.splitlines()
    assert row.endswith("no  [2Jroute … It failed on worker-1 pid 4242 as attempt 1.")


def test_runs_are_found_by_name_verdicts_and_time(client: Client, run: Run) -> None:
    ended(client, done("reports.a", 3000, Verdict.FAILED), done("reports.b", 3000, Verdict.LOST))
    ended(client, done("reports.a", 30, Verdict.FAILED), done("export", 3000, Verdict.FAILED))
    wanted = ("--verdict", "failed", "--verdict", "lost", "--containing", "Reports")
    window = (
        "--since",
        (NOW - timedelta(hours=1)).isoformat(),
        "--until",
        (NOW - timedelta(minutes=1)).isoformat(),
    )
    _, *rows = run("runs", "list", *wanted, *window).stdout.splitlines()
    assert [row.split()[0] for row in rows] == ["reports.a", "reports.b"]
    assert "needs an offset" in run("runs", "list", "--since", "2026-12-01T06:00").stderr


def test_a_run_is_shown_with_its_attempts(client: Client, run: Run) -> None:
    lease = client.grant(600).id
    which = run_of(client, "digest", lease=lease)
    rejected(client, which)
    shown = run("runs", "show", "digest", which.stamp).stdout.splitlines()
    assert shown[0] == f"digest of {which.stamp}: running"
    assert shown[1].startswith("celery@w1 pid 4242 has been running attempt 1 since ")
    heads, attempt = shown[3:5]
    assert heads.split() == ["ATTEMPT", "OUTCOME", "ON", "TOKEN", "TASK", "ID", "CLAIMED", "ENDED", "ERROR"]
    (told,) = json.loads(run("runs", "show", "digest", which.stamp, "-o", "json").stdout)["history"]
    assert (told["attempt"], told["task_id"]) == (1, "4711-1")
    assert attempt.split()[:7] == [
        "1",
        "running",
        "worker-1",
        "pid",
        "4242",
        str(told["fencing_token"]),
        "4711-1",
    ]
    assert "rejected attempt 1" in shown[5]
    missing = run("runs", "show", "digest", "2020-01-01T00:00:00Z")
    assert missing.exit_code == 3
    assert missing.stderr == "Error: no run of digest is known for 2020-01-01T00:00:00Z.\n"


def test_a_run_starts_again_until_a_repeat_has_succeeded(client: Client, run: Run) -> None:
    """After a repair that did not help, the operator repeats the same command."""
    schedules.add(
        client, "a", schedules.Definition(task="t", cron=NOT_SOON), actor=Actor(by="ann", via="test")
    )
    ended(client, first := done("a", 60, Verdict.FAILED))
    for count, verdict in ((1, Verdict.FAILED), (2, Verdict.SKIPPED), (3, Verdict.RAN)):
        repeat = Occurrence("a", first.nominal + timedelta(microseconds=count))
        answer = run("runs", "again", "a", first.occurrence.stamp)
        assert answer.stdout == f"a runs again, as the run of {repeat.stamp}.\n"
        assert client.delete(Keys(client.namespace).open(repeat)).deleted == 1
        ended(client, msgspec.structs.replace(first, nominal=repeat.nominal, verdict=verdict))
        shown = run("runs", "show", "a", first.occurrence.stamp).stdout
        assert f"Repeated: as the run of {repeat.stamp} ({verdict})\n" in shown
    done_already = run("runs", "again", "a", first.occurrence.stamp)
    assert (done_already.exit_code, done_already.stdout) == (3, "")
    assert f"`jobguard runs again a {repeat.stamp}` starts it once more" in done_already.stderr
    assert run("runs", "again", "a", repeat.stamp).exit_code == 0


def test_runs_that_ended_badly_start_again_after_a_preview(client: Client, run: Run) -> None:
    actor = Actor(by="ann", via="test")
    for job in ("a", "b", "c", "well"):
        schedules.add(client, job, schedules.Definition(task="t", cron=NOT_SOON), actor=actor)
    ended(client, *(done(job, 60, Verdict.LOST, "worker-1 died") for job in "abc"), done("well", 60))
    before = occurrence("c", 60)
    repeat = Occurrence("c", before.nominal + timedelta(microseconds=1))
    for due in ((), (before.stamp,)):  # the second time, this names the run that has started already
        assert run("runs", "again", "c", *due).stdout == f"c runs again, as the run of {repeat.stamp}.\n"
    preview = run("runs", "again", "--error", "DIED")
    assert [row.split()[0] for row in preview.stdout.splitlines()] == ["JOB", "a", "b"]
    assert "another run is active or about to start: c\n" in preview.stderr
    assert "Nothing has started yet: add --confirm 2\n" in preview.stderr
    assert "Runs that are not their job's latest are left out" in run("runs", "again", "--since", "9d").stderr
    assert run("runs", "again", "--confirm", "3").exit_code == 4
    assert len(client.prefix(Keys(client.namespace).prefix("open")).kvs) == 1
    assert (
        run("runs", "again", "--confirm", "2").stdout
        == "2 runs start again now, with their jobs' current arguments.\n"
    )
    assert len(client.prefix(Keys(client.namespace).prefix("open")).kvs) == 3
    fine = run("runs", "again", "well")
    assert (fine.exit_code, "did not end badly" in fine.stderr) == (3, True)
    assert run("runs", "again", "well", occurrence("well", 60).stamp).exit_code == 0
    assert "did you mean 'well'?" in run("runs", "again", "wel").stderr
    assert run("runs", "again", "a", "--confirm", "1").exit_code == 2


def test_refusals_say_which_worker_rejected_what_and_who_holds_it(client: Client, run: Run) -> None:
    rejected(client, occurrence("report"))
    rejected(client, occurrence("cleanup"), slot=1)
    heads, row = run("runs", "refusals", "--job", "report").stdout.splitlines()
    assert heads.split() == ["JOB", "DUE", "REJECTED", "AT", "WHY"]
    assert row.startswith("report ")
    assert "celery@w2 pid 99 rejected attempt 1: already running on worker-1 pid 4242" in row


def test_a_long_list_says_on_stderr_how_to_go_on(client: Client, run: Run) -> None:
    ended(client, done("a", 10), done("a", 20))
    first = run("runs", "list", "--limit", "1")
    cursor = first.stderr.rsplit(" ", 1)[1].strip()
    assert len(first.stdout.splitlines()) == 2
    second = run("runs", "list", "--limit", "1", "--cursor", cursor)
    assert second.stderr == ""
    assert first.stdout.splitlines()[1] != second.stdout.splitlines()[1]


def test_an_empty_list_says_so_on_stderr(run: Run) -> None:
    for command, said in (
        ("locks list", "No lock is held."),
        ("leaders", "No leaders."),
        ("runs list", "No runs."),
        ("runs refusals", "No deliveries were rejected recently."),
    ):
        answer = run(*command.split())
        assert (answer.exit_code, answer.stdout, answer.stderr.strip()) == (0, "", said)


def test_the_latest_run_is_shown_if_no_time_is_given(client: Client, run: Run) -> None:
    ended(client, done("report", 3000, Verdict.FAILED), done("report", 30), done("cleanup", 10))
    latest = run("runs", "show", "report").stdout
    assert latest.splitlines()[0].endswith(": ran")
    unknown = run("runs", "show", "reprot")
    assert (unknown.exit_code, unknown.stdout) == (3, "")
    run("schedules", "add", "new", "--task", "t", "--every", "1d")
    assert "new has no runs yet" in run("runs", "show", "new").stderr


def test_runs_are_listed_since_some_time_ago(client: Client, run: Run) -> None:
    """The samples count from the start of the whole suite, which may be an hour ago."""
    ended(client, done("old", 20 * 3600), done("recent", 1800))
    since = run("runs", "list", "--since", "10h").stdout
    assert "recent" in since
    assert "old" not in since
    assert "old" in run("runs", "list", "--since", "1d", "--until", "15h").stdout


def test_config_is_put_with_its_audit_entry_and_read_back(client: Client, run: Run) -> None:
    assert run("config", "put", "digest/sender", "news@example.org", "--reason", "asked for").exit_code == 0
    run("config", "put", "digest/batch", "500")
    assert run("config", "get", "digest/sender").stdout == "news@example.org\n"
    assert json.loads(run("config", "get", "digest/batch", "-o", "json").stdout)["value"] == 500
    assert "digest/batch" in run("config", "get").stdout
    entries = client.prefix(Keys(client.namespace).prefix("audit")).kvs
    first = decode(entries[0].value, Audit)
    assert (first.action, first.target, first.reason, first.via) == (
        "config",
        "digest/sender",
        "asked for",
        "cli",
    )
    stored = client.get(client.key("config", "digest", "sender"))
    assert stored is not None
    assert stored.mod_revision == entries[0].mod_revision


@pytest.mark.parametrize(("typed", "json_word"), [("True", "true"), ("False", "false"), ("None", "null")])
def test_config_set_refuses_a_python_word(run: Run, typed: str, json_word: str) -> None:
    refused = run("config", "set", "flag", typed)
    assert (refused.exit_code, refused.stdout) == (2, "")
    assert f"For the value {typed}, write {json_word}." in refused.stderr
    assert (
        run("config", "set", "flag", json_word).stderr
        == run("config", "set", "flag", f'"{typed}"').stderr
        == ""
    )


def test_config_has_a_history_and_changes_are_undone_together(client: Client, run: Run) -> None:
    run("config", "set", "db/host", "db1", "--reason", "first")
    revision = client.range(client.key()).revision
    client.config("db", Database).update(host="db2", password="hunter2")
    run("config", "put", "dbx", "1")
    heads, *rows = run("config", "history", "db").stdout.splitlines()
    assert heads.split() == ["REVISION", "AT", "KEY", "BEFORE", "AFTER", "BY", "WHY"]
    assert [row[heads.index("KEY") :].split()[0] for row in rows] == ["db/host", "db/password", "db/host"]
    assert rows[2].endswith("first")
    did = run("config", "diff", "db").stdout
    assert did.splitlines() == ["- db/host = db1", "+ db/host = db2", "+ db/password = ••••••"]
    undone = run("config", "rollback", "db", "--reason", "wrong host").stdout
    assert undone.splitlines() == ["- db/host = db2", "+ db/host = db1", "- db/password = ••••••"]
    assert run("config", "get", "db/host").stdout == "db1\n"
    assert run("config", "get", "db/password").exit_code == 3
    run("config", "rollback", "db", str(observe.config_history(client, "db").items[0].revision - 1))
    assert run("config", "get", "db/password").stdout == "hunter2\n"
    assert run("config", "diff", "db", str(revision)).stdout == did
    run("config", "rollback", "db", str(revision))
    again = run("config", "rollback", "db", str(revision))
    assert (again.exit_code, again.stdout, again.stderr) == (0, "", "Nothing differs.\n")


def test_config_is_deleted_with_its_audit_entry(client: Client, run: Run) -> None:
    run("config", "put", "digest/batch", "500")
    assert (
        run("config", "delete", "digest/batch", "--reason", "old").stdout
        == "digest/batch is no longer set.\n"
    )
    assert run("config", "delete", "digest/batch").exit_code == 3
    assert run("config", "diff", "nothing").exit_code == 3
    row = run("config", "history", "digest/batch").stdout.splitlines()[1]
    assert row.split()[2:5] == ["digest/batch", "500", "deleted"]
    assert observe.audit(client).items[0].what == "deleted, was 500"


def test_config_get_names_who_refuses_a_value(client: Client, run: Run) -> None:
    database = client.config("db", Database)
    database.update(host="db1")
    assert database.value.host == "db1"
    run("config", "put", "db/host", "7")
    answer = eventually(lambda: (got := run("config", "get", "db/host")).stderr and got)
    assert answer.stdout == "7\n"
    assert f"pid {os.getpid()} does not use the current values of db" in answer.stderr
    assert "its type Database: Expected `str`, got `int` - at `$.host`" in answer.stderr
    assert run("config", "get").stderr == answer.stderr
    client.close()


@pytest.mark.slow
def test_config_watch_shows_each_change_until_it_is_stopped(client: Client) -> None:
    environment = {
        **os.environ,
        "JOBGUARD_ENDPOINTS": ",".join(client.urls),
        "JOBGUARD_NAMESPACE": client.namespace,
        "PYTHONUNBUFFERED": "1",
    }
    watching = subprocess.Popen(
        [sys.executable, "-c", "from jobguard.cli import main; main()", "config", "watch", "-o", "json"],
        env=environment,
        stdout=subprocess.PIPE,
        stderr=subprocess.PIPE,
        text=True,
    )
    assert watching.stdout is not None
    assert watching.stderr is not None
    try:
        assert "Watching" in watching.stderr.readline()
        client.put(client.key("config", "a", "b"), '"one"')
        assert json.loads(watching.stdout.readline())["value"] == "one"
        client.delete(client.key("config", "a", "b"))
        last = json.loads(watching.stdout.readline())
        assert (last["key"], last["deleted"]) == ("a/b", True)
        watching.send_signal(signal.SIGINT)
        assert watching.wait(60) == 0
    finally:
        watching.kill()
        watching.communicate()


@pytest.mark.parametrize(
    "command", [(), ("locks",), ("locks", "list"), ("locks", "release"), ("config", "watch")]
)
def test_help_explains_and_needs_no_store(command: tuple[str, ...], run: Run) -> None:
    answer = run(*command, "--help")
    assert answer.exit_code == 0
    if len(command) == 2:
        assert "Example: jobguard" in answer.stdout
        assert "JOBGUARD_ENDPOINTS" in answer.stdout


def test_a_key_that_only_has_keys_below_it_names_them(client: Client, run: Run) -> None:
    run("config", "set", "db/host", "db1")
    run("config", "set", "db/port", "5432")
    with pytest.raises(observe.NotFound, match="db is not set, but db/host, db/port are"):
        observe.config_value(client, "db")
