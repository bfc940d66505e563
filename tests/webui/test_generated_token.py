"""A generated token is the same in all workers of a server, is printed once, and ends with the server."""

import os
import re
import subprocess
import sys
from pathlib import Path

import pytest

from jobguard.errors import ConfigurationError
from jobguard_webui import create_app, shared_token
from tests.harness.gateway import Gateway
from tests.harness.ports import free_ports
from tests.harness.stores import eventually

FORKED = """
import os
from jobguard_webui.shared_token import generate_token
def child():
    read, write = os.pipe()
    if os.fork() == 0:
        os.write(write, generate_token().encode())
        os._exit(0)
    os.wait()
    return os.read(read, 100).decode()
print(child(), child())
"""


def tokens(**environment: str) -> list[str]:
    inherited = {name: value for name, value in os.environ.items() if name != "PYTHONHASHSEED"}
    ran = subprocess.run(
        [sys.executable, "-c", FORKED],
        env=inherited | environment,
        capture_output=True,
        text=True,
        timeout=120,
    )
    return ran.stdout.split()


@pytest.mark.slow
def test_forked_workers_have_the_same_token_and_each_start_a_new_one() -> None:
    first, second = tokens(), tokens()
    assert first[0] == first[1]
    assert second[0] == second[1]
    assert first[0] != second[0]
    assert re.fullmatch(r"jg_[\w-]{32}", first[0])


@pytest.mark.usefixtures("own_server")
def test_no_token_is_generated_if_the_hash_key_is_known(monkeypatch: pytest.MonkeyPatch) -> None:
    monkeypatch.setenv("PYTHONHASHSEED", "0")
    monkeypatch.delenv("JOBGUARD_WEB_TOKEN", raising=False)
    with pytest.raises(ConfigurationError, match="JOBGUARD_WEB_TOKEN"):
        shared_token.generate_token()
    with pytest.raises(SystemExit, match="JOBGUARD_WEB_TOKEN"):
        create_app()


@pytest.mark.slow
def test_two_gunicorn_workers_accept_the_token_that_one_of_them_printed(tmp_path: Path) -> None:
    (port,) = free_ports(1)
    url = f"http://127.0.0.1:{port}"
    drop = ("JOBGUARD_WEB_TOKEN", "PYTHONHASHSEED")
    environment = {name: value for name, value in os.environ.items() if name not in drop}
    log = tmp_path / "log"
    with log.open("wb") as output:
        server = subprocess.Popen(
            [
                *(str(Path(sys.executable).with_name("gunicorn")), "--no-control-socket", "--workers", "2"),
                *("--bind", f"127.0.0.1:{port}", "jobguard_webui:create_app()"),
            ],
            env=environment | {"TMPDIR": str(tmp_path)},
            stdout=output,
            stderr=output,
        )
    try:
        eventually(lambda: log.read_text().count("Booting worker") == 2 and "jg_" in log.read_text(), 60)
        told = re.findall(r"jg_[\w-]+", log.read_text())
        assert len(told) == 1

        def answers() -> bool:
            try:
                with Gateway(url) as one:
                    return one.get("/livez").status == 200
            except OSError:
                return False

        eventually(answers)
        for _ in range(8):  # each connection may be taken by either worker
            with Gateway(url) as one:
                right = one.get("/api/v1/nothing", {"Authorization": f"Bearer {told[0]}"})
                wrong = one.get("/api/v1/nothing", {"Authorization": "Bearer jg_wrong"})
                assert (right.status, wrong.status) == (404, 503), (
                    "without a store, it may be that of a person"
                )
        assert len(re.findall(r"jg_[\w-]+", log.read_text())) == 1
    finally:
        server.terminate()
        server.wait(60)
