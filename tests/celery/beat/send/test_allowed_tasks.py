"""`jobguard_allowed_tasks`: a beat sends no other task for anything that it finds in the store."""

from dataclasses import replace
from datetime import UTC, datetime, timedelta
from pathlib import Path
from typing import Any
from unittest.mock import Mock

import msgspec
import pytest
from celery import chain, signature

from jobguard import schedules
from jobguard.celery.beat.schedule.job import PlainMessage, ScheduledJob, stored_job
from jobguard.celery.beat.send.allowed_tasks import AllowedTasks
from jobguard.client import Client
from jobguard.errors import ConfigurationError
from jobguard.observe.views.overview import status
from jobguard.runs.records.encoding import encode, readable
from jobguard.runs.records.run import Done, Open
from jobguard.runs.records.schedule import CODE
from jobguard.schedules import Actor, Definition
from jobguard.settings import Settings
from tests.harness.beats import beats
from tests.harness.stores import Node
from tests.harness.workers import Bench, until

THEN = datetime(2020, 1, 1, tzinfo=UTC)
GOOD, BAD = dict(signature("mail.send")), dict(signature("db.drop"))


def stored(task: str = "mail.send", source: str = "run time", args: Any = (), **options: Any) -> ScheduledJob:
    record = Definition(task="t", every_seconds=60).record("job", by="ada", since=THEN)
    return stored_job(
        msgspec.structs.replace(record, task=task, source=source, args=list(args), options=options)
    )


def refusal(job: ScheduledJob, /, *patterns: str, **code: ScheduledJob) -> str:
    return AllowedTasks(patterns or ("mail.*",)).refusal(job, code)


@pytest.mark.parametrize(
    ("options", "named"),
    [
        ({"link": BAD}, "the task 'db.drop'"),
        ({"link": "db.drop"}, "the task 'db.drop'"),
        ({"link_error": [GOOD, BAD]}, "the task 'db.drop'"),
        ({"chain": [BAD, GOOD]}, "the task 'db.drop'"),
        ({"chord": BAD}, "the task 'db.drop'"),
        ({"link": GOOD | {"options": {"link_error": [BAD]}}}, "the task 'db.drop'"),
        ({"link": dict(chain(signature(BAD), signature(BAD))) | {"task": "mail.send"}}, "a chain inside"),
        ({"link": [[BAD]]}, "not a signature"),
        ({"link": GOOD | {"options": [["link", BAD]]}}, "not a signature"),
        ({"headers": {"task": "db.drop"}}, "the header 'task'"),
        ({"headers": {"errbacks": [BAD]}}, "the header 'errbacks'"),
        ({"headers": {"stamps": {"link": BAD}}}, "the header 'stamps'"),
        ({"headers": [["task", "db.drop"]]}, "the option 'headers'"),
        ({"link": GOOD | {"options": {"headers": {"task": "db.drop"}}}}, "the header 'task'"),
        ({"serializer": "pickle"}, "the option 'serializer'"),
        ({"content_type": "application/x-python-serialize"}, "the option 'content_type'"),
        ({"stamped_headers": ["link"]}, "the option 'stamped_headers'"),
    ],
)
def test_options_start_no_other_task(options: dict[str, Any], named: str) -> None:
    assert named in refusal(stored(**options))
    assert AllowedTasks(None).refusal(stored(**options), {}) == ""


def test_ordinary_options_are_allowed() -> None:
    options = {"queue": "mail", "expires": 60, "headers": {"tenant": 7}, "link": [GOOD], "chord": None}
    assert refusal(stored(serializer="json", **options)) == ""


def test_celerys_own_tasks_must_be_named() -> None:
    assert "'celery.map'" in refusal(stored("celery.map"), "*")
    assert refusal(stored("celery.backend_cleanup"), "celery.backend_cleanup") == ""


def test_only_this_beats_own_message_needs_no_permission() -> None:
    own = replace(stored("db.drop"), stored=None, plain=PlainMessage(["tmp"]))
    assert refusal(own) == refusal(stored("db.drop", CODE, ["tmp"]), job=own) == ""
    assert refusal(stored("db.drop", CODE, ["orders"]), job=own)
    assert refusal(stored("db.drop", CODE, ["tmp"]))


def test_the_report_checks_only_what_has_changed(monkeypatch: pytest.MonkeyPatch) -> None:
    """The scheduler asks for it every few seconds, also with 100,000 jobs."""
    monkeypatch.setattr("jobguard.celery.beat.send.allowed_tasks._LOOK_S", 0.0)
    allowed, own = AllowedTasks(["mail.*"]), replace(stored("db.drop"), stored=None, plain=PlainMessage())
    jobs = {"same": stored(), "bad": stored("db.wipe"), "changed": stored(), "job": stored("db.drop")}
    assert list(allowed.refused(jobs, {"job": own})) == ["bad"]
    checked = Mock(wraps=allowed.refusal)
    monkeypatch.setattr(allowed, "refusal", checked)
    jobs["changed"] = stored("db.drop")
    assert list(allowed.refused(jobs, {})) == ["bad", "changed", "job"]
    assert checked.call_count == 2
    assert not allowed.refused({"same": jobs["same"]}, {})


def test_the_setting_is_a_list_and_an_empty_one_allows_nothing(monkeypatch: pytest.MonkeyPatch) -> None:
    for text, read in (("a.b, c.*", ("a.b", "c.*")), ('["a.b"]', ("a.b",)), ("", ())):
        monkeypatch.setenv("JOBGUARD_ALLOWED_TASKS", text)
        assert Settings.from_environment().allowed_tasks == read
    assert AllowedTasks(()).refusal(stored(), {})
    monkeypatch.setenv("JOBGUARD_ALLOWED_TASKS", "[1]")
    with pytest.raises(ConfigurationError, match="names of tasks"):
        Settings.from_environment()


@pytest.mark.slow
def test_a_beat_refuses_every_kind_of_run_and_status_says_so(
    tmp_path: Path, store: Node, redis_url: str
) -> None:
    bench = Bench(tmp_path, store, redis_url, namespace="allowed-tasks")
    keys, ada = bench.keys, Actor(by="ada", via="test")
    with Client(store.url, namespace=bench.namespace, timeout=30) as client, beats(bench) as stage:
        stage.start(JOBGUARD_ALLOWED_TASKS="mail.*", TEST_QUEUE="allowed", TEST_TTL="15")
        for name, task, seconds in (
            ("good", "mail.send", 1),
            ("bad", "db.drop", 1),
            ("yearly", "db.drop", 3e7),
        ):
            schedules.add(client, name, Definition(task=task, every_seconds=seconds), actor=ada)
        schedules.trigger(client, "yearly", actor=ada)
        schedules.backfill(client, "bad", THEN, THEN + timedelta(seconds=1), count=1, actor=ada)
        rerun = Open(
            n=2, r=0, job="yearly", nominal=THEN, task="mail.send", trigger="catch-up", lost=1, reruns=3
        )
        rerun = msgspec.structs.replace(rerun, not_before=datetime.now(UTC))
        client.put(keys.open(rerun.occurrence), encode(rerun))

        def refused() -> set[tuple[str, str]]:
            dones = readable(client.prefix(keys.prefix("done")).kvs, Done)
            return {
                (each.job, each.trigger) for each in dones if "not allow the task 'db.drop'" in each.error
            }

        wanted = {("bad", "schedule"), ("bad", "backfill"), ("yearly", "manual"), ("yearly", "catch-up")}
        until(lambda: refused() >= wanted, "all are refused")
        until(
            lambda: len({each.headers["task"] for each in stage.messages("allowed")}) > 1,
            "the others are sent",
        )
        assert {each.headers["task"] for each in stage.messages("allowed")} == {"beats.work", "mail.send"}
        until(lambda: any(each.state == "not sent" for each in status(client).attention), "status names them")
        assert status(client).state == "trouble"
