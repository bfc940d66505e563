"""A run's page says what the run was sent with and who started it. Only operators see what it did."""

import re
from datetime import UTC, datetime, timedelta
from typing import Any

import pytest
from flask import Flask
from flask.testing import FlaskClient
from msgspec.structs import replace

from jobguard import Client, observe, schedules
from jobguard.body.stacks import Call, StackRequests
from jobguard.observe.facts.runs import RunProgress
from jobguard.operate import backfills, people
from jobguard.operate.manual_runs import repeat_of
from jobguard.runs.call_limits import QueuedCall
from jobguard.runs.keys import Keys, Occurrence
from jobguard.runs.records.encoding import decode
from jobguard.runs.records.operator import Role
from jobguard.runs.records.run import Active, Attempt, Checkpoint, Verdict
from jobguard.runs.records.waiting_calls import CallBacklog, WaitingCalls
from jobguard_webui import auth
from tests.harness.sample_records import ANN, done, ended, put, run_of, worker
from tests.webui.conftest import OURS, sign_in
from tests.webui.stored_jobs import add_job


def finished(client: Client, seconds_ago: int, verdict: Verdict = Verdict.FAILED, **recorded: Any) -> str:
    record = done("digest", seconds_ago, verdict)
    attempt = Attempt(n=1, r=0, host="h", pid=1, nonce="x", since=record.finished, **recorded)
    put(client, Keys(client.namespace).attempt(record.occurrence, 1), attempt)
    ended(client, record)
    return observe.run_id(record.occurrence)


def test_a_resumed_run_counts_from_its_first_attempt(client: Client, pages: FlaskClient) -> None:
    last = done("digest", 100)
    first, second, end = (last.nominal + timedelta(seconds=each) for each in (0, 68, 93))
    for n, since in ((1, first), (2, second)):
        attempt = Attempt(n=n, r=0, host="vm", pid=1, nonce="x", since=since)
        put(client, Keys(client.namespace).attempt(last.occurrence, n), attempt)
    ended(client, replace(last, n=2, started=second, finished=end))
    page = pages.get(f"/runs/{observe.run_id(last.occurrence)}").text
    assert "took 1 min 33 s in all; the last attempt took 25 s" in page
    assert "after its planned time" not in page
    assert '25 s <small class="muted">last attempt' in pages.get("/runs/").text


def test_an_old_run_never_shows_todays_arguments(client: Client, pages: FlaskClient) -> None:
    recorded, unrecorded = finished(client, 30, arguments='{"customer":17}'), finished(client, 20)
    add_job(client, 99)
    since = finished(client, 10)
    first, second, third = (pages.get(f"/runs/{id}").text for id in (recorded, unrecorded, since))
    assert ["customer&#34;:99" in each for each in (first, second, third)] == [False, False, True]
    assert "customer&#34;:17" in first
    assert "the job has been changed or redeployed since" in second
    assert "Timeline" not in first


def test_viewers_see_no_result_no_log_and_no_stack(
    app: Flask, client: Client, monkeypatch: pytest.MonkeyPatch
) -> None:
    monkeypatch.setattr(auth, "NEW_S", 0.0)
    runs = {
        "4711 rows": finished(client, 20, Verdict.RAN, returned="4711 rows"),
        "cannot connect": finished(client, 10, log="cannot connect"),
    }
    for role in ("viewer", "operator"):
        token = people.add(client, role, role, actor=ANN)
        browser, bearer = sign_in(app, token), {"Authorization": f"Bearer {token}"}
        for text, id in runs.items():
            for root in ("", "/api/v1"):
                page = browser.get(f"{root}/runs/{id}", headers=bearer)
                assert (page.status_code, text in page.text) == (200, role == "operator")
                stack = browser.get(f"{root}/runs/{id}/stack", headers=bearer)
                assert stack.status_code == (200 if role == "operator" else 403)


def seen_by(role: Role, app: Flask, client: Client, paths: list[str], *texts: str) -> list[str]:
    """Return those `paths` at which someone with this role sees any of the `texts`."""
    token = people.add(client, role, role, actor=ANN)
    browser = sign_in(app, token)
    pages = {path: browser.get(path, headers={"Authorization": f"Bearer {token}"}) for path in paths}
    assert {page.status_code for page in pages.values()} == {200}
    return [path for path, page in pages.items() if any(text in page.text for text in texts)]


def test_a_failed_run_says_how_to_get_log_lines_to_all_who_see_none(
    app: Flask, client: Client, monkeypatch: pytest.MonkeyPatch
) -> None:
    monkeypatch.setattr(auth, "NEW_S", 0.0)
    runs = finished(client, 30), finished(client, 20, log="no route"), finished(client, 10, Verdict.RAN)
    paths = [f"/runs/{each}" for each in runs]
    assert seen_by("operator", app, client, paths, "JOBGUARD_RECORD_OUTPUT=1") == paths[:1]
    assert seen_by("viewer", app, client, paths, "Only operators can see them") == paths[:2]


@pytest.mark.slow
def test_only_operators_see_the_output_of_a_command(
    app: Flask, client: Client, monkeypatch: pytest.MonkeyPatch
) -> None:
    monkeypatch.setattr(auth, "NEW_S", 0.0)
    with client.once("import", cron="@yearly", zone="UTC") as turn:
        turn.finish(error="the command ended with exit code 3", output="cannot import alice@example.org\n")
    id = observe.runs(client).items[0].id
    private = [
        "/",
        f"/runs/{id}",
        f"/api/v1/runs/{id}",
        "/api/v1/runs",
        f"/schedules/{observe.job_id('import')}",
    ]
    paths = [*private, "/runs/", "/schedules/", "/api/v1/status", "/metrics"]
    assert seen_by("viewer", app, client, paths, "alice") == []
    assert seen_by("operator", app, client, paths, "alice") == private
    (problem,) = (each for each in observe.status(client).attention if each.job == "import")
    assert "alice" not in repr(problem)  # alarms are made of it


def test_only_operators_see_the_arguments_in_the_key_of_a_task(
    app: Flask, client: Client, monkeypatch: pytest.MonkeyPatch
) -> None:
    monkeypatch.setattr(auth, "NEW_S", 0.0)
    lease, name = client.grant(600).id, 'shop.mail(user="alice@example.org")'
    worker(client, "prefork", lease=lease)
    add_job(client, 17)
    for nonce in ("holds", "waits"):
        turn = QueuedCall(
            name=name, host="h", pid=1, nonce=nonce, since=datetime.now(UTC), worker="celery@w1"
        )
        put(client, Keys(client.namespace).turn(name, lease, nonce), turn, lease)
    paths = ["/", "/locks/", "/workers/", "/search/?q=shop", "/api/v1/locks", "/api/v1/workers"]
    assert seen_by("operator", app, client, paths, "alice") == paths
    assert seen_by("viewer", app, client, paths, "alice", observe.locks(client).items[0].id) == []
    (shown,) = observe.locks(client, arguments=False).items
    assert (shown.name, shown.waiters) == ("shop.mail(…)", 1)
    assert not observe.locks(client, containing="alice", arguments=False).items


def test_only_operators_see_the_arguments_of_waiting_calls(
    app: Flask, client: Client, monkeypatch: pytest.MonkeyPatch
) -> None:
    monkeypatch.setattr(auth, "NEW_S", 0.0)
    lease = client.grant(600).id
    backlog = CallBacklog(name='shop.mail(to="alice")', calls=1234, since=datetime.now(UTC))
    put(client, Keys(client.namespace).waiting_calls(lease), WaitingCalls(backlogs=(backlog,)), lease)
    assert seen_by("operator", app, client, ["/locks/", "/metrics"], "alice") == ["/locks/"]
    assert seen_by("viewer", app, client, ["/locks/"], "alice") == []
    assert [(it.name, it.calls) for it in observe.waiting_calls(client, arguments=False)] == [
        ("shop.mail(…)", 1234)
    ]


@pytest.mark.slow
def test_a_run_names_the_operator_who_started_it(client: Client, pages: FlaskClient) -> None:
    add_job(client, 17)
    now = datetime.now(UTC)

    def by(name: str) -> schedules.Actor:
        return schedules.Actor(by=name, via="test", reason=f"{name} wants it")

    started = {
        "bob": schedules.trigger(client, "digest", actor=by("bob")),
        "eve": repeat_of(client, finished(client, 86400 * 30), actor=by("eve")),
    }
    backfills.backfill(client, "digest", now - timedelta(days=1), now, count=1, actor=by("joe"))
    (filled,) = (each for each in observe.runs(client).items if each.trigger == "backfill")
    started["joe"] = Occurrence("digest", filled.nominal_time)
    for number in range(600):  # more than one page of the audit log
        later = by("a program").audit("add", f"schedule {number}")
        put(client, Keys(client.namespace).audit(later.at, str(number)), later)
    for name, run in started.items():
        page = pages.get(f"/runs/{observe.run_id(run)}").text
        assert [each for each in started if f"{each} wants it" in page] == [name]


def test_a_repeat_comes_after_the_run_that_it_repeats(client: Client) -> None:
    first = done("digest", 60)
    whole = first.nominal.replace(microsecond=0)
    times = [whole + timedelta(microseconds=each) for each in (-(10**6), 0, 1, 2, 10**6)]
    ended(client, *(replace(first, nominal=each) for each in times))
    for before, this, after in zip([None, *times], times, [*times[1:], None], strict=False):
        beside = observe.runs_beside(client, observe.run_id(Occurrence("digest", this)))
        assert [each and each.nominal_time for each in beside] == [before, after]


def test_a_hanging_run_looks_so_and_its_stack_is_one_click_away(client: Client, pages: FlaskClient) -> None:
    add_job(client, 17)
    keys, lease = Keys(client.namespace), client.grant(600).id
    ended(client, *(done("digest", 86400 * days) for days in (1, 2, 3)))
    run = run_of(client, "digest", lease=lease)
    address = f"/runs/{observe.run_id(run)}"
    kv = client.get(keys.active(run))
    assert kv
    claim = decode(kv.value, Active)
    put(client, kv.key, replace(claim, since=datetime.now(UTC)), lease)
    assert "hanging" not in pages.get(address).text
    put(client, kv.key, replace(claim, since=run.nominal - timedelta(hours=1)), lease)
    for told in ("hanging", "time_limit", f'href="{address}/stack">Where does it hang?'):
        assert told in pages.get(address).text

    calls = [Call("mail.py", 7, "<send>"), Call("/usr/lib/python3.11/socket.py", 706, "readinto")]
    answers = StackRequests(client, {claim.nonce: calls}.get)
    answers.start()
    try:
        assert "<code>&lt;send&gt;</code>, at line 7 of mail.py" in pages.get(f"{address}/stack").text
    finally:
        answers.stop()


def test_a_deeply_nested_checkpoint_does_not_break_its_run() -> None:
    deep = Checkpoint(value="[" * 600 + "]" * 600, at=datetime.now(UTC))
    assert RunProgress.of(deep).checkpoint == '"nested too deeply to show"'


def test_the_page_that_an_alarm_opens_offers_the_repeat_first_and_the_acknowledgement(
    client: Client, pages: FlaskClient
) -> None:
    """The job has failed again since the alarm, which links to the first failure."""
    add_job(client, 17)
    good, first, _ = finished(client, 40, Verdict.RAN), finished(client, 30), finished(client, 20)
    page = pages.get(f"/runs/{first}").text
    assert re.search(r'class="button primary" href="[^"]+">Run it again…', page)
    (problem,) = re.findall(r'href="([^"]+)">Acknowledge…', page)
    assert pages.post(f"{problem}/acknowledge", headers=OURS).status_code == 303
    assert "has been on it since" in pages.get(f"/runs/{first}").text
    assert not re.search("button primary|/problems/", pages.get(f"/runs/{good}").text)
