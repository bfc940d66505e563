"""A store's only node never starts without its acknowledged writes, and loses none in a move."""

import asyncio
import os
import shutil
from dataclasses import replace
from pathlib import Path

import pytest
from click.testing import CliRunner, Result

from jobguard_store.backup.commands import recover
from jobguard_store.backup.restore import restore
from jobguard_store.config import EXISTING
from jobguard_store.errors import DatabaseDamaged, StartupError
from tests.harness.members import Members, get, members, put, soon
from tests.store.storage.member import bytes_of, sql


def copy(source: Path, target: Path) -> None:
    """Copy a folder over another, as rsync does without --delete."""
    shutil.copytree(source, target, dirs_exist_ok=True)


async def crash(cluster: Members) -> Path:
    """Leave the first member's folder as after a kill, and return its write-ahead log."""
    await cluster.settled()
    await put(cluster[0], "a", "acknowledged")
    await cluster[0]._replica.flushed()
    config = cluster.configs[0]
    cluster.configs[0] = replace(config, data_dir=config.data_dir.with_name("crashed"))
    copy(config.data_dir, cluster.configs[0].data_dir)
    await cluster.stop_all()
    return Path(f"{cluster.configs[0].database_path}-wal")


def recovering(folder: Path, *options: str) -> Result:
    return CliRunner().invoke(recover, ["--data-dir", str(folder), *options])


@pytest.mark.parametrize("is_emptied", [False, True])
async def test_the_log_can_be_put_back_after_a_refusal_and_a_look(tmp_path: Path, is_emptied: bool) -> None:
    async with members(tmp_path, 1) as alone:
        wal = await crash(alone)
        wal.rename(tmp_path / "wal")
        if is_emptied:
            wal.touch()
        before = bytes_of(wal.parent.iterdir())
        with pytest.raises(StartupError, match=r"-wal is missing.*put that file back.*--force-new-cluster"):
            await alone.start(0)
        assert f"missing      {wal}" in recovering(wal.parent).stdout
        assert "Aborted" in recovering(wal.parent, "--force-new-cluster").stderr
        assert "Aborted" in recovering(wal.parent, "--keep-cluster").stderr
        assert bytes_of(wal.parent.iterdir()) == before
        (tmp_path / "wal").rename(wal)
        assert await get(await alone.start(0), "a") == "acknowledged"


async def test_without_its_log_the_node_continues_as_a_new_cluster(tmp_path: Path) -> None:
    async with members(tmp_path, 1) as alone:
        former = alone[0].header().cluster_id
        wal = await crash(alone)
        wal.unlink()
        assert recovering(wal.parent, "--force-new-cluster", "--yes").exit_code == 0
        assert (await alone.start(0)).header().cluster_id != former


async def test_a_log_that_sqlite_has_merged_costs_neither_a_write_nor_the_cluster(tmp_path: Path) -> None:
    async with members(tmp_path, 1) as alone:
        former = alone[0].header().cluster_id
        wal = await crash(alone)
        assert (
            "not needed"
            in recovering(alone.configs[0].data_dir.with_name("s1"), "--keep-cluster", "--yes").stderr
        )
        sql(alone.configs[0].database_path, "SELECT count(*) FROM log")
        with pytest.raises(StartupError, match="--keep-cluster"):
            await alone.start(0)
        assert recovering(wal.parent, "--keep-cluster", "--yes").exit_code == 0
        node = await alone.start(0)
        assert (node.header().cluster_id, await get(node, "a")) == (former, "acknowledged")


async def test_a_database_that_is_torn_without_its_log_asks_for_the_log(tmp_path: Path) -> None:
    async with members(tmp_path, 1) as alone:
        (await crash(alone)).unlink()
        os.truncate(alone.configs[0].database_path, 4096)
        with pytest.raises(DatabaseDamaged, match="-wal is missing after a crash: first try to put it back"):
            await alone.start(0)


@pytest.mark.slow
async def test_a_node_that_its_peers_have_left_is_alone_whatever_its_flags_say(tmp_path: Path) -> None:
    async with members(tmp_path, 2) as two:
        await two.settled()
        await soon(two[0].remove_member(two[1].header().member_id))
        await two.stop_all()
        await two.start(0)
        (await crash(two)).unlink()
        with pytest.raises(StartupError, match="-wal is missing"):
            await two.start(0)


@pytest.mark.slow
async def test_a_node_with_peers_is_rejected_by_them_whatever_its_flags_say(tmp_path: Path) -> None:
    async with members(tmp_path) as three:
        wal = await crash(three)
        wal.unlink()
        assert "member replace" in recovering(wal.parent, "--keep-cluster", "--yes").stderr
        config = three.configs[0]
        three.configs[0] = replace(
            config, initial_cluster=config.initial_cluster[:1], initial_cluster_state=EXISTING
        )
        await asyncio.gather(three.start(0), three.start(1))
        assert "data that is gone" in str(await soon(three[0].failed()))


async def test_a_copy_in_two_passes_has_all_writes(tmp_path: Path) -> None:
    async with members(tmp_path, 1) as alone:
        old = alone.configs[0].data_dir
        await put(alone[0], "a", "before the first pass")
        copy(old, tmp_path / "new")
        await put(alone[0], "a", "between the passes")
        await alone.stop(0)
        copy(old, tmp_path / "new")
        alone.configs[0] = replace(alone.configs[0], data_dir=tmp_path / "new")
        assert await get(await alone.start(0), "a") == "between the passes"


async def test_what_a_clean_stop_leaves_beside_the_database_does_not_hinder_a_restore(tmp_path: Path) -> None:
    async with members(tmp_path, 1) as alone:
        await put(alone[0], "a", "saved")
        (tmp_path / "backup").write_bytes(b"".join([part.data async for part in alone[0].backup()]))
        await alone.stop(0)
        alone.configs[0].database_path.unlink()
        assert restore(tmp_path / "backup", alone.configs[0]).set_aside is None
        assert await get(await alone.start(0), "a") == "saved"
