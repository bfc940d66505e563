"""A password in an endpoint's URL is used, and never printed."""

from pathlib import Path
from urllib.parse import quote

import pytest
from celery import Celery

from jobguard.celery.beat.scheduler import Scheduler
from jobguard.celery.install import hide_secret_settings
from jobguard.cli.options import read_settings
from jobguard.client import Client
from jobguard.errors import ConfigurationError
from jobguard.settings import Settings
from tests.harness import forked
from tests.harness.accounts import PASSWORD, ROOT_PASSWORD, add_user, enable
from tests.harness.forked import JOBGUARD
from tests.harness.ports import REFUSING
from tests.harness.stores import nodes


def printed(endpoints: str, *arguments: str, **variables: str) -> tuple[int, str]:
    environment = {"JOBGUARD_ENDPOINTS": endpoints, "JOBGUARD_TIMEOUT": "30", **variables}
    done = forked.run([JOBGUARD, *arguments], env=environment)
    return done.returncode, done.stdout + done.stderr


def folder_of_app(folder: Path) -> str:
    (folder / "password").write_text(PASSWORD)
    (folder / "settings.toml").write_text('username = "app"\npassword_file = "password"\n')
    return str(folder)


@pytest.mark.slow
def test_clients_and_backups_log_in_with_it(tmp_path: Path) -> None:
    with nodes() as (node,), node.gateway() as gateway:
        add_user(gateway, enable(gateway), "app", ("READWRITE", "/jobguard/", "/jobguard0"))
        app, root, wrong = (
            node.url.replace("//", f"//{user}:{quote(password)}@")
            for user, password in (("app", PASSWORD), ("root", ROOT_PASSWORD), ("root", "SECRET"))
        )
        with Client(app, timeout=30) as client, Client(node.url, timeout=30).at([app]) as other:
            client.put(client.key("probe"), "1")
            assert other.get(client.key("probe"))
            assert client.urls == other.urls == (node.url,)
        assert printed(app, "config", "set", "a", "1")[0] == 0
        folder = folder_of_app(tmp_path)
        assert printed(root, "store", "backup", str(tmp_path / "one"), JOBGUARD_CONFIG_DIR=folder)[0] == 0
        typed = ("store", "backup", str(tmp_path / "typed"), "--endpoints", root)
        assert printed(node.url, *typed, JOBGUARD_USERNAME="app", JOBGUARD_PASSWORD=PASSWORD)[0] == 0
        code, text = printed(wrong, "store", "backup", str(tmp_path / "two"))
        assert (code, "SECRET" in text, node.url in text) == (1, False, True)


@pytest.mark.parametrize("password", ["SECRET", "a/SECRET", "SECRET#?", "a@SECRET", "a:SECRET://b"])
def test_settings_banner_and_report_do_not_show_it(password: str) -> None:
    hide_secret_settings()
    with Celery(broker="memory://", set_as_current=False) as app:
        app.conf.jobguard_endpoints = f"http://app:{password}@{REFUSING}"
        settings = Settings.from_app(app)
        assert (settings.username, settings.password) == ("app", password)
        assert settings.endpoints == (f"http://{REFUSING}",)
        assert "SECRET" not in repr(settings) + Scheduler(app, lazy=True).info + app.conf.humanize()


@pytest.mark.parametrize(
    "endpoints",
    [
        "ftp://app:SECRET@127.0.0.1",
        "http://app:SECRET@127.0.0.1:port",
        "http://app:SECRET,1@127.0.0.1",
        "http://app:a@SECRET,1@127.0.0.1",
        "http://app:SECRET@127.0.0.1,http://app:other@127.0.0.2",
    ],
)
def test_errors_do_not_show_it(endpoints: str) -> None:
    for use in (Client, lambda text: Client.from_settings(read_settings({"setting_endpoints": text}))):
        with pytest.raises(ConfigurationError) as raised:
            use(endpoints)
        assert "SECRET" not in str(raised.value)


def test_it_wins_over_the_user_of_a_config_folder(tmp_path: Path, monkeypatch: pytest.MonkeyPatch) -> None:
    monkeypatch.setenv("JOBGUARD_CONFIG_DIR", folder_of_app(tmp_path))
    for login, expected in (
        ("root:one@", ("root", "one", None)),
        ("", ("app", None, f"{tmp_path}/password")),
    ):
        monkeypatch.setenv("JOBGUARD_ENDPOINTS", f"http://{login}{REFUSING}")
        found = Settings.from_environment()
        assert (found.username, found.password, found.password_file) == expected


def test_a_login_that_is_set_by_itself_wins_unless_the_url_is_on_the_command_line(
    monkeypatch: pytest.MonkeyPatch,
) -> None:
    monkeypatch.setenv("JOBGUARD_ENDPOINTS", f"http://old:one@{REFUSING}")
    monkeypatch.setenv("JOBGUARD_USERNAME", "app")
    monkeypatch.setenv("JOBGUARD_PASSWORD", "two")
    plain, typed = read_settings({}), read_settings({"setting_endpoints": f"http://root:three@{REFUSING}"})
    assert (plain.username, plain.password, typed.username, typed.password) == ("app", "two", "root", "three")
