"""Locks, elections and the live configuration work in real servers, whose workers fork in their own ways."""

import json
import os
import signal
import subprocess
import sys
from collections.abc import Callable, Iterator, Mapping
from concurrent.futures import ThreadPoolExecutor
from contextlib import contextmanager, suppress
from dataclasses import dataclass
from pathlib import Path
from typing import Any
from urllib.error import URLError
from urllib.request import urlopen

import pytest

from jobguard import Client, Config
from tests.harness.certificates import Tls
from tests.harness.patience import PATIENCE_S
from tests.harness.ports import free_ports
from tests.harness.stores import Cluster, Kind, eventually, running

pytestmark = pytest.mark.slow

ROOT = Path(__file__).parents[2]
SITE = "tests.client.server_site"
WORKERS = 2
AT_ONCE = 6

GUNICORN = f"gunicorn {SITE} --bind=127.0.0.1:PORT --workers={WORKERS} --timeout=0 --no-control-socket"
UWSGI = f"uwsgi --need-app --module={SITE} --http-socket=127.0.0.1:PORT --processes={WORKERS}"
SERVERS = {
    "gunicorn": GUNICORN,
    "gunicorn, preload": f"{GUNICORN} --preload",
    "gunicorn, threads": f"{GUNICORN} --threads=2",
    "gunicorn, threads, preload": f"{GUNICORN} --threads=2 --preload",
    "gunicorn, gevent": f"{GUNICORN} --worker-class=gevent",
    "gunicorn, gevent, preload": f"{GUNICORN} --worker-class=gevent --preload",
    "uwsgi": UWSGI,
    "uwsgi, master": f"{UWSGI} --master",
    "uwsgi, master, threads": f"{UWSGI} --master --threads=2",
    "uwsgi, fork hooks": f"{UWSGI} --py-call-uwsgi-fork-hooks",
    "uwsgi, master, fork hooks": f"{UWSGI} --master --threads=2 --py-call-uwsgi-fork-hooks",
    "uwsgi, lazy-apps": f"{UWSGI} --master --lazy-apps",
    "uvicorn": f"uvicorn {SITE}:asgi --host=127.0.0.1 --port=PORT --workers={WORKERS} --lifespan=off "
    "--timeout-worker-healthcheck=600",
    "pool, fork": f"{SITE} fork PORT",
    "pool, spawn": f"{SITE} spawn PORT",
}
IN_SLOW_TIER = {("gunicorn, gevent, preload", "jobguard"), ("pool, fork", "postgres")}
ROWS = [
    pytest.param(server, kind, marks=() if (server, kind) in IN_SLOW_TIER else pytest.mark.release)
    for server in SERVERS
    for kind in ("jobguard", "postgres")
]


@dataclass
class Site:
    client: Client
    folder: Path
    port: int

    def ask_all_workers(self, path: str) -> list[dict[str, Any]]:
        """Send concurrent requests until each worker has answered one. Returns all answers."""
        answers: list[dict[str, Any]] = []

        def have_all_answered() -> bool:
            with ThreadPoolExecutor(AT_ONCE) as pool:
                answers.extend(pool.map(self.ask, [path] * AT_ONCE))
            return len({answer["pid"] for answer in answers}) >= WORKERS

        eventually(have_all_answered, PATIENCE_S, "an answer of each worker")
        return answers

    def ask(self, path: str) -> Any:
        with urlopen(f"http://127.0.0.1:{self.port}{path}", timeout=PATIENCE_S) as answer:
            return json.load(answer)

    def is_up(self) -> bool:
        with suppress(URLError):
            return bool(self.ask("/"))
        return False

    def change_host(self, host: str, workers: set[int]) -> None:
        """Change the typed configuration, and wait for each worker's callback."""
        self.client.put(self.client.key("config", "db", "host"), host)
        notes = [self.folder / f"{pid}.host" for pid in workers]
        eventually(lambda: all(note.exists() and note.read_text() == host for note in notes), what=host)

    @property
    def log(self) -> str:
        return (self.folder / "site.log").read_text()


def command_of(server: str, port: int) -> list[str]:
    """Return the command for a row of SERVERS, which begins with a module or with `uwsgi`."""
    first, *options = server.replace("PORT", str(port)).split()
    if first == "uwsgi":
        return [f"{sys.prefix}/bin/uwsgi", *options]
    return [sys.executable, "-m", first, *options]


@contextmanager
def serving(
    server: str, store: Cluster, folder: Path, tls: Mapping[str, Any] | None = None
) -> Iterator[Site]:
    (port,) = free_ports(1)
    command = command_of(server, port)
    settings = {"namespace": folder.name, "timeout": 30, **(tls or {})}
    env = {**os.environ, "SITE_FOLDER": str(folder), "JOBGUARD_ENDPOINTS": ",".join(store.endpoints)}
    env |= {f"JOBGUARD_{name.upper()}": str(value) for name, value in settings.items()}
    with Client(store.endpoints, **settings) as client, (folder / "site.log").open("wb") as log:
        client.put(client.key("config", "db", "host"), "db1")
        process = subprocess.Popen(command, cwd=ROOT, env=env, stdout=log, stderr=log, process_group=0)
        try:
            site = Site(client, folder, port)
            eventually(lambda: process.poll() is not None or site.is_up(), PATIENCE_S, "the site's start")
            yield site
        finally:
            with suppress(ProcessLookupError):
                os.killpg(process.pid, signal.SIGKILL)
            process.wait()


def play_the_three_uses(site: Site) -> None:
    workers = {answer["pid"] for answer in site.ask_all_workers("/")}
    flags = Config("flags", site.client)
    flags["sale"] = True
    flags.close()
    # No worker has used jobguard in a request yet.
    site.change_host("db2", workers)
    answers = site.ask_all_workers("/use")
    tokens = [answer.pop("token") for answer in answers]
    assert len(set(tokens)) == len(tokens)
    for answer in answers:
        assert answer.pop("pid") in workers
        assert answer == {"sale": True, "host": "db2", "got its own answer": True, "leads": True}
    site.change_host("db3", workers)
    assert "Traceback" not in site.log
    assert "WARNING:jobguard" not in site.log


@pytest.mark.parametrize(("server", "store_kind"), ROWS)
def test_the_three_uses(
    server: str, store_kind: Kind, stores: Callable[[Kind], Cluster], tmp_path: Path
) -> None:
    with serving(SERVERS[server], stores(store_kind), tmp_path) as site:
        play_the_three_uses(site)


@pytest.mark.release
@pytest.mark.parametrize("server", ["gunicorn, gevent, preload", "uwsgi, master", "pool, spawn"])
def test_the_three_uses_with_tls(server: str, tmp_path: Path) -> None:
    tls = Tls.make(tmp_path / "certificates")
    with (
        running("jobguard", tmp_path / "store", tls=tls) as store,
        serving(SERVERS[server], store, tmp_path, tls.settings) as site,
    ):
        play_the_three_uses(site)
