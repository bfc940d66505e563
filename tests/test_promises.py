"""The README's promises hold for real processes, on our own store and on PostgreSQL.

Every lease here lasts an hour, and a test revokes it, so that a busy machine changes no result.
`pytest -m promise --collect-only` lists the other promises' tests.
"""

import json
import subprocess
import sys
from collections import Counter
from collections.abc import Callable, Iterator
from pathlib import Path
from uuid import uuid4

import pytest
from click.testing import CliRunner, Result
from sqlalchemy import NullPool, create_engine

from jobguard import Client, schedules
from jobguard.cli import main
from jobguard.fencing.sqlalchemy import create_guards, fence
from jobguard.runs.keys import Occurrence
from jobguard.runs.records.run import Verdict
from jobguard_webui import create_app
from tests.alarms.desk import chat_texts, chat_url
from tests.celery.conftest import redis_url
from tests.harness.beats import BeatProcess, Beats, beats
from tests.harness.clocks import HOUR_S
from tests.harness.patience import ANSWER_S, PATIENCE_S
from tests.harness.receiver import receiver
from tests.harness.stores import Cluster, Kind
from tests.harness.workers import Bench, WorkerProcess, until

__all__ = ["redis_url"]

pytestmark = pytest.mark.promise

APP = "tests.celery.beat_app"
ANN = schedules.Actor(by="ann", via="test")
A_CENTURY_S = 100 * 365 * 86400.0


@pytest.fixture(params=["jobguard", "postgres"])
def bench(
    request: pytest.FixtureRequest, stores: Callable[[Kind], Cluster], redis_url: str, tmp_path: Path
) -> Iterator[Bench]:
    (store,) = stores(request.param).nodes
    bench = Bench(tmp_path, store, redis_url, namespace=uuid4().hex[:8])
    with bench.client:
        yield bench
        bench.close()


@pytest.fixture
def client(bench: Bench) -> Iterator[Client]:
    with Client([bench.store.url], namespace=bench.namespace, timeout=ANSWER_S) as client:
        yield client


def project(bench: Bench, schedule: dict[str, float], policies: object, **more: str) -> dict[str, str]:
    """Return the variables for the beats and workers of an app with these jobs."""
    return {
        "TEST_GUARD": "1",
        "TEST_TTL": str(HOUR_S),
        "TEST_TIMEOUT": str(ANSWER_S),
        "TEST_QUEUE": bench.namespace,
        "TEST_SCHEDULE": json.dumps(schedule),
        "TEST_JOBS": json.dumps(policies),
        **more,
    }


def leading(stage: Beats, variables: dict[str, str]) -> BeatProcess:
    beat = stage.start(**variables)
    until(lambda: beat.leads, "the beat leads")
    return beat


def status(client: Client) -> Result:
    variables = {"JOBGUARD_ENDPOINTS": client.urls[0], "JOBGUARD_NAMESPACE": client.namespace}
    return CliRunner(env=variables | {"JOBGUARD_TIMEOUT": str(ANSWER_S)}).invoke(main, ["status"])


def test_a_job_runs_once_each_time_with_two_beats_even_if_the_leader_dies(bench: Bench) -> None:
    loses_nothing = {"overlap": "allow", "catch_up": {"all": 50}, "start_deadline": HOUR_S}
    variables = project(bench, {"work": 1.0}, {"work": loses_nothing})

    def planned_times() -> Counter[str]:
        return Counter(line["nominal"] for line in bench.journal())

    def wait_for_runs(count: int) -> None:
        before = len(planned_times())
        until(lambda: len(planned_times()) >= before + count, f"{count} more runs")

    bench.worker("-c", "2", app=APP, **variables)
    with beats(bench) as stage:
        leader, standby = leading(stage, variables), stage.start(**variables)
        until(lambda: len(bench.client.prefix(bench.keys.prefix("elections", "beat")).kvs) == 2, "a standby")
        wait_for_runs(2)
        assert not standby.leads

        bench.crash(leader)
        until(lambda: standby.leads, "the standby leads")
        wait_for_runs(3)
    assert set(planned_times().values()) == {1}


def test_the_run_of_a_killed_worker_starts_again_or_raises_an_alarm(bench: Bench, client: Client) -> None:
    def start(job: str) -> tuple[Occurrence, WorkerProcess]:
        worker, started = bench.worker(app=APP, **variables), len(bench.journal())
        run = schedules.trigger(client, job, actor=ANN)
        until(lambda: len(bench.journal()) > started, f"{job} runs")
        return run, worker

    with receiver() as chat, beats(bench) as stage:
        variables = project(
            bench,
            dict.fromkeys(("report", "invoices"), A_CENTURY_S),
            # Otherwise the beat would wait for one more lease, in case the worker is only cut off.
            {"*": {"on_suspect": "stop"}, "report": {"on_lost": "rerun"}},
            TEST_GATE=str(bench.gate("never")),
            JOBGUARD_NOTIFY=chat_url(chat),
        )
        leading(stage, variables)
        invoices, worker = start("invoices")
        bench.crash(worker)
        report, worker = start("report")
        bench.crash(worker)
        bench.worker(app=APP, **variables)

        assert (bench.verdict(report).verdict, bench.verdict(report).n) == (Verdict.RAN, 2)
        assert bench.verdict(invoices).verdict is Verdict.LOST
        assert [line["n"] for line in bench.journal()] == [1, 1, 2]
        until(lambda: any("invoices" in each and "lost" in each for each in chat_texts(chat)), "the alarm")
        shown = status(client)
        assert shown.exit_code != 0
        assert "invoices" in shown.output


STUCK_HOLDER = """
import sys, jobguard, sqlalchemy
from jobguard.fencing.sqlalchemy import fence

store, namespace, database = sys.argv[1:]
lock = jobguard.Client(store, namespace=namespace, timeout=60).lock("reports", ttl=3600)
lock.acquire()
print("holds", flush=True)
sys.stdin.readline()
with sqlalchemy.create_engine(database).begin() as tx:
    fence(tx, "reports", lock)
"""


def test_a_stuck_lock_is_released_by_rest_and_its_holder_is_fenced_off(
    client: Client, tmp_path: Path
) -> None:
    engine = create_engine(f"sqlite:///{tmp_path}/shop.sqlite", poolclass=NullPool)
    create_guards(engine)
    api, bearer = create_app(client, token="a token for tests").test_client(), "Bearer a token for tests"
    command = [sys.executable, "-c", STUCK_HOLDER, client.urls[0], client.namespace, str(engine.url)]
    pipes = dict.fromkeys(("stdin", "stdout", "stderr"), subprocess.PIPE)
    with subprocess.Popen(command, text=True, **pipes) as holder:
        assert holder.stdout.readline() == "holds\n"
        (stuck,) = api.get("/api/v1/locks", headers={"Authorization": bearer}).json["items"]
        assert stuck["pid"] == holder.pid

        headers = {"Authorization": bearer, "If-Match": f'"{stuck["revision"]}"'}
        released = api.delete(f"/api/v1/locks/{stuck['id']}", headers=headers, json={"reason": "stuck"})
        assert released.status_code == 200
        with client.lock("reports", ttl=HOUR_S) as lock, engine.begin() as tx:
            fence(tx, "reports", lock)

        _, errors = holder.communicate("write now\n", timeout=PATIENCE_S)
    assert holder.returncode == 1
    assert "Fenced: " in errors
