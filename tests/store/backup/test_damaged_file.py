"""A backup that is called complete can be restored, and a node with a damaged file can save its memory."""

import sqlite3
from collections.abc import Iterator
from contextlib import closing
from pathlib import Path
from unittest.mock import patch

import pytest
from click.testing import CliRunner, Result

from jobguard_store.backup.commands import backup
from jobguard_store.backup.restore import restore
from jobguard_store.config import NodeConfig
from jobguard_store.storage.database import Database
from jobguard_store.storage.snapshot import RestoreCheck
from tests.harness.gateway import Gateway, b64
from tests.harness.members import members
from tests.store.api.conftest import Inside


@pytest.fixture
def node(tmp_path: Path) -> Iterator[Inside]:
    inside = Inside(tmp_path / "node")
    try:
        with Gateway(inside.url) as gateway:
            gateway.ok("/v3/lease/grant", {"ID": 7, "TTL": 3600})
            gateway.ok("/v3/auth/role/add", {"name": "workers"})
            gateway.put("z", "earlier")
            gateway.put("z", 1000 * "long")
            puts = [{"request_put": {"key": b64(key), "value": b64("v"), "lease": 7}} for key in "ba"]
            gateway.ok("/v3/kv/txn", {"success": puts})
        assert save(inside, tmp_path / "sound").exit_code == 0
        yield inside
    finally:
        inside.stop()


def save(node: Inside, file: Path, *options: str) -> Result:
    return CliRunner().invoke(backup, [str(file), "--endpoints", node.url, *options])


def restored(file: Path) -> tuple[object, ...]:
    config = NodeConfig.from_flags(data_dir=file.with_suffix(".restored"))
    restore(file, config)
    with closing(Database.open(config.database_path)) as database:
        machine = database.load().machine
    return list(machine.keys), machine.revision, machine.leases.ttl(7), machine.auth.roles


@pytest.mark.parametrize(
    "damage",
    [
        "UPDATE history SET value = x'00' WHERE mod_revision = 2",
        "UPDATE history SET value = x'00' WHERE mod_revision = 3",
        "DELETE FROM history WHERE mod_revision = 3",
        "INSERT INTO live VALUES (x'63', x'00', 1, 1, 1, 0, 0, 0)",
        "UPDATE leases SET ttl = 5",
        "DELETE FROM leases",
        "UPDATE roles SET name = 'wrrkers'",
        "UPDATE meta SET term = 99",
    ],
)
def test_the_backup_of_a_damaged_file_fails_and_its_advice_saves_all_data(
    node: Inside, tmp_path: Path, damage: str
) -> None:
    with closing(sqlite3.connect(node.config.database_path)) as file, file:
        file.execute(damage)
    failed = save(node, tmp_path / "spoilt")
    assert failed.exit_code == 1
    assert "--from-memory" in failed.output
    assert not list(tmp_path.glob("spoilt*"))
    assert save(node, tmp_path / "saved", "--from-memory").exit_code == 0
    assert restored(tmp_path / "saved") == restored(tmp_path / "sound")


def test_the_automatic_backups_hear_of_damage_that_a_manual_one_finds(node: Inside, tmp_path: Path) -> None:
    with closing(sqlite3.connect(node.config.database_path)) as file, file:
        file.execute("DELETE FROM leases")
    with patch.object(node.node.backup_schedule, "note_damage") as note_damage:
        assert save(node, tmp_path / "spoilt").exit_code == 1
    note_damage.assert_called_once_with()


async def test_a_copy_that_cannot_be_opened_is_not_called_damage(tmp_path: Path) -> None:
    def open_in_vain(_: RestoreCheck) -> None:
        sqlite3.connect(tmp_path / "no such folder" / "copy")

    async with members(tmp_path, 1) as alone:
        await alone.settled()
        with patch.object(RestoreCheck, "run", open_in_vain), pytest.raises(sqlite3.OperationalError):
            await anext(alone[0].backup())
