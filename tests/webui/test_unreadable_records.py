"""A record that newer code wrote, or that is damaged, takes no page down and hides no other record."""

import pytest
from flask import Flask
from flask.testing import FlaskClient

from jobguard import Client, observe, schedules
from jobguard.operate import people
from jobguard.operate.audited import Actor
from jobguard.operate.manual_runs import repeat_of
from jobguard.runs.keys import Keys
from jobguard.runs.records.run import Verdict
from jobguard.runs.records.schedule import Deploy
from jobguard.runs.summary.job_summary import JobDays, JobSummary, Summarised
from jobguard_webui.reading import expire_all
from tests.harness.sample_records import NOT_SOON, NOW, done, ended, put, rejected, run_of, worker

ANN = Actor(by="ann", via="test", reason="asked for")
YEARLY = schedules.Definition(task="t", cron=NOT_SOON)
PAGES = ("/", "/schedules/", "/runs/", "/runs/?containing=i", "/locks/", "/workers/", "/audit/")
ROUTES = ("status", "schedules", "runs", "locks", "workers", "audit", "refusals")


def test_the_audit_log_shows_a_run_that_was_started_again(client: Client, pages: FlaskClient) -> None:
    schedules.add(client, "digest", YEARLY, actor=ANN)
    ended(client, failed := done("digest", 60, Verdict.FAILED))
    again = repeat_of(client, observe.run_id(failed.occurrence), actor=ANN)
    assert pages.get("/audit/").status_code == 200
    what = f"the run of {failed.occurrence.stamp}, as the run of {again.stamp}"
    assert observe.audit(client).items[0].what == observe.schedule_changes(client).items[0].what == what


@pytest.mark.slow
def test_each_kind_of_record_may_be_unreadable(
    client: Client, app: Flask, pages: FlaskClient, api: FlaskClient
) -> None:
    keys, lease = Keys(client.namespace), client.grant(600).id
    schedules.add(client, "victim", YEARLY, actor=ANN)
    schedules.pause(client, "victim", actor=ANN)
    people.add(client, "eve", "viewer", actor=ANN)
    ended(client, done("victim", 60, Verdict.FAILED))
    worker(client, "prefork", lease=lease)
    rejected(client, running := run_of(client, "victim", lease=lease))
    put(client, keys.summary("victim"), JobSummary())
    put(client, keys.days("victim"), JobDays())
    put(client, keys.summarised(), Summarised(revision=0))
    put(client, keys.deploy(), Deploy(registered=NOW))
    paths = [*PAGES, *(f"/api/v1/{each}" for each in ROUTES), "/metrics"]
    details = [f"/schedules/{observe.job_id('victim')}", f"/runs/{observe.run_id(running)}"]
    with client.once("backup", cron="0 2 * * *", zone="UTC"):
        victims = {keys.parts(kv.key)[0]: kv for kv in client.prefix(keys.prefix()).kvs}
        schedules.add(client, "digest", YEARLY, actor=ANN)
        for kind, kv in victims.items():
            client.put(kv.key, b'{"v":2}', kv.lease)
            expire_all(app)
            for path in paths + details:
                answer = (pages if path in (*PAGES, *details) else api).get(path)
                assert answer.status_code in ((200, 404) if path in details else (200,)), (kind, path)
            assert "digest" in pages.get("/schedules/").text
            if kind in ("schedules", "open", "active"):
                assert "The state of victim is unknown" in api.get("/api/v1/status").text, kind
            client.put(kv.key, kv.value, kv.lease)
