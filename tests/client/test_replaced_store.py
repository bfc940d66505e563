"""Running programs keep their configuration if the store is emptied, and follow a backup that is restored."""

import shutil
from collections.abc import Iterator
from contextlib import closing
from pathlib import Path

import pytest

from jobguard import Client, Config, observe
from jobguard.observe.facts.config_readers import Scope
from jobguard.operate.audited import Actor
from jobguard.operate.config import delete_config, put_config
from jobguard.operate.config_readers import await_change, await_readers
from tests.harness.patience import PATIENCE_S
from tests.harness.stores import Node, eventually, running
from tests.processes.changes import data_dir
from tests.processes.snapshots import roll_back, take_snapshot

pytestmark = pytest.mark.slow

ANN = Actor(by="ann", via="cli")


@pytest.fixture
def node(tmp_path: Path) -> Iterator[Node]:
    with running("jobguard", tmp_path) as cluster:
        yield cluster.nodes[0]


@pytest.fixture
def client(node: Node) -> Iterator[Client]:
    with Client(node.url, timeout=30) as client:
        yield client


@pytest.fixture
def config(client: Client) -> Iterator[Config]:
    with closing(Config("db", client)) as config:
        assert not config
        assert await_readers(client, Scope.group("db"), timeout_s=PATIENCE_S).is_applied
        yield config


def empty(node: Node, client: Client) -> None:
    node.kill()
    shutil.rmtree(data_dir(node))
    node.start()
    node.wait_until_ready()

    def states() -> list[str]:
        return [reader.state for _, reader in observe.config_status(client).readers]

    # The reader's first report may be from before it has read the new store.
    eventually(lambda: states() not in ([], ["not-confirmed"]), what="the reader's return")
    assert states() == ["keeps-lost-values"]


def test_each_value_is_kept_until_it_is_set_or_deleted(
    node: Node, client: Client, config: Config, caplog: pytest.LogCaptureFixture
) -> None:
    config.update(host="db2", port=1, user="shop")
    heard: list[tuple[str, object]] = []
    config.on_change(lambda *change: heard.append(change))
    empty(node, client)
    assert dict(config) == {"host": "db2", "port": 1, "user": "shop"}
    assert "keeps its values of db/host, db/port, db/user until they are set or deleted" in caplog.text

    put_config(client, "db/host", "db3", actor=ANN)
    assert await_change(client, {"db/host": '"db3"'}, timeout_s=PATIENCE_S).is_applied
    delete_config(client, "db/port", actor=ANN)
    assert await_change(client, {"db/port": ""}, timeout_s=PATIENCE_S).is_applied
    assert dict(config) == {"host": "db3", "user": "shop"}
    assert heard == [("host", "db3"), ("port", None)]
    assert not observe.config_status(client).is_applied

    del config["user"]
    assert dict(config) == {"host": "db3"}
    assert await_readers(client, Scope.group("db"), timeout_s=PATIENCE_S).is_applied


@pytest.mark.parametrize("is_emptied_first", [False, True])
def test_a_backup_without_a_value_removes_it(
    node: Node, client: Client, config: Config, is_emptied_first: bool
) -> None:
    take_snapshot(node)
    for number in range(20):
        config["host"] = f"db{number}"
    if is_emptied_first:
        empty(node, client)
    roll_back(node)
    eventually(lambda: not config, what="the backup's values")
    assert await_readers(client, Scope.group("db"), timeout_s=PATIENCE_S).is_applied
