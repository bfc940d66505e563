"""JOBGUARD_CONFIG_DIR supplies the settings that are not set anywhere else."""

import os
import re
from pathlib import Path

import pytest
from celery import Celery

from jobguard import Client
from jobguard.cli.options import read_settings
from jobguard.errors import ConfigurationError
from jobguard.settings import Settings

SETTINGS = """
endpoints = ["http://127.0.0.8:1", "http://127.0.0.9:1"]
namespace = "shop"
username = "app"
password_file = "password"
"""


@pytest.fixture
def folder(tmp_path: Path, monkeypatch: pytest.MonkeyPatch) -> Path:
    for name in [name for name in os.environ if name.startswith("JOBGUARD_")]:
        monkeypatch.delenv(name)
    (tmp_path / "settings.toml").write_text(SETTINGS)
    (tmp_path / "password").write_text("secret\n")
    monkeypatch.setenv("JOBGUARD_CONFIG_DIR", str(tmp_path))
    return tmp_path


def test_the_app_and_the_environment_come_before_it(folder: Path, monkeypatch: pytest.MonkeyPatch) -> None:
    assert Settings.from_environment().password_file == str(folder / "password")
    monkeypatch.delenv("JOBGUARD_CONFIG_DIR")
    monkeypatch.setenv("JOBGUARD_PASSWORD", "another")
    app = Celery(broker="memory://", set_as_current=False)
    app.conf.update(jobguard_config_dir=folder, jobguard_namespace="mail")
    found = Settings.from_app(app)
    assert (found.namespace, found.username, len(found.endpoints)) == ("mail", "app", 2)
    assert (found.password, found.password_file) == ("another", None)


def test_the_option_replaces_the_variables_folder(folder: Path) -> None:
    (folder / "admin").mkdir()
    (folder / "admin" / "settings.toml").write_text('username = "root"')
    found = read_settings({"setting_config_dir": str(folder / "admin")})
    assert (found.username, found.password_file) == ("root", None)


def test_only_a_client_without_endpoints_uses_it(folder: Path) -> None:
    assert (Client().urls, Client().namespace) == (("http://127.0.0.8:1", "http://127.0.0.9:1"), "shop")
    assert Client().endpoints.login is not None
    assert Client(namespace="default").namespace == "default"
    other = Client("http://127.0.0.1:2379")
    assert (other.urls, other.namespace, other.endpoints.login) == (
        ("http://127.0.0.1:2379",),
        "default",
        None,
    )


@pytest.mark.usefixtures("folder")
@pytest.mark.parametrize(
    ("name", "value", "is_refused"),
    [
        ("JOBGUARD_ENDPOINTS", "postgres://shop:secret@127.0.0.8/shop", True),
        ("JOBGUARD_ENDPOINTS", "http://127.0.0.1:2379", False),
        ("JOBGUARD_ENDPOINTS", "http://localhost:2379", False),
        ("JOBGUARD_ENDPOINTS", "http://LOCALHOST:2379/", False),
        ("JOBGUARD_ENDPOINTS", '["127.0.0.1"]', False),
        ("JOBGUARD_ENDPOINTS", "127.0.0.1:2379, 127.0.0.1:22379", True),
        ("JOBGUARD_NAMESPACE", "default", False),
        ("JOBGUARD_NAMESPACE", "shop", True),
    ],
)
def test_without_it_a_client_neither_moves_its_locks_nor_ignores_the_environment(
    monkeypatch: pytest.MonkeyPatch, name: str, value: str, is_refused: bool
) -> None:
    monkeypatch.delenv("JOBGUARD_CONFIG_DIR")
    monkeypatch.setenv(name, value)
    staying = "Client()"
    if is_refused:
        with pytest.raises(ConfigurationError, match=f"does not read {name}") as refusal:
            Client()
        assert "secret" not in str(refusal.value)
        (staying,) = re.findall(r"write jobguard\.(Client\(.+?\)) to stay", str(refusal.value))
    client = eval(staying)
    assert (client.urls, client.namespace) == (("http://127.0.0.1:2379",), "default")


def test_a_relative_folder_survives_a_change_of_directory(
    folder: Path, monkeypatch: pytest.MonkeyPatch
) -> None:
    monkeypatch.chdir(folder.parent)
    monkeypatch.setenv("JOBGUARD_CONFIG_DIR", folder.name)
    before = Settings.from_environment()
    monkeypatch.chdir("/")
    assert Settings.from_environment() == before


@pytest.mark.parametrize(
    ("text", "said"),
    [
        (None, "has no settings.toml: name the folder app or admin"),
        ("endpoints = [", "settings.toml cannot be read"),
        ("endpoint = 'a'", "unknown setting endpoint; did you mean endpoints?"),
        ("timeout = 'soon'", "settings.toml: timeout = 'soon' cannot be used"),
    ],
)
def test_a_wrong_folder_is_explained(folder: Path, text: str | None, said: str) -> None:
    (folder / "settings.toml").unlink()
    if text is not None:
        (folder / "settings.toml").write_text(text)
    with pytest.raises(ConfigurationError) as raised:
        Settings.from_environment()
    assert said in str(raised.value)
