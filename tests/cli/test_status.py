"""`jobguard status` and `GET /status` give the verdict of the first page, and scripts can use it."""

import json
from collections.abc import Callable

import msgspec
import pytest
from click.testing import CliRunner, Result

from jobguard import Client, observe, schedules
from jobguard.cli import main
from jobguard.observe.wording import clock
from jobguard.operate.audited import Actor
from jobguard.runs.keys import Keys
from jobguard.runs.records.run import Open, Verdict
from jobguard_webui import create_app
from tests.harness.ports import REFUSING
from tests.harness.sample_records import DUPLICATE_ROW, NOT_SOON, done, ended, occurrence, put, worker

Run = Callable[..., Result]

ANN = Actor(by="ann", via="test", reason="asked for")
DAILY = schedules.Definition(task="t", cron=NOT_SOON)


@pytest.fixture(autouse=True)
def beats(client: Client) -> int:
    lease = client.grant(600).id
    for host in ("h1", "h2"):
        value = f'{{"host":"{host}","pid":1,"since":"2026-11-24T02:00:00Z"}}'
        client.put(client.key("elections", "beat", f"{lease:x}", host), value, lease)
    worker(client, "prefork", lease=lease)
    return lease


def add(client: Client, *jobs: str) -> None:
    for job in jobs:
        schedules.add(client, job, DAILY, actor=ANN)


def test_all_is_well(client: Client, run: Run) -> None:
    add(client, "digest", "report")
    ended(client, done("digest", 20))
    told = run("status")
    assert (told.exit_code, told.stdout.splitlines()[0]) == (0, "All is well.")


def test_a_failed_job_is_named_with_the_reason_and_what_to_do(client: Client, run: Run) -> None:
    add(client, "the digest", "report")
    failed = msgspec.structs.replace(done("the digest", 60, Verdict.FAILED), error="no such \x1b[2J host\n.")
    ended(client, failed, done("report", 50, Verdict.MISSED))
    told = run("status")
    assert told.exit_code == 1
    first, _, head, why, *fix = told.stdout.splitlines()[:8]
    assert first == "the digest failed. 2 problems need attention."
    assert head.startswith("the digest: failed since 20")
    assert why == "  no such  [2J host … It failed on worker-1 pid 4242 as attempt 1."
    assert fix == [
        "  fix: see the run:",
        f"         jobguard runs show 'the digest' {failed.occurrence.stamp}",
        "       then start it again:",
        f"         jobguard runs again 'the digest' {failed.occurrence.stamp}",
    ]


def test_jobs_that_failed_for_one_reason_stand_together(client: Client, run: Run) -> None:
    jobs = [f"import {number:02}" for number in range(12)]
    add(client, *jobs)
    ended(client, *(done(job, 60, Verdict.FAILED) for job in jobs))
    told = run("status").stdout.splitlines()
    assert told[0] == "12 jobs failed for one reason."
    assert told[4].startswith("  jobs: import 00, import 01, ")
    assert told[4].endswith(", import 09 and 2 more")
    cause = observe.status(client).attention[0].cause
    assert told[5:7] == [
        "  fix: see them, and start them again:",
        f"         jobguard runs again --problem {cause}",
    ]


def test_a_missed_run_is_not_urgent_but_no_success(client: Client, run: Run) -> None:
    add(client, "digest")
    ended(client, done("digest", 60, Verdict.MISSED))
    told = run("status")
    assert (told.exit_code, told.stdout.splitlines()[0]) == (1, "digest missed a run.")


def test_without_a_leading_beat_nothing_is_well(client: Client, run: Run, beats: int) -> None:
    client.revoke(beats)
    told = run("status")
    assert told.exit_code == 1
    assert told.stdout.startswith("No beat leads, so no job is planned.\n")


def test_json_is_the_body_of_the_api(client: Client, run: Run) -> None:
    add(client, "digest")
    ended(client, done("digest", 60, Verdict.FAILED))
    api = create_app(client, token="t").test_client()
    told = run("status", "-o", "json")
    body = api.get("/api/v1/status", headers={"Authorization": "Bearer t"}).json
    assert (told.exit_code, json.loads(told.stdout)) == (1, body)
    first = [each.subject for each in observe.overview(client).attention]
    assert [each["subject"] for each in body["attention"]] == first


@pytest.mark.slow
def test_a_store_that_does_not_answer_is_exit_code_6() -> None:
    asked = ["status", "--endpoints", f"http://{REFUSING}"]
    told = CliRunner(env={"JOBGUARD_TIMEOUT": "1"}).invoke(main, asked, catch_exceptions=False)
    assert told.exit_code == 6


def test_lists_have_an_errors_first_line_and_only_its_run_has_all_of_it(client: Client, run: Run) -> None:
    add(client, "digest")
    ended(client, msgspec.structs.replace(done("digest", 60, Verdict.FAILED), error=DUPLICATE_ROW))
    for command in ("status", "runs list", "runs again", "jobs digest"):
        printed = run(*command.split()).stdout
        assert f"  {DUPLICATE_ROW.splitlines()[0]} … It failed on worker-1" in printed, command
        assert "DETAIL" not in printed, command
    assert DUPLICATE_ROW in run("runs", "show", "digest").stdout


def test_work_that_a_rerun_has_finished_is_one_line_of_good_news(client: Client, run: Run) -> None:
    add(client, "digest", "report")
    rerun = msgspec.structs.replace(done("digest", 60), n=2, lost=1)
    ended(client, rerun, done("report", 60))
    news = f"A rerun has finished the interrupted run of digest due at {clock(rerun.nominal)}."
    assert run("status").stdout.splitlines() == ["All is well.", news]
    (listed,) = json.loads(run("status", "-o", "json").stdout)["attention"]
    assert (listed["kind"], listed["state"], listed["urgent"]) == ("undone runs", "undone runs", False)

    ended(client, done("report", 50, Verdict.FAILED), done("report", 40))
    summary, second, _, _, advice, *_ = run("status").stdout.splitlines()
    assert (summary, second) == ("Nothing is urgent. One thing can wait.", news)
    assert advice.startswith("  report: the run due at ")


def test_a_repeat_is_late_only_since_it_was_requested(client: Client) -> None:
    """The alarm about the broker takes its time from the jobs that wait."""
    add(client, "digest")
    repeat, requested_at = occurrence("digest", 9000), occurrence("digest", 300).nominal
    record = Open(n=1, r=0, job="digest", nominal=repeat.nominal, task="t", trigger="manual")
    record = msgspec.structs.replace(record, requested_at=requested_at, send_error="refused")
    put(client, Keys(client.namespace).open(repeat), record)
    (concern,) = observe.status(client).attention
    assert (concern.kind, concern.since) == ("not published", requested_at)
