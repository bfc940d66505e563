"""Prometheus reads how each job stands, and the alert rules that users copy fire when they should."""

import json
import re
import subprocess
import time
from collections.abc import Iterator
from datetime import UTC, datetime, timedelta
from pathlib import Path
from urllib.parse import urlencode, urlsplit

import msgspec
import pytest
from flask import Flask
from flask.testing import FlaskClient

from jobguard import Client, observe, schedules
from jobguard.observe.problems import ADVICE, JOB, Kind
from jobguard.operate import people
from jobguard.operate.audited import Actor
from jobguard.runs.keys import Keys
from jobguard.runs.records.encoding import decode
from jobguard.runs.records.run import Active, Verdict
from jobguard.runs.records.waiting_calls import CallBacklog, WaitingCalls
from jobguard_webui import create_app
from tests.harness import debian
from tests.harness.patience import PATIENCE_S
from tests.harness.ports import REFUSING
from tests.harness.prometheus import RULES, ask, firing, scraping
from tests.harness.sample_records import NOW, done, ended, put, run_of
from tests.harness.stores import eventually
from tests.webui.conftest import TOKEN, served

HERE = Path(__file__).parent
EXAMPLES = HERE.parents[1] / "examples" / "prometheus"

ANN = Actor(by="ann", via="test", reason="asked for")
NIGHTLY = schedules.Definition(task="t", cron="30 2 * * *")
ODD = 'the "digest"\\ of\nnight'


def values(text: str) -> dict[str, float]:
    lines = [line for line in text.splitlines() if not line.startswith("#")]
    return {series: float(value) for series, _, value in (line.rpartition(" ") for line in lines)}


@pytest.fixture
def jobs(client: Client) -> Client:
    """One job failed, one hangs, one is late, one is paused, and one is well."""
    for job in (ODD, "export", "paused", "well"):
        schedules.add(client, job, NIGHTLY, actor=ANN)
    late = schedules.add(client, "late", schedules.Definition(task="t", every_seconds=3600), actor=ANN)
    schedules.pause(client, "paused", actor=ANN)
    ended(client, done(ODD, 90), done(ODD, 60, Verdict.FAILED), done("well", 20), done("well", 10))
    ended(client, *(done("export", 86400 * day) for day in range(5, 1, -1)))
    keys = Keys(client.namespace)
    run = run_of(client, "export", lease=client.grant(600).id)
    for key in (keys.active(run), keys.running(run)):
        kv = client.get(key)
        assert kv
        since = datetime.now(UTC) - timedelta(hours=2)
        active = msgspec.structs.replace(decode(kv.value, Active), since=since)
        put(client, key, active, kv.lease)
    stored = client.get(keys.schedule("late"))
    assert stored
    early = (late.since - timedelta(hours=2)).isoformat().replace("+00:00", "Z").encode()
    client.put(keys.schedule("late"), stored.value.replace(_since(stored.value), early))
    return client


def _since(value: bytes) -> bytes:
    return str(json.loads(value)["since"]).encode()


def test_waiting_calls_are_added_up_by_task_and_are_no_problem(client: Client, api: FlaskClient) -> None:
    problems = observe.status(client).attention
    for host, hours in (("a", 1), ("b", 2)):
        lease = client.grant(600).id
        backlog = CallBacklog(
            name=f"fetch(host={host})", calls=20, since=datetime.now(UTC) - timedelta(hours=hours)
        )
        put(client, Keys(client.namespace).waiting_calls(lease), WaitingCalls(backlogs=(backlog,)), lease)
    found = values(api.get("/metrics").text)
    assert found['jobguard_waiting_calls{task="fetch"}'] == 40
    assert found['jobguard_waiting_calls_seconds{task="fetch"}'] == pytest.approx(7200, abs=300)
    assert len(observe.status(client).attention) == len(problems)


def test_each_job_has_its_numbers(jobs: Client, api: FlaskClient) -> None:
    answer = api.get("/metrics")
    assert answer.headers["Content-Type"] == "text/plain; version=0.0.4; charset=utf-8"
    found = values(answer.text)
    odd = r'schedule="the \"digest\"\\ of\nnight"'
    assert found["jobguard_beat_has_leader{}"] == 0
    assert [each for each in found if each.startswith("jobguard_schedule_trouble")] == [
        'jobguard_schedule_trouble{schedule="export",state="hanging"}',
        'jobguard_schedule_trouble{schedule="late",state="not planned"}',
        f'jobguard_schedule_trouble{{{odd},state="failed"}}',
    ]
    assert found[f'jobguard_runs_total{{{odd},outcome="failed"}}'] == 1
    assert found['jobguard_runs_total{schedule="well",outcome="ran"}'] == 2
    success = found[f"jobguard_schedule_last_success_timestamp_seconds{{{odd}}}"]
    assert success == (NOW - timedelta(seconds=88)).timestamp()
    assert 7200 <= found['jobguard_schedule_running_seconds{schedule="export"}'] < 7500
    assert found['jobguard_schedule_running_seconds{schedule="well"}'] == 0
    assert found['jobguard_run_duration_seconds{schedule="well",quantile="0.5"}'] == 2
    assert 3000 < found['jobguard_fire_lag_seconds{schedule="late"}'] < 7500
    assert found['jobguard_fire_lag_seconds{schedule="well"}'] == 0
    paused = {job: found[f'jobguard_schedule_paused{{schedule="{job}"}}'] for job in ("paused", "well")}
    assert paused == {"paused": 1, "well": 0}
    due = found['jobguard_schedule_next_fire_timestamp_seconds{schedule="well"}']
    assert 0 < due - time.time() <= 86400
    assert 'jobguard_schedule_next_fire_timestamp_seconds{schedule="paused"}' not in found


def test_a_leading_beat_is_seen(client: Client, api: FlaskClient) -> None:
    lease = client.grant(600).id
    client.put(client.key("elections", "beat", f"{lease:x}", "x"), '{"host":"h1","pid":1}', lease)
    assert values(api.get("/metrics").text)["jobguard_beat_has_leader{}"] == 1


def test_it_needs_the_token_as_a_bearer_token(stranger: FlaskClient, pages: FlaskClient) -> None:
    for browser in (stranger, pages):
        assert browser.get("/metrics").status_code == 401


def test_without_the_store_there_are_no_numbers() -> None:
    """Stale numbers would keep the alert on their absence silent."""
    with Client([f"http://{REFUSING}"], timeout=0.2) as away:
        api = create_app(away, token=TOKEN).test_client()
        answer = api.get("/metrics", headers={"Authorization": f"Bearer {TOKEN}"})
    assert (answer.status_code, answer.json["type"]) == (503, "urn:jobguard:problem:unavailable")


def test_each_rule_keeps_its_own_alerts_through_a_gap_in_the_metrics() -> None:
    """alerts.yml plays such gaps with Prometheus itself."""
    _, *rules = RULES.read_text().split("\n      - alert: ")
    kept = [(rule.split()[0], re.findall(r'jobguard:kept\{alertname="(\w+)"', rule)) for rule in rules]
    assert [rule for rule, names in kept if names != [rule]] == ["JobguardSilent"]
    # Prometheus before 2.42 would refuse the file.
    assert "keep_firing_for:" not in RULES.read_text()


def test_each_problem_that_fails_status_belongs_to_exactly_one_rule() -> None:
    rules = RULES.read_text().partition("- alert: ")[2]
    states = states_in(rules)
    (all_others,) = re.findall(r'jobguard_problems\{\s*trouble="true",(.*?)\}', rules, re.DOTALL)
    left_out = "|".join(re.findall(r'kind!~"(.*?)"', all_others)).split("|")
    of_jobs = [kind for kind in Kind if kind.row.part is JOB and kind.row.level is not ADVICE]
    with_own_rule = [kind for kind in of_jobs for state in states if state == kind.state]
    assert sorted(left_out) == sorted([Kind.NO_LEADER, *with_own_rule])


def test_waiting_and_dropped_runs_fire_alerts_of_one_name() -> None:
    """A dead worker causes both, and Alertmanager would send a message for each name."""
    _, *rules = RULES.read_text().split("\n      - alert: ")
    states = {kind.state for kind in Kind if kind.row.event == "late"}
    names = {rule.split()[0] for rule in rules for state in states if state in states_in(rule)}
    assert names == {"JobguardJobLate"}


def states_in(rules: str) -> list[str]:
    return "|".join(re.findall(r'jobguard_schedule_trouble\{state=~?"(.*?)"', rules)).split("|")


# --- with Prometheus itself ---------------------------------------------------------------------


def promtool(*arguments: object, given: str = "") -> None:
    command = [debian.program(*debian.PROMETHEUS) / "promtool", *arguments]
    ran = subprocess.run(
        [str(each) for each in command],
        input=given,
        capture_output=True,
        text=True,
        timeout=PATIENCE_S,
        check=False,
    )
    assert ran.returncode == 0, ran.stdout + ran.stderr


@pytest.mark.slow
def test_the_alerts_fire_when_they_should() -> None:
    promtool("check", "rules", EXAMPLES / "jobguard.rules.yml")
    promtool("test", "rules", HERE / "alerts.yml")


@pytest.mark.slow
def test_prometheus_finds_nothing_wrong_with_the_names(jobs: Client, api: FlaskClient) -> None:
    promtool("check", "metrics", given=api.get("/metrics").text)


@pytest.fixture
def prometheus(jobs: Client, app: Flask, tmp_path: Path) -> Iterator[str]:
    """Prometheus, which reads our metrics each second. Return the URL of its API."""
    token = people.add(jobs, "prometheus", "viewer", actor=ANN)
    with served(app) as url, scraping(urlsplit(url).netloc, token, tmp_path, every_s=1) as api:
        yield api


@pytest.mark.slow
def test_prometheus_raises_the_alarm_and_answers_the_dashboard(prometheus: str) -> None:
    wanted = {("JobguardJobFailed", ODD), ("JobguardJobHangs", "export")}
    eventually(lambda: wanted <= firing(prometheus), 60, "the alarm")
    board = json.loads((EXAMPLES / "jobguard.dashboard.json").read_text())
    for panel in board["panels"]:
        (target,) = panel["targets"]
        query = target["expr"].replace("$schedule", ".*").replace("$__rate_interval", "1m")
        path = f"query?{urlencode({'query': query})}"
        eventually(lambda path=path: ask(prometheus, path).get("result"), 60, query)  # type: ignore[misc]


def test_the_last_duration_is_that_of_the_latest_run_that_started(client: Client, api: FlaskClient) -> None:
    schedules.add(client, "export", NIGHTLY, actor=ANN)
    failed = done("export", 60, Verdict.FAILED)
    ended(
        client,
        done("export", 90),
        msgspec.structs.replace(failed, started=failed.finished - timedelta(seconds=7)),
    )
    assert values(api.get("/metrics").text)['jobguard_run_last_duration_seconds{schedule="export"}'] == 7
