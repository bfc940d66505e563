"""Subtasks with `"window": "run"` succeed once for a run and its repeats, on real workers.

TEST_RECIPIENTS=10000 gives the digest with kills its full size.
"""

import os
import signal
import time
from collections import Counter
from collections.abc import Callable, Iterator
from datetime import timedelta
from typing import Any

import pytest
from celery import Celery

from jobguard import Client, observe, schedules
from jobguard.operate.audited import Actor
from jobguard.runs.keys import SUBTASKS_ONCE, Occurrence, run_key
from jobguard.runs.records.encoding import encode
from jobguard.runs.records.run import Open, Verdict
from jobguard_webui import create_app
from tests.celery.worker.subtask_counts import counted, shown
from tests.harness.beats import beats
from tests.harness.sample_records import NOW
from tests.harness.workers import PATIENCE_S, Bench, until

pytestmark = pytest.mark.slow

APP = "tests.celery.recipients_app"
RECIPIENTS = int(os.environ.get("TEST_RECIPIENTS", "400"))
MICROSECOND = timedelta(microseconds=1)


@pytest.fixture
def operator(bench: Bench) -> Iterator[Client]:
    with Client([bench.store.url], namespace=bench.namespace, timeout=30) as client:
        yield client


def start(bench: Bench, job: str, later: timedelta, *users: str, task: str = "digest") -> Occurrence:
    # A run may end after its subtasks, and this run would be skipped until then.
    until(lambda: not bench.client.prefix(bench.keys.prefix("open", job)).kvs, "the run before has ended")
    opened = Open(n=1, r=0, job=job, nominal=NOW.replace(microsecond=0) + later, task=task)
    bench.client.put(bench.keys.open(opened.occurrence), encode(opened))
    bench.send(opened.occurrence, task, 1, *users)
    return opened.occurrence


def noted(bench: Bench, event: str) -> list[dict[str, Any]]:
    return [line for line in bench.journal() if line["event"] == event]


def test_repeats_do_only_what_has_failed_and_other_runs_start_afresh(bench: Bench) -> None:
    bench.worker("-c", "2", app=APP)
    first = start(bench, "digest", timedelta(), "ada", "ada", "full")
    counted(bench, first, succeeded=2, failed=1)
    counted(bench, start(bench, "digest", MICROSECOND, "ada", "full"), succeeded=1, failed=1)
    last = start(bench, "digest", 2 * MICROSECOND, "ada", "full")
    counted(bench, last, succeeded=2)
    others = [start(bench, "digest", timedelta(seconds=1), "ada"), start(bench, "news", timedelta(), "ada")]
    for run in others:
        counted(bench, run, succeeded=1)

    mails = [(first, "ada"), (last, "full"), *((run, "ada") for run in others)]
    assert sorted((each["run"], each["user"], each["key"]) for each in noted(bench, "mailed")) == sorted(
        (f"{run.job} {run.nominal.isoformat()}", user, run_key(bench.namespace, run)) for run, user in mails
    )
    keys = Counter(each["key"] for each in noted(bench, "sent"))
    assert (keys[run_key(bench.namespace, first)], len(keys)) == (3, 3)
    records = bench.client.prefix(bench.keys.prefix(SUBTASKS_ONCE)).kvs
    assert [(kv.lease, b"full" in kv.key + kv.value) for kv in records] == [(0, False)] * 4


def test_a_second_call_waits_for_the_first_and_runs_if_that_fails(bench: Bench) -> None:
    bench.worker("-c", "2", app=APP)
    run = start(bench, "digest", timedelta(), "slow", "slow")
    until(lambda: len(bench.client.prefix(bench.keys.prefix("locks")).kvs) == 2, "both calls are in line")
    bench.gate("slow").touch()
    counted(bench, run, succeeded=1, failed=1)
    assert len(noted(bench, "mailed")) == 1


@pytest.mark.parametrize("pool", ["prefork", "threads"])
def test_a_subtask_that_stores_a_failure_and_returns_has_failed_and_is_repeated(
    bench: Bench, pool: str
) -> None:
    bench.worker("-P", pool, "-c", "2", app=APP)
    (error,) = counted(
        bench, start(bench, "digest", timedelta(), "unknown", "ada"), succeeded=1, failed=1
    ).errors
    assert (error.error, bench.state(error.task_ids[0])) == ("the task stored the state FAILURE", "SUCCESS")
    counted(bench, start(bench, "digest", MICROSECOND, "unknown", "ada"), succeeded=2)
    assert [each["user"] for each in noted(bench, "mailed")] == ["ada", "unknown"]


def test_every_call_runs_if_no_run_has_sent_it(bench: Bench) -> None:
    bench.worker("-c", "2", app=APP)
    with Celery(broker=bench.broker, set_as_current=False) as app:
        sent = [app.send_task("mail", ["ada"]).id for _ in range(3)]
    until(lambda: all(bench.state(each) == "SUCCESS" for each in sent), "all calls have succeeded")
    assert [each["key"] for each in noted(bench, "mailed")] == [None] * 3
    assert not bench.client.prefix(bench.keys.prefix(SUBTASKS_ONCE)).kvs


def test_subtasks_outlast_an_outage_in_the_broker_and_let_other_tasks_pass(bench: Bench) -> None:
    bench.worker("-c", "1", app=APP, TEST_CLAIM_TIMEOUT="3")
    run = start(bench, "digest", timedelta(), "ada", "ada", "bob", task="digest_at_a_gate")
    until(lambda: noted(bench, "at the gate"), "the run has begun")
    bench.store.pause()
    try:
        bench.gate("digest").touch()
        until(lambda: noted(bench, "passed"), "the ordinary task behind them has run")
        assert not noted(bench, "mailed")
    finally:
        bench.store.resume()
        bench.store.wait_until_ready()
    counted(bench, run, succeeded=5)
    assert sorted(each["user"] for each in noted(bench, "mailed")) == ["ada", "bob"]


def at_last(ask: Callable[[], Any], what: str) -> Any:
    """Wait for a step of the large digest. Frequent looks would take the CPU time that the workers need."""

    def seldom() -> Any:
        time.sleep(0.1 + RECIPIENTS / 4000)
        return ask()

    return until(seldom, what, PATIENCE_S + RECIPIENTS / 10)


@pytest.mark.release
@pytest.mark.timeout(600 + RECIPIENTS // 4)
@pytest.mark.parametrize("broker_url", ["redis", "rabbitmq"], indirect=True, scope="session")
def test_after_kills_and_failures_one_repeat_gives_each_recipient_a_mail(
    bench: Bench, operator: Client
) -> None:
    pages = create_app(operator, token="a token for tests").test_client()
    pages.environ_base["HTTP_SEC_FETCH_SITE"] = "same-origin"
    pages.post("/sign-in", data={"token": "a token for tests", "name": "ada"})
    entries = {"digest": {"task": "digest_with_faults", "schedule": 1e9, "args": [RECIPIENTS]}}
    project = {"TEST_ENTRIES": entries, "TEST_JOBS": {"digest": {"on_lost": {"rerun": 1}}}}

    def subtasks(run: Occurrence) -> Any:
        return shown(bench, run).subtasks

    workers = [bench.worker("-c", "2", app=APP) for _ in range(2)]
    with beats(bench) as started:
        leader = started.start(APP, **project)
        until(lambda: bench.client.get(bench.keys.schedule("digest")), "the first beat leads")
        started.start(APP, **project)
        run = schedules.trigger(operator, "digest", actor=Actor(by="ada", via="test", reason=""))

        (sender,) = at_last(lambda: noted(bench, "sender hangs"), "a quarter is sent")
        leader.kill()
        os.kill(sender["pid"], signal.SIGKILL)
        done = at_last(lambda: bench.done(run), "the rerun has sent all")
        assert (done.verdict, done.n) == (Verdict.RAN, 2)

        (hanging,) = at_last(lambda: noted(bench, "worker hangs"), "most mails are sent")
        until(lambda: subtasks(run).failed >= 20, "the failures are reported")  # a kill loses the last second
        (victim,) = (each for each in workers if hanging["pid"] in bench.children(each))
        killed = bench.children(victim)
        victim.kill()
        bench.worker("-c", "2", app=APP)

        refused, page = noted(bench, "refused"), pages.get(f"/runs/{observe.run_id(run)}").text
        assert len(refused) == 20
        assert all(text in page for text in (", 20 failed, ", *(each["id"] for each in refused)))
        assert {each["user"] for each in refused} - {each["user"] for each in noted(bench, "mailed")}

        assert f'href="/again/?run={observe.run_id(run)}"' in page
        pages.post("/again/", data={"run": observe.run_id(run), "reason": "the mail server is back"})
        repeat = Occurrence("digest", run.nominal + MICROSECOND)
        at_last(lambda: bench.done(repeat), "the repeat has sent all")
        at_last(lambda: (its := subtasks(repeat)) and its.succeeded == RECIPIENTS, "all have ended")
        until(
            lambda: not any(each.job for each in observe.status(operator).attention),
            "the job is healthy again",
        )

    mails = noted(bench, "mailed")
    got = Counter(each["user"] for each in mails)
    in_their_body = {each["pid"]: each["user"] for each in mails if each["pid"] in killed}.values()
    twice = {user for user, count in got.items() if count > 1}
    print(f"{subtasks(run).text}; {len(mails):,} mails, two for {twice}; repeat: {subtasks(repeat).text}")
    assert (sorted(got), max(got.values())) == (list(range(RECIPIENTS)), 2)
    assert twice <= set(in_their_body)
    assert {each["key"] for each in mails} == {run_key(bench.namespace, run)}
    assert subtasks(run).failed == 20


@pytest.mark.release
def test_a_subtask_outlives_an_outage_of_the_store_and_keeps_its_key(bench: Bench) -> None:
    worker = bench.worker(app=APP, TEST_TTL="6")
    run, locks = start(bench, "digest", timedelta(), "patient"), bench.keys.prefix("locks")
    (before,) = until(lambda: noted(bench, "waits") and bench.client.prefix(locks).kvs, "it has its key")
    bench.store.pause()
    try:
        until(lambda: "is lost" in worker.log, "the worker's lease has ended")
    finally:
        bench.store.resume()
    until(lambda: (now := bench.client.get(before.key)) and now.lease != before.lease, "it has its key again")
    bench.gate("patient").touch()
    counted(bench, run, succeeded=1)
    assert (len(noted(bench, "mailed")), bench.client.prefix(locks).kvs) == (1, ())
