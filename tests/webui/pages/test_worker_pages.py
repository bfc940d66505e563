"""If nothing runs although jobs are due, the page of the workers says why."""

from datetime import timedelta
from html import unescape

from flask.testing import FlaskClient
from msgspec.structs import replace

from jobguard import Client, observe
from jobguard.observe.facts.workers import route
from jobguard.operate.release_holders import release
from jobguard.runs.keys import Keys
from jobguard.runs.records.run import Open
from jobguard.runs.records.worker import Worker
from tests.harness.sample_records import ANN, NOW, occurrence, put, run_of


def connect(client: Client, name: str, **more: object) -> int:
    """Write the record of a worker on a lease of its own, as its main process does."""
    lease = client.grant(600).id
    host = name.partition("@")[2]
    record = Worker(worker=name, host=host, pid=1, since=NOW, pool="prefork", concurrency=4, **more)  # type: ignore[arg-type]
    put(client, Keys(client.namespace).worker(name), record, lease)
    return lease


def waits(client: Client, job: str, seconds: float, **more: object) -> None:
    run = occurrence(job, seconds)
    record = Open(n=1, r=0, job=job, nominal=run.nominal, task="t", published=1, **more)  # type: ignore[arg-type]
    put(client, Keys(client.namespace).open(run), record)


def test_each_worker_is_listed_with_what_it_runs(client: Client, pages: FlaskClient) -> None:
    run_of(client, "digest", lease=connect(client, "celery@w1"))
    connect(client, "celery@w2", escaping=("tasks.<b>raw</b>",), full=True)
    busy, idle = observe.workers(client).items
    assert [(each.worker, each.concurrency) for each in (busy, idle)] == [("celery@w1", 4), ("celery@w2", 4)]
    assert [(lock.name, lock.pid) for lock in busy.holds] == [("digest", 4242)]
    assert (idle.holds, idle.escaping) == ([], ["tasks.<b>raw</b>"])
    shown = pages.get("/workers/").text
    assert (shown.count("4, <b>all busy</b>"), shown.count("only unguarded tasks")) == (1, 1)
    assert ">digest</a>" in shown
    assert "tasks.&lt;b&gt;raw&lt;/b&gt;" in shown
    assert "for a worker" not in shown


def test_runs_that_wait_are_counted_beside_the_workers(client: Client, pages: FlaskClient) -> None:
    waits(client, "digest", 7200)
    waits(client, "report", 60)
    shown = pages.get("/workers/").text
    assert "No worker with jobguard is connected" in shown
    assert "2 runs are waiting</a>" in shown
    assert "the oldest for" in shown
    assert "2 h" in shown
    assert "and no worker is connected" in shown


def test_runs_that_wait_for_something_else_are_not_counted(client: Client, pages: FlaskClient) -> None:
    run_of(client, "digest", lease=connect(client, "celery@w1"))
    waits(client, "digest", 60, overlap="wait", planner="x")
    waits(client, "in an hour", 60, eta=NOW + timedelta(hours=1))
    waits(client, "unguarded", 60, unguarded="celery@old")
    assert "for a worker" not in pages.get("/workers/").text


def test_a_stopped_task_that_cannot_be_interrupted_is_shown_as_running(
    client: Client, pages: FlaskClient
) -> None:
    run = run_of(client, "digest", lease=client.grant(3600).id)
    (lock,) = observe.locks(client).items
    release(client, lock.id, revision=lock.revision, actor=ANN)
    entry = Worker(worker="celery@w1", host="w1", pid=1, since=NOW, pool="threads", unstopped=("x",))
    put(client, Keys(client.namespace).worker(entry.worker), entry)
    address = f"/runs/{observe.run_id(run)}"
    assert "is still running, because celery@w1 cannot interrupt it" in pages.get(address).text
    assert "1 stopped run" in pages.get("/workers/").text
    put(client, Keys(client.namespace).worker(entry.worker), replace(entry, unstopped=()))
    assert "still running" not in pages.get(address).text


def test_a_waiting_run_says_that_its_queue_has_no_worker(client: Client, pages: FlaskClient) -> None:
    keys = Keys(client.namespace)
    entry = Worker(worker="celery@w1", host="w1", pid=1, since=NOW, queues=("celery",))
    put(client, keys.worker(entry.worker), entry)
    run = Open(n=1, r=0, job="digest", nominal=NOW, task="t", published=1, published_at=NOW, queue="mail")
    put(client, keys.open(run.occurrence), run)
    page = pages.get(f"/runs/{observe.run_id(run.occurrence)}").text
    assert route("t", "mail", [entry]).text in unescape(page)
