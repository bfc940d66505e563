"""An operator repairs the folder of a store's only node: as root, after it has vanished or gone back."""

import os
import shutil
from concurrent.futures import ThreadPoolExecutor
from contextlib import chdir, closing
from pathlib import Path
from signal import SIGTERM

import pytest
from click.testing import CliRunner

from jobguard import Client, observe
from jobguard.cli import main
from jobguard.observe.problems import Kind
from jobguard.settings import Settings
from tests.harness.beats import campaigning
from tests.harness.stores import eventually, running
from tests.processes.changes import data_dir
from tests.processes.operator_commands import flags_of, jobguard
from tests.processes.snapshots import roll_back, take_snapshot

pytestmark = pytest.mark.slow

NODES_USER = 54321


@pytest.mark.skipif(os.geteuid() != 0, reason="only root can give files to another user")
@pytest.mark.parametrize("has_wal", [True, False])
def test_recover_as_root_leaves_all_files_to_the_nodes_user(tmp_path: Path, has_wal: bool) -> None:
    with running("jobguard", tmp_path) as store:
        store.crash()
    for number, options in enumerate(([], ["--force-new-cluster", "--yes"], ["--keep-cluster", "--yes"])):
        data = shutil.copytree(tmp_path / "s1", tmp_path / str(number))
        if not has_wal:
            (data / "node.sqlite-wal").unlink()
            (data / "node.sqlite-shm").unlink()
        for path in (data, *data.iterdir()):
            os.chown(path, NODES_USER, NODES_USER)
        is_needless = has_wal and "--keep-cluster" in options
        jobguard("recover", "--data-dir", str(data), *options, code=int(is_needless))
        assert {file.stat().st_uid for file in data.iterdir()} == {NODES_USER}
        assert (data / "node.sqlite-wal").exists() == (has_wal or bool(options))


def problems(client: Client, kind: Kind) -> list[observe.Concern]:
    return [concern for concern in observe.status(client).attention if concern.kind is kind]


def command_in(concern: observe.Concern) -> list[str]:
    """Return the words after `jobguard` of the first command in a problem's fix."""
    return next(line for line in concern.fix.splitlines() if line.startswith("  jobguard ")).split()[1:]


def test_a_node_whose_folder_is_deleted_keeps_serving_and_its_advice_saves_all(tmp_path: Path) -> None:
    with running("jobguard", tmp_path) as store, Client(store.endpoints, timeout=30) as client:
        (node,) = store.nodes
        first = client.put("k", "before").revision
        shutil.rmtree(data_dir(node))
        client.put("k", "after")
        (problem,) = eventually(lambda: problems(client, Kind.FILE_GONE))
        assert (problem.headline, problem.is_trouble) == ("Do not restart s1: its data file is gone", True)
        with ThreadPoolExecutor(8) as pool:
            older = pool.map(lambda _: client.range("k", revision=first).kvs[0].value, range(200))
            assert set(older) == {b"before"}
        with chdir(tmp_path):
            saved = CliRunner(env={"JOBGUARD_ENDPOINTS": node.url}).invoke(main, command_in(problem))
        assert saved.exit_code == 0, saved.output
        node.kill(SIGTERM)
        assert "Traceback" not in node.said()
        flags = flags_of(node, "name", "data-dir", "initial-cluster")
        jobguard("restore", str(tmp_path / "rescued.jobguard"), "--replace", *flags)
        node.start()
        node.wait_until_ready()
        assert client.range("k").kvs[0].value == b"after"
        assert not problems(client, Kind.FILE_GONE)


def test_a_folder_that_was_moved_can_be_moved_back_but_not_replaced_by_a_copy(tmp_path: Path) -> None:
    with running("jobguard", tmp_path) as store, Client(store.endpoints, timeout=30) as client:
        data = data_dir(store.nodes[0])
        shutil.copytree(data.rename(tmp_path / "moved"), data)
        eventually(lambda: problems(client, Kind.FILE_GONE))
        shutil.rmtree(data)
        (tmp_path / "moved").rename(data)
        eventually(lambda: not problems(client, Kind.FILE_GONE))


def test_a_beat_reports_a_rollback_until_the_fix_has_made_a_new_cluster(tmp_path: Path) -> None:
    with running("jobguard", tmp_path) as store, Client(store.endpoints, timeout=30) as client:
        (node,) = store.nodes
        with closing(campaigning(Settings(endpoints=tuple(store.endpoints), timeout=30))) as beat:
            eventually(beat.fence, 60, "the beat leads")
            take_snapshot(node)
            for number in range(50):
                seen = client.put("k", str(number)).revision
            roll_back(node)
            (problem,) = eventually(lambda: problems(client, Kind.LOST_WRITES))
            assert (problem.headline, problem.is_trouble) == ("The store has lost its last writes", True)
            assert "move" not in problem.fix
            node.kill(SIGTERM)
            _, *words, _ = command_in(problem)
            jobguard(*words, str(data_dir(node)), "--yes")
            node.start()
            node.wait_until_ready()
            assert client.put("k", "after").revision > seen
            assert not problems(client, Kind.LOST_WRITES)
