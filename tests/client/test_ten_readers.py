"""Ten real processes follow a change, and `--wait` names exactly those that lack it."""

import json
import os
import signal
import subprocess
import sys
from collections.abc import Callable, Iterator
from contextlib import ExitStack, closing, contextmanager, suppress
from pathlib import Path
from urllib.parse import urlsplit

import pytest
from click.testing import CliRunner, Result

from jobguard import Client, observe
from jobguard.cli import main
from tests.harness.config_readers import silent_reader
from tests.harness.distance import Distance
from tests.harness.patience import PATIENCE_S
from tests.harness.stores import Cluster, Kind, eventually

pytestmark = pytest.mark.slow

ROOT = Path(__file__).parents[2]
MODULE = "tests.client.ten_readers"
WAIT = ("--wait", "--timeout", f"{PATIENCE_S:g}s")


def command_of(part: str) -> list[str]:
    if part == "uwsgi":
        options = f"--module={MODULE} --http-socket=127.0.0.1:0 --processes=2 --master --die-on-term"
        return [f"{sys.prefix}/bin/uwsgi", "--need-app", *options.split()]
    servers = {
        "gunicorn": f"gunicorn {MODULE} --bind=127.0.0.1:0 --workers=2 --timeout=0 --no-control-socket",
        "celery": f"celery -A {MODULE} worker --concurrency=1 --without-mingle --without-gossip",
    }
    return [sys.executable, "-m", *servers.get(part, MODULE).split()]


@contextmanager
def started(part: str, folder: Path, environment: dict[str, str]) -> Iterator[subprocess.Popen[bytes]]:
    env = os.environ | environment | {"READER": part, "READERS_FOLDER": str(folder)}
    with (folder / f"{part}.log").open("wb") as log:
        command = command_of(part)
        process = subprocess.Popen(command, cwd=ROOT, env=env, stdout=log, stderr=log, process_group=0)
        try:
            yield process
        finally:
            with suppress(ProcessLookupError):
                os.killpg(process.pid, signal.SIGKILL)
            process.wait()


@pytest.mark.parametrize(
    "store_kind", ["jobguard", "postgres", pytest.param("etcd-now", marks=pytest.mark.release)]
)
def test_a_wait_names_the_four_that_lack_the_change(
    store_kind: Kind, stores: Callable[[Kind], Cluster], tmp_path: Path
) -> None:
    (url,) = stores(store_kind).endpoints
    environment = {"JOBGUARD_ENDPOINTS": url, "JOBGUARD_NAMESPACE": tmp_path.name, "JOBGUARD_TIMEOUT": "30"}

    def config(*arguments: str) -> Result:
        return CliRunner(env=environment).invoke(main, ["config", *arguments], catch_exceptions=False)

    def states() -> dict[int, str]:
        return {reader.pid: reader.state for _, reader in observe.config_status(client).readers}

    with ExitStack() as stack:
        client = stack.enter_context(Client(url, namespace=tmp_path.name, timeout=30))
        link = stack.enter_context(closing(Distance(urlsplit(url).port or 0, 0)))
        config("set", "db/host", "db1")
        programs = {
            part: stack.enter_context(started(part, tmp_path, environment))
            for part in ("gunicorn", "uwsgi", "celery", "rejects", "raises", "killed", "terminated")
        }
        far = environment | {"JOBGUARD_ENDPOINTS": link.url(url)}
        cut_off = stack.enter_context(started("cut-off", tmp_path, far))
        eventually(lambda: list(states().values()) == ["applied"] * 10, PATIENCE_S, "ten readers")

        frozen = next(pid for pid in states() if os.getpgid(pid) == programs["gunicorn"].pid)
        os.kill(frozen, signal.SIGSTOP)
        link.admits_new = False
        link.forget()
        programs["killed"].kill()
        programs["terminated"].terminate()
        assert programs["terminated"].wait(PATIENCE_S) == 0
        programs["killed"].wait()

        lacking = {
            frozen: "not-confirmed",
            cut_off.pid: "not-confirmed",
            programs["rejects"].pid: "rejected",
            programs["raises"].pid: "rejected",
        }
        # The other readers of this host withdraw the killed one when they report the change.
        others = dict.fromkeys(states().keys() - lacking.keys() - {programs["killed"].pid}, "applied")
        assert len(others) == 4
        assert config("set", "db/host", "db2", "--wait", "--timeout", "1s").exit_code == 9
        eventually(lambda: states() == lacking | others, PATIENCE_S, "the reports of the others")
        answer = config("status", "db", "--wait", "--timeout", "0.1s", "-o", "json")
        (host,) = json.loads(answer.stdout)["hosts"]
        assert {reader["pid"]: reader["state"] for reader in host["readers"]} == lacking | others
        assert answer.exit_code == 9
        assert {pid for pid in states() if f"pid {pid}" in answer.stderr} == lacking.keys()
        assert {(tmp_path / f"{pid}.host").read_text() for pid in others} == {"db2"}

        os.kill(frozen, signal.SIGCONT)
        link.admits_new = True
        link.cut()
        config("set", "db/host", "db3")
        eventually(lambda: list(states().values()).count("applied") == 8, PATIENCE_S, "all living readers")
        assert config("set", "db/host", "db4", *WAIT).exit_code == 0
        assert [(tmp_path / f"{pid}.host").read_text() for pid in states()] == ["db4"] * 8

        # An ordinary deploy leaves nothing to clean up.
        for process in (*programs.values(), cut_off):
            process.terminate()
        for process in (*programs.values(), cut_off):
            process.wait(PATIENCE_S)
        assert states() == {}


@pytest.mark.skipif(sys.platform != "linux", reason="only Linux tells which processes share their pids")
@pytest.mark.parametrize("store_kind", ["jobguard", "postgres"])
def test_a_reader_withdraws_the_dead_ones_of_its_host_and_no_others(
    store_kind: Kind, stores: Callable[[Kind], Cluster], tmp_path: Path
) -> None:
    (url,) = stores(store_kind).endpoints
    environment = {"JOBGUARD_ENDPOINTS": url, "JOBGUARD_NAMESPACE": tmp_path.name, "JOBGUARD_TIMEOUT": "30"}

    def listed() -> set[int]:
        return {reader.pid for _, reader in observe.config_status(client).readers}

    with ExitStack() as stack:
        client = stack.enter_context(Client(url, namespace=tmp_path.name, timeout=30))
        CliRunner(env=environment).invoke(main, ["config", "set", "db/host", "db1"], catch_exceptions=False)
        terminated, killed, frozen = (
            stack.enter_context(started(part, tmp_path, environment))
            for part in ("without-handler", "killed", "frozen")
        )
        eventually(lambda: len(listed()) == 3, PATIENCE_S, "three readers")
        terminated.terminate()
        killed.kill()
        frozen.send_signal(signal.SIGSTOP)
        assert terminated.wait(PATIENCE_S) == -signal.SIGTERM
        killed.wait()
        # No process of this host has that pid, but it belongs to another host.
        elsewhere = 2**22 + 1
        silent_reader(client, "web3", pid=elsewhere)

        successor = stack.enter_context(started("successor", tmp_path, environment))
        eventually(lambda: listed() == {frozen.pid, elsewhere, successor.pid}, PATIENCE_S, "the successor")

        frozen.kill()
        frozen.wait()
        client.put(client.key("config", "db", "host"), "db3")
        eventually(lambda: listed() == {elsewhere, successor.pid}, PATIENCE_S, "the next change")
