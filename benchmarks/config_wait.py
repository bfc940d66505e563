"""Measure how soon `config set --wait` returns, and what `config status` costs with few and many keys."""

import os
import subprocess
import sys
import tempfile
import time
from collections.abc import Callable, Iterator
from contextlib import ExitStack, contextmanager
from functools import partial
from pathlib import Path
from statistics import median

from click.testing import CliRunner

from jobguard import Client, observe
from jobguard.cli import main as command
from jobguard.etcd.txn import put_op
from jobguard_webui import create_app
from tests.harness.stores import Kind, eventually, running

PROCESSES = 10
ROUNDS = 5
TOKEN = "the token of this benchmark's web UI"
# On PostgreSQL, a watch has its longest pauses after so long without a change.
QUIET_S = 21.0

READER = """
import sys
from dataclasses import dataclass
import jobguard

@dataclass(frozen=True)
class Database:
    host: str = "db1"

client = jobguard.Client(sys.argv[1], timeout=60)
configs = [jobguard.TypedConfig(client, "db", Database) for _ in range(int(sys.argv[2]))]
for config in configs:
    config.on_change(lambda _: None)
sys.stdin.read()
"""


@contextmanager
def followed(kind: Kind, readers: int) -> Iterator[Client]:
    with ExitStack() as stack:
        folder = Path(stack.enter_context(tempfile.TemporaryDirectory()))
        (url,) = stack.enter_context(running(kind, folder)).endpoints
        client = stack.enter_context(Client(url, timeout=60))
        config(client, "set", "db/host", "db1")
        program = [sys.executable, "-c", READER, url, str(readers // PROCESSES)]
        for _ in range(PROCESSES):
            stack.enter_context(subprocess.Popen(program, stdin=subprocess.PIPE))
        eventually(lambda: len(observe.config_status(client).readers) == readers, 300, "all readers")
        yield client


def config(client: Client, *arguments: str) -> None:
    environment = {"JOBGUARD_ENDPOINTS": client.urls[0]}
    result = CliRunner(env=environment).invoke(command, ["config", *arguments], catch_exceptions=False)
    assert result.exit_code == 0, result.output


def seconds(work: Callable[[], object]) -> float:
    began = time.monotonic()
    work()
    return time.monotonic() - began


def measure_wait(kind: Kind, readers: int) -> None:
    times = []
    with followed(kind, readers) as client:
        for number in range(ROUNDS):
            time.sleep(QUIET_S if kind == "postgres" and not number else 1.0)
            times.append(seconds(partial(config, client, "set", "db/host", f"new{number}", "--wait")))
    print(f"{kind}, {readers} readers: --wait takes {median(times):.2f} s, at most {max(times):.2f} s")


def measure_status(kind: Kind) -> None:
    with followed(kind, PROCESSES) as client:
        pages = create_app(client, token=TOKEN).test_client()
        pages.post(
            "/sign-in", data={"token": TOKEN, "name": "ann"}, headers={"Sec-Fetch-Site": "same-origin"}
        )

        def get(path: str) -> None:
            headers = {"Authorization": f"Bearer {TOKEN}"} if path.startswith("/api") else {}
            assert pages.get(path, headers=headers).status_code == 200

        ways = {
            "command": partial(config, client, "status"),
            "page": partial(get, "/config/status"),
            "REST": partial(get, "/api/v1/config-status"),
            "list of values": partial(get, "/config/"),
        }
        written = 1
        for keys in (20, 20_000):
            while written < keys:
                numbers = range(written, written := min(written + 100, keys))
                client.txn((), [put_op(client.key("config", "db", "shards", f"s{n}"), "1") for n in numbers])
            config(client, "status", "--wait", "--timeout", "5m")
            times = {name: median(seconds(way) for _ in range(3 * ROUNDS)) for name, way in ways.items()}
            figures = ", ".join(f"{name} {1000 * taken:.0f} ms" for name, taken in times.items())
            print(f"{kind}, status with {keys:,} keys: {figures}")


def main() -> None:
    measure_wait("jobguard", 10)
    measure_wait("jobguard", 500)
    measure_wait("postgres", 10)
    measure_status("jobguard")
    measure_status("postgres")
    print(f"load average: {os.getloadavg()[0]:.1f}")


if __name__ == "__main__":
    main()
