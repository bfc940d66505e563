"""A run hangs only when it has taken longer than its job can be expected to."""

from datetime import UTC, datetime, timedelta
from typing import Any
from unittest.mock import Mock

import msgspec
import pytest
from click.testing import CliRunner, Result
from flask.testing import FlaskClient
from msgspec.structs import replace

from jobguard import Client, observe, schedules
from jobguard.cli import main
from jobguard.observe.health.jobs.hanging import hangs_from
from jobguard.runs.keys import Keys, Occurrence
from jobguard.runs.records.encoding import decode, encode
from jobguard.runs.records.run import Active, Open
from jobguard.runs.summary.job_summary import JobSummary, summed_up
from tests.alarms.judged_jobs import facts
from tests.harness.sample_records import ANN, NOT_SOON, ended, put, run_of
from tests.observe.sample_jobs import one, took
from tests.runs.summary.verdicts import at

DAY_S = 86400
SHORT = [took(1, 3000 - number) for number in range(20)]


def is_hanging(client: Client, seconds: float, **claim: Any) -> bool:
    """Let the digest have been running for so long, and ask `status`."""
    keys, run = Keys(client.namespace), run_of(client, "digest", lease=client.grant(600).id)
    since = datetime.now(UTC) - timedelta(seconds=seconds)
    for key in (keys.active(run), keys.running(run)):
        kv = client.get(key)
        assert kv
        put(client, key, replace(decode(kv.value, Active), since=since, **claim), kv.lease)
    found = "hanging" in {each.state for each in observe.status(client).attention}
    assert found == (one(client).state == "hanging")
    return found


def add(client: Client, **about: Any) -> None:
    schedules.add(client, "digest", schedules.Definition(task="t", cron=NOT_SOON, **about), actor=ANN)


@pytest.mark.parametrize(("days_ago", "hangs_after_s"), [(7, 1800), (31, 1800), (37, 60)])
def test_a_long_run_of_last_month_counts_as_usual(client: Client, days_ago: int, hangs_after_s: int) -> None:
    add(client)
    ended(client, took(600, days_ago * DAY_S), *SHORT)
    assert [is_hanging(client, hangs_after_s * part) for part in (0.2, 1.1)] == [False, True]


def test_a_summary_keeps_the_longest_runs_of_few_days_also_after_an_old_leader() -> None:
    summary, _ = summed_up(JobSummary(), [took(day, day * DAY_S) for day in range(50, 0, -1)])
    assert sorted(summary.longest.values()) == [*range(1, 37)]
    stored = msgspec.json.decode(encode(summary))
    del stored["longest"]
    summary, _ = summed_up(decode(msgspec.json.encode(stored), JobSummary), [took(5, 60)])
    assert [*summary.longest.values()] == [5]


@pytest.mark.parametrize(("usual_s", "hangs_after_s"), [(1, 610), (1000, 3000)])
def test_a_run_within_its_time_limit_does_not_hang(client: Client, usual_s: int, hangs_after_s: int) -> None:
    add(client)
    ended(client, *(took(usual_s, day * DAY_S) for day in (3, 2, 1)))
    found = [is_hanging(client, hangs_after_s * part, time_limit_s=600.0) for part in (0.7, 1.1)]
    assert found == [False, True]


@pytest.mark.parametrize(("took_s", "hangs"), [(600, False), (3700, True)])
def test_a_late_run_of_a_new_job_gets_a_period_from_its_start(
    client: Client, took_s: int, hangs: bool
) -> None:
    schedules.add(client, "digest", schedules.Definition(task="t", cron="0 * * * *"), actor=ANN)
    keys, started = Keys(client.namespace), datetime.now(UTC) - timedelta(seconds=took_s)
    run = Occurrence("digest", started.replace(minute=0, second=0, microsecond=0) - timedelta(days=1))
    claim = Active(n=1, r=0, host="worker-1", pid=4242, nonce="x", since=started)
    put(client, keys.open(run), Open(n=1, r=0, job="digest", nominal=run.nominal, task="t", published=1))
    put(client, keys.active(run), claim, client.grant(600).id)
    put(client, keys.running(run), claim)
    assert ("hanging" in {each.state for each in observe.status(client).attention}) is hangs
    assert (one(client).state == "hanging") is hangs


@pytest.mark.parametrize(
    ("every_min", "took_s", "hangs_after_min"),
    [(1440, [], 1440), (1440, [5], 60), (1440, [5, 2400], 120), (1440, [36000], 1440), (10, [5], 10)],
)
def test_with_few_successes_a_run_hangs_after_three_times_the_longest_but_not_within_an_hour(
    every_min: int, took_s: list[float], hangs_after_min: int
) -> None:
    started = at(3 * every_min)
    running = Mock(started_at=started, nominal_time=started, progress=None, own_time_limit_seconds=None)
    known = facts("digest", every_min, JobSummary(took=took_s), 0)
    assert hangs_from(known.definition, known.summary, running, None) - started == timedelta(
        minutes=hangs_after_min
    )


@pytest.mark.covers("alert_if_running")
@pytest.mark.parametrize("allowed_s", [30, 3600])
def test_the_policy_replaces_the_usual_duration_and_the_time_limit(
    client: Client, pages: FlaskClient, allowed_s: int
) -> None:
    add(client, alert_if_running=allowed_s)
    ended(client, *SHORT)
    assert [is_hanging(client, allowed_s * part, time_limit_s=600.0) for part in (0.2, 1.1)] == [False, True]
    (run,) = observe.runs(client, verdict="running").items
    assert "give the task a <code>time_limit" in pages.get(f"/runs/{run.id}").text


@pytest.mark.slow
def test_the_policy_is_typed_as_a_duration_and_shown(client: Client, pages: FlaskClient) -> None:
    def jobguard(line: str) -> Result:
        where = ["--endpoints", client.urls[0], "--namespace", client.namespace]
        return CliRunner().invoke(main, [*line.split(), *where])

    add = "schedules add digest --task t --every 1d --reason new --alert-if-running"
    assert "from 30 seconds" in jobguard(f"{add} 5s").stderr
    assert jobguard(f"{add} 10m").exit_code == 0
    assert "may run:       10 min before an alarm" in jobguard("jobs digest").stdout
    page = f"/schedules/{observe.job_id('digest')}"
    assert "<dt>May run</dt><dd>10 min before an alarm</dd>" in pages.get(page).text
    assert 'name="alert_if_running" value="600"' in pages.get(f"{page}/edit").text
