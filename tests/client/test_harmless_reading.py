"""Reading the live configuration neither hangs nor breaks a program, and a brief reader writes nothing."""

import gc
import pickle
import re
import sys
import threading
from collections.abc import Callable
from contextlib import closing
from dataclasses import dataclass
from typing import Any
from unittest.mock import Mock
from zoneinfo import ZoneInfo

import pytest
from celery.exceptions import SoftTimeLimitExceeded

from jobguard import Client, Config, ConfigurationError, Unavailable, observe
from jobguard.live_config import reporter
from tests.harness.clocks import HOUR_S
from tests.harness.patience import PATIENCE_S, in_time
from tests.harness.stores import eventually

pytestmark = [pytest.mark.one_store, pytest.mark.needs_a_server]


@dataclass(frozen=True)
class Database:
    host: str = "db1"


def checked_by(check: Callable[[str], object]) -> type[Any]:
    @dataclass(frozen=True)
    class Checked:
        text: str = "UTC"

        def __post_init__(self) -> None:
            check(self.text)

    return Checked


def states(client: Client) -> list[str]:
    return [reader.state for _, reader in observe.config_status(client).readers]


def reporting_threads() -> list[threading.Thread]:
    return [thread for thread in threading.enumerate() if thread.name == "jobguard-reader"]


def test_the_caller_builds_the_first_object(client: Client) -> None:
    """The check may import from a package that the caller is still importing."""
    builders = []

    def check(_: str) -> None:
        builders.append(threading.current_thread())
        eventually(reporting_threads, 5, "the follower, which must not wait for this check")

    assert client.config("app", checked_by(check)).value.text == "UTC"
    eventually(lambda: states(client) == ["applied"])
    assert builders == [threading.current_thread()]


def test_a_read_does_not_wait_for_a_check_in_another_thread(client: Client, other: Client) -> None:
    is_blocked = threading.Event()
    may_end = threading.Event()

    def check(text: str) -> None:
        if text == "new" and threading.current_thread() is not threading.main_thread():
            is_blocked.set()
            may_end.wait(10)
            is_blocked.clear()

    app = client.config("app", checked_by(check))
    assert app.value.text == "UTC"
    other.put(other.key("config", "app", "text"), "new")
    in_time(is_blocked.wait(PATIENCE_S))
    first = app.value
    assert (first.text, is_blocked.is_set()) == ("new", True)
    may_end.set()
    eventually(lambda: states(client) == ["applied"])
    assert app.value is first


def insist(text: str) -> None:
    assert text == "UTC"


@pytest.mark.parametrize("check", [ZoneInfo, re.compile, insist])
def test_any_error_of_a_check_is_a_refusal(
    client: Client, other: Client, check: Callable[[str], object]
) -> None:
    kind = checked_by(check)
    app = client.config("app", kind)
    assert app.value.text == "UTC"
    with pytest.raises(ConfigurationError, match="was not changed"):
        app.update(text="Europe/Berln(")
    other.put(other.key("config", "app", "text"), "Europe/Berln(")
    eventually(lambda: states(client) == ["rejected"])
    assert app.value.text == "UTC"
    with pytest.raises(ConfigurationError, match="cannot be used"):
        _ = other.config("app", kind).value


def test_a_check_that_exits_ends_neither_the_program_nor_its_following(client: Client, other: Client) -> None:
    app = client.config("app", checked_by(lambda text: text == "bad" and sys.exit("no")))
    assert app.value.text == "UTC"
    other.put(other.key("config", "app", "text"), "bad")
    eventually(lambda: states(client) == ["rejected"])
    assert app.value.text == "UTC"
    other.put(other.key("config", "app", "text"), "good")
    eventually(lambda: app.value.text == "good")


@pytest.mark.parametrize("ending", ["closed", "dropped"])
def test_a_brief_reader_writes_nothing(client: Client, monkeypatch: pytest.MonkeyPatch, ending: str) -> None:
    monkeypatch.setattr(reporter, "FIRST_REPORT_S", HOUR_S)
    for write in ("grant", "put", "txn"):
        monkeypatch.setattr(client, write, Mock(wraps=getattr(client, write)))
    config = Config("flags", client)
    assert not config
    (thread,) = eventually(reporting_threads)
    own = config._values().mirror._reader().reporter
    eventually(lambda: own._news._cond._waiters, what="the reporter's wait")
    if ending == "closed":
        config.close()
    else:
        del config
        gc.collect()
        own._due_at = 0.0
        own.notify()
    eventually(lambda: not thread.is_alive(), 5)
    assert (client.grant.call_count, client.put.call_count, client.txn.call_count) == (0, 0, 0)


def test_a_brief_reader_reports_a_refusal_and_a_failed_callback(
    client: Client, monkeypatch: pytest.MonkeyPatch
) -> None:
    monkeypatch.setattr(reporter, "FIRST_REPORT_S", HOUR_S)
    assert client.config("db", Database).value
    with closing(Config("db", client)) as config:
        config.on_change(lambda *_: 1 / 0)
        config["host"] = 5
        eventually(lambda: states(client) == ["rejected", "rejected"])


def test_closing_a_client_waits_for_a_silent_store_once(
    client: Client, monkeypatch: pytest.MonkeyPatch
) -> None:
    for prefix in "abc":
        assert client.config(prefix, Database).value
    eventually(lambda: states(client) == ["applied"] * 3)
    monkeypatch.setattr(client, "txn", txn := Mock(side_effect=Unavailable("no node answers")))
    client.close()
    assert txn.call_count == 1


def test_a_configuration_that_has_been_read_can_be_sent_to_another_process(client: Client) -> None:
    typed = client.config("db", Database)
    typed.update(host="db2")
    with closing(Config("db", client)) as plain:
        plain.on_change(lambda *_: None)
        plain_copy, typed_copy = pickle.loads(pickle.dumps((plain, typed)))
    with plain_copy.client, closing(plain_copy):
        assert (plain_copy["host"], typed_copy.value) == ("db2", Database("db2"))


def test_a_program_without_an_object_checks_again_at_each_read(client: Client) -> None:
    """The check reads a certificate, which is mounted a moment after the start."""
    check = Mock(side_effect=FileNotFoundError("tls.pem"))
    app = client.config("app", checked_by(check))
    with pytest.raises(ConfigurationError, match="FileNotFoundError"):
        _ = app.value
    check.side_effect = None
    assert app.value.text == "UTC"


def test_a_soft_time_limit_in_a_check_reaches_the_task(client: Client) -> None:
    check = Mock(side_effect=SoftTimeLimitExceeded())
    app = client.config("app", checked_by(check))
    with pytest.raises(SoftTimeLimitExceeded):
        _ = app.value
    check.side_effect = None
    assert app.value.text == "UTC"
