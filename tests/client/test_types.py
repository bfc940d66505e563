"""A program that uses the client passes `mypy --strict`, and mypy knows the types of what it gets."""

import subprocess
import sys
from pathlib import Path

import pytest

from tests.manual.ten_servers import PROGRAMS

pytestmark = pytest.mark.slow

PROGRAM = """
from typing import Any, assert_type

import msgspec

import jobguard


class Database(msgspec.Struct, frozen=True):
    host: str
    port: int = 5432


client = jobguard.client()
database = client.config("db", Database)
assert_type(database, jobguard.TypedConfig[Database])
assert_type(database.value.port, int)
database.update(Database("db1"))
database.update(port=1)


@database.on_change
def reconnect(new: Database) -> None: ...


values = jobguard.Config("db", client)
values["host"] = "db1"
assert_type(values["host"], Any)


@values.on_change
def changed(name: str, value: Any) -> None: ...


@client.lock("reports")
def report(month: int) -> str:
    return f"{month}"


@client.semaphore("geocoder", 5)
async def find(address: str) -> int:
    return len(address)


assert_type(report(5), str)


async def main() -> None:
    assert_type(await find("Oslo"), int)
    async with client.lock("reports", timeout=5) as lock, client.election("importer") as election:
        assert_type(lock, jobguard.Lock)
        assert_type(election, jobguard.Election)


with client.lock("reports") as lock, client.semaphore("geocoder", 5) as semaphore:
    assert_type(lock.fencing_token, int)
    assert_type(semaphore, jobguard.Semaphore)

    @lock.on_lost
    def stop() -> None: ...


leader = client.election("importer").leader()
if leader is not None:
    assert_type(leader.contender.host, str)

# A strict check fails if this comment is not needed.
from jobguard import LockLots  # type: ignore[attr-defined]
"""


def test_mypy_is_content_with_a_strict_program(tmp_path: Path) -> None:
    programs = [tmp_path / f"program{number}.py" for number in range(len(PROGRAMS) + 1)]
    for path, text in zip(programs, (PROGRAM, *PROGRAMS), strict=True):
        path.write_text(text)
    command = [
        sys.executable,
        "-m",
        "mypy",
        "--strict",
        "--config-file=",
        "--cache-dir",
        str(Path(sys.prefix, "mypy-cache")),
    ]
    checked = subprocess.run(
        [*command, *map(str, programs)],
        cwd=tmp_path,
        capture_output=True,
        text=True,
        timeout=280,
        check=False,
    )
    assert checked.stdout.startswith("Success"), checked.stdout + checked.stderr
