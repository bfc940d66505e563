"""The process of a node: how it says that it is ready, or cannot start, and how a signal ends it."""

import re
import signal
import subprocess
import sys
from collections.abc import Iterator, Sequence
from contextlib import contextmanager
from pathlib import Path

import pytest

from tests.harness.gateway import Gateway
from tests.harness.patience import PATIENCE_S
from tests.harness.ports import free_ports
from tests.harness.stores import eventually

pytestmark = pytest.mark.slow

PROGRAM = [sys.executable, "-m", "jobguard_store"]
BROKEN = """
from jobguard_store.__main__ import store
from jobguard_store.machine.apply import Machine
Machine.apply = lambda *_: 1 / 0
store()
"""


def refused(*flags: str) -> tuple[int, str]:
    ended = subprocess.run(
        [*PROGRAM, *flags], capture_output=True, text=True, timeout=PATIENCE_S, check=False
    )
    assert ended.stdout == ""
    return ended.returncode, ended.stderr


@contextmanager
def process(
    directory: Path, program: Sequence[str] = PROGRAM
) -> Iterator[tuple[subprocess.Popen[bytes], str, Path]]:
    url = f"http://127.0.0.1:{free_ports(1)[0]}"
    output = directory / "log"
    with output.open("wb") as log:
        node = subprocess.Popen(
            [*program, "--data-dir", str(directory / "data"), "--listen-client-urls", url], stderr=log
        )
    try:
        eventually(lambda: "ready: member" in output.read_text() or node.poll() is not None, PATIENCE_S)
        yield node, url, output
    finally:
        node.kill()
        node.wait(PATIENCE_S)


def test_a_node_logs_that_it_is_ready_and_a_signal_ends_it_with_its_watches(tmp_path: Path) -> None:
    for ending in (signal.SIGTERM, signal.SIGINT):
        with process(tmp_path) as (node, url, output), Gateway(url) as gateway:
            ready = [line for line in output.read_text().splitlines() if "ready: " in line]
            assert len(ready) == 1
            assert re.search(rf"ready: member default serves clients at {url}$", ready[0])
            gateway.put("a", "1")
            with gateway.stream("/v3/watch", {"create_request": {"key": "YQ=="}}) as watch:
                assert watch.result()["created"]
                node.send_signal(ending)
                while watch.chunk():
                    pass  # until the node ends the watch
            assert node.wait(PATIENCE_S) == 0
            assert "Traceback" not in output.read_text()


@pytest.mark.covers("R24")
def test_an_unexpected_error_ends_the_process(tmp_path: Path) -> None:
    with process(tmp_path, [sys.executable, "-c", BROKEN]) as (node, url, output), Gateway(url) as gateway:
        with pytest.raises(OSError):
            gateway.put("a", "1")
        assert node.wait(PATIENCE_S) == 1
        assert "internal error; the process is exiting" in output.read_text()
        assert "ZeroDivisionError" in output.read_text()
    with process(tmp_path) as (_, url, _output), Gateway(url) as gateway:
        assert gateway.ok("/v3/kv/range", {"key": "YQ=="})["count"] == "1", "the log had it"


def test_a_taken_port_is_one_sentence(tmp_path: Path) -> None:
    with process(tmp_path) as (_, url, _output):
        peer_url = f"http://127.0.0.1:{free_ports(1)[0]}"
        other = ["--data-dir", str(tmp_path / "other"), "--listen-peer-urls", peer_url]
        code, said = refused(*other, "--listen-client-urls", url)
    assert code == 1
    assert sentence(said).startswith(f"Error: --listen-client-urls {url}: ")


def test_a_file_in_use_is_one_sentence(tmp_path: Path) -> None:
    with process(tmp_path):
        port = free_ports(1)[0]
        code, said = refused(
            "--data-dir", str(tmp_path / "data"), "--listen-client-urls", f"http://127.0.0.1:{port}"
        )
    assert code == 1
    assert "data/node.sqlite" in sentence(said)


def test_a_bad_flag_is_one_sentence(tmp_path: Path) -> None:
    code, said = refused("--data-dir", str(tmp_path), "--initial-cluster", "nonsense")
    assert code == 2
    assert said.splitlines()[-1] == (
        "Error: --initial-cluster 'nonsense' is not of the form name=http://host:port."
    )


def sentence(said: str) -> str:
    """Return the only line that the process has printed."""
    lines = said.splitlines()
    assert len(lines) == 1, said
    return lines[0]
