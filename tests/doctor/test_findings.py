"""`jobguard doctor` finds each mistake by which a job could run twice or not at all, and says what to do."""

import json
import re
import subprocess
import sys
import time
from collections.abc import Iterator
from datetime import UTC, datetime, timedelta
from functools import partial
from pathlib import Path
from typing import Any

import msgspec
import pytest
import redis
from celery import Celery
from celery.schedules import crontab
from click.testing import CliRunner, Result
from kombu import Queue
from msgspec.structs import replace

import jobguard
from jobguard import schedules
from jobguard.alarms.outbox import JobEvent
from jobguard.celery.beat.schedule.former_beat import TakeoverNote
from jobguard.celery.worker.worker_entry import advertisement
from jobguard.cli import main
from jobguard.client import Client
from jobguard.doctor.broker import redelivered_after
from jobguard.doctor.celery_app import WorkerReports, call_limits, check_app
from jobguard.doctor.findings import Finding, diagnosis
from jobguard.doctor.store import check_store, clock_change
from jobguard.jobs.times import cron
from jobguard.runs.records.encoding import decode, encode
from jobguard.runs.records.run import Done, Verdict
from jobguard.runs.records.worker import Worker, task_digests
from tests.harness.beats import beats
from tests.harness.celery_version import needs_celery
from tests.harness.ports import refusing_port
from tests.harness.stores import IN_PLACE_OF_OURS, running
from tests.harness.workers import Bench, until

Found = dict[str, list[Finding]]

REFUSES = refusing_port()
NOBODY = f"http://127.0.0.1:{REFUSES}"


@pytest.fixture
def app(bench: Bench, monkeypatch: pytest.MonkeyPatch) -> Iterator[Celery]:
    """A project without mistakes. Each test spoils one thing."""
    app = Celery("project", broker=bench.broker, set_as_current=False)
    app.conf.update(
        beat_scheduler="jobguard",
        beat_schedule={"digest": {"task": "digest", "schedule": 60.0}},
        beat_schedule_filename=str(bench.directory / "stock-schedule"),
        jobguard_endpoints=[bench.store.url],
        jobguard_namespace=bench.namespace,
    )
    jobguard.install(app)
    task(app, "digest", acks_late=True)
    monkeypatch.setattr("jobguard.celery.ask_workers.WORKER_ANSWER_S", 0.1)  # most tests have no worker
    yield app
    app.close()


def task(app: Celery, name: str, **options: Any) -> None:
    def body() -> None: ...

    app.task(name=name, shared=False, **options)(body)


def find(app: Celery, bench: Bench) -> Found:
    found: Found = {}
    with Client([bench.store.url], namespace=bench.namespace, timeout=30) as client:
        for finding in check_app(app, client):
            assert finding.fix or finding.status == "pass", finding
            found.setdefault(finding.check, []).append(finding)
    return found


def said(found: Found, check: str) -> tuple[str, str]:
    (finding,) = found[check]
    return finding.status, finding.text


def cli(*options: str, **environment: str) -> Result:
    return CliRunner(env=environment).invoke(main, ["doctor", *options], catch_exceptions=False)


# --- a system that runs -------------------------------------------------------------------------


@pytest.mark.slow
def test_a_project_with_one_of_each_kind_of_worker(bench: Bench) -> None:
    """Call the command as an operator does, with a prefork worker, one in threads, and an unguarded one."""
    of_the_store, sound = ("durability", "connections") if IN_PLACE_OF_OURS else ("quorum", "space")
    environment = {"TEST_GUARD": "1", "TEST_SCHEDULE": '{"work": 3e7}'}  # not due meanwhile, and so not late
    with beats(bench) as on:
        on.start(**environment)
        on.start(**environment)
        app = "tests.celery.beat_app"
        bench.worker(app=app, ready=False, **environment)
        bench.worker("-P", "threads", app=app, ready=False, **environment)
        bench.worker(app=app, ready=False, TEST_SCHEDULE=environment["TEST_SCHEDULE"])
        until(lambda: any(beat.leads for beat in on.beats), "a beat leads")
        for worker in bench.workers:
            worker.wait_until_ready()
        until(lambda: len(bench.advertised()) == 2, "two guard")
        until(lambda: len(bench.client.prefix(bench.keys.prefix("elections")).kvs) == 2, "one stands by")

        def ask() -> dict[str, Any] | None:
            """Return all findings; None if there are others, because a busy host answers late."""
            asked = subprocess.run(
                [sys.executable, "-m", "celery", "-A", app, "jobguard", "doctor", "-o", "json"],
                env=bench.environment(**environment),
                capture_output=True,
                text=True,
                timeout=60,
                check=False,
            )
            assert asked.returncode in (0, 1), asked.stdout + asked.stderr
            print(asked.stdout)
            found = {each["check"]: each for each in json.loads(asked.stdout)["findings"]}
            by_status = {
                status: {name for name, each in found.items() if each["status"] == status}
                for status in ("fail", "warn")
            }
            if by_status != {"fail": {"workers"}, "warn": {"notify", "heartbeat", of_the_store, "pools"}}:
                return None
            assert asked.returncode == 1
            return found

        found = until(ask, "one thing to fix and two to know")
    assert "does not guard w3@test" in found["workers"]["text"]
    assert "jobguard.install(app)" in found["workers"]["fix"]
    assert "w2@test (thread)" in found["pools"]["text"]
    for name in ("endpoints", sound, "clock", "beats", "install", "broker", "schedulers", "tasks"):
        assert found[name]["status"] == "pass", found[name]


# --- the store ----------------------------------------------------------------------------------


def test_without_a_store_everything_else_is_examined(bench: Bench, app: Celery) -> None:
    with Client([NOBODY], namespace=bench.namespace) as client:
        found = {each.check: each for each in check_app(app, client)}
    assert found["endpoints"].status == "fail"
    assert "Connection refused" in found["endpoints"].text
    assert found["broker"].status == "pass"
    assert "quorum" not in found


@pytest.mark.slow
def test_a_store_without_a_quorum_is_reported(tmp_path: Path, app: Celery) -> None:
    with running("jobguard", tmp_path, 3) as cluster:
        for node in cluster.nodes[1:]:
            node.kill()
        with Client(cluster.endpoints, timeout=1) as client:
            found = {each.check: each for each in check_app(app, client)}
    assert "1 of 3 endpoints answer" in found["endpoints"].text
    assert found["quorum"].status == "fail"
    assert found["broker"].status == "pass"


@pytest.mark.of_nodes
def test_an_endpoint_that_is_away_and_a_missing_leader(bench: Bench) -> None:
    with Client([bench.store.url, NOBODY], namespace=bench.namespace) as client:
        found = {each.check: each for each in check_store(client)}
    assert (found["endpoints"].status, found["endpoints"].text) == (
        "warn",
        f"1 of 2 endpoints answer; not {NOBODY}",
    )
    assert (found["beats"].status, found["beats"].text[:13]) == ("fail", "No beat leads")


def test_a_worker_that_is_too_old_to_run_beside_this_build_is_named(bench: Bench) -> None:
    for name, release in {"old@test": "1.3.0", "previous@test": "1.4.0", "later@test": "1.10.0"}.items():
        entry = replace(advertisement(name, "prefork", 1), version=release)
        bench.client.put(bench.keys.worker(name), encode(entry))
    with Client([bench.store.url], namespace=bench.namespace) as client:
        (finding,) = (it for it in check_store(client) if (it.check, it.status) == ("versions", "fail"))
    assert finding.text.startswith("jobguard on old@test is older than 1.4,")


@pytest.mark.of_nodes
def test_so_is_such_a_node(bench: Bench, monkeypatch: pytest.MonkeyPatch) -> None:
    monkeypatch.setattr("jobguard.observe.facts.cluster.build", lambda *_: "jobguard 0.8.0")
    (finding,) = (it for it in check_store(bench.client) if it.check == "versions")
    assert finding.status == "fail"
    assert "is older than 1.4," in finding.text


def test_events_that_the_webhooks_receiver_does_not_take(bench: Bench) -> None:
    now = datetime.now(UTC)
    with Client([bench.store.url], namespace=bench.namespace) as client:
        for hours in (0.0, 0.2, 0.1, 30.0):
            event = JobEvent(id=str(hours), at=now - timedelta(hours=hours), event="failed", job="digest")
            client.put(bench.keys.event(event.id), encode(event))
        (found,) = (each for each in check_store(client) if each.check == "webhook")
    assert found.status == "warn"
    assert "has not taken 2 events about jobs, the oldest for 12 min" in found.text


def clock_finding(client: Client, expected: str) -> Finding | None:
    """Return the finding; None if its status is another, because a busy host may read an answer late."""
    (found,) = (each for each in check_store(client) if each.check == "clock")
    return found if found.status == expected else None


def test_a_clock_that_is_off(bench: Bench, monkeypatch: pytest.MonkeyPatch) -> None:
    for ahead, expected in ((60.0, "fail"), (4.0, "warn"), (0.0, "pass")):
        clock = time.time
        with monkeypatch.context() as patched, Client([bench.store.url], timeout=30) as client:
            patched.setattr("time.time", lambda ahead=ahead, clock=clock: clock() + ahead)
            found = until(partial(clock_finding, client, expected), f"{ahead} s off: {expected}")
    assert diagnosis([found]).worst == "pass"


def test_the_command_without_an_app_says_what_it_did_not_see(bench: Bench) -> None:
    seen = cli(JOBGUARD_ENDPOINTS=bench.store.url)
    assert seen.exit_code == 1
    assert "fail  beats" in seen.stdout
    assert "fix: celery -A proj jobguard doctor" in seen.stdout
    misspelt = cli("-o", "json", JOBGUARD_SESSION_TTL="soon")
    (finding,) = json.loads(misspelt.stdout)["findings"]
    assert (finding["check"], finding["status"]) == ("settings", "fail")
    assert "JOBGUARD_SESSION_TTL = 'soon' cannot be used" in finding["text"]


# --- the app ------------------------------------------------------------------------------------


@pytest.mark.parametrize(
    ("spoilt", "check", "status", "text"),
    [
        ({"beat_scheduler": "celery.beat:PersistentScheduler"}, "schedulers", "fail", "publishes unguarded"),
        ({"beat_scheduler": "nowhere:Scheduler"}, "schedulers", "fail", "publishes unguarded"),
        (
            {"beat_scheduler": "tests.celery.beat.messages:PerTenant"},
            *("schedulers", "pass", "no other scheduler"),
        ),
        ({"task_always_eager": True}, "eager", "fail", "itself, unguarded"),
        ({"task_protocol": 1}, "protocol", "fail", "do not carry the headers"),
        ({"jobguard_jobs": {"digets": {}}}, "schedule", "fail", "did you mean 'digest'"),
        ({"broker_url": f"redis://127.0.0.1:{REFUSES}/0"}, "broker", "fail", "cannot be reached"),
        (
            {"worker_cancel_long_running_tasks_on_connection_loss": True},
            *("acks", "warn", "a short loss of the broker stops digest"),
        ),
        ({"broker_transport_options": {"visibility_timeout": 100}}, "redelivery", "fail", "run for 120 s"),
        (
            {"broker_transport_options": {"visibility_timeout": 200}},
            *("redelivery", "warn", "after 200 s"),
        ),
        ({}, "redelivery", "pass", "visibility_timeout is 3600 s; jobs with acks_late: 1"),
        ({}, "schedulers", "pass", "no other scheduler"),
        ({}, "workers", "warn", "no worker answers a ping"),
    ],
)  # fmt: skip
def test_settings_by_which_a_job_could_run_twice_are_found(
    bench: Bench, app: Celery, spoilt: dict[str, Any], check: str, status: str, text: str
) -> None:
    _ran_for(bench, "digest", 120)
    app.conf.update(spoilt)
    found = find(app, bench)
    assert said(found, check)[0] == status
    assert text in said(found, check)[1]
    assert ("workers" in found) is ("broker_url" not in spoilt)  # without a broker, no worker counts as away


@pytest.mark.parametrize(
    ("pool", "status", "text"),
    [
        ("solo", "pass", "the store lists w@h with the solo pool, which answers only between tasks"),
        ("prefork", "warn", "no worker answers a ping, although the store lists w@h"),
    ],
)
def test_a_silent_worker_that_the_store_lists_need_not_be_started(
    bench: Bench, app: Celery, pool: str, status: str, text: str
) -> None:
    entry = replace(advertisement("w@h", pool, 1, app), queues=("celery",), tasks=task_digests(app.tasks))
    bench.client.put(bench.keys.worker(entry.worker), encode(entry))
    found = find(app, bench)
    assert said(found, "workers") == (status, text)
    assert not [
        each for some in found.values() for each in some if re.match("start (one|a worker)", each.fix)
    ]


def _ran_for(bench: Bench, job: str, seconds: float) -> None:
    finished = datetime.now(UTC)
    started = finished - timedelta(seconds=seconds)
    done = Done(
        job=job, nominal=started, verdict=Verdict.RAN, nonce="n", finished=finished, started=started
    )  # fmt: skip
    bench.client.put(bench.keys.done(done.occurrence), encode(done))


@pytest.mark.slow
def test_a_running_job_counts_for_the_longest_run(bench: Bench, app: Celery) -> None:
    bench.worker()
    occurrence = bench.plan("digest", "run_once")
    bench.send(occurrence, "run_once", 1, str(bench.gate("never")))
    bench.started(occurrence)
    app.conf.broker_transport_options = {"visibility_timeout": 0.1}
    found = until(lambda: find(app, bench)["redelivery"], "it is looked at")
    assert found[0].status == "fail"


def test_the_shortest_consumer_timeout_of_all_queues_counts(app: Celery) -> None:
    app.conf.task_queues = [Queue("celery", queue_arguments={"x-consumer-timeout": 60_000})]
    assert redelivered_after(Celery(set_as_current=False), "amqp")[0] == 1800
    assert redelivered_after(app, "pyamqp")[0] == 60
    longer = Queue("long", queue_arguments={"x-consumer-timeout": 7_200_000})
    app.conf.task_queues = [longer]
    app.amqp.__dict__.pop("queues", None)
    assert redelivered_after(app, "amqp")[0] == 7200
    app.conf.task_queues = [longer, Queue("celery")]
    app.amqp.__dict__.pop("queues", None)
    assert redelivered_after(app, "amqp")[0] == 1800, "the server's own, for the other queue"


def test_publishing_without_confirmation_is_reported(app: Celery) -> None:
    from jobguard.doctor.broker import messages

    app.conf.broker_url = f"amqp://127.0.0.1:{REFUSES}//"
    found = {each.check: each.status for each in messages(app, {"digest": "digest"}, {})}
    assert found["confirm"] == "warn"
    app.conf.broker_transport_options = {"confirm_publish": True}
    found = {each.check: each.status for each in messages(app, {"digest": "digest"}, {})}
    assert found["confirm"] == "pass"


@needs_celery(5, 5, "quorum queues")
def test_a_quorum_queue_that_keeps_no_retry_until_it_is_due(app: Celery) -> None:
    from jobguard.doctor.broker import messages

    app.conf.update(broker_url=f"amqp://127.0.0.1:{REFUSES}//", task_default_queue_type="quorum")
    found = {each.check: each for each in messages(app, {}, {})}
    assert found["countdown"].text.startswith("celery: a quorum queue of a direct exchange")
    topical = Celery(broker=f"amqp://127.0.0.1:{REFUSES}//", set_as_current=False)
    topical.conf.update(task_default_queue_type="quorum", task_default_exchange_type="topic")
    assert "countdown" not in {each.check for each in messages(topical, {}, {})}


def test_tasks_that_nothing_guards(bench: Bench, app: Celery) -> None:
    task(app, "importer", acks_late=True, reject_on_worker_lost=True)
    task(app, "short", acks_late=True, time_limit=60)
    task(app, "early")
    task(app, "in turn", acks_late=True, jobguard={"lock": []})
    found = find(app, bench)["unguarded"]
    assert [each.text.partition(":")[0] for each in found] == ["importer", "importer"]


@pytest.mark.slow
def test_an_app_that_guards_nothing(bench: Bench) -> None:
    with Celery("unguarded", broker=bench.broker, set_as_current=False) as app:
        assert said(find(app, bench), "install")[0] == "fail"


@pytest.mark.covers("P7")
def test_a_schedule_where_the_clocks_change(bench: Bench, app: Celery) -> None:
    app.conf.update(
        timezone="Europe/Berlin",
        beat_schedule={
            "gap": {"task": "digest", "schedule": crontab(hour=2, minute=30)},
            "meant": {"task": "digest", "schedule": crontab(hour=2, minute=15)},
            "noon": {"task": "digest", "schedule": crontab(hour=12, minute=0)},
        },
        jobguard_jobs={"meant": {"dst": "skip"}},
    )
    status, text = said(find(app, bench), "dst")
    assert (status, text.partition(" ")[0]) == ("warn", "gap")
    assert "does not exist" in text or "comes twice" in text
    app.conf.jobguard_jobs = {"*": {"dst": "once"}}
    assert said(find(app, bench), "dst")[0] == "pass"


@pytest.mark.parametrize(
    ("fields", "said"),
    [
        ("30 2 * 3 0", "02:30 does not exist, so the job runs right afterwards"),
        ("30 2 * 10 0", "02:30 comes twice, and the job runs only the first time"),
        ("*/30 2 * 10 0", ""),  # it runs both times, whatever `dst` says
    ],
)
def test_what_happens_by_default_when_the_clocks_change(fields: str, said: str) -> None:
    assert clock_change(cron(fields, "Europe/Berlin")).partition(" ")[2] == said


def test_a_schedule_made_at_run_time_where_the_clocks_change(bench: Bench, app: Celery) -> None:
    actor = schedules.Actor(by="ann", via="test", reason="to see it found")
    at_half_past_two = schedules.Definition(task="digest", cron="30 2 * * *", zone="Europe/Berlin")
    said_so = msgspec.structs.replace(at_half_past_two, dst="once")
    with Client([bench.store.url], namespace=bench.namespace, timeout=30) as client:
        assert "dst" not in {each.check for each in check_store(client)}, "there is none to look at"
        schedules.add(client, "made", at_half_past_two, actor=actor)
        schedules.add(client, "meant", said_so, actor=actor)
        schedules.add(client, "often", schedules.Definition(task="digest", every_seconds=60), actor=actor)
        (alone,) = (each for each in check_store(client) if each.check == "dst")
        beside_the_code = find(app, bench)["dst"]
        assert [schedules.get(client, job).dst for job in ("made", "meant")] == ["", "once"]
        schedules.change(client, "made", said_so, actor=actor)
        (fixed,) = (each for each in check_store(client) if each.check == "dst")
    assert (alone.status, alone.text.partition(" ")[0]) == ("warn", "made")
    assert "does not exist" in alone.text or "comes twice" in alone.text
    assert "jobguard schedules change made --dst once" in alone.fix
    assert alone in beside_the_code
    assert [each.status for each in beside_the_code] == ["warn", "pass"]
    assert fixed.status == "pass"


# --- other schedulers ---------------------------------------------------------------------------


def test_the_note_of_our_own_beat_is_no_trace_of_a_stock_beat(bench: Bench, app: Celery) -> None:
    note = TakeoverNote(app.conf.beat_schedule_filename, {"digest": datetime.now(UTC)})
    note.write()
    assert note.exists()
    assert [finding.status for finding in find(app, bench)["schedulers"]] == ["pass"]


def test_a_stock_beat_and_a_redbeat_beside_ours(bench: Bench, app: Celery) -> None:
    import redis

    (bench.directory / "stock-schedule.db").touch()
    with redis.Redis.from_url(bench.broker) as connection:
        connection.set("redbeat::lock", "x", ex=60)
        found = find(app, bench)["schedulers"]
        connection.delete("redbeat::lock")
    assert {each.status for each in found} == {"fail"}
    assert ["a stock beat wrote" in found[0].text, "redbeat" in found[1].text] == [True, True]


@pytest.mark.slow
def test_a_job_whose_task_no_worker_knows(bench: Bench, app: Celery, monkeypatch: pytest.MonkeyPatch) -> None:
    monkeypatch.setattr("jobguard.celery.ask_workers.WORKER_ANSWER_S", 1.0)
    bench.worker()
    made = schedules.Definition(task="nightyl", every_seconds=60)
    actor = schedules.Actor(by="ann", via="test", reason="to see it found")
    with Client([bench.store.url], namespace=bench.namespace, timeout=30) as client:
        schedules.add(client, "nightly", made, actor=actor)
        elsewhere = schedules.Definition(task="run_once", every_seconds=60, options={"queue": "reports"})
        schedules.add(client, "report", elsewhere, actor=actor)
    app.conf.beat_schedule = {"digest": {"task": "digets", "schedule": 60.0}}

    def ask() -> Found | None:
        found = find(app, bench)
        return found if {"tasks", "queues"} <= found.keys() and said(found, "workers")[0] == "pass" else None

    found = until(ask, "the worker answers")
    assert [each.text for each in found["tasks"]] == [
        "digest: no responding worker knows task digets",
        "nightly: no responding worker knows task nightyl",
    ]
    unconsumed = "no responding worker consumes queue reports, which gets the runs of report"
    assert unconsumed in [each.text for each in found["queues"]]
    entry = decode(bench.client.get(bench.keys.worker("w1@test")).value, Worker)
    assert (entry.queues, entry.knows("run_once"), entry.knows("digets")) == (("celery",), True, False)
    assert "set differently on w1@test (celery.beat:PersistentScheduler)" in said(found, "schedulers")[1]


@pytest.mark.slow
def test_two_workers_with_one_name_both_count_and_are_named(
    bench: Bench, app: Celery, monkeypatch: pytest.MonkeyPatch
) -> None:
    monkeypatch.setattr("jobguard.celery.ask_workers.WORKER_ANSWER_S", 1.0)
    for queue in ("a", "b"):
        bench.worker("-n", "celery@test", "-Q", queue)
    app.conf.beat_schedule = {
        queue: {"task": "run_once", "schedule": 60.0, "options": {"queue": queue}} for queue in ("a", "b")
    }

    def ask() -> Found | None:
        found = find(app, bench)
        return found if "tasks" in found and "queues" not in found else None

    status, text = said(until(ask, "both answer"), "worker-names")
    assert (status, "celery@test" in text) == ("warn", True)


@pytest.mark.slow
def test_a_worker_of_another_project_needs_no_guard_but_queues_of_its_own(
    bench: Bench, app: Celery, monkeypatch: pytest.MonkeyPatch
) -> None:
    monkeypatch.setattr("jobguard.celery.ask_workers.WORKER_ANSWER_S", 1.0)
    bench.worker(app="tests.celery.beat_app")
    found = until(lambda: found if "queues" in (found := find(app, bench)) else None, "the worker answers")
    assert said(found, "workers") == ("warn", "no worker answers a ping")
    assert said(found, "queues") == (
        "fail",
        "task digest is unknown to w1@test, which takes messages from queue celery and discards them",
    )


def test_without_remote_control_the_workers_are_read_from_the_store(app: Celery, bench: Bench) -> None:
    app.conf.worker_enable_remote_control = False
    entry = msgspec.structs.replace(
        advertisement("w1@test", "prefork", 1, app), queues=("mail",), tasks=task_digests(["digest"])
    )
    bench.client.put(bench.keys.worker("w1@test"), encode(entry))
    found = find(app, bench)
    assert said(found, "workers") == ("pass", "the store lists w1@test; others cannot be seen")
    assert said(found, "tasks")[0] == "pass"
    assert "consumes queue celery" in said(found, "queues")[1]
    assert said(found, "remote-control")[0] == "warn"
    app.conf.jobguard_all_workers_guarded = True
    assert said(find(app, bench), "remote-control")[0] == "pass"


def test_a_broker_that_refuses_remote_control_is_a_finding(app: Celery, bench: Bench) -> None:
    with redis.Redis.from_url(bench.broker) as server:
        server.execute_command("ACL SETUSER no-channels on >secret ~* +@all resetchannels")
    app.conf.broker_url = bench.broker.replace("//", "//no-channels:secret@")
    assert "the broker refuses it" in said(find(app, bench), "remote-control")[1]


def test_remap_sigterm_is_explained(app: Celery, bench: Bench, monkeypatch: pytest.MonkeyPatch) -> None:
    for signal, status in (("", "pass"), ("SIGQUIT", "warn")):
        monkeypatch.setenv("REMAP_SIGTERM", signal)
        bench.client.put(bench.keys.worker("w1@test"), encode(advertisement("w1@test", "prefork", 1)))
        found = said(find(app, bench), "shutdown")
        assert (found[0], "REMAP_SIGTERM" in found[1]) == (status, True)


def test_workers_that_do_not_know_the_task_option_are_named(app: Celery) -> None:
    """They know the task and run it without a key, because they are unguarded."""
    task(app, "alone", jobguard={"lock": []})
    guarding = {"now@test": advertisement("now@test", "prefork", 1)}
    knows = ["alone [rate_limit=10/s]", "digest"]

    def found(*nodes: str) -> list[tuple[str, str]]:
        workers = WorkerReports(
            answered={}, tasks={"other@test": ["digest"]} | dict.fromkeys(nodes, knows), guarding=guarding
        )
        return [(each.status, each.text) for each in call_limits(app, workers)]

    assert found() == []
    assert found("now@test") == [("pass", "each worker that knows alone enforces its limits")]
    ((status, text),) = found("now@test", "plain@test")
    assert status == "fail"
    assert text.startswith("plain@test would run alone without its limits")


def test_an_app_needs_a_beat_although_its_namespace_has_only_configuration(app: Celery, bench: Bench) -> None:
    bench.client.put(bench.client.key("config", "db", "host"), '"db1"')
    for findings, status in ((check_store(bench.client), "pass"), (check_app(app, bench.client), "fail")):
        assert [finding.status for finding in findings if finding.check == "beats"] == [status]
