"""`jobguard schedules` shows what is planned, and pauses, resumes and starts jobs."""

import json
import os
import re
from collections.abc import Callable
from datetime import UTC, datetime, timedelta
from pathlib import Path
from types import SimpleNamespace
from typing import Any
from unittest.mock import patch

import pytest
from celery import Celery
from click.testing import CliRunner, Result

from jobguard import Client, observe, schedules
from jobguard.errors import ConfigurationError
from jobguard.runs.keys import Keys, Occurrence
from jobguard.runs.records.encoding import decode
from jobguard.runs.records.operator import Audit
from jobguard.runs.records.run import Open
from jobguard.runs.records.schedule import Control, Deploy, StoredSchedule
from jobguard_webui import create_app
from tests.harness.sample_records import NOW, done, ended, occurrence, put, run_of

Run = Callable[..., Result]


@pytest.fixture(autouse=True)
def planned(client: Client) -> None:
    keys = Keys(client.namespace)
    for job, times in (("digest", "cron 30 2 * * * Europe/Berlin skip"), ("poll", "every 5000000 us")):
        definition = StoredSchedule(
            job=job, task=f"tasks.{job}", text=times, fingerprint=times, since=NOW - timedelta(days=1)
        )
        put(client, keys.schedule(job), definition)
    client.put(keys.key("elections", "beat", "1", "nonce"), '{"host": "h1", "pid": 7}')


def control(client: Client, job: str) -> Control:
    kv = client.get(Keys(client.namespace).control(job))
    assert kv
    return decode(kv.value, Control)


def test_json_is_the_body_of_the_api(client: Client, run: Run) -> None:
    api = create_app(client, token="t").test_client()
    headers = {"Authorization": "Bearer t"}

    def asked(path: str) -> Any:
        return api.get(f"/api/v1/{path}", headers=headers).json

    def told(*words: str) -> Any:
        return json.loads(run(*words, "-o", "json").stdout)

    digest = f"schedules/{observe.job_id('digest')}"
    assert told("schedules", "preview", "digest", "-n", "3") == asked(f"{digest}/fires?count=3")
    assert told("schedules", "pause", "digest", "--reason", "r") == asked(digest)
    resumed = told("schedules", "resume", "digest")
    assert resumed == asked(digest) | {"skipped": resumed["skipped"]}  # only a resume's answer has them
    assert not asked(digest)["paused"]
    started = told("schedules", "trigger", "digest")
    assert asked(f"runs/{started['run_id']}")["nominal_time"] == started["nominal_time"]
    assert told("config", "put", "digest/size", "3") == asked("config/digest/size")
    assert told("schedules", "install", "--version", "7")["deploy"] is None
    run("schedules", "add", "extra", "--task", "t", "--every", "60")
    gone = told("schedules", "remove", "extra")
    assert (gone["job"], gone["removed"]["task"]) == ("extra", "t")


def test_a_user_without_a_name_is_known_by_uid(
    client: Client, run: Run, monkeypatch: pytest.MonkeyPatch
) -> None:
    """The uid of a container need not be in its passwd."""

    def unknown() -> str:
        raise KeyError("getpwuid(): uid not found: 123456")

    monkeypatch.setattr("getpass.getuser", unknown)
    assert run("schedules", "pause", "poll", "--reason", "r").exit_code == 0
    assert control(client, "poll").by == f"uid {os.getuid()}"


def test_the_list_says_when_each_is_due_and_who_paused_it(client: Client, run: Run) -> None:
    run("schedules", "pause", "digest", "--reason", "mail moves")
    heads, digest, poll = run("schedules", "list").stdout.splitlines()
    assert heads.split() == ["JOB", "STATE", "LAST", "RUN", "DUE", "NEXT", "TIMES", "TASK", "FROM", "PAUSED"]
    assert digest.endswith(": mail moves")
    assert poll.split()[-2:] == ["tasks.poll", "code"]
    listed = json.loads(run("schedules", "list", "-o", "json").stdout)["items"]
    assert [(each["job"], each["paused"]) for each in listed] == [("digest", True), ("poll", False)]
    assert [each["due_next"] is None for each in listed] == [True, False]


def test_what_is_due_at_the_end_of_a_pause_is_due_next(run: Run) -> None:
    run("schedules", "pause", "poll", "--reason", "mail moves", "--until", "2199-01-01T00:00:05Z")
    _, poll = json.loads(run("schedules", "list", "-o", "json").stdout)["items"]
    assert (poll["due_next"], poll["paused_until"]) == ("2199-01-01T00:00:05Z",) * 2


def test_a_preview_shows_utc_and_the_local_time(run: Run) -> None:
    heads, *rows = run("schedules", "preview", "digest", "-n", "400").stdout.splitlines()
    assert heads.split() == ["UTC", "LOCAL", "TIME", "NOTE"]
    assert len(rows) == 400
    assert all("T02:30:00+0" in row for row in rows)
    assert any("02:30 does not exist and is left out" in row for row in rows)


def test_a_job_is_paused_until_a_time_and_resumed(client: Client, run: Run) -> None:
    answer = run("schedules", "pause", "poll", "--reason", "moves", "--until", "2199-01-01T01:00+01:00")
    assert answer.stdout == "poll is paused until 2199-01-01T00:00:00Z.\n"
    assert control(client, "poll").paused
    assert run("schedules", "resume", "poll").stdout == "poll is planned again.\n"
    assert not control(client, "poll").paused
    entries = client.prefix(Keys(client.namespace).prefix("audit")).kvs
    assert [decode(kv.value, Audit).action for kv in entries] == ["pause", "resume"]


@pytest.mark.parametrize(
    ("until", "text"),
    [
        ("soon", "--until soon is neither a duration such as 2h nor a time such as 2026-12-01T06:00Z"),
        ("2199-01-01", "--until 2199-01-01 needs a time and an offset: 2199-01-01T00:00Z in UTC"),
        ("2199-01-01T01:00", "--until 2199-01-01T01:00 needs an offset: 2199-01-01T01:00Z for UTC"),
        ("2020-01-01T01:00Z", "would end in the past."),
        ("9999999w", "--until 9999999w is too long"),
    ],
)
def test_a_pause_needs_an_end_in_the_future(client: Client, run: Run, until: str, text: str) -> None:
    answer = run("schedules", "pause", "poll", "--reason", "moves", "--until", until)
    assert answer.exit_code == 2
    assert answer.stderr.rstrip().endswith(text)
    assert client.get(Keys(client.namespace).control("poll")) is None


def test_a_second_pause_says_which_one_it_replaces(run: Run) -> None:
    assert run("schedules", "pause", "poll", "--reason", "mail moves").stderr == ""
    answer = run("schedules", "pause", "poll", "--reason", "later", "--until", "2h")
    assert answer.exit_code == 0
    assert "This replaces the pause by " in answer.stderr
    assert ": mail moves" in answer.stderr


def test_a_pause_and_a_removal_warn_of_runs_that_they_do_not_stop(run: Run) -> None:
    run("schedules", "add", "a typo", "--task", "t", "--every", "5m")
    run("schedules", "trigger", "a typo")
    paused = run("schedules", "pause", "a typo", "--reason", "wrong task")
    assert (
        paused.stderr
        == "Warning: 1 run is still waiting or running. To stop it: jobguard runs stop 'a typo'\n"
    )
    run("schedules", "trigger", "a typo")
    removed = run("schedules", "remove", "a typo")
    assert (removed.exit_code, removed.stdout) == (0, "a typo is no longer planned.\n")
    assert removed.stderr.startswith("Warning: 2 runs are still waiting or running. To stop one: ")
    assert run("runs", "stop", "a typo", "--reason", "removed", "--yes").exit_code == 0


def test_starting_a_job_during_a_backfill_says_that_the_run_waits(client: Client, run: Run) -> None:
    lease, original = client.grant(600).id, occurrence("poll", 5).original
    backfilled = Occurrence("poll", original.nominal + timedelta.resolution)
    with patch("tests.harness.sample_records.occurrence", return_value=backfilled):
        run_of(client, "poll", lease=lease)
    assert "so a new one waits for it" in run("schedules", "trigger", "poll").stderr


def test_starting_a_job_warns_of_a_run_that_goes_on(client: Client, run: Run) -> None:
    run_of(client, "poll", lease=client.grant(600).id)
    answer = run("schedules", "trigger", "poll", "-o", "json")
    assert "a new one is skipped. To stop that one: jobguard runs stop poll" in answer.stderr
    assert "a new one is skipped." in json.loads(answer.stdout)["warning"]


def test_a_job_is_started_now(client: Client, run: Run) -> None:
    answer = json.loads(run("schedules", "trigger", "poll", "-o", "json").stdout)
    (kv,) = client.prefix(Keys(client.namespace).prefix("open", "poll")).kvs
    record = decode(kv.value, Open)
    assert (record.trigger, record.task, record.planner) == ("manual", "tasks.poll", "")
    assert answer["job"] == "poll"


@pytest.mark.parametrize(
    "words",
    [
        ("preview", "digets"),
        ("pause", "digets", "--reason", "r"),
        ("resume", "digets"),
        ("trigger", "digets"),
        ("remove", "digets"),
        ("backfill", "digets", "--from", "2026-11-01T00:00Z", "--to", "2026-11-08T00:00Z"),
    ],
)
def test_an_unknown_job_is_exit_code_3_and_the_nearest_name_is_suggested(
    run: Run, words: tuple[str, ...]
) -> None:
    answer = run("schedules", *words)
    assert (answer.exit_code, answer.stdout) == (3, "")
    assert answer.stderr == "Error: no job 'digets' is planned; did you mean 'digest'?\n"


def test_a_job_without_runs_yet_is_not_an_error(run: Run) -> None:
    assert run("runs", "list", "--job", "digest").output == "No runs.\n"
    assert run("runs", "list", "--job", "digets").stderr.endswith("did you mean 'digest'?\n")


def test_runs_of_a_removed_job_are_still_listed(client: Client, run: Run) -> None:
    ended(client, done("old", 60))
    assert run("runs", "list", "--job", "old", "--verdict", "failed").output == "No runs.\n"


def test_changes_by_hand_are_listed_too(run: Run) -> None:
    run("schedules", "pause", "poll", "--reason", "mail moves", "--until", "2199-01-01T00:00Z")
    run("schedules", "pause", "poll", "--reason", "for good")
    run("schedules", "resume", "poll")
    run("schedules", "trigger", "poll", "--reason", "to see it")
    window = ("--from", "2026-11-01T00:00Z", "--to", "2026-11-01T00:00:10Z", "--confirm", "2")
    run("schedules", "backfill", "poll", *window)
    told = json.loads(run("schedules", "changes", "poll", "-o", "json").stdout)["items"]
    assert [(each["action"], each["reason"]) for each in told] == [
        ("backfill", ""),
        ("trigger", "to see it"),
        ("resume", ""),
        ("pause", "for good"),
        ("pause", "mail moves"),
    ]
    backfill, trigger, resume, good, until = (each["what"] for each in told)
    assert backfill.startswith("1 to 2 of 2: 2026-11-01T00:00:00.000001Z to ")
    assert trigger.startswith("the run of 20")
    assert [resume, good, until] == ["", "until it is resumed", "until 2199-01-01T00:00:00Z"]


@pytest.mark.parametrize(("until", "hours"), [("2h", 2), ("1h30m", 1.5), ("3d", 72), ("90 s", 0.025)])
def test_a_pause_may_end_after_a_duration(client: Client, run: Run, until: str, hours: float) -> None:
    before = datetime.now(UTC)
    assert run("schedules", "pause", "poll", "--reason", "moves", "--until", until).exit_code == 0
    end = control(client, "poll").until
    assert end
    assert timedelta() <= end - before - timedelta(hours=hours) < timedelta(minutes=1)


@pytest.mark.parametrize(
    ("words", "text"),
    [
        (("--cron", "@daily"), "0 0 * * * UTC"),
        (("--cron", "@Weekly"), "0 0 * * 0 UTC"),
        (("--cron", "@hourly", "--zone", "europe/berlin"), "0 * * * * Europe/Berlin"),
        (("--cron", "0 7 * * 1", "--zone", "utc"), "0 7 * * 1 UTC"),
        (("--cron", "0 7 * * 1", "--zone", "UTC+05:30"), "0 7 * * 1 UTC+05:30 dst=once"),
        (("--every", "5m"), "every 300 s"),
        (("--every", "0.5"), "every 0.5 s"),
    ],
)
def test_times_are_read_in_several_forms(run: Run, words: tuple[str, ...], text: str) -> None:
    made = run("schedules", "add", "new", "--task", "t", *words)
    changed = run("schedules", "change", "new", "--policy", '{"overlap": "allow"}')
    for answer in (made, changed):
        assert answer.stdout.startswith(f"new is planned {text}, next "), answer.stderr


def test_the_delay_of_a_spread_job_is_shown_with_its_times(run: Run) -> None:
    delay = "5 min 39 s after each planned time (spread=600)"
    made = run(
        "schedules", "add", "x-spreadbig", "--task", "t", "--every", "1h", "--policy", '{"spread": 600}'
    )
    assert made.stdout.endswith(f" It starts {delay}.\n")
    assert f"delay:         {delay}\n" in run("jobs", "x-spreadbig").stdout
    assert run("schedules", "preview", "x-spreadbig").stderr == f"It starts {delay}.\n"


def test_a_new_policy_says_what_it_drops(run: Run) -> None:
    run(
        "schedules",
        "add",
        "new",
        "--task",
        "t",
        "--every",
        "1h",
        "--policy",
        '{"spread": 600, "catch_up": "none"}',
    )
    assert run("schedules", "change", "new", "--owner", "ann").stderr == ""
    answer = run("schedules", "change", "new", "--policy", '{"overlap": "allow"}')
    assert answer.stderr.endswith("so it has dropped catch_up=none, spread=600.0.\n")


def test_a_schedule_in_a_namespace_without_a_beat_gets_a_warning(client: Client, run: Run) -> None:
    typo = f"{client.namespace}x"
    answer = run("schedules", "add", "new", "--task", "t", "--every", "1h", "--namespace", typo)
    assert answer.stderr == f"Warning: no beat leads in the namespace {typo!r}, so nothing runs yet.\n"


def test_a_damaged_schedule_can_be_removed(client: Client, run: Run) -> None:
    """Release 0.1.0 has stored whatever a program gave it."""
    key = Keys(client.namespace).schedule("poll")
    kv = client.get(key)
    assert kv
    client.put(key, kv.value[:-1] + b',"args":"6004"}')
    (damage,) = (each for each in observe.status(client).attention if each.state == "unreadable records")
    assert damage.needs_attention
    refused = run("schedules", "change", "poll", "--args", "[6004]")
    assert (refused.exit_code, "cannot be read" in refused.stderr) == (3, True)
    assert run("schedules", "remove", "poll").stdout == "poll is no longer planned.\n"
    assert run("schedules", "add", "poll", "--task", "t", "--every", "5").exit_code == 0
    entries = (decode(kv.value, Audit) for kv in client.prefix(Keys(client.namespace).prefix("audit")).kvs)
    assert any('"args":"6004"' in each.before for each in entries)
    assert run("schedules", "changes", "poll").exit_code == 0


def test_a_program_cannot_store_what_nobody_can_read(client: Client) -> None:
    anything: Any = schedules  # such programs have no type checker
    actor, hourly = anything.Actor(by=17, via="signup", reason=None), {"task": "t", "every_seconds": 3600}
    empty = anything.Definition(**hourly, args=None, kwargs=None, options=None)
    assert anything.add(client, "new", empty, actor=actor).by == "17"
    for wrong in ({"args": "6004"}, {"args": 6004}, {"kwargs": [1]}, {"options": "mail"}):
        for write, job in ((anything.add, "other"), (anything.change, "new")):
            with pytest.raises(ConfigurationError, match=f"wrong type: .*{next(iter(wrong))}"):
                write(client, job, anything.Definition(**hourly | wrong), actor=actor)
    with pytest.raises(ConfigurationError, match="must be text"):
        anything.add(client, 6010, empty, actor=actor)
    anything.pause(client, "new", actor=anything.Actor(by=17, via="signup", reason=404))
    assert [(each.job, each.paused_why) for each in observe.schedules(client).items] == [
        *(("digest", ""), ("new", "404"), ("poll", ""))
    ]


def known_task() -> None:
    """The app has the task."""


def test_with_a_project_the_answer_has_its_time_zone_and_warns_of_unknown_tasks(
    client: Client, monkeypatch: pytest.MonkeyPatch
) -> None:
    from jobguard.celery.commands import jobguard

    # The command makes its app the process's default.
    monkeypatch.setattr("celery._state.default_app", None)

    def add(job: str, task: str) -> Result:
        words = ["schedules", "add", job, "--task", task, "--cron", "0 7 * * 1"]
        words += ["--endpoints", client.urls[0], "--namespace", client.namespace]
        return CliRunner().invoke(jobguard, words, obj=SimpleNamespace(app=app))

    with Celery("news", broker="memory://", set_as_current=False) as app:
        app.conf.timezone = "Asia/Tokyo"
        app.task(name="news.digest")(known_task)
        known, misspelt = add("known", "news.digest"), add("misspelt", "news.digset")
    assert known.stdout.endswith("T07:00:00Z (Mon 16:00 in Asia/Tokyo).\n"), known.stderr
    assert known.stderr == ""
    assert misspelt.stderr.startswith(
        "Warning: neither this app nor a worker that answers knows the task news.digset. Is it misspelt?"
    )
    assert client.get(Keys(client.namespace).schedule("misspelt"))


def test_a_schedule_is_made_changed_and_removed(run: Run) -> None:
    made = run("schedules", "add", "nightly", "--task", "t.nightly", "--cron", "30 2 * * *", "--args", "[1]")
    assert made.stdout.startswith("nightly is planned 30 2 * * * UTC, next ")
    later = ("--zone", "Europe/Berlin", "--policy", '{"overlap": "allow"}', "--reason", "moved")
    assert "30 2 * * * Europe/Berlin" in run("schedules", "change", "nightly", *later).stdout
    listed = {
        each["job"]: each for each in json.loads(run("schedules", "list", "-o", "json").stdout)["items"]
    }
    nightly = listed["nightly"]
    assert (nightly["source"], nightly["args"], nightly["policy"]["overlap"]) == ("run time", [1], "allow")
    assert nightly["by"]
    assert run("schedules", "remove", "nightly").stdout == "nightly is no longer planned.\n"
    heads, remove, change, add = run("schedules", "changes", "nightly").stdout.splitlines()
    assert heads.split() == ["AT", "JOB", "ACTION", "BY", "WHY", "WHAT"]
    assert "remove" in remove
    assert "moved" in change
    assert "If runs overlap: from the next is skipped to both run" in change
    assert "add" in add


def test_a_schedule_may_be_a_single_time_or_a_period(run: Run) -> None:
    once = json.loads(
        run("schedules", "add", "once", "--task", "t", "--at", "2199-01-01T01:00+01:00", "-o", "json").stdout
    )
    assert (once["text"], once["due_next"]) == ("once, 2199-01-01T00:00:00Z", "2199-01-01T00:00:00Z")
    changed = json.loads(run("schedules", "change", "once", "--every", "30", "-o", "json").stdout)
    assert changed["text"] == "every 30 s"
    run("schedules", "change", "once", "--cron", "0 3 * * *", "--zone", "Europe/Berlin", "--dst", "skip")
    assert "every 60 s" in run("schedules", "change", "once", "--every", "60").stdout


@pytest.mark.parametrize(
    ("words", "code", "text"),
    [
        (("add", "poll", "--task", "t", "--every", "5"), 4, "comes from the code"),
        (("change", "poll", "--every", "5"), 2, "comes from the code"),
        (("remove", "poll"), 2, "comes from the code"),
        (("remove", "nothing"), 3, "no job 'nothing' is planned"),
        (("add", "new", "--every", "5"), 2, "the name of a task"),
        (("add", "new", "--task", "t"), 2, "exactly one of"),
        (("add", "new", "--task", "t", "--every", "5", "--cron", "* * * * *"), 2, "choose one of"),
        (("add", "new", "--task", "t", "--every", "5", "--zone", "Europe/Berlin"), 2, "apply only to cron"),
        (("add", "new", "--task", "t", "--every", "5", "--kwargs", "[1]"), 2, "JSON"),
        (
            ("add", "new", "--task", "t", "--every", "often"),
            2,
            "--every often is not a period such as 30 or 5m",
        ),
        (("add", "new", "--task", "t", "--cron", "@reboot"), 2, "@reboot names no time"),
        (
            ("add", "new", "--task", "t", "--cron", "@dayly"),
            2,
            "'@dayly' is not supported; use @hourly",
        ),
        (("add", "new", "--task", "t", "--cron", "0 0 30 2 *"), 2, "'0 0 30 2 *' names no times"),
        (("add", "new", "--task", "t", "--cron", "0 0 31 4 1"), 2, "'0 0 31 4 1' names no times"),
        (
            ("add", "new", "--task", "t", "--cron", "@daily", "--zone", "Berlin"),
            2,
            "no such time zone here: 'Berlin'; did you mean 'Europe/Berlin'?",
        ),
        (("add", "new", "--task", "t", "--at", "2199-01-01T01:00"), 2, "--at needs an offset"),
        (("add", "new", "--task", "t", "--cron", "61 2 * * *"), 2, "Error: the times cannot be used"),
        (("add", "new", "--task", "t", "--every", "5m", "--args", "['a', 1]"), 2, "in double quotes"),
    ],
)
def test_an_impossible_schedule_is_rejected_with_a_sentence(
    run: Run, words: tuple[str, ...], code: int, text: str
) -> None:
    answer = run("schedules", *words)
    assert (answer.exit_code, answer.stdout) == (code, "")
    assert text in answer.stderr


def test_a_single_time_may_be_given_in_a_zone(run: Run) -> None:
    said = run("schedules", "add", "new", "--task", "t", "--at", "2199-01-01 01:00", "--zone", "Asia/Tokyo")
    assert "next 2198-12-31T16:00:00Z" in said.stdout


@pytest.mark.parametrize(
    ("words", "warning"),
    [
        (("--cron", "0 6 1 * MON"), "must both match"),
        (("--every", "5 minutes", "--options", '{"queu": "mail"}'), "Did you mean 'queue'?"),
        (("--every", "5sec", "--until", "1M"), "1M counts minutes"),
    ],
)
def test_a_likely_slip_is_accepted_with_a_warning(run: Run, words: tuple[str, ...], warning: str) -> None:
    said = run("schedules", "add", "new", "--task", "t", *words)
    assert (said.exit_code, warning in said.stderr) == (0, True)


def test_a_version_is_rolled_back_only_by_force(client: Client, run: Run) -> None:
    put(client, Keys(client.namespace).deploy(), Deploy(version=6, registered=NOW))
    refused = run("schedules", "install", "--version", "5")
    assert refused.exit_code == 4
    assert "version 6 is active; use --force to replace it with version 5" in refused.stderr
    forced = run("schedules", "install", "--version", "5", "--force", "--reason", "the deploy was bad")
    assert "the next beat of version 5 that leads" in forced.stdout.lower()
    assert "up to 6 stay inactive" in forced.stdout
    assert "from version 6 to version 5" in run("schedules", "changes").stdout
    assert "repeat this command" in run("schedules", "install", "--version", "5", "--force").stdout


def test_a_backfill_is_counted_first_and_confirmed_by_the_count(client: Client, run: Run) -> None:
    window = ("backfill", "digest", "--from", "2026-11-01T00:00Z", "--to", "2026-11-08T00:00Z")
    counted = run("schedules", *window)
    assert counted.stdout == (
        "7 runs of digest, 2026-11-01T01:30:00Z to 2026-11-07T01:30:00Z, one after the other.\n"
    )
    assert "--confirm 7" in counted.stderr
    assert run("schedules", *window, "--confirm", "6").exit_code == 4
    assert run("schedules", *window, "--confirm", "7").stdout == "7 runs of digest are planned.\n"
    assert len(client.prefix(Keys(client.namespace).prefix("open", "digest")).kvs) == 7


def test_overdue_runs_are_listed(client: Client, run: Run) -> None:
    heads, row = (line.split() for line in run("schedules", "late").stdout.splitlines()[:2])
    assert heads == ["JOB", "DUE", "STATE", "OVERDUE", "WHY"]
    assert row[2:4] == ["not", "planned"]
    late = json.loads(run("schedules", "late", "-o", "json").stdout)["items"]
    assert "the beat on h1 pid 7 leads, and has not planned it" in late[0]["why"]


def test_secrets_are_masked(run: Run) -> None:
    said = '{"password": "s3cr3t", "to": "all"}'
    added = run("schedules", "add", "x", "--task", "t", "--every", "60", "--kwargs", said, "-o", "json")
    moved = run("schedules", "change", "x", "--every", "90", "-o", "json")
    listed = run("schedules", "list", "-o", "json")
    removed = run("schedules", "remove", "x", "-o", "json")
    for answer in (added, moved, listed, removed):
        assert '"to": "all"' in answer.stdout
        assert "s3cr3t" not in answer.stdout


def test_short_commands_do_what_the_long_ones_do(client: Client, run: Run) -> None:
    assert run("schedules", "add", "hourly", "--task", "t", "--every", "5m").exit_code == 0
    times = re.compile(r"\S+T\S+Z")  # a job may become due between the two commands
    assert times.sub("", run("jobs").stdout) == times.sub("", run("schedules", "list").stdout)
    assert "hourly" in run("jobs").stdout
    assert run("pause", "hourly", "--reason", "moves", "--until", "2h").exit_code == 0
    assert observe.schedule(client, "hourly").paused
    assert run("resume", "hourly").stdout == "hourly is planned again.\n"
    assert run("trigger", "hourly").stdout.startswith("hourly starts as the run of ")
    for command in ("jobs", "pause", "resume", "trigger"):
        assert f"Usage: main {command} " in run(command, "--help").stdout


def test_a_crontab_is_printed_for_all_hosts(run: Run, tmp_path: Path) -> None:
    crontab = tmp_path / "crontab"
    crontab.write_text("0 2 * * * ./backup\n")
    told = run("schedules", "import", "crontab", str(crontab))
    assert told.stdout == '0 2 * * * jobguard run --once backup --cron "0 2 * * *" -- ./backup\n'
    assert "only crontab takes a FILE" in run("schedules", "import", "crontab").stderr


def test_a_crontab_may_have_any_encoding_and_a_column_for_users(run: Run, tmp_path: Path) -> None:
    crontab = tmp_path / "crontab"
    crontab.write_bytes("# Bücher\n0 2 * * * ./backup\n".encode("latin-1"))
    told = run("schedules", "import", "crontab", str(crontab))
    assert told.stdout_bytes.startswith("# Bücher\n0 2 * * * jobguard run".encode("latin-1"))
    for line in ("17 * * * *\troot\tcd / && ./hourly", "09,39 * * * * www-data /usr/lib/php/sessionclean"):
        crontab.write_text(f"SHELL=/bin/sh\n0 2 * * * www-data ./backup\n{line}\n")
        told = run("schedules", "import", "crontab", str(crontab))
        assert "\n0 2 * * * www-data jobguard run --once backup " in told.stdout


@pytest.mark.parametrize("encoding", ["utf-8-sig", "utf-16"])
def test_a_crontab_may_come_from_windows(run: Run, tmp_path: Path, encoding: str) -> None:
    (tmp_path / "crontab").write_bytes("0 2 * * * ./backup\r\n".encode(encoding))
    told = run("schedules", "import", "crontab", str(tmp_path / "crontab"))
    assert told.stdout == '0 2 * * * jobguard run --once backup --cron "0 2 * * *" -- ./backup\n'


def test_an_endless_crontab_is_refused_at_once(run: Run) -> None:
    told = run("schedules", "import", "crontab", "/dev/zero")
    assert (told.exit_code, told.stdout) == (2, "")
    assert "1 MiB at most" in told.stderr


@pytest.mark.parametrize(
    ("program", "zoned"), [(b"\x7fELF MAILTO CRON_TZ", True), (b"\x7fELF MAILTO", False)]
)
def test_the_import_says_what_this_hosts_cron_makes_of_zones(
    run: Run, tmp_path: Path, monkeypatch: pytest.MonkeyPatch, program: bytes, zoned: bool
) -> None:
    (tmp_path / "crond").write_bytes(program)
    monkeypatch.setattr("jobguard.cli.schedules._DAEMONS", (tmp_path / "none", tmp_path / "crond"))
    (tmp_path / "crontab").write_text("TZ=Asia/Dili\nCRON_TZ=Asia/Baku\n0 2 * * * ./backup\n@reboot ./warm\n")
    told = run("schedules", "import", "crontab", str(tmp_path / "crontab"))
    assert ("--zone Asia/Baku" in told.stdout) is zoned
    for note in ("Lines not converted: 1", "starts them by the host's zone", "CRON_TZ"):
        assert note in told.stderr


def test_an_unknown_user_may_be_a_program(run: Run, tmp_path: Path) -> None:
    (tmp_path / "cron.d").mkdir()
    crontab, of_the_system = tmp_path / "crontab", tmp_path / "cron.d" / "shop"
    for file in (crontab, of_the_system):
        file.write_text("0 2 * * * no-such-user ./backup\n")
    unclear = run("schedules", "import", "crontab", str(crontab))
    assert (unclear.exit_code, unclear.stdout) == (2, "")
    assert "add --users if so, as in /etc/crontab, or else --no-users" in unclear.stderr
    told = run("schedules", "import", "crontab", str(of_the_system)).stdout
    assert told.startswith("0 2 * * * no-such-user jobguard run --once backup ")
    assert told == run("schedules", "import", "crontab", str(crontab), "--users").stdout
    program = run("schedules", "import", "crontab", str(crontab), "--no-users").stdout
    assert program.endswith(" -- no-such-user ./backup\n")


def test_an_end_date_stays_until_it_is_removed(client: Client, run: Run) -> None:
    run("schedules", "add", "sale", "--task", "t", "--every", "60", "--until", "2199-01-01T00:00Z")
    changed = run("schedules", "change", "sale", "--cron", "@daily")
    assert "sale is planned 0 0 * * * UTC, until 2199-01-01T00:00:00Z, next " in changed.stdout
    run("schedules", "change", "sale", "--until", "never")
    assert observe.schedule(client, "sale").until is None


def test_new_times_need_a_run_before_their_end_date(run: Run) -> None:
    late = ("--at", "2199-01-01T00:00Z")
    assert (
        "would never be due" in run("schedules", "add", "sale", "--task", "t", *late, "--until", "2h").output
    )
    run("schedules", "add", "sale", "--task", "t", "--every", "60", "--until", "2h")
    assert "would never be due" in run("schedules", "change", "sale", *late).output


def test_a_job_without_a_run_before_its_end_date_has_ended(run: Run) -> None:
    run("schedules", "add", "sale", "--task", "t", "--at", "2199-01-01T00:00Z")
    assert "sale has ended" in run("schedules", "change", "sale", "--until", "2h").stdout
    (row,) = (line for line in run("schedules", "list").stdout.splitlines() if line.startswith("sale"))
    assert row.split()[1:3] == ["new", "ended"]


def test_one_long_value_widens_no_other_line_and_no_skipped_run(client: Client, run: Run) -> None:
    run("schedules", "add", "long", "--task", "t" * 900, "--every", "1d")
    run("pause", "long", "--reason", "because " * 40_000)
    assert [len(line) > 250 for line in run("jobs").stdout.splitlines()] == [False, False, True, False]
    assert len(control(client, "long").why) <= 1000
