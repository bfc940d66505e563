"""On the pages, a job takes as long as its subtasks do. The REST API keeps the task's own time."""

from datetime import timedelta

from flask.testing import FlaskClient
from msgspec.structs import replace

from jobguard import Client, observe, schedules
from jobguard.runs.keys import Keys
from jobguard.runs.records.subtasks import Series, Tally
from tests.harness.sample_records import done, ended, put
from tests.webui.test_people import ANN


def digest(client: Client, seconds_ago: int, took_s: int, succeeded: int = 20) -> str:
    """A run's task ends after two seconds, and its latest subtask after `took_s`. Return the run's id."""
    run = done("digest", seconds_ago)
    last = run.nominal + timedelta(seconds=took_s)
    senders = {"a": Series(sent=20)}
    tally = Tally(sent=20, succeeded=succeeded, senders=senders, last_ended=last, reported_at=last)
    put(client, Keys(client.namespace).subtasks(run.occurrence), tally)
    ended(client, run)
    return observe.run_id(run.occurrence)


def test_a_duration_includes_the_subtasks(client: Client, pages: FlaskClient, api: FlaskClient) -> None:
    for name in ("digest", "backup"):
        schedules.add(client, name, schedules.Definition(task="t", cron="30 2 * * *"), actor=ANN)
    backup = done("backup", 100)
    ended(client, replace(backup, finished=backup.nominal + timedelta(seconds=20)))
    first, *_ = (digest(client, ago, took_s) for ago, took_s in ((400, 41), (300, 45), (200, 49)))
    unfinished = digest(client, 100, 15, succeeded=5)

    assert "<dt>With subtasks</dt><dd>41 s</dd>" in pages.get(f"/runs/{first}").text
    assert "<dd>15 s so far</dd>" in pages.get(f"/runs/{unfinished}").text
    assert '15 s <small class="muted">so far' in pages.get("/runs/").text
    assert "Usually 45 s; the longest 49 s" in pages.get(f"/schedules/{observe.job_id('digest')}").text
    longest_first = pages.get("/schedules/?sort=duration").text
    assert longest_first.index(">45 s<") < longest_first.index(">20 s<")

    assert api.get(f"/api/v1/runs/{first}").get_json()["duration_seconds"] == 2
    assert observe.health_of(client, "digest").usual_seconds == 2
