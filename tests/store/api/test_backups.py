"""Backups with clients that hang or leave, endpoints that do not serve, and folders that do not exist."""

import asyncio
import base64
import json
import stat
import threading
from collections.abc import Iterator
from concurrent.futures import CancelledError
from hashlib import sha256
from http.server import BaseHTTPRequestHandler, ThreadingHTTPServer
from pathlib import Path
from typing import IO

import pytest
from click.testing import CliRunner

from jobguard_store.api import maintenance, server
from jobguard_store.backup.commands import backup, download
from jobguard_store.errors import StartupError
from jobguard_store.storage.database import Database
from jobguard_store.storage.snapshot import Cut
from tests.harness.gateway import Gateway
from tests.harness.patience import ANSWER_S, in_time
from tests.harness.stores import eventually
from tests.store.api.conftest import Inside
from tests.store.api.raw_connections import connected, request

pytestmark = pytest.mark.covers("E18")

SNAPSHOT = "/v3/maintenance/snapshot"


@pytest.mark.slow
@pytest.mark.parametrize("client", ["hangs", "leaves", "leaves before its turn"])
def test_a_client_that_does_not_take_its_backup_blocks_no_other(
    gateway: Gateway, inside: Inside, tmp_path: Path, monkeypatch: pytest.MonkeyPatch, client: str
) -> None:
    monkeypatch.setattr(maintenance, "PART_TAKEN_S", 120)  # longer than anything here is waited for
    for number in range(80):  # more than the sockets between us take
        gateway.put(f"large/{number}", "x" * 90_000)
    there = inside.config.data_dir / "node.backup.sqlite"
    with connected(inside) as (link, connection):
        link.sendall(request(SNAPSHOT, {}))
        eventually(lambda: connection.flow.write_paused, what="a client that does not read")
        assert there.exists()
        if client == "leaves before its turn":
            with connected(inside) as (second, waiting):
                second.sendall(request(SNAPSHOT, {}))
                eventually(lambda: inside.see(lambda: len(inside.server._api._streams)) == 2)
            eventually(lambda: inside.see(lambda: len(inside.server._api._streams)) == 1)
            assert waiting.transport.is_closing()
        with monkeypatch.context() as patched:
            if client == "hangs":
                patched.setattr(maintenance, "PART_TAKEN_S", 0.3)  # from the next part on
                sent = inside.node.counts.sent
                eventually(lambda: link.recv(65_536) and inside.node.counts.sent > sent, what="the next")
            else:
                link.close()  # a shutdown would be noticed only if there were room for more to come
            eventually(lambda: not there.exists(), what="its file to go")
            eventually(connection.transport.is_closing, what="the end of who takes nothing")
        download([inside.url], tmp_path / "the next", lambda came, left: None)


def test_a_backup_cancelled_at_its_start_does_not_break_the_next(
    inside: Inside, monkeypatch: pytest.MonkeyPatch
) -> None:
    """A thread cannot be cancelled. It was still writing the file when the next backup created it again."""
    go_on, real = threading.Event(), Database.cut
    under_way: list[Path] = []
    crowd: list[int] = []
    cuts: list[Cut] = []

    def slowly(self: Database, target: Path) -> Cut:
        under_way.append(target)
        crowd.append(len(under_way))
        in_time(go_on.wait(ANSWER_S))
        cuts.append(real(self, target))
        under_way.pop()
        return cuts[-1]

    async def taken() -> bytes:
        return b"".join([part.data async for part in inside.node.backup()])

    monkeypatch.setattr(Database, "cut", slowly)
    first = asyncio.run_coroutine_threadsafe(taken(), inside.loop)
    eventually(lambda: crowd, what="the first")
    first.cancel()
    second = asyncio.run_coroutine_threadsafe(taken(), inside.loop)
    threading.Timer(0.2, go_on.set).start()
    assert second.result(ANSWER_S)
    assert crowd == [1, 1], "one at a time"
    assert cuts[0]._source.closed


def test_a_backup_cancelled_while_its_file_is_opened_leaves_none_open(
    inside: Inside, monkeypatch: pytest.MonkeyPatch
) -> None:
    tasks: list[asyncio.Task[None]] = []
    opened: list[IO[bytes]] = []
    real = Path.open

    def open_and_cancel(self: Path, mode: str) -> IO[bytes]:
        opened.append(real(self, mode))
        inside.loop.call_soon_threadsafe(tasks[0].cancel)
        return opened[0]

    async def take() -> None:
        tasks.append(asyncio.current_task())  # type: ignore[arg-type]
        async for _ in inside.node.backup():
            pass

    monkeypatch.setattr(Path, "open", open_and_cancel)
    with pytest.raises(CancelledError):
        asyncio.run_coroutine_threadsafe(take(), inside.loop).result(ANSWER_S)
    eventually(lambda: opened[0].closed, what="the end of its file")


@pytest.mark.slow
def test_a_stop_ends_a_backup_that_is_not_read(
    tmp_path: Path, caplog: pytest.LogCaptureFixture, monkeypatch: pytest.MonkeyPatch
) -> None:
    monkeypatch.setattr(server, "STOP_GRACE_S", 0.3)
    inside = Inside(tmp_path)
    try:
        with Gateway(inside.url) as gateway:
            for number in range(80):
                gateway.put(f"large/{number}", "x" * 90_000)
        with connected(inside) as (link, connection):
            link.sendall(request(SNAPSHOT, {}))
            eventually(lambda: connection.flow.write_paused, what="a client that does not read")
            inside.run(inside.server.stop())
    finally:
        inside.stop()
    assert [record for record in caplog.records if record.exc_info] == []
    assert not (tmp_path / "node.backup.sqlite").exists()


@pytest.mark.slow
def test_only_its_owner_can_read_a_backup(inside: Inside, tmp_path: Path) -> None:
    size = download([inside.url], tmp_path / "backup", lambda came, left: None)
    (kept,) = tmp_path.iterdir()
    assert (stat.S_IMODE(kept.stat().st_mode), kept.stat().st_size) == (0o600, size)


@pytest.mark.slow
def test_endpoints_are_read_as_by_every_other_command(inside: Inside, tmp_path: Path) -> None:
    bare = inside.url.removeprefix("http://")
    said = CliRunner().invoke(
        backup, [str(tmp_path / "backup")], env={"JOBGUARD_ENDPOINTS": f"127.0.0.1:1, {bare},"}
    )
    assert said.exit_code == 0, said.output
    assert "complete and synced" in said.output


@pytest.fixture
def stranger() -> Iterator[tuple[str, list[str]]]:
    """Serve a snapshot as a real etcd does, and record the paths of its requests."""
    asked: list[str] = []

    class Etcd(BaseHTTPRequestHandler):
        def do_POST(self) -> None:
            asked.append(self.path)
            self.send_response(200)
            self.end_headers()
            blob = b"\0" * 4096
            for part in (blob, sha256(blob).digest()):
                message = {"remaining_bytes": "0", "blob": base64.b64encode(part).decode()}
                self.wfile.write(json.dumps({"result": message}).encode() + b"\n")

        def log_message(self, format: str, *args: object) -> None:
            pass

    with ThreadingHTTPServer(("127.0.0.1", 0), Etcd) as etcd:
        thread = threading.Thread(target=etcd.serve_forever)
        thread.start()
        yield f"http://127.0.0.1:{etcd.server_address[1]}", asked
        etcd.shutdown()
        thread.join()


def test_a_backup_that_restore_cannot_read_is_rejected(
    stranger: tuple[str, list[str]], tmp_path: Path
) -> None:
    with pytest.raises(StartupError, match="it sends a backup that `jobguard store restore` cannot read"):
        download([stranger[0]], tmp_path / "backup", lambda came, left: None)
    assert not list(tmp_path.iterdir())


@pytest.mark.parametrize("folder", ["missing", "a file"])
def test_no_endpoint_is_asked_if_the_file_cannot_be_written(
    stranger: tuple[str, list[str]], tmp_path: Path, folder: str
) -> None:
    if folder == "a file":
        (tmp_path / folder).touch()
    with pytest.raises(StartupError, match=r"backup cannot be written: (No such file|Not a) .*directory\.$"):
        download([stranger[0]], tmp_path / folder / "backup", lambda came, left: None)
    assert stranger[1] == []
