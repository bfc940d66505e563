"""Jobs share a concern only if their problem has one cause, and the concern says what that cause is."""

import re
from datetime import timedelta
from typing import Any

import pytest
from flask.testing import FlaskClient
from msgspec.structs import replace

from jobguard import Client, observe, schedules
from jobguard.observe import Cluster
from jobguard.observe.facts.workers import route
from jobguard.observe.health.attention import attention
from jobguard.observe.health.jobs.job_health import JobHealth
from jobguard.observe.health.jobs.lateness import Lateness
from jobguard.operate.audited import Actor
from jobguard.operate.manual_runs import Wanted, bad_runs
from jobguard.runs.keys import Keys
from jobguard.runs.records.run import BROADCAST, Active, Ground, Open, Verdict
from jobguard.runs.records.schedule import Obstacle, Unfit
from jobguard.runs.records.worker import Worker, task_digests
from jobguard.runs.recovery import NO_WORKER, NOT_PUBLISHED, with_send_error
from jobguard.runs.summary.same_error import error_pattern
from tests.harness.sample_records import NOT_SOON, NOW, done, ended, health, occurrence, put

ANN = Actor(by="ann", via="test", reason="asked for")
STORE = Cluster(health="well", summary="", leader="s1", term=1, members=[], revision=9)


@pytest.mark.parametrize(
    ("one", "other"),
    [
        ("HTTP 401 from partner API", "HTTP 503 from partner API"),
        ("HTTPError: 404 Client Error", "HTTPError: 403 Client Error"),
        ("partner answered 429.", "partner answered 500."),
        (
            "Command 'sync' returned non-zero exit status 1.",
            "Command 'sync' returned non-zero exit status 2.",
        ),
        ("ApiError: error_code=17", "ApiError: error_code=18"),
        ("ORA-00942", "ORA-01017"),
        ("cannot reach db1", "cannot reach db2"),
        ("timeout for https://a.example/x", "timeout for https://b.example/x"),
        ("no module named 'boto3'", "no module named 'psycopg2'"),
    ],
)
def test_codes_and_names_tell_errors_apart(one: str, other: str) -> None:
    assert error_pattern(one) != error_pattern(other)


@pytest.mark.parametrize(
    ("one", "other"),
    [
        ("bad value in row 17", "bad value in row 404"),
        ("customer 17 not found", "customer 12345678 not found"),
        ("<Connection at 0x7f3a> closed", "<Connection at 0x7fff0> closed"),
        ("10.0.0.7:5432 refused after 1.5s", "10.0.12.200:5432 refused after 30s"),
        ("HTTP 503 for /orders/404", "HTTP 503 for /orders/7"),
        ("no task 6ba6d1f5-6d9f-5b0e-9a4f-0f2b5d8f4c11", "no task aaaaaaaa-0000-5b0e-9a4f-0f2b5d8f4c12"),
        ("locked at 2026-12-26T07:31:20Z\nSQL: a", "locked at 2026-12-27T08:00:00Z\nSQL: b"),
    ],
)
def test_rows_addresses_and_times_do_not(one: str, other: str) -> None:
    assert error_pattern(one) == error_pattern(other)


@pytest.mark.parametrize(
    "error",
    [
        "HTTPError: 503 Server Error: Service Unavailable for url: https://host/tenants/{}/upload?try=1",
        "HTTPSConnectionPool(host='{}.example.org', port=443): Max retries exceeded with url: /v1/{}x",
        "no credentials for {}",
        "Tenant {} is locked",
        "APIError: Request req_{}7Xk2Pq9: overloaded (request id: {}zz)",
    ],
)
def test_errors_that_differ_only_in_a_tenant_are_one_cause(error: str) -> None:
    names = ("acme", "blue-sky", "Initech")
    jobs = [
        health(
            f"upload-{name}",
            "failed",
            error=error.replace("{}", name.replace("-", "") if "req_" in error else name),
        )
        for name in names
    ]
    assert [len(each.jobs) for each in attention(STORE, [], jobs) if each.is_about_jobs] == [3]


def test_a_word_of_a_jobs_name_does_not_split_a_cause() -> None:
    assert error_pattern("the database is down", "database-backup") == error_pattern(
        "the database is down", "digest"
    )


def test_a_customer_number_is_no_status_code() -> None:
    def failed(number: int, error: str) -> JobHealth:
        return health(f"customer-{number}", "failed", error=error.format(number))

    jobs = [failed(number, "customer {}: refused") for number in (7, 404, 500)]
    jobs += [failed(number, "HTTP 503 for customer {}") for number in (8, 503)]
    jobs += [failed(number, "502 Server Error: Bad Gateway") for number in (9, 502)]
    assert [len(each.jobs) for each in attention(STORE, [], jobs) if each.is_about_jobs] == [3, 2, 2]


def command(job: str, code: int, printed: str = "") -> JobHealth:
    error = f"the command ended with exit code {code}"
    return health(
        job,
        "failed",
        by_hosts=True,
        started_by="command",
        error=error,
        printed=printed,
        detail=printed and f"{error}: {printed}",
    )


def test_commands_share_a_concern_only_if_they_printed_the_same_error() -> None:
    jobs = [
        command("a", 1),
        command("b", 1),
        command("c", 3, "rate limited"),
        command("d", 1, "rate limited"),
    ]
    jobs += [command("e", 1, "db down after 3 s"), command("f", 1, "db down after 4 s")]
    found = attention(STORE, [], jobs)
    assert [each.jobs for each in found] == [["a"], ["b"], ["c"], ["d"], ["e", "f"]]
    assert "db down" not in found[-1].text  # viewers and alarms get this text
    assert len({each.cause for each in found}) == 5
    assert attention(STORE, [], jobs[-1:])[0].cause == found[-1].cause


def test_busy_or_missing_workers_are_one_cause_however_many_queues_they_have() -> None:
    def cards(**workers: tuple[str, ...]) -> list[observe.Concern]:
        entries = [
            Worker(worker=name, host="h", pid=1, since=NOW, queues=queues, tasks=task_digests(["t"]))
            for name, queues in workers.items()
        ]
        jobs = [
            health(queue, "not started", why="It waits.", route=route("t", queue, entries)) for queue in "abc"
        ]
        return [each for each in attention(STORE, [], jobs) if each.is_about_jobs]

    assert [each.jobs for each in cards(w1=("a", "b"), w2=("c",))] == [["a", "b", "c"]]
    assert [(each.jobs, each.text) for each in cards()] == [(["a", "b", "c"], "For example a: It waits.")]
    assert [each.jobs for each in cards(w1=("c",))] == [["a"], ["b"], ["c"]]  # each needs its own -Q


@pytest.fixture
def led(client: Client) -> int:
    """Add the job digest and two beats. Return the leader's fencing token."""
    schedules.add(client, "digest", schedules.Definition(task="t", cron=NOT_SOON), actor=ANN)
    elected = [client.put(client.key("elections", "beat", "1", host), '{"host":"h"}') for host in "ab"]
    return int(elected[0].revision)


@pytest.fixture
def clock_is_frozen(client: Client, monkeypatch: pytest.MonkeyPatch) -> None:
    """A run may wait an hour for busy workers. Records count from `NOW`, which may be nearly that old."""
    monkeypatch.setattr(client, "store_time", lambda: NOW)


def waits(client: Client, **fields: Any) -> Open:
    """Write a run of digest that was planned for five minutes ago, and has only just been published."""
    record = Open(
        n=1, r=0, job="digest", nominal=occurrence("digest", 300).nominal, task="t", queue="reports"
    )
    record = replace(record, **{"published": 1, "published_at": client.store_time()} | fields)
    put(client, Keys(client.namespace).open(record.occurrence), record)
    return record


def worker(
    client: Client, name: str, queues: tuple[str, ...] | None, *tasks: str, full: bool = False
) -> None:
    entry = Worker(
        worker=name, host="h", pid=1, since=NOW, queues=queues, tasks=task_digests(tasks), full=full
    )
    put(client, Keys(client.namespace).worker(name), entry)


def test_a_run_that_a_worker_without_jobguard_may_have_taken_is_reported_while_it_waits(
    client: Client, led: int, pages: FlaskClient
) -> None:
    worker(client, "new@h", ("reports",), "t")
    waits(client, unguarded="old@h")
    found = trouble(client)
    assert (found.headline, found.jobs) == ("It is unknown whether a run of digest took place", ["digest"])
    assert "old@h may have taken it" in found.text
    assert observe.status(client).state == "trouble"
    assert found.headline in pages.get("/").text
    waits(client, unguarded="old@h", job="removed")
    waits(client, unguarded="old@h", eta=client.store_time() + timedelta(hours=1))
    assert observe.status(client).state == "well"


@pytest.mark.parametrize("before", [None, (("other",), "t"), (("reports",), "other"), (("reports",), "t")])
def test_the_advice_finds_the_dropped_runs_after_the_worker_was_started(client: Client, before: Any) -> None:
    for job in ("digest", "invoices"):
        schedules.add(
            client, job, schedules.Definition(task="t", cron=NOT_SOON), actor=Actor("ann", "cli", "a test")
        )
        ended(
            client, replace(done(job, 60, Verdict.LATE), ground=Ground.NO_WORKER, task="t", queue="reports")
        )
    if before:
        worker(client, "w1", *before)
    (problem,) = re.findall(
        r"runs again --problem (\w+)", " ".join(each.fix for each in observe.status(client).attention)
    )
    worker(client, "w2", ("reports",), "t")
    assert [each.job for each in bad_runs(client, Wanted(problem=problem)).runs] == ["digest", "invoices"]


def trouble(client: Client) -> observe.Trouble:
    (found,) = (each for each in observe.status(client).attention if each.needs_attention)
    return found


@pytest.mark.usefixtures("led", "clock_is_frozen")
def test_status_says_why_no_worker_starts_a_run(client: Client) -> None:
    waits(client)
    assert trouble(client).text.startswith(
        "No worker with jobguard is connected to consume queue 'reports', so "
    )
    assert len(observe.status(client).attention) == 1, "no second concern says the same"
    worker(client, "w1", ("celery",), "t")
    assert trouble(client).text.startswith("No worker consumes queue 'reports', so ")
    assert "-Q reports" in trouble(client).fix
    worker(client, "w2", ("reports",), "other")
    assert trouble(client).text.startswith(
        "The task 't' is unknown to each worker of queue 'reports': w2, so "
    )
    worker(client, "w1", ("celery",), "other")
    assert trouble(client).text.startswith("No worker knows task 't', so ")
    assert "task name" in trouble(client).fix
    worker(client, "old", None)
    assert "It is unknown whether" in trouble(client).text
    worker(client, "w2", ("reports",), "other", "t")
    (busy,) = observe.status(client).attention
    assert (busy.state, busy.needs_attention) == ("waiting", False)
    assert busy.text.endswith("The queue 'reports' is consumed by w2, which may be busy.")


@pytest.mark.usefixtures("led", "clock_is_frozen")
def test_a_run_whose_queue_only_the_broker_knows_may_wait_for_a_busy_worker(client: Client) -> None:
    waits(client, queue="")
    worker(client, "w1", ("celery",), "t")
    worker(client, "w2", ("celery",), "other", full=True)
    assert trouble(client).text.endswith("but its queue was not recorded.")
    worker(client, "w1", ("celery",), "t", full=True)
    status = observe.status(client)
    assert (status.state, [each.state for each in status.attention]) == ("well", ["waiting"])
    assert status.attention[0].text.endswith("The pool of w1 is busy.")


@pytest.mark.usefixtures("led")
def test_a_dropped_run_keeps_its_cause_and_stays_urgent(client: Client) -> None:
    worker(client, "w1", ("celery",), "t")
    record, before = waits(client), trouble(client)
    client.delete(Keys(client.namespace).open(record.occurrence))
    ended(
        client, record.ended(Verdict.LATE, reason=NO_WORKER, ground=Ground.NO_WORKER, finished=NOW, nonce="n")
    )
    after = trouble(client)
    assert (after.cause, after.urgent, after.headline) == (before.cause, True, "digest did not run")
    assert after.text.startswith("No worker consumes queue 'reports', so ")
    waits(client, nominal=NOW - timedelta(seconds=100))
    assert (trouble(client).cause, trouble(client).state) == (before.cause, "not started")


@pytest.mark.usefixtures("led")
def test_a_run_that_the_broker_never_took_keeps_its_cause(client: Client) -> None:
    record, before = waits(client, published=0, published_at=None), trouble(client)
    client.delete(Keys(client.namespace).open(record.occurrence))
    ended(
        client,
        record.ended(
            Verdict.LATE,
            reason=NOT_PUBLISHED,
            ground=Ground.NOT_PUBLISHED,
            detail="",
            finished=NOW,
            nonce="n",
        ),
    )
    assert (trouble(client).cause, "broker" in trouble(client).fix) == (before.cause, True)


@pytest.mark.usefixtures("led")
@pytest.mark.parametrize("published", [1, 2])
def test_lateness_counts_from_the_planned_time(client: Client, published: int) -> None:
    waits(client, published=published)
    (late,) = observe.late(client).items
    assert late.seconds >= 300


@pytest.mark.usefixtures("led")
def test_the_repeat_of_an_old_run_is_not_late_at_once(client: Client) -> None:
    waits(client, trigger="manual", published=0, published_at=None, requested_at=client.store_time())
    assert observe.late(client).items == []


@pytest.mark.usefixtures("led")
def test_a_rerun_that_no_worker_starts_is_late(client: Client) -> None:
    record = waits(client, n=2, lost=1, not_before=NOW - timedelta(minutes=2))
    claim = Active(n=1, r=0, host="h", pid=1, nonce="x", since=record.nominal)
    put(client, Keys(client.namespace).running(record.occurrence), claim)
    assert (trouble(client).state, trouble(client).text.endswith(" waits.")) == ("not started", True)
    assert [each.why for each in Lateness(client).look().items] == ["no worker has started attempt 2"]


def test_the_broker_is_not_blamed_for_the_database_of_a_scheduler(client: Client, led: int) -> None:
    waits(client, published=0, published_at=None)
    unfit = Unfit(leader=led, error="connection refused", obstacle=Obstacle.SCHEDULER)
    put(client, Keys(client.namespace).unfit(), unfit)
    assert (trouble(client).state, trouble(client).jobs) == ("unreadable", ["digest"])


@pytest.mark.usefixtures("led")
def test_a_broadcast_is_healthy(client: Client) -> None:
    ended(client, done("digest", 60, Verdict.UNCLAIMED, f"{BROADCAST} through the fanout exchange 'all'"))
    assert observe.status(client).state == "well"


@pytest.mark.usefixtures("led")
def test_a_concern_says_who_paused_its_job(client: Client) -> None:
    ended(client, done("digest", 60, Verdict.FAILED))
    schedules.pause(client, "digest", actor=ANN)
    assert (trouble(client).paused_by, trouble(client).paused_why) == ("ann", "asked for")


@pytest.mark.usefixtures("led")
def test_runs_that_cannot_be_sent_have_one_cause_for_each_error(client: Client) -> None:
    worker(client, "w1", ("celery",), "t")
    schedules.add(client, "other", schedules.Definition(task="t", cron=NOT_SOON), actor=ANN)
    record = waits(client, published=0, published_at=None, send_error="TypeError: no such argument")
    waits(client, job="other", published=0, published_at=None, send_error="QueueNotFound: 'tools'")
    before = {each.job: each for each in observe.status(client).attention}
    assert "sending failed with TypeError: no such argument" in before["digest"].text
    assert "sending failed with QueueNotFound: 'tools'" in before["other"].text
    client.delete(Keys(client.namespace).open(record.occurrence))
    why = {"reason": with_send_error(NOT_PUBLISHED, record), "detail": record.send_error}
    ended(client, record.ended(Verdict.LATE, **why, ground=Ground.NOT_PUBLISHED, finished=NOW, nonce="n"))
    after = {each.job: each for each in observe.status(client).attention}
    assert (after["digest"].state, after["digest"].cause) == ("late", before["digest"].cause)


def test_more_jobs_than_were_tested_get_advice() -> None:
    def advice(count: int) -> list[observe.Concern]:
        jobs = [health("digest", "well")] * count
        return [each for each in attention(STORE, [], jobs) if each.state == "too large"]

    assert advice(100_000) == []
    (found,) = advice(100_001)
    assert (found.headline, found.needs_attention) == ("The schedule has 100,001 jobs", False)
    assert "several namespaces" in found.fix
