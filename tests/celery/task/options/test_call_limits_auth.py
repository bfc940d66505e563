"""Tasks with a `jobguard` option on an etcd with users: rights to their own prefix are enough."""

import os
import signal
from collections.abc import Iterator
from pathlib import Path

import pytest
import redis
from celery.exceptions import WorkerLostError

from jobguard.client import Client
from jobguard.etcd.txn import prefix_end
from jobguard.runs.records.run import Verdict
from tests.celery.task.options.fleet import Fleet
from tests.harness.accounts import PASSWORD, ROOT_PASSWORD, add_user, as_, enable, token
from tests.harness.certificates import Tls
from tests.harness.gateway import b64, unb64
from tests.harness.stores import Node, running
from tests.harness.workers import PATIENCE_S, Bench, until

pytestmark = [pytest.mark.slow, pytest.mark.covers("O6")]


@pytest.fixture
def secured(tmp_path: Path) -> Iterator[Node]:
    """An etcd that asks clients with a certificate for no token, and gives them no rights without one."""
    tls = Tls.make(tmp_path / "certificates")
    with running("etcd-now", tmp_path / "store", extra=["--unsafe-no-fsync"], tls=tls) as cluster:
        yield cluster.nodes[0]


@pytest.fixture
def fleet(secured: Node, tmp_path: Path, redis_url: str) -> Iterator[Fleet]:
    """A worker and a test that log in as the user `app`, who may use the keys of one namespace."""
    with redis.Redis.from_url(redis_url) as connection:
        connection.flushdb()
    bench = Bench(tmp_path, secured, redis_url, namespace="a team's")
    password, tls = tmp_path / "password", secured.tls
    assert tls is not None
    password.write_text(PASSWORD)
    with secured.gateway() as gateway:
        prefix = bench.keys.prefix()
        add_user(gateway, enable(gateway), "app", ("READWRITE", prefix.decode(), prefix_end(prefix).decode()))
    who = {"JOBGUARD_USERNAME": "app", "JOBGUARD_PASSWORD_FILE": str(password), **tls.environment}
    try:
        worker = bench.worker("-c", "2", app="tests.celery.call_limits_app", **who)
        with bench.caller() as app:
            fleet = Fleet(bench, worker, app, "prefork")
            fleet.client = bench.client = Client(
                [secured.url],
                namespace=bench.namespace,
                timeout=30,
                username="app",
                password_file=password,
                **tls.settings,
            )
            yield fleet
    finally:
        bench.close()


def test_its_own_prefix_is_all_that_it_needs(fleet: Fleet, secured: Node, tmp_path: Path) -> None:
    """Calls wait, are skipped, complete and lose their process, and a scheduled run works, too."""
    gate = fleet.gate()
    running = fleet.send("patient", 1, str(gate))
    fleet.started("patient", 1)
    waiting = fleet.send("patient", 1)
    until(lambda: fleet.locks("patient", 1)[0].waiters == 1, "it waits")
    (tmp_path / "password").write_text("another")
    with secured.gateway() as gateway:
        root = token(gateway, "root", ROOT_PASSWORD)
        as_(gateway, root, "/v3/auth/user/changepw", {"name": "app", "password": "another"})
        gate.touch()
        assert [running.get(PATIENCE_S), waiting.get(PATIENCE_S)] == ["result", "result"]
        assert fleet.send("once", 1).get(PATIENCE_S) == "result"
        assert fleet.send("once", 1).get(PATIENCE_S) is None
        lost = fleet.send("alone", 1, str(fleet.gate()))
        os.kill(fleet.started("alone", 1)["pid"], signal.SIGKILL)
        with pytest.raises(WorkerLostError):
            lost.get(PATIENCE_S)
        assert fleet.send("alone", 1).get(PATIENCE_S) == "result"
        occurrence = fleet.bench.plan("job", "scheduled")
        fleet.bench.send(occurrence, "scheduled", 1, 1)
        assert fleet.bench.verdict(occurrence).verdict is Verdict.RAN
        prefix = fleet.bench.keys.prefix()
        every = {"key": b64("\0"), "range_end": b64("\0"), "keys_only": True}
        found = as_(gateway, root, "/v3/kv/range", every).json["kvs"]
        assert {unb64(kv["key"])[: len(prefix)] for kv in found} == {prefix}
