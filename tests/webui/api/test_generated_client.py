"""A client that a program generates from the API's description works for every operation."""

import json
import subprocess
import sys
from datetime import UTC, datetime, timedelta
from importlib import import_module
from pathlib import Path
from types import ModuleType
from typing import Any

import pytest
from flask import Flask

from jobguard import Client, observe
from jobguard.runs.after import awaiting
from jobguard.runs.keys import Keys
from jobguard.runs.records.run import Open, Verdict
from jobguard.runs.records.schedule import Deploy
from jobguard.runs.records.subtasks import Failing
from jobguard_webui.api.openapi import describe
from tests.harness.config_readers import silent_reader
from tests.harness.sample_records import NOW, done, ended, put, queue, rejected, run_of
from tests.harness.stores import Kind
from tests.webui.conftest import TOKEN, served

pytestmark = pytest.mark.slow


@pytest.fixture(scope="session")
def kind() -> Kind:
    return "jobguard"


@pytest.fixture
def generated(app: Flask, tmp_path: Path, monkeypatch: pytest.MonkeyPatch) -> ModuleType:
    """Return the package that openapi-python-client generates. It must leave nothing out."""
    described, settings = tmp_path / "openapi.json", tmp_path / "settings.json"
    described.write_text(json.dumps(describe(app)))
    settings.write_text('{"post_hooks": []}')  # nobody reads this code
    subprocess.run(
        [
            *(
                sys.executable,
                "-m",
                "openapi_python_client",
                "generate",
                "--fail-on-warning",
                "--meta",
                "none",
            ),
            *("--path", described, "--config", settings, "--output-path", tmp_path / "generated_client"),
        ],
        check=True,
    )
    monkeypatch.syspath_prepend(tmp_path)
    return import_module("generated_client")


def test_a_generated_client_works_for_every_operation(
    client: Client, app: Flask, generated: ModuleType
) -> None:
    operations = {
        each["operationId"]: each["tags"][0]
        for path in describe(app)["paths"].values()
        for each in path.values()
        if "operationId" in each
    }
    models: Any = import_module("generated_client.models")
    called = set()
    with served(app) as url, queue(client, "reports"):
        people = generated.AuthenticatedClient(f"{url}/api/v1", TOKEN, raise_on_unexpected_status=True)
        probes = generated.Client(url, raise_on_unexpected_status=True)

        def ask(operation: str, *path: str, **how: Any) -> Any:
            called.add(operation)
            module = import_module(f"generated_client.api.{operations[operation]}.{operation}")
            answer = module.sync_detailed(
                *path, client=probes if operation in ("livez", "readyz") else people, **how
            )
            assert answer.status_code < 300, (operation, answer.content)
            assert answer.parsed is not None, operation
            return answer

        why = models.Reason(reason="a test")
        lease = client.grant(600).id
        rejected(client, run_of(client, "digest", lease=lease))
        ended(client, done("digest", 60, Verdict.FAILED))
        put(client, Keys(client.namespace).deploy(), Deploy(version=42, registered=NOW, by="h1"))

        for operation in (
            "livez",
            "readyz",
            "document_show",
            "alarms_show",
            "audit_index",
            "cluster_cluster",
            "cluster_doctor",
            "cluster_leaders",
            "cluster_status",
            "refusals_index",
            "workers_index",
            "schedules_late",
            "schedules_changes",
            "config_index",
            "deploy_show",
        ):
            ask(operation)

        wanted = [models.RunsIndexVerdictItem.RUNNING, models.RunsIndexVerdictItem.FAILED]
        runs = ask("runs_index", containing="DIG", verdict=wanted, since=NOW - timedelta(hours=1)).parsed
        assert [run.verdict for run in runs.items] == ["running", "failed"]
        assert ask("runs_show", runs.items[0].id).parsed.history[0].host == "worker-1"
        assert ask("runs_stack", runs.items[-1].id).parsed.why_none

        (lock,) = ask("locks_index", name="reports").parsed.items
        seen = ask("locks_show", lock.id).headers["ETag"]
        released = ask("locks_release", lock.id, body=models.Release(reason="a test"), if_match=seen).parsed
        assert released.released.host == "host-0"

        made = ask("config_put", "digest/batch", body=models.NewValue(value=[5]), if_none_match="*").parsed
        assert ask("config_show", "digest/batch").parsed.value == made.value == [5]
        assert ask("config_status", prefix="digest").parsed.hosts == []
        seen = ask("config_show", "digest/batch").headers["ETag"]
        ask("config_delete", "digest/batch", body=models.Deletion(reason="a test"), if_match=seen)
        assert len(ask("config_history", prefix="digest").parsed.items) == 2
        assert len(ask("config_roll_back", body=models.WantedRollback(key="digest")).parsed.changes) == 1
        values = models.WantedValues.from_dict({"values": {"db/host": "db1", "db/port": 5432}})
        assert len(ask("config_change", body=values).parsed.changes) == 2
        silent_reader(client, "web3")
        assert ask("config_dismiss", body=models.WantedDismissal(host="web3")).parsed.dismissed
        ask("deploy_install", body=models.WantedDeploy(version=42))

        new = models.NewSchedule(job="nightly", task="t", cron="30 2 * * *", args=[1, "two"], reason="a test")
        job = ask("schedules_add", body=new).parsed
        assert job.args == [1, "two"]
        seen = ask("schedules_show", job.id).headers["ETag"]
        changed = models.ChangedSchedule(task="t", cron="0 3 * * *", args=[{"a": None}])
        seen = ask("schedules_change", job.id, body=changed, if_match=seen).headers["ETag"]
        assert [each.args for each in ask("schedules_index").parsed.items] == [[{"a": None}]]
        assert len(ask("schedules_fires", job.id, count=3).parsed.fires) == 3
        ended(client, done("nightly", 60, Verdict.FAILED))
        cause = next(each.cause for each in observe.status(client).attention if "nightly" in each.jobs)
        assert ask("alarms_acknowledge", cause, body=why).parsed.acknowledged.note == "a test"
        ask("alarms_unacknowledge", cause, body=why)
        silence = models.Silence(until=datetime(2100, 1, 1, tzinfo=UTC))
        assert ask("alarms_silence_problem", cause, body=silence).parsed.jobs == ["nightly"]
        assert ask("alarms_silence", job.id, body=silence).parsed.kind == "silenced"
        ask("alarms_unsilence", job.id, body=why)
        failing = Failing(nominal=NOW, sent=2, failed=1, error="no such mailbox", since=NOW, at=NOW)
        put(client, Keys(client.namespace).failed_subtasks("nightly"), failing)
        ended(client, done("nightly", 50))
        cause = next(each.cause for each in observe.status(client).attention if each.can_be_closed)
        assert ask("alarms_close", cause, body=why).parsed.jobs == ["nightly"]
        ended(client, done("nightly", 40, Verdict.FAILED))
        wanted = [models.RunsPreviewAgainVerdictItem.FAILED]
        (bad,) = ask("runs_preview_again", verdict=wanted).parsed.runs
        ask("runs_start_all_again", body=models.AllAgain(count=1, verdict=["failed"]))
        ask("runs_start_again", bad.run_id, body=why, idempotency_key="another")
        start, end = datetime(2026, 11, 1, tzinfo=UTC), datetime(2026, 11, 3, tzinfo=UTC)
        count = ask("schedules_preview_backfill", job.id, start=start, end=end).parsed.count
        ask(
            "schedules_plan_backfill",
            job.id,
            body=models.Backfill(start=start, end=end, count=count, reason="a test"),
        )
        cancel = models.CancelBackfill(reason="a test")
        assert ask("schedules_cancel_backfill", job.id, body=cancel).parsed.stopped == count
        follower = awaiting(Open(n=1, r=0, job="report", nominal=NOW, task="t"), {"nightly": NOW}, NOW)
        put(client, Keys(client.namespace).open(follower.occurrence), follower)
        proceed = models.ProceedRequest(reason="a test")
        started = ask("runs_proceed", observe.run_id(follower.occurrence), body=proceed).parsed
        assert not observe.run(client, started.run_id).after
        paused = ask(
            "schedules_pause", job.id, body=models.Pause(reason="a test", until=NOW + timedelta(days=1))
        )
        assert paused.parsed.paused_until == NOW + timedelta(days=1)
        ask("schedules_resume", job.id, body=why)
        started = ask("schedules_trigger", job.id, idempotency_key="a test").parsed
        assert (
            ask("runs_stop", started.run_id, body=models.Stop(reason="a test")).parsed.verdict == "released"
        )
        ask("schedules_remove", job.id, body=why, if_match=seen)
    assert called == set(operations), "call each new operation above, too"
