"""A program may name its store after it has made a lock or a configuration."""

import gc
import re
import sys
import weakref
from collections.abc import Callable, Iterator
from contextlib import closing
from dataclasses import dataclass
from pathlib import Path
from types import SimpleNamespace
from typing import Any
from unittest.mock import Mock
from weakref import WeakSet

import pytest
from celery import Celery, _state

import jobguard
from jobguard import Client, Config, ConfigurationError, Settings
from jobguard.locking import late_settings
from jobguard.locking.late_settings import store_choice
from tests.harness.stores import Cluster

USES: dict[str, Callable[[Client], Any]] = {
    "lock": lambda client: client.lock("x"),
    "semaphore": lambda client: client.semaphore("x", 2),
    "election": lambda client: client.election("x"),
    "once": lambda client: client.once("x", every="1d"),
}


@dataclass(frozen=True)
class Database:
    host: str = "db1"


@pytest.fixture
def early(store: Cluster, namespace: str, monkeypatch: pytest.MonkeyPatch) -> Iterator[Client]:
    """The client of a process that has no Celery app yet."""
    monkeypatch.setattr(_state, "_apps", WeakSet())
    monkeypatch.setattr(_state, "default_app", None)
    monkeypatch.setattr(_state._tls, "current_app", None)
    monkeypatch.setenv("JOBGUARD_ENDPOINTS", ",".join(store.endpoints))
    monkeypatch.setenv("JOBGUARD_NAMESPACE", namespace)
    with jobguard.client() as client:
        yield client


@pytest.mark.parametrize("use", USES)
def test_what_was_made_before_the_app_is_refused_each_time(early: Client, use: str) -> None:
    work = USES[use](early)(lambda: pytest.fail("it has run in the wrong namespace"))
    Celery("shop").conf.jobguard_namespace = "shop"
    why = f"{use} 'x' was created in the namespace {early.namespace!r}, but the settings now name 'shop'"
    for _ in range(2):
        with pytest.raises(ConfigurationError, match=re.escape(why) + ".*To stay, .*To move, "):
            work()
    assert early.prefix(early.key("")).count == 0


@pytest.mark.parametrize("kind_of_tests", ["django", "isolated"])
def test_in_the_projects_tests_a_lock_from_before_only_warns(
    early: Client, monkeypatch: pytest.MonkeyPatch, caplog: pytest.LogCaptureFixture, kind_of_tests: str
) -> None:
    lock = early.lock("x")
    if kind_of_tests == "django":
        monkeypatch.setattr(late_settings, "in_django_tests", lambda: True)
    else:
        monkeypatch.setattr(late_settings, "isolation", SimpleNamespace(is_on=True))
    monkeypatch.setenv("JOBGUARD_NAMESPACE", f"{early.namespace}-of-a-test")
    for _ in range(2):
        with lock:
            assert lock.is_valid()
    assert caplog.text.count("but the settings now name") == 1


def test_a_configuration_that_was_made_before_the_app_stays_readable_and_warns_once(
    early: Client, caplog: pytest.LogCaptureFixture
) -> None:
    with closing(early.config("db", Database)) as database:
        Celery("shop").conf.jobguard_namespace = "shop"
        assert [database.value, database.value] == [Database(), Database()]
    assert caplog.text.count("but the settings now name 'shop'") == 1


@pytest.mark.parametrize("is_loaded", [False, True])
@pytest.mark.parametrize(
    ("name", "value", "refuses"),
    [("ENDPOINTS", "http://127.0.0.1:1", True), ("TIMEOUT", 7, False), ("TYPO", 7, False)],
)
def test_only_another_store_is_refused_and_the_app_is_not_loaded_for_it(
    early: Client, name: str, value: object, refuses: bool, is_loaded: bool
) -> None:
    def is_refused() -> bool:
        try:
            with early.lock("x"):
                return False
        except ConfigurationError:
            return True

    app = Celery("shop")
    app.config_from_object(SimpleNamespace(**{f"CELERY_JOBGUARD_{name}": value}), namespace="CELERY")
    if is_loaded:
        app.conf.get("timezone")
    assert is_refused() is (refuses and is_loaded)
    assert app.configured is is_loaded
    app.conf.get("timezone")
    assert is_refused() is refuses


def test_a_lock_does_not_import_the_apps_configuration(
    early: Client, tmp_path: Path, monkeypatch: pytest.MonkeyPatch
) -> None:
    (tmp_path / "late_shop_config.py").write_text("import os\ntimezone = os.environ.get('SHOP_ZONE')")
    monkeypatch.syspath_prepend(tmp_path)
    app = Celery("shop")
    app.config_from_object("late_shop_config")
    with early.lock("x"):
        monkeypatch.setenv("SHOP_ZONE", "Europe/Oslo")
    try:
        assert app.conf.timezone == "Europe/Oslo"
    finally:
        del sys.modules["late_shop_config"]


@pytest.mark.usefixtures("early")
def test_a_client_with_its_own_endpoints_is_never_refused(client: Client) -> None:
    Celery("shop").conf.jobguard_namespace = "shop"
    with client.lock("x") as lock:
        assert lock.is_valid()


@pytest.mark.parametrize("where", ["environment", "app", "settings module", "defaults", "new app"])
def test_reads_skip_the_settings_until_the_program_changes_them(
    early: Client, monkeypatch: pytest.MonkeyPatch, where: str
) -> None:
    module = SimpleNamespace()
    app = Celery("shop")
    app.config_from_object(module, namespace="SHOP")
    later = f"{early.namespace}-later"
    changes: dict[str, Callable[[], object]] = {
        "environment": lambda: monkeypatch.setenv("JOBGUARD_NAMESPACE", later),
        "app": lambda: app.conf.update(jobguard_namespace=later),
        "settings module": lambda: setattr(module, "SHOP_JOBGUARD_NAMESPACE", later),
        "defaults": lambda: app.add_defaults({"jobguard_namespace": later}),
        "new app": lambda: Celery("billing", changes={"jobguard_namespace": later}),
    }
    with closing(Config("flags")) as flags:
        flags["sale"] = True
        assert flags["sale"]
        monkeypatch.setattr(Settings, "current", read := Mock(wraps=Settings.current))
        assert dict(flags) == {"sale": True}
        read.assert_not_called()
        changes[where]()
        assert dict(flags) == {}
    jobguard.client().close()


@pytest.mark.usefixtures("early")
@pytest.mark.parametrize("is_configured", [False, True])
def test_the_choice_of_the_store_keeps_no_app_alive(is_configured: bool) -> None:
    app = Celery("dropped")
    if is_configured:
        assert app.conf.timezone is None
    Celery("current")
    with_it = store_choice()
    dropped = weakref.ref(app)
    del app
    gc.collect()
    assert dropped() is None
    assert store_choice() != with_it


@pytest.mark.usefixtures("early")
def test_a_list_of_endpoints_that_is_changed_in_place_is_noticed() -> None:
    app = Celery("shop")
    app.conf.update(jobguard_endpoints=(endpoints := ["http://127.0.0.1:1"]))
    before = store_choice()
    assert store_choice() == before
    endpoints[0] = "http://127.0.0.1:2"
    assert store_choice() != before


@pytest.mark.usefixtures("early")
def test_a_typo_that_is_saved_in_the_folder_breaks_no_running_read(
    tmp_path: Path, monkeypatch: pytest.MonkeyPatch
) -> None:
    (tmp_path / "settings.toml").touch()
    monkeypatch.setenv("JOBGUARD_CONFIG_DIR", str(tmp_path))
    with jobguard.client(), closing(Config("flags")) as flags:
        flags["sale"] = True
        (tmp_path / "settings.toml").write_text("timeuot = 3")
        assert flags["sale"]


def test_a_subclass_chooses_the_client_for_each_read(client: Client, other: Client) -> None:
    other.namespace += "-other"
    tenant = client

    class OfTenant(Config):
        @property
        def client(self) -> Client:
            return tenant

    with closing(OfTenant("flags")) as flags:
        flags["sale"] = True
        tenant = other
        assert "sale" not in flags


def test_a_test_may_patch_the_client_after_a_read(
    early: Client, other: Client, monkeypatch: pytest.MonkeyPatch
) -> None:
    other.namespace += "-other"
    with closing(Config("flags")) as flags:
        flags["sale"] = True
        monkeypatch.setattr(Config, "client", other)
        assert "sale" not in flags


def test_a_subclass_chooses_the_keys(client: Client) -> None:
    class InAnyCase(Config):
        def key(self, name: str) -> str:
            return super().key(name.lower())

    with closing(InAnyCase("flags", client)) as flags:
        flags["Sale"] = True
        assert (list(flags), flags["SALE"]) == (["sale"], True)
        del flags["SALE"]
        assert not flags
