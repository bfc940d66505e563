"""An operator looks after the folder of a store's only node: as root, and after it has vanished."""

import os
import shutil
from pathlib import Path

import pytest

from tests.harness.stores import running
from tests.processes.operator_commands import jobguard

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
