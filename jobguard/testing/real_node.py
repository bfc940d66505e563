"""Run a real node of the store for a test."""

import socket
import subprocess
import sys
import tempfile
import time
from collections.abc import Iterator
from contextlib import contextmanager
from importlib.util import find_spec
from pathlib import Path

from jobguard.client import Client
from jobguard.errors import ConfigurationError, JobguardError
from jobguard.system.extras import install_command

_START_S = 60.0


@contextmanager
def node() -> Iterator[str]:
    """Run a store of one node, on a free port and in a temporary folder, and yield its client URL.

    It takes half a second to start. Raises ConfigurationError if the extra `store` is not installed.
    """
    if find_spec("jobguard_store") is None:
        raise ConfigurationError(f"a node needs the store: {install_command('store')}")
    with tempfile.TemporaryDirectory(prefix="jobguard-testing-") as folder:
        client_url, peer_url = _free_urls(2)
        command = [sys.executable, "-m", "jobguard_store", "--data-dir", folder]
        command += ["--listen-client-urls", client_url, "--advertise-client-urls", client_url]
        command += ["--listen-peer-urls", peer_url, "--initial-advertise-peer-urls", peer_url]
        command += ["--initial-cluster", f"default={peer_url}"]
        log = Path(folder) / "log"
        with log.open("wb") as written:
            process = subprocess.Popen(command, stdin=subprocess.DEVNULL, stdout=written, stderr=written)
        try:
            _wait_until_it_serves(client_url, process, log)
            yield client_url
        finally:
            process.terminate()
            process.wait(_START_S)


def _free_urls(count: int) -> list[str]:
    sockets = [socket.socket() for _ in range(count)]
    try:
        for listener in sockets:
            listener.bind(("127.0.0.1", 0))
        return [f"http://127.0.0.1:{bound.getsockname()[1]}" for bound in sockets]
    finally:
        for listener in sockets:
            listener.close()


def _wait_until_it_serves(url: str, process: subprocess.Popen[bytes], log: Path) -> None:
    until = time.monotonic() + _START_S
    with Client([url], timeout=1.0) as client:
        while True:
            try:
                # Any linearizable read shows that the node has elected itself.
                client.get("/ready")
            except JobguardError as error:
                if process.poll() is not None or time.monotonic() > until:
                    raise RuntimeError(f"the node does not serve: {error}\n{log.read_text()}") from error
                time.sleep(0.01)
            else:
                return
