"""`jobguard web` says where it is and how to sign in."""

import os
import re
import subprocess
import tomllib
from pathlib import Path

import gunicorn.config
import pytest
from click.testing import CliRunner

from jobguard.cli import main
from jobguard_webui.shared_token import Token, configured_token
from tests.harness.forked import JOBGUARD, ROOT
from tests.harness.gateway import Gateway
from tests.harness.ports import REFUSING


@pytest.mark.slow
def test_it_serves_at_the_printed_address_with_the_printed_token() -> None:
    drop = ("JOBGUARD_WEB_TOKEN", "PYTHONHASHSEED")
    environment = {name: value for name, value in os.environ.items() if name not in drop}
    environment["JOBGUARD_WEB_BIND"] = "127.0.0.1:0"
    command = [JOBGUARD, "web", "--endpoints", REFUSING]
    with subprocess.Popen(command, env=environment, stdout=subprocess.PIPE, text=True) as server:
        try:
            assert server.stdout
            (url,) = re.findall(r"^The web UI is at (http://127.0.0.1:\d+)$", server.stdout.readline())
            (token,) = re.findall(r"^Sign in with this token.*: (jg_\S+)$", server.stdout.readline())
            with Gateway(url) as web:
                assert web.get("/api/v1/nothing").status == 401
                assert web.get("/api/v1/nothing", {"Authorization": f"Bearer {token}"}).status == 404
        finally:
            server.terminate()
    assert server.returncode == 0


@pytest.mark.parametrize("address", ["8000", "localhost", "http://localhost:8000", "localhost:99999"])
def test_an_address_without_host_and_port_is_rejected(address: str) -> None:
    done = CliRunner().invoke(main, ["web", "--bind", address])
    assert (done.exit_code, "is not of the form HOST:PORT" in done.output) == (2, True)


def test_the_address_can_come_from_a_variable() -> None:
    done = CliRunner(env={"JOBGUARD_WEB_BIND": ' "8001"'}).invoke(main, ["web"])
    assert "'8001' is not of the form HOST:PORT" in done.output


def test_the_variable_comes_before_the_folders_token(tmp_path: Path, monkeypatch: pytest.MonkeyPatch) -> None:
    monkeypatch.delenv("JOBGUARD_WEB_TOKEN", raising=False)
    assert configured_token(str(tmp_path)) is None
    (tmp_path / "web-token").write_text("jg_folder\n")
    assert configured_token(str(tmp_path)) == Token("jg_folder", str(tmp_path / "web-token"))
    monkeypatch.setenv("JOBGUARD_WEB_TOKEN", "jg_variable")
    assert configured_token(str(tmp_path)) == Token("jg_variable", "JOBGUARD_WEB_TOKEN")


def test_a_gunicorn_that_is_too_old_is_named(monkeypatch: pytest.MonkeyPatch) -> None:
    known = [setting for setting in gunicorn.config.KNOWN_SETTINGS if "control_socket" not in setting.name]
    monkeypatch.setattr(gunicorn.config, "KNOWN_SETTINGS", known)
    monkeypatch.setattr(gunicorn, "version_info", (23, 0, 0))
    done = CliRunner(env={"JOBGUARD_WEB_TOKEN": 32 * "a"}).invoke(main, ["web", "--endpoints", REFUSING])
    project = tomllib.loads((ROOT / "pyproject.toml").read_text())["project"]
    (needed,) = re.findall(r"gunicorn>=([\d.]+)", " ".join(project["optional-dependencies"]["ui"]))
    assert done.exit_code == 1
    assert f"jobguard web needs gunicorn {needed} or newer, but found 23.0.0: " in done.stderr
