"""Stores with a small quota: the history does not fill them, and a full one recovers."""

import json
import subprocess
import time
from collections import Counter
from collections.abc import Iterator
from contextlib import contextmanager
from datetime import UTC, datetime, timedelta
from pathlib import Path

import pytest

from jobguard.client import Client, compare_present, put_op
from jobguard.errors import ServerError
from jobguard.etcd.space import read_space
from jobguard.once import Once, Turn
from jobguard.runs.keys import Keys
from jobguard.runs.records.encoding import encode
from jobguard.runs.records.run import Done, Verdict
from jobguard.runs.summary.job_summary import Summarised
from tests.harness import forked, redis_broker
from tests.harness.accounts import PASSWORD, ROOT_PASSWORD, add_user, enable
from tests.harness.beats import beats
from tests.harness.forked import JOBGUARD
from tests.harness.stores import KINDS, Kind, Node, eventually, running
from tests.harness.workers import Bench, until

pytestmark = pytest.mark.slow

QUOTA = 2 << 20
RUN_EVERY_S = 0.1
FILLED_BY = {"jobguard": 760, "etcd-now": 640}
"""After so many runs of the first test, a store without the budget was full and stayed full."""

APP = {"JOBGUARD_USERNAME": "app", "JOBGUARD_PASSWORD": PASSWORD}


@pytest.fixture(scope="module")
def redis_url(tmp_path_factory: pytest.TempPathFactory) -> Iterator[str]:
    with redis_broker.running(tmp_path_factory.mktemp("broker")) as started:
        yield started.url


@contextmanager
def small_store(kind: Kind, folder: Path) -> Iterator[tuple[Node, Client]]:
    """Run a node, with a client. Our own store has users, and the client is not root."""
    flags = ["--quota-backend-bytes", str(QUOTA), *(() if kind == "jobguard" else ["--unsafe-no-fsync"])]
    with running(kind, folder / "store", extra=flags) as cluster:
        if kind == "jobguard":
            add_app(cluster.nodes[0])
        with Client(cluster.endpoints, timeout=30, username="app", password=PASSWORD) as client:
            yield cluster.nodes[0], client


def add_app(node: Node) -> None:
    with node.gateway() as gateway:
        add_user(gateway, enable(gateway), "app", ("READWRITE", "/jobguard/", "/jobguard0"))


def was_full(node: Node) -> bool:
    return "RaiseAlarm" in node.said() or "NOSPACE" in node.said()


def fill(client: Client, *, summarised: bool) -> None:
    """Write verdicts until the store is full, as a release without the budget did."""
    keys, at = Keys(client.namespace), datetime(2020, 1, 1, tzinfo=UTC)
    mark = [put_op(keys.summarised(), encode(Summarised(revision=10_000)))] if summarised else []

    def is_full() -> bool:
        nonlocal at
        at += timedelta(minutes=1)
        facts = {"verdict": Verdict.RAN, "nonce": "x", "finished": at, "output": "x" * 500}
        dones = [Done(job=f"old {number}", nominal=at, **facts) for number in range(20)]  # type: ignore[arg-type]
        try:
            client.txn(success=[*mark, *(put_op(keys.done(each.occurrence), encode(each)) for each in dones)])
        except ServerError as error:
            assert "space exceeded" in error.text  # noqa: PT017
            return True
        return False

    eventually(is_full, 120, "a full store")


def jobguard(node: Node, *arguments: str, **user: str) -> subprocess.CompletedProcess[str]:
    environment = {"JOBGUARD_ENDPOINTS": node.url, "JOBGUARD_TIMEOUT": "30", **APP, **user}
    return forked.run([JOBGUARD, *arguments], env=environment)


@pytest.mark.parametrize("kind", KINDS)
@pytest.mark.release
@pytest.mark.timeout(900)
def test_jobs_keep_running_for_three_times_what_used_to_fill_the_store(
    kind: Kind, tmp_path: Path, redis_url: str
) -> None:
    with small_store(kind, tmp_path) as (node, client):
        bench = Bench(tmp_path, node, redis_url)
        # With many more jobs, a busy machine fills the last MiB before the beat has weighed the history.
        schedule = json.dumps({f"job {number}": 1.0 for number in range(8)})
        app = {"TEST_GUARD": "1", "TEST_SCHEDULE": schedule, "TEST_TTL": "15", "TEST_QUEUE": kind, **APP}
        with beats(bench) as stage:
            try:
                bench.worker(app="tests.celery.beat_app", **app)
                beat = stage.start(**app)
                runs = 3 * FILLED_BY[kind]
                until(lambda: len(bench.journal()) >= runs or was_full(node), f"{runs} runs", 600)
            finally:
                bench.close()
        assert not was_full(node), f"after {len(bench.journal())} runs"
        assert set(Counter(line["id"] for line in bench.journal()).values()) == {1}
        assert "the history has reached its budget" in beat.log
        assert "Traceback" not in beat.log
        assert len(client.prefix(bench.keys.prefix("done")).kvs) >= 20


@pytest.mark.parametrize("kind", KINDS)
@pytest.mark.release
@pytest.mark.timeout(900)
def test_hosts_keep_the_budget_without_a_beat(
    kind: Kind, tmp_path: Path, monkeypatch: pytest.MonkeyPatch
) -> None:
    """Two namespaces each print the whole quota, which takes half as much again in the store.

    The runs are paced. The budget is checked once a second, and a fast machine would fill 2 MiB in a few.
    """
    output = "a line of output\n" * 240
    runs = iter(range(QUOTA // len(output)))
    with small_store(kind, tmp_path) as (node, shop):
        blog = Client(shop.urls, namespace="blog", timeout=30, username="app", password=PASSWORD)

        def all_have_run() -> bool:
            if (number := next(runs, None)) is None:
                return True
            monkeypatch.setattr(
                Once, "due", lambda _: datetime(2020, 1, 1, tzinfo=UTC) + timedelta(hours=number)
            )
            for client in (shop, blog):
                turn = client.once("backup", every="1h", zone="UTC").take()
                assert isinstance(turn, Turn)
                turn.finish(output=output)
            time.sleep(RUN_EVERY_S)
            return False

        with blog:
            eventually(all_have_run, 600)
        assert not was_full(node)


def test_a_beat_empties_a_store_that_is_too_full_to_elect_it(tmp_path: Path, redis_url: str) -> None:
    with small_store("jobguard", tmp_path) as (node, client):
        fill(client, summarised=True)
        bench = Bench(tmp_path, node, redis_url)
        with beats(bench) as stage:
            # Otherwise the leader would also delete these verdicts for their age.
            stage.start(TEST_QUEUE="refilled", JOBGUARD_HISTORY_DAYS="36500", **APP)
            until(lambda: stage.messages("refilled"), "a message")
        assert len(client.prefix(bench.keys.prefix("done")).kvs) > 100


@pytest.mark.parametrize("kind", KINDS)
def test_status_names_the_command_that_empties_a_full_store(kind: Kind, tmp_path: Path) -> None:
    with small_store(kind, tmp_path) as (node, client):
        fill(client, summarised=False)
        assert "jobguard cluster make-room" in jobguard(node, "status").stdout
        user = APP
        if kind != "jobguard":
            add_app(node)
            refused = jobguard(node, "cluster", "make-room")
            assert (refused.returncode, "--username root" in refused.stderr) == (1, True), refused.stderr
            user = {"JOBGUARD_USERNAME": "root", "JOBGUARD_PASSWORD": ROOT_PASSWORD}
        verdicts = len(client.prefix(Keys().prefix("done")).kvs)
        careful = jobguard(node, "cluster", "make-room", **user)
        assert (careful.returncode, "--include-uncounted" in careful.stderr) == (1, True), careful.stderr
        assert len(client.prefix(Keys().prefix("done")).kvs) == verdicts
        made = jobguard(node, "cluster", "make-room", "--include-uncounted", **user)
        assert made.returncode == 0, made.stderr
        assert "were successes that no summary counted yet. The store accepts writes" in made.stdout
        client.put(client.key("probe"), "1")
        assert len(client.prefix(Keys().prefix("done")).kvs) > 100


@pytest.mark.release
def test_the_raft_log_does_not_count_against_the_quota(tmp_path: Path) -> None:
    """Each entry takes a page of its own, which is nearly twice its size. None of them writes a key."""
    with small_store("jobguard", tmp_path) as (node, client):
        for _ in range(1500):
            client.txn([compare_present(client.key("absent"))], [put_op(client.key("k"), "x" * 2100)])
        client.put(client.key("data"), "x" * (QUOTA // 8))
        used = eventually(lambda: (space := read_space(client)) and space.used > QUOTA // 8 and space.used)
        assert used < QUOTA // 2
        assert not was_full(node)
