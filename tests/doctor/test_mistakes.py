"""`jobguard doctor` finds common mistakes of new users, without a traceback."""

import os
import shlex
import socket
import subprocess
import sys
from collections.abc import Iterator
from contextlib import contextmanager
from datetime import UTC, datetime, timedelta
from pathlib import Path
from typing import Any
from urllib.parse import urlsplit

import pytest
import redis
from celery import Celery
from celery.beat import ScheduleEntry
from click.testing import CliRunner

import jobguard
from jobguard.celery.beat.schedule.job import ScheduledJob
from jobguard.cli import main
from jobguard.client import Client
from jobguard.doctor import celery_app as doctor
from jobguard.doctor.broker import broker, redelivered_after, unconsumed_queues, unserved_queues
from jobguard.doctor.celery_app import policy_line
from jobguard.doctor.schedulers import (
    Facts,
    PeriodicTaskRow,
    compare_rows,
    compared,
    often_skipped,
    other_schedulers,
)
from jobguard.doctor.store import missing_urls
from jobguard.etcd.wire import Member
from jobguard.observe import Deploy
from jobguard.runs.records.run import Done, Verdict
from jobguard.runs.records.schedule import CLEAN_UP, RUN_TIME, StoredSchedule
from jobguard.settings import Settings
from tests.celery.stage import jobs
from tests.harness import redis_program
from tests.harness.ports import free_ports, refusing_port
from tests.harness.workers import until

NOW = datetime(2026, 12, 23, 12, tzinfo=UTC)


@pytest.fixture
def app(tmp_path: Path) -> Iterator[Celery]:
    with Celery("project", broker="memory://", set_as_current=False) as app:
        app.conf.update(
            beat_scheduler="jobguard",
            beat_schedule={
                "digest": {"task": "digest", "schedule": 60.0},
                "report": {"task": "report", "schedule": 60.0},
            },
            beat_schedule_filename=str(tmp_path / "stock-schedule"),
        )
        jobguard.install(app)
        yield app


# --- the store ----------------------------------------------------------------------------------


@pytest.mark.slow
def test_a_refused_connection_is_reported_at_once() -> None:
    refused = CliRunner().invoke(main, ["doctor", "--endpoints", f"http://127.0.0.1:{refusing_port()}"])
    assert "Connection refused" in refused.stdout
    assert "Waiting" not in refused.stderr
    with socket.socket() as silent:
        silent.bind(("127.0.0.1", free_ports(1)[0]))
        silent.listen()
        url = f"http://127.0.0.1:{silent.getsockname()[1]}"
        waited = CliRunner().invoke(main, ["doctor", "--endpoints", url])
    assert f"Waiting for the store at {url}" in waited.stderr
    assert f"no endpoint answers: {url}" in waited.stdout


def test_an_app_that_names_one_node_of_three() -> None:
    nodes = [Member(name=f"s{n}", clientURLs=(f"http://h{n}:2379",)) for n in (1, 2, 3)]
    assert missing_urls(["http://h1:2379/"], nodes) == ["http://h2:2379", "http://h3:2379"]
    assert missing_urls([f"http://store{n}:2379" for n in (1, 2, 3)], nodes) == [], "other names"


def test_a_setting_from_a_variable_that_is_not_set(app: Celery, monkeypatch: pytest.MonkeyPatch) -> None:
    assert list(doctor._unset(app)) == []
    app.conf.jobguard_endpoints = os.environ.get("NO_SUCH_VARIABLE")
    (found,) = doctor._unset(app)
    assert found.text.startswith("jobguard_endpoints is None")
    assert "http://127.0.0.1:2379" in found.text
    monkeypatch.setenv("JOBGUARD_ENDPOINTS", "http://h1:2379")
    assert list(doctor._unset(app)) == []


# --- the broker ---------------------------------------------------------------------------------


@pytest.mark.parametrize(
    ("url", "said"),
    [("redsi://h1", "No such transport: redsi"), ("redis://h1:port/0", "Port could not be cast")],
)
def test_a_broker_url_that_is_wrong(app: Celery, url: str, said: str) -> None:
    app.conf.broker_url = url
    with Client([f"http://127.0.0.1:{refusing_port()}"]) as client:
        found = {each.check: each for each in doctor.check_app(app, client)}
    assert (found["broker"].status, said in found["broker"].text) == ("fail", True)


def test_a_package_that_is_missing(app: Celery, monkeypatch: pytest.MonkeyPatch) -> None:
    monkeypatch.setattr("kombu.transport._transport_cache", {})
    monkeypatch.setitem(sys.modules, "kombu.transport.redis", None)
    app.conf.broker_url = f"redis://127.0.0.1:{refusing_port()}"
    found = broker(app)
    assert found.status == "fail"
    assert 'pip install "celery[redis]"' in found.fix


def test_the_visibility_timeout_is_the_one_that_kombu_reads(app: Celery) -> None:
    app.conf.update(visibility_timeout=60, result_backend_transport_options={"visibility_timeout": 60})
    assert redelivered_after(app, "redis")[0] == 3600
    app.conf.broker_transport_options = {"visibility_timeout": 7200}
    assert redelivered_after(app, "redis")[0] == 7200


# --- the schedule -------------------------------------------------------------------------------


def planned(app: Celery) -> dict[str, ScheduledJob]:
    import celery.beat

    return jobs(app, celery.beat.Scheduler(app).schedule, Settings())


def test_a_schedule_in_force_that_is_not_this_codes(app: Celery) -> None:
    code = planned(app)
    stored = {name: job.definition(NOW, 3, "h1 pid 7") for name, job in code.items()}
    made = StoredSchedule(job="made", task="t", text="", fingerprint="", since=NOW, source=RUN_TIME)
    deploy = Deploy(version=3, by="h1 pid 7", registered_at=NOW, rolled_back_from=None, revision=1)
    assert compared(code, {**stored, "made": made}, deploy, 3).status == "pass"
    app.conf.beat_schedule = {
        "digest": {"task": "digest", "schedule": 30.0},
        "new": {"task": "new", "schedule": 60.0},
    }
    found = compared(planned(app), stored, deploy, 2)
    assert found.status == "warn"
    for part in (
        "new not active",
        "report active, but not",
        "digest (times from every 60 s to every 30 s)",
    ):
        assert part in found.text
    assert "jobguard_schedule_version above 3" in found.fix


def test_a_job_that_usually_takes_longer_than_its_period() -> None:
    def ended(job: str, verdict: Verdict, reason: str = "") -> Done:
        return Done(job=job, nominal=NOW, verdict=verdict, nonce="n", finished=NOW, reason=reason)

    skipped = ended("long", Verdict.SKIPPED, "2026-12-23T12:00:00Z is running on h1 pid 7 since 12:00:00")
    paused = ended("paused", Verdict.SKIPPED, "the job was paused")
    found = list(often_skipped([skipped, ended("long", Verdict.RAN), paused] * 5))
    assert [each.text.partition(" were")[0] for each in found] == ["long: 5 of its last 10 runs"]
    assert "time_limit" in found[0].fix
    assert not list(often_skipped([skipped, *[ended("long", Verdict.RAN)] * 19]))


# --- other schedulers ---------------------------------------------------------------------------


def test_tables_of_django_celery_beat() -> None:
    ours = {"digest": "news.digest"}
    digest = PeriodicTaskRow("digest", "news.digest", NOW - timedelta(hours=1))
    clean_up = PeriodicTaskRow("celery.backend_cleanup", "celery.backend_cleanup", NOW)
    assert list(compare_rows([digest, clean_up], ours, NOW)) == [], "it is installed, and nothing more"
    (theirs,) = compare_rows([digest, PeriodicTaskRow("report", "news.report", NOW)], ours, NOW)
    assert (theirs.status, theirs.text.endswith("does not send: report")) == ("warn", True)
    (runs,) = compare_rows([PeriodicTaskRow("digest", "news.digest", NOW - timedelta(seconds=20))], ours, NOW)
    assert (runs.status, "sent digest, the last one 20 s ago" in runs.text) == ("fail", True)


@pytest.mark.parametrize(("switched_s_ago", "status"), [(10, "warn"), (200, "fail")])
def test_a_trace_fails_only_if_it_is_newer_than_the_switch(
    app: Celery, tmp_path: Path, switched_s_ago: int, status: str
) -> None:
    """A beat writes its file as it stops. On Python 3.13, jobguard's beat touches two more by reading it."""
    now = datetime.now(UTC)
    wrote, switched = now - timedelta(seconds=105), now - timedelta(seconds=switched_s_ago)
    app.conf.update(beat_scheduler="jobguard", beat_schedule_filename=str(tmp_path / "schedule"))
    for name in ("schedule", "schedule-shm", "schedule-wal"):
        (tmp_path / name).touch()
    os.utime(tmp_path / "schedule", (wrote.timestamp(),) * 2)
    facts = Facts(workers={}, tasks={}, broker_answers=False, guarded_since=switched)
    found = [
        *other_schedulers(app, facts, one_was_found=False),
        *compare_rows([PeriodicTaskRow("digest", "t", wrote)], {"digest": "t"}, now, switched),
    ]
    assert [each.status for each in found] == [status, status]
    (tmp_path / "schedule-wal").write_text("the beat's next write")
    assert [each.status for each in other_schedulers(app, facts, one_was_found=False)] == ["fail"]


def test_a_redbeat_whose_lock_is_not_in_the_broker(app: Celery, redis_url: str) -> None:
    facts = Facts(workers={}, tasks={}, broker_answers=True)

    def found(**settings: Any) -> list[str]:
        app.conf.update(settings)
        return [each.text for each in other_schedulers(app, facts, one_was_found=False)]

    assert [text.partition(";")[0] for text in found()] == ["no other scheduler is configured or detected"]
    with redis.Redis.from_url(redis_url) as connection:
        connection.set("redbeat::lock", "x", ex=60)
        assert found(redbeat_redis_url=redis_url) == ["a redbeat scheduler holds redbeat::lock"]
        connection.delete("redbeat::lock")
    (said,) = found(redbeat_redis_url=f"redis://127.0.0.1:{refusing_port()}")
    assert "cannot find out whether" in said


@pytest.mark.parametrize("key", ["redbeat:shop-lock", "shop-lock"], ids=["since 2.3.0", "before"])
def test_a_redbeat_with_its_own_lock_key(app: Celery, redis_url: str, key: str) -> None:
    app.conf.update(redbeat_redis_url=redis_url, redbeat_lock_key="shop-lock")
    facts = Facts(workers={}, tasks={}, broker_answers=True)
    with redis.Redis.from_url(redis_url) as connection:
        connection.set(key, "x", ex=60)
        found = list(other_schedulers(app, facts, one_was_found=False))
        connection.delete(key)
    assert [(each.status, each.text) for each in found] == [("fail", f"a redbeat scheduler holds {key}")]


@pytest.mark.parametrize(("settings", "status"), [({}, "pass"), ({"redbeat_lock_timeout": 60}, "warn")])
def test_only_a_project_with_redbeat_hears_that_its_lock_cannot_be_read(
    app: Celery, redis_url: str, settings: dict[str, Any], status: str
) -> None:
    facts = Facts(workers={}, tasks={}, broker_answers=True)
    app.conf.update(
        settings,
        broker_url=redis_url.replace("//", "//shop:secret@"),
        broker_transport_options={"global_keyprefix": "shop:"},
    )
    with redis.Redis.from_url(redis_url) as connection:
        connection.execute_command("ACL", "SETUSER", "shop", "on", ">secret", "~shop:*", "&*", "+@all")  # type: ignore[no-untyped-call]
        found = list(other_schedulers(app, facts, one_was_found=False))
        connection.acl_deluser("shop")
    assert [each.status for each in found] == [status]


@pytest.mark.slow
def test_a_redbeat_behind_sentinel(app: Celery, redis_url: str, tmp_path: Path) -> None:
    with redis.Redis.from_url(redis_url) as connection, sentinel(redis_url, tmp_path) as port:
        connection.set("redbeat::lock", "x", ex=60)
        try:
            app.conf.broker_url = f"sentinel://127.0.0.1:{port}/0"
            app.conf.broker_transport_options = {"master_name": "main"}
            facts = Facts(workers={}, tasks={}, broker_answers=True)
            (as_broker,) = other_schedulers(app, facts, one_was_found=False)
            app.conf.update(
                broker_url="memory://",
                redbeat_redis_url="redis-sentinel://",
                redbeat_redis_options={"sentinels": [("127.0.0.1", port)], "service_name": "main"},
            )
            (by_itself,) = other_schedulers(app, facts, one_was_found=False)
        finally:
            connection.delete("redbeat::lock")
    assert as_broker.text == by_itself.text == "a redbeat scheduler holds redbeat::lock"


@contextmanager
def sentinel(redis_url: str, directory: Path) -> Iterator[int]:
    """Start a sentinel that knows the test's broker as `main`, and yield its port."""
    (port,) = free_ports(1)
    master = urlsplit(redis_url).port
    settings = directory / "sentinel.conf"
    settings.write_text(f"port {port}\nbind 127.0.0.1\nsentinel monitor main 127.0.0.1 {master} 1\n")
    log = (directory / "sentinel.log").open("wb")
    command = [str(redis_program.program()), str(settings), "--sentinel"]
    process = subprocess.Popen(command, cwd=directory, stdout=log)
    try:
        with redis.Redis(port=port) as connection:
            until(lambda: _knows_a_master(connection), "sentinel knows the master")
        yield port
    finally:
        process.kill()
        process.wait()
        log.close()


def _knows_a_master(connection: redis.Redis) -> bool:
    try:
        return bool(connection.execute_command("SENTINEL", "get-master-addr-by-name", "main"))  # type: ignore[no-untyped-call]
    except redis.ConnectionError:
        return False


@pytest.mark.parametrize(
    ("backend", "jobs", "statuses"),
    [
        ("disabled", [], []),
        ("cache+memory://", [], []),
        ("db+sqlite://", [], ["warn"]),
        ("disabled", ["digest"], ["fail"]),
    ],
)
def test_an_unread_queue_with_only_the_clean_up_job(
    backend: str, jobs: list[str], statuses: list[str]
) -> None:
    with Celery(backend=backend, set_as_current=False) as app:
        found = unconsumed_queues(app, dict.fromkeys([CLEAN_UP, *jobs], "celery"), {"misc"})
        assert [each.status for each in found] == statuses


def test_a_policy_is_shown_as_the_project_writes_its_settings(monkeypatch: pytest.MonkeyPatch) -> None:
    with Celery(set_as_current=False) as app:
        assert policy_line(app, "a", dst="once") == 'jobguard_jobs = {"a": {"dst": "once"}}'
        monkeypatch.setenv("JOBGUARD_JOBS", '{"*": {"spread": 5}}')
        (word,) = shlex.split(policy_line(app, "it's", dst="once"))
    assert word == """JOBGUARD_JOBS={"*": {"spread": 5}, "it's": {"dst": "once"}}"""


def test_a_queue_that_celery_refuses_to_send_to(app: Celery) -> None:
    app.conf.task_create_missing_queues = False
    entries = {
        queue: ScheduleEntry(queue, "t", schedule=60.0, options={"queue": queue}, app=app)
        for queue in ("celery", "reports")
    }
    (found,) = unserved_queues(app, [], jobs(app, entries, Settings()).values())
    assert found.text == "no beat can send reports: Queue 'reports' missing from task_queues"
