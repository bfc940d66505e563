"""`config status` and `--wait` say which processes have a change, and never take silence for success."""

import asyncio
import json
import os
import socket
import threading
from collections.abc import Callable, Iterator
from concurrent.futures import ThreadPoolExecutor
from contextlib import closing
from dataclasses import dataclass
from typing import Any
from unittest.mock import Mock

import msgspec
import pytest
from click.testing import Result

from jobguard import Client, Config, observe
from jobguard.errors import NotPermitted, ServerError
from jobguard.live_config import reporter
from jobguard.live_config.kept_values import KeptValues
from jobguard.observe.facts.config_readers import ReaderStatus, Scope
from jobguard.operate import config_readers
from jobguard.runs.keys import Keys
from jobguard.runs.records.config_readers import ReaderReport
from jobguard.runs.records.encoding import decode, encode
from tests.harness.config_readers import silent_reader
from tests.harness.patience import PATIENCE_S
from tests.harness.stores import eventually

Run = Callable[..., Result]

WAIT = ("--wait", "--timeout", f"{PATIENCE_S:g}s")
LOOK = ("--wait", "--timeout", "0.01s")


@dataclass(frozen=True)
class Database:
    host: str = "db1"
    port: int = 5432


@pytest.fixture(autouse=True)
def prompt_reports(monkeypatch: pytest.MonkeyPatch) -> None:
    monkeypatch.setattr(reporter, "BETWEEN_REPORTS_S", 0)
    monkeypatch.setattr(reporter, "_LOOK_S", 0.05)


@pytest.fixture
def plain(client: Client) -> Iterator[Config]:
    with closing(Config("db", client)) as config:
        assert not config
        await_states(client, "applied")
        yield config


@pytest.fixture
def has_begun(monkeypatch: pytest.MonkeyPatch) -> threading.Event:
    """Is set when a wait has read the readers."""
    event = threading.Event()
    status = config_readers._KnownReaders.status

    def status_and_tell(known: Any) -> observe.ConfigStatus:
        found = status(known)
        event.set()
        return found

    monkeypatch.setattr(config_readers._KnownReaders, "status", status_and_tell)
    return event


def readers(client: Client) -> list[ReaderStatus]:
    return [reader for _, reader in observe.config_status(client).readers]


def await_states(client: Client, *states: str) -> None:
    eventually(lambda: sorted(reader.state for reader in readers(client)) == sorted(states), what=str(states))


def test_set_delete_and_rollback_wait_for_the_callbacks(plain: Config, run: Run) -> None:
    heard: list[object] = []
    plain.on_change(lambda _, value: heard.append(value))
    for command, value in (
        (("set", "db/host", "db2"), "db2"),
        (("delete", "db/host"), None),
        (("rollback", "db"), "db2"),
    ):
        answer = run("config", *command, *WAIT)
        assert (answer.exit_code, heard[-1]) == (0, value)
        assert f"Applied by 1 of 1 reader on 1 host: {socket.gethostname()}." in answer.stderr


def test_the_status_marks_a_reader_without_callbacks(client: Client, plain: Config, run: Run) -> None:
    heads, row = run("config", "status", "db").stdout.splitlines()
    assert row.split()[:4] == [socket.gethostname(), str(os.getpid()), "db", "applied"]
    assert row[heads.index("NOTE") :] == "no on_change callback"
    plain.on_change(lambda *_: None)
    eventually(lambda: readers(client)[0].has_callbacks)
    assert json.loads(run("config", "status", "-o", "json").stdout)["is_applied"] is True


def test_no_reader_and_too_few_hosts_are_no_success(client: Client, run: Run) -> None:
    silent_reader(client, "web1", prefix="dbx")
    nobody = run("config", "set", "db/host", "db2", *LOOK)
    assert nobody.exit_code == 9
    assert "no reader is known. The change stays written." in nobody.stderr
    silent_reader(client, "web1")
    assert run("config", "status", "db", *LOOK).exit_code == 0
    too_few = run("config", "status", "db", *LOOK, "--min-hosts", "2")
    assert (too_few.exit_code, "only 1 of the 2 expected hosts" in too_few.stderr) == (9, True)
    assert run("config", "status", "--min-hosts", "2").exit_code == 2
    assert run("config", "status", "--wait", "--stale").exit_code == 2


@pytest.mark.parametrize("command", [("set", "db/host", "db3"), ("delete", "db/host"), ("rollback", "db")])
def test_a_silent_reader_is_named_until_it_is_dismissed(
    client: Client, run: Run, command: tuple[str]
) -> None:
    run("config", "set", "db/host", "db2")
    silent_reader(client, "web3")
    answer = run("config", *command, *LOOK)
    assert answer.exit_code == 9
    assert "web3 pid 7: not confirmed, last report 2027-01-05T09:30:00Z" in answer.stderr
    silent_reader(client, "web4")
    assert run("config", "dismiss", "--silent").stdout == "Dismissed 1 reader: web3 pid 7.\n"
    assert run("config", "status", *LOOK).exit_code == 0
    assert run("config", "dismiss", "web4", "--reason", "sold").exit_code == 0
    assert run("config", "dismiss", "web4").exit_code == 3
    assert observe.audit(client).items[0].reason == "sold"


@pytest.mark.parametrize("former", [{"cluster": 1}, {"revision": 2**40}], ids=["replaced", "rolled back"])
def test_a_report_about_a_former_store_confirms_nothing(client: Client, former: dict[str, int]) -> None:
    lease = silent_reader(client, "web3")
    assert [reader.state for reader in readers(client)] == ["applied"]
    (stored,) = client.prefix(Keys(client.namespace).prefix("config-readers")).kvs
    report = msgspec.structs.replace(decode(stored.value, ReaderReport), **former)
    client.put(stored.key, encode(report), lease)
    assert [reader.state for reader in readers(client)] == ["not-confirmed"]


def test_a_reader_asks_for_the_stores_origin_only_once(client: Client) -> None:
    keys = Keys(client.namespace)
    kept = KeptValues(keys, None)
    kept.merged(client, client.prefix(keys.prefix("config")), {}, 0)
    kept.note_origin(client)
    assert client.get(keys.config_origin())
    watched = Mock(wraps=client)
    kept.note_origin(watched)
    assert watched.method_calls == []


def test_many_readers_are_dismissed_at_once(
    client: Client, run: Run, monkeypatch: pytest.MonkeyPatch
) -> None:
    monkeypatch.setattr(config_readers, "TOGETHER", 2)
    for _ in range(5):
        silent_reader(client, "web3")
    assert run("config", "dismiss", "web3").stdout.startswith("Dismissed 5 readers")
    assert not readers(client)


def test_a_reader_that_expires_during_a_wait_still_holds_it_up(client: Client) -> None:
    lease = silent_reader(client, "web3")
    client.put(client.key("config", "db", "host"), "db2")
    silent_reader(client, "web4")
    known = config_readers._KnownReaders(observe.reader.Reader(client), Scope.group("db"))
    known.read_all()
    client.revoke(lease)
    known.note_deletion(Keys(client.namespace).config_reader("web3", 7, lease))
    known.read_all()
    assert [host for host, _ in known.status().lacking] == ["web3"]
    assert observe.config_status(client).is_applied


@pytest.mark.usefixtures("plain")
def test_a_wait_ends_when_the_last_silent_reader_is_dismissed(
    client: Client, run: Run, has_begun: threading.Event
) -> None:
    silent_reader(client, "web3")
    run("config", "set", "db/host", "db2")
    with ThreadPoolExecutor() as pool:
        waiting = pool.submit(config_readers.await_readers, client, Scope.group("db"), timeout_s=PATIENCE_S)
        assert has_begun.wait(PATIENCE_S)
        run("config", "dismiss", "web3")
        assert waiting.result().is_applied


@pytest.mark.slow
@pytest.mark.usefixtures("real_timeouts")
def test_a_wait_outlasts_the_silence_of_a_new_reader(client: Client, run: Run) -> None:
    may_end = threading.Event()
    with closing(Config("db", client)) as young:
        young.on_change(lambda *_: may_end.wait(PATIENCE_S))
        run("config", "set", "db/host", "db2")
        silent_reader(client, "web4")
        answer = run("config", "status", "db", *LOOK)
        may_end.set()
    assert (answer.exit_code, f"pid {os.getpid()}" in answer.stderr) == (9, True)


def test_the_confirmation_of_another_value_is_no_success(
    client: Client, run: Run, has_begun: threading.Event
) -> None:
    assert client.config("db", Database).value.port == 5432
    await_states(client, "applied")
    run("config", "set", "db/port", "many")
    with ThreadPoolExecutor() as pool:
        waiting = pool.submit(
            config_readers.await_change, client, {"db/port": '"many"'}, timeout_s=PATIENCE_S
        )
        assert has_begun.wait(PATIENCE_S)
        run("config", "rollback", "db")
        assert isinstance(waiting.exception(), config_readers.Superseded)


def test_a_rejected_value_is_shown_with_its_reason(client: Client, run: Run) -> None:
    run("config", "set", "db/port", "many")
    client.config("db", Database).on_change(lambda _: None)
    await_states(client, "rejected")
    answer = run("config", "status", "db/port", *LOOK)
    assert answer.exit_code == 9
    assert "do not fit its type Database: Expected `int`, got `str`" in answer.stdout
    assert run("config", "set", "db/port", "1", *WAIT).exit_code == 0


def test_a_failed_callback_counts_until_it_succeeds_for_that_key(
    client: Client, plain: Config, run: Run
) -> None:
    @plain.on_change
    def connect(name: str, value: object) -> None:
        if value == "nowhere":
            raise OSError("no route to postgres://shop:hunter2@nowhere")

    plain["host"] = "nowhere"
    plain["port"] = 1
    await_states(client, "rejected")
    assert readers(client)[0].why.endswith("raised OSError: no route to postgres://shop:••••••@nowhere")
    assert run("config", "set", "db/host", "db2", *WAIT).exit_code == 0


def test_a_failed_callback_is_shown_only_for_its_key(client: Client, plain: Config, run: Run) -> None:
    plain.on_change(lambda name, _: name == "a" and 1 / 0)
    plain["a"] = 1
    assert run("config", "set", "db/b", "1", *WAIT).exit_code == 0
    assert "ZeroDivisionError" in run("config", "status", "db/a").stdout
    assert "ZeroDivisionError" in run("config", "status", "db").stdout


def test_saving_the_same_value_repeats_only_a_failed_callback(client: Client, run: Run) -> None:
    connect = Mock(side_effect=[OSError("no route"), None])
    database = client.config("db", Database)
    database.on_change(connect)
    database.update(host="db2", port=1)
    await_states(client, "rejected")
    assert connect.call_count == 1
    for _ in range(2):
        assert run("config", "set", "db/host", "db2", *WAIT).exit_code == 0
        assert connect.call_count == 2


def test_the_overview_has_the_failures_of_the_current_values(client: Client, plain: Config, run: Run) -> None:
    plain.on_change(lambda _, value: value == "nowhere" and 1 / 0)
    plain["host"] = "nowhere"
    await_states(client, "rejected")
    assert "callback raised ZeroDivisionError" in run("status").stdout
    silent_reader(client, "web3", failure="it has died since")
    plain["host"] = "db2"
    await_states(client, "applied", "not-confirmed")
    assert "are not applied" not in run("status").stdout


def test_a_reader_writes_one_report_of_a_refusal(client: Client, run: Run) -> None:
    assert client.config("db", Database).value
    run("config", "set", "db/port", "many")
    eventually(lambda: observe.config_value(client, "db/port").refused_by)
    stored = client.prefix(Keys(client.namespace).key() + b"/").kvs
    assert len([kv for kv in stored if kv.lease]) == 1


def test_a_note_quotes_no_secret(client: Client, plain: Config) -> None:
    @dataclass(frozen=True)
    class Login:
        password: str = ""

        def __post_init__(self) -> None:
            if self.password.startswith("new"):
                raise ValueError(f"{self.password!r} is too weak")

    def connect(_: str, password: object) -> None:
        if password != "old-hunter":
            raise OSError(f"db2 refuses old-hunter, {password} and s3cr@t of {vault['stripe']}")

    with closing(Config("secrets", client)) as vault:
        vault["stripe"] = "sk_live_1"
        plain["url"] = "postgres://shop:s3cr%40t@db2/shop"
        plain["password"] = "old-hunter"
        assert client.config("db", Login).value
        plain.on_change(connect)
        plain["password"] = "new\\hunter"
        await_states(client, "applied", "rejected", "rejected")
        assert {reader.why.rpartition(": ")[2] for reader in readers(client)} == {
            "",
            "'••••••' is too weak",
            "db2 refuses ••••••, •••••• and •••••• of ••••••",
        }


@pytest.mark.usefixtures("plain")
def test_one_process_is_dismissed_and_a_running_one_returns(client: Client, run: Run) -> None:
    host = socket.gethostname()
    silent_reader(client, "web3", pid=7)
    silent_reader(client, "web3", pid=8)
    assert run("config", "dismiss", "web3", "7").stdout == "Dismissed 1 reader: web3 pid 7.\n"
    assert run("config", "dismiss", "web3", "7").exit_code == 3
    for _ in range(2):
        assert run("config", "dismiss", host).exit_code == 0
        eventually(lambda: {reader.pid for reader in readers(client)} == {8, os.getpid()})


@pytest.mark.parametrize("unread", ["db", "/db/host", "db/hots"])
def test_a_wait_names_unread_keys_and_fails_if_there_are_no_others(
    client: Client, run: Run, unread: str
) -> None:
    run("config", "set", unread, "db2")
    assert client.config("db", Database).value
    eventually(lambda: [reader.state for reader in readers(client)] == ["uses-defaults"])
    for asked in ("db", unread):
        alone = run("config", "status", asked, *LOOK)
        assert (alone.exit_code, "applied" in (alone.stdout + alone.stderr).lower()) == (9, False)
        assert f"No known reader reads {unread}." in alone.stderr
    run("config", "set", "db/port", "1")
    with_others = run("config", "status", "db", *WAIT)
    assert (with_others.exit_code, f"No known reader reads {unread}." in with_others.stderr) == (0, True)


def test_an_async_callback_must_have_finished(client: Client, plain: Config) -> None:
    async def play() -> None:
        has_started = asyncio.Event()
        may_end = asyncio.Event()

        @plain.on_change
        async def connect(name: str, value: object) -> None:
            has_started.set()
            await may_end.wait()
            if value == "nowhere":
                raise OSError("no route")

        await asyncio.to_thread(plain.__setitem__, "host", "nowhere")
        await has_started.wait()
        reader = plain._values().mirror._own_follower().reader
        assert reader is not None
        await asyncio.to_thread(eventually, lambda: reader._reached.report.count == 1)
        assert reader._describe().count == 0
        may_end.set()
        await asyncio.to_thread(await_states, client, "rejected")
        await asyncio.to_thread(plain.__setitem__, "host", "db2")
        await asyncio.to_thread(await_states, client, "applied")

    asyncio.run(play())


def test_a_typo_is_stored_with_a_warning_and_reaches_no_reader(client: Client, run: Run) -> None:
    assert client.config("db", Database).value
    await_states(client, "applied")
    answer = run("config", "set", "db/hots", "db2", *LOOK)
    assert answer.exit_code == 9
    warning = "db/hots is no field of the type Database, so its readers cannot use it. Did you mean db/host?"
    assert warning in answer.stderr
    assert warning in run("config", "status").stderr
    assert run("config", "get", "db/hots").stdout == "db2\n"
    assert (
        run("config", "set", "db/host", "db2").stderr == run("config", "set", "mail/host", "mx").stderr == ""
    )


def test_a_type_that_forbids_other_keys_is_waited_for(client: Client, plain: Config, run: Run) -> None:
    class Strict(msgspec.Struct, forbid_unknown_fields=True):
        host: str = "db1"

    assert client.config("db", Strict).value
    await_states(client, "applied", "applied")
    plain["hots"] = "db2"
    await_states(client, "applied", "rejected")
    assert run("config", "status", "db/hots", *LOOK).exit_code == 9


def test_a_closed_configuration_leaves_nothing(client: Client, plain: Config) -> None:
    (stored,) = client.prefix(Keys(client.namespace).prefix("config-readers")).kvs
    plain.close()
    assert client.get(stored.key) is None
    assert client.keepalive(stored.lease) == 0


def test_a_reader_writes_only_news_and_returns_after_its_lease_has_expired(
    client: Client, plain: Config
) -> None:
    (stored,) = client.prefix(Keys(client.namespace).prefix("config-readers")).kvs
    reader = plain._values().mirror._own_follower().reader
    assert reader is not None
    eventually(lambda: reader.reporter._written)
    reader.reporter._renew_at = 0
    reader.reporter._report(client)
    assert client.get(stored.key) == stored
    client.revoke(stored.lease)
    plain["host"] = "db2"
    await_states(client, "applied")


def test_a_listed_reader_stays_listed_while_the_store_refuses_its_reports(
    client: Client, plain: Config, run: Run, monkeypatch: pytest.MonkeyPatch
) -> None:
    eventually(lambda: plain._values().mirror._reader().reporter._written)
    with monkeypatch.context() as patch:
        patch.setattr(
            client, "put", put := Mock(side_effect=NotPermitted(7, "etcdserver: permission denied"))
        )
        run("config", "set", "db/host", "db2")
        eventually(lambda: put.called)
        await_states(client, "not-confirmed")
    assert run("config", "set", "db/host", "db3", *WAIT).exit_code == 0


@pytest.mark.parametrize(
    "refusal",
    [NotPermitted(7, "etcdserver: permission denied"), ServerError(7, "permission denied for table leases")],
    ids=["etcd", "PostgreSQL"],
)
def test_a_reader_that_may_not_write_keeps_working(
    refusal: ServerError,
    client: Client,
    run: Run,
    monkeypatch: pytest.MonkeyPatch,
    caplog: pytest.LogCaptureFixture,
) -> None:
    caplog.set_level("INFO", "jobguard.config")
    with client.at(client.urls) as read_only:
        monkeypatch.setattr(read_only, "txn", Mock(side_effect=refusal))
        database = read_only.config("db", Database)
        assert database.value.host == "db1"
        eventually(lambda: "is not listed as a reader" in caplog.text)
        run("config", "set", "db/host", "db2")
        eventually(lambda: database.value.host == "db2")
        assert not readers(client)
