"""Settings come from the app, then the environment. Unknown names and unusable values are refused."""

import subprocess
import sys
from concurrent.futures import ThreadPoolExecutor
from dataclasses import fields
from pathlib import Path
from types import SimpleNamespace
from typing import Any
from uuid import uuid4
from weakref import WeakSet

import pytest
from celery import Celery, _state
from click.testing import CliRunner

from jobguard.celery import commands
from jobguard.cli.options import connect
from jobguard.client import Client
from jobguard.errors import ConfigurationError
from jobguard.inputs.variables import variable
from jobguard.settings import Settings, is_enabled


def app(**configuration: Any) -> Celery:
    made = Celery("app", set_as_current=False)
    made.conf.update(configuration)
    return made


def namespaced(**configuration: Any) -> Celery:
    made = Celery("app", set_as_current=False)
    made.config_from_object(SimpleNamespace(**configuration), namespace="CELERY")
    return made


def test_without_any_setting_the_defaults_hold() -> None:
    settings = Settings.from_app(app())
    assert settings == Settings()
    assert settings.endpoints == ("http://127.0.0.1:2379",)


def test_settings_come_from_the_apps_configuration() -> None:
    settings = Settings.from_app(app(jobguard_endpoints=["http://a:1", "http://b:2"], jobguard_session_ttl=7))
    assert settings.endpoints == ("http://a:1", "http://b:2")
    assert settings.session_ttl == 7


def test_settings_are_read_with_celerys_namespace_and_from_a_text_with_commas() -> None:
    settings = Settings.from_app(namespaced(CELERY_JOBGUARD_ENDPOINTS="http://a:1, http://b:2", DEBUG=True))
    assert settings.endpoints == ("http://a:1", "http://b:2")


@pytest.mark.parametrize(
    "pasted",
    [
        '"http://a:1,http://b:2"',  # as Docker's --env-file leaves it
        '"http://a:1", "http://b:2"',
        '["http://a:1", "http://b:2"]',
        """'["http://a:1","http://b:2"]'""",
        "['http://a:1', 'http://b:2',]",
        "[http://a:1, http://b:2]",  # a shell took the quotes
        ['["http://a:1"', ' "http://b:2"]'],
    ],
)
def test_endpoints_are_understood_as_they_were_pasted(monkeypatch: pytest.MonkeyPatch, pasted: Any) -> None:
    urls = ("http://a:1", "http://b:2")
    assert Settings.from_app(app(jobguard_endpoints=pasted)).endpoints == urls
    assert Client(pasted).urls == urls
    if isinstance(pasted, str):
        assert connect({"setting_endpoints": pasted}).urls == urls
        monkeypatch.setenv("JOBGUARD_ENDPOINTS", pasted)
        assert Settings.from_environment().endpoints == urls


WRITTEN = {
    "ENABLED": "true",
    "ENDPOINTS": "http://a:2379,http://b:2379",
    "CACERT": "/etc/ca.pem",
    "PASSWORD": "it's",
    "SESSION_TTL": "30",
    "SCHEDULE_VERSION": "7",
    "ABORT_SIGNAL": "SIGURG",
    "HEARTBEAT": "https://beat.example/ping",
    "UI_URL": "https://jobs.example",
    "JOBS": '{"*": {"overlap": "allow"}}',
    "ALLOWED_TASKS": "a,b",
}


@pytest.mark.parametrize("form", ['"{}"', "'{}'", " {} ", "{}\r", '"{}"\r\n'])
def test_quotes_and_spaces_around_a_variable_mean_nothing(monkeypatch: pytest.MonkeyPatch, form: str) -> None:
    def read(form: str) -> Settings:
        for name, value in WRITTEN.items():
            monkeypatch.setenv(f"JOBGUARD_{name}", form.format(value))
        return Settings.from_environment()

    assert read(form) == read("{}") != Settings()


def test_a_hash_in_the_password_of_a_url_begins_no_comment(monkeypatch: pytest.MonkeyPatch) -> None:
    monkeypatch.setenv("JOBGUARD_ENDPOINTS", "http://app:a #b@a:1 # the store")
    settings = Settings.from_environment()
    assert (settings.endpoints, settings.password) == (("http://a:1",), "a #b")


def test_a_folder_with_a_comment_in_its_name_stays_in_use(
    monkeypatch: pytest.MonkeyPatch, tmp_path: Path
) -> None:
    monkeypatch.setenv("JOBGUARD_STORE_DATA_DIR", written := f"{tmp_path}/data # the volume")
    assert variable("JOBGUARD_STORE_DATA_DIR") == f"{tmp_path}/data"
    Path(written).mkdir()
    assert variable("JOBGUARD_STORE_DATA_DIR") == written


@pytest.mark.parametrize("empty", ["", '""', " \r"])
def test_an_empty_variable_is_unset_but_an_empty_allowlist_allows_nothing(
    monkeypatch: pytest.MonkeyPatch, empty: str
) -> None:
    for each in fields(Settings):
        monkeypatch.setenv(f"JOBGUARD_{each.name.upper()}", empty)
    assert Settings.from_environment() == Settings(allowed_tasks=())


@pytest.mark.parametrize(
    ("name", "written", "meant"),
    [
        ("session_ttl", "30s", 30),
        ("claim_timeout", "1m30s", 90),
        ("history_days", "30d", 30),
        ("history_days", "12h", 0.5),
        ("schedule_version", "1.798326e+09", 1_798_326_000),
        ("endpoints", "http://a:1 http://b:1  c:1", ("http://a:1", "http://b:1", "c:1")),
        ("password", '""in quotes""', '"in quotes"'),
        ("password", "a #b", "a #b"),
        ("endpoints", "http://a:1,http://b:1 # ask ann@example.org", ("http://a:1", "http://b:1")),
        ("heartbeat", 'https://a/ping#1\t#the "live" one, isn\'t it?', "https://a/ping#1"),
        ("heartbeat", " # optional", None),
        ("notify", "slack://a/#jobs # chat\nntfy://b # pager", ("slack://a/#jobs", "ntfy://b")),
        ("username", '"a # b" # quoted', "a # b"),
        ("jobs", '{"a": {"description": "\\" #12"}} # ours', {"a": {"description": '" #12'}}),
        ("jobs", '"{"a": {"description": "see #12"}}"', {"a": {"description": "see #12"}}),
    ],
)
def test_variables_are_read_as_people_write_them(
    monkeypatch: pytest.MonkeyPatch, name: str, written: str, meant: object
) -> None:
    monkeypatch.setenv(f"JOBGUARD_{name.upper()}", written)
    assert getattr(Settings.from_environment(), name) == meant


def test_brackets_of_an_ipv6_address_are_no_list() -> None:
    assert Client("[::1]:1,[fe80::1]:2").urls == ("http://[::1]:1", "http://[fe80::1]:2")
    assert Client('["[::1]:1"]').urls == ("http://[::1]:1",)


def test_settings_may_be_in_upper_case_without_a_namespace() -> None:
    made = Celery("app", set_as_current=False)
    made.config_from_object(SimpleNamespace(JOBGUARD_NAMESPACE="shop"))
    assert Settings.from_app(made).namespace == "shop"


def test_djangos_spelling_works_although_the_app_has_no_namespace() -> None:
    made = Celery("app", set_as_current=False)
    made.config_from_object(SimpleNamespace(CELERY_JOBGUARD_NAMESPACE="shop"))
    assert Settings.from_app(made).namespace == "shop"
    made.conf.update(CELERY_JOBGUARD_JOBZ={})
    with pytest.raises(ConfigurationError, match="CELERY_JOBGUARD_JOBZ"):
        Settings.from_app(made)


def test_the_configuration_goes_before_the_environment(monkeypatch: pytest.MonkeyPatch) -> None:
    monkeypatch.setenv("JOBGUARD_NAMESPACE", "from-env")
    monkeypatch.setenv("JOBGUARD_SESSION_TTL", "9")
    settings = Settings.from_app(app(jobguard_namespace="from-app"))
    assert (settings.namespace, settings.session_ttl) == ("from-app", 9)
    assert Settings.from_environment().namespace == "from-env"


@pytest.mark.parametrize("make", [app, namespaced])
def test_a_misspelt_setting_is_refused_with_a_suggestion(make: Any) -> None:
    prefix = "CELERY_JOBGUARD_" if make is namespaced else "jobguard_"
    key = f"{prefix}{'ENDPOINT' if make is namespaced else 'endpoint'}"
    with pytest.raises(ConfigurationError, match=f"unknown setting {key}; did you mean jobguard_endpoints"):
        Settings.from_app(make(**{key: "http://a:1"}))


@pytest.mark.parametrize("read", [Settings.from_environment, lambda: Settings.from_app(app())])
def test_a_misspelt_variable_is_refused_with_a_suggestion(monkeypatch: pytest.MonkeyPatch, read: Any) -> None:
    monkeypatch.setenv("JOBGUARD_ENDPOINT", "http://a:1")
    with pytest.raises(
        ConfigurationError, match="unknown setting JOBGUARD_ENDPOINT; did you mean JOBGUARD_ENDPOINTS"
    ):
        read()


@pytest.mark.parametrize(
    "name",
    [
        *("WEB_TOKEN", "STORE_NAME", "SERVICE_HOST", "PORT", "PORT_2379_TCP_ADDR", "VERSION", "IMAGE"),
        *(
            "ETCD_SERVICE_HOST",
            "ETCD_SERVICE_PORT_CLIENT",
            "UI_PORT",
            "UI_PORT_80_TCP",
            "UI_PORT_80_TCP_PROTO",
        ),
    ],
)
def test_variables_of_other_programs_are_ignored(monkeypatch: pytest.MonkeyPatch, name: str) -> None:
    """Kubernetes sets most of these in every pod if there is a service called jobguard or jobguard-etcd."""
    monkeypatch.setenv(f"JOBGUARD_{name}", "x")
    assert Settings.from_environment() == Settings()


@pytest.mark.parametrize(
    ("name", "value"),
    [("endpoints", []), ("endpoints", ""), ("session_ttl", 0), ("session_ttl", "soon"), ("namespace", "")],
)
def test_a_value_that_cannot_be_used_is_refused_by_its_name(name: str, value: Any) -> None:
    with pytest.raises(ConfigurationError, match=f"jobguard_{name} = .* cannot be used"):
        Settings.from_app(app(**{f"jobguard_{name}": value}))


@pytest.mark.parametrize(
    ("name", "value", "text"),
    [
        ("SESSION_TTL", "soon", "a number of seconds above zero is needed"),
        ("HISTORY_DAYS", "-1", "a number of days above zero is needed"),
        ("HISTORY_COUNT", "many", "a whole number, 1 or more, is needed"),
        ("JOBS", "digest", "JSON is needed: "),
    ],
)
def test_the_refusal_of_a_value_says_what_is_needed(
    monkeypatch: pytest.MonkeyPatch, name: str, value: str, text: str
) -> None:
    monkeypatch.setenv(f"JOBGUARD_{name}", value)
    with pytest.raises(ConfigurationError, match=f"JOBGUARD_{name} = '{value}' cannot be used: {text}"):
        Settings.from_environment()


def test_the_refusal_of_a_url_does_not_show_it(monkeypatch: pytest.MonkeyPatch) -> None:
    """Whoever knows the URL of a heartbeat can keep it going."""
    monkeypatch.setenv("JOBGUARD_HEARTBEAT", "hc-ping.com/secret")
    with pytest.raises(ConfigurationError, match=r"^JOBGUARD_HEARTBEAT cannot be used: the URL must begin"):
        Settings.from_environment()


@pytest.mark.parametrize("secret", ["s3cr3t", "whsec_s3cr3t", "MfKQ9r8GKYqrTwjUPD8ILPZIo2LaLaSw"])
def test_a_weak_signing_key_is_refused_and_not_shown(secret: str) -> None:
    with pytest.raises(ConfigurationError, match="whsec_ is needed, and after it") as refused:
        Settings.from_app(app(jobguard_webhook_secret=secret))
    assert secret not in str(refused.value)


def test_reading_the_settings_leaves_the_apps_configuration_alone() -> None:
    made = app(jobguard_namespace="shop")
    made.conf.get("jobguard_namespace")  # it loads at the first touch
    before = dict(made.conf)
    Settings.from_app(made)
    assert dict(made.conf) == before


@pytest.mark.parametrize(
    ("configured", "written", "is_on"),
    [(True, "0", False), (True, "off", False), (True, "", True), (False, "1", False), (None, "1", True)],
)
def test_either_the_environment_or_the_configuration_can_switch_jobguard_off(
    monkeypatch: pytest.MonkeyPatch, configured: bool | None, written: str, is_on: bool
) -> None:
    monkeypatch.setenv("JOBGUARD_ENABLED", written)
    made = app(jobguard_enabled=configured)
    assert is_enabled(made) is Settings.from_app(made).enabled is is_on


@pytest.fixture
def no_apps(monkeypatch: pytest.MonkeyPatch) -> None:
    """Make Celery's state that of a new process."""
    monkeypatch.setattr(_state, "_apps", WeakSet())
    monkeypatch.setattr(_state, "default_app", None)
    monkeypatch.setattr(_state._tls, "current_app", None)


def namespace_in_a_thread() -> str:
    with ThreadPoolExecutor(1) as pool:
        # This makes Celery create its stand-in for a missing app.
        pool.submit(_state.get_current_app).result(30)
        return pool.submit(Settings.current).result(30).namespace


@pytest.mark.usefixtures("no_apps")
def test_a_thread_has_the_settings_of_the_app_that_the_main_thread_has_created() -> None:
    with Celery("billing"), Celery("shop", changes={"jobguard_namespace": "shop"}):
        assert namespace_in_a_thread() == Settings.current().namespace == "shop"


@pytest.mark.usefixtures("no_apps")
def test_a_client_refuses_a_misspelt_setting_of_the_current_app() -> None:
    with (
        Celery("shop", changes={"jobguard_namespac": "shop"}),
        pytest.raises(ConfigurationError, match="did you mean jobguard_namespace"),
    ):
        Settings.current()


@pytest.mark.usefixtures("no_apps")
def test_a_later_app_without_settings_does_not_hide_the_default_app() -> None:
    with Celery("shop", changes={"jobguard_namespace": "shop"}) as shop, Celery("billing"):
        shop.set_default()
        assert namespace_in_a_thread() == Settings.current().namespace == "shop"


@pytest.mark.usefixtures("no_apps")
def test_a_later_app_without_settings_does_not_part_its_thread_from_the_others() -> None:
    with Celery("shop", changes={"jobguard_namespace": "shop"}), Celery("billing"):
        assert namespace_in_a_thread() == Settings.current().namespace == "shop"


@pytest.mark.usefixtures("no_apps")
def test_the_default_app_does_not_take_the_settings_of_another_app() -> None:
    with Celery("shop", changes={"jobguard_namespace": "shop"}), Celery("billing") as billing:
        billing.set_default()
        assert namespace_in_a_thread() == Settings.current().namespace == "default"


@pytest.mark.usefixtures("no_apps")
def test_the_commands_of_an_app_do_not_take_the_settings_of_another_app() -> None:
    with Celery("shop", changes={"jobguard_namespace": "shop"}), Celery("billing") as billing:
        answer = CliRunner().invoke(commands.jobguard, ["status", "--help"], obj=SimpleNamespace(app=billing))
        assert (answer.exit_code, Settings.current().namespace) == (0, "default")


@pytest.mark.usefixtures("no_apps")
def test_apps_that_share_a_store_may_differ_in_their_other_settings() -> None:
    one, two = (
        Celery(name, changes={"jobguard_namespace": "shop", "jobguard_jobs": {name: {"overlap": "allow"}}})
        for name in ("one", "two")
    )
    with one, two:
        assert namespace_in_a_thread() == Settings.current().namespace == "shop"


@pytest.mark.usefixtures("no_apps")
def test_a_thread_does_not_guess_between_apps_with_different_stores(
    caplog: pytest.LogCaptureFixture, monkeypatch: pytest.MonkeyPatch
) -> None:
    monkeypatch.setenv("JOBGUARD_NAMESPACE", "web")
    # Each warning is logged once in a process, so the names are new.
    names = [f"{name}-{uuid4().hex}" for name in ("one", "two")]
    one, two = (Celery(name, changes={"jobguard_namespace": name}) for name in names)
    with one, two:
        assert [namespace_in_a_thread(), namespace_in_a_thread()] == ["web", "web"]
        (warning,) = (each for each in caplog.messages if "set_default()" in each)
        assert f"{names[0]!r} and {names[1]!r}" in warning
        two.set_default()
        assert namespace_in_a_thread() == names[1]


@pytest.mark.usefixtures("no_apps")
def test_all_threads_agree_if_a_variable_is_set_and_a_later_app_only_sends(
    caplog: pytest.LogCaptureFixture, monkeypatch: pytest.MonkeyPatch
) -> None:
    monkeypatch.setenv("JOBGUARD_ENDPOINTS", "http://127.0.0.1:2379")
    with Celery(uuid4().hex, changes={"jobguard_namespace": "shop"}), Celery("sender") as sender:
        assert Settings.current().namespace == "shop"
        assert "set_default()" in caplog.text
        assert namespace_in_a_thread() == "shop"
        sender.set_default()
        assert Settings.current().namespace == namespace_in_a_thread() == "default"


@pytest.mark.usefixtures("no_apps")
def test_an_unrelated_app_that_cannot_be_loaded_is_passed_over() -> None:
    with Celery("billing") as billing, Celery("shop"):
        billing.config_from_object("billing_has_no_such_module")
        for _ in range(2):
            assert namespace_in_a_thread() == Settings.current().namespace == "default"


@pytest.mark.slow
@pytest.mark.parametrize("configured", [True, False])
def test_a_process_says_once_that_the_environment_has_switched_it_off(
    configured: bool, monkeypatch: pytest.MonkeyPatch
) -> None:
    monkeypatch.setenv("JOBGUARD_ENABLED", "0")
    program = f"""if True:
        import celery, jobguard.settings
        app = celery.Celery(changes=dict(jobguard_enabled={configured}))
        assert not jobguard.settings.is_enabled(app) and jobguard.settings.is_switched_off()
    """
    printed = subprocess.check_output([sys.executable, "-c", program], stderr=subprocess.STDOUT, text=True)
    assert printed.count("JOBGUARD_ENABLED=0 overrides") == int(configured)
