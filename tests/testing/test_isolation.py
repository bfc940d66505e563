"""An isolated test has an empty store of its own, also through objects that were made before it."""

import asyncio
import importlib
import logging
import os
import sys
import threading
import time
from collections.abc import Callable, Iterator
from dataclasses import dataclass
from datetime import UTC, datetime
from pathlib import Path
from uuid import uuid4

import pytest
import time_machine

import jobguard
from jobguard import Client, Config, observe, schedules
from jobguard.settings import Settings
from jobguard.testing import fake_run, isolated
from tests.harness.child_process import in_child
from tests.harness.patience import PATIENCE_S, in_time
from tests.harness.sample_records import ANN
from tests.harness.stores import Cluster, Kind


@dataclass(frozen=True)
class Flags:
    checkout: bool = True


@dataclass(frozen=True)
class Mail:
    host: str


@pytest.fixture(autouse=True)
def staging(stores: Callable[[Kind], Cluster], monkeypatch: pytest.MonkeyPatch) -> Iterator[Client]:
    """A client with explicit endpoints, of the real store that the environment names."""
    (url,) = stores("jobguard").endpoints
    monkeypatch.setattr("jobguard.settings.current_app", lambda: None)
    with Client(url, namespace=uuid4().hex, timeout=30) as client:
        monkeypatch.setenv("JOBGUARD_ENDPOINTS", url)
        monkeypatch.setenv("JOBGUARD_NAMESPACE", client.namespace)
        with jobguard.client():
            yield client


def keys_of(client: Client) -> list[bytes]:
    return [kv.key for kv in client.prefix(client.key("")).kvs]


def test_objects_from_before_the_test_leave_the_real_store_alone(staging: Client) -> None:
    client = jobguard.client()
    flags = client.config("flags", Flags)
    limits = Config("limits")
    lock = client.lock("import")
    backup = client.once("backup", cron="0 2 * * *", zone="UTC")(lambda: "done")
    for _ in range(2):
        with isolated():
            assert (keys_of(client), flags.value, dict(limits)) == ([], Flags(), {})
            flags.update(checkout=False)
            limits["mails"] = 5
            assert lock.acquire(timeout=0)
            assert (backup(), backup()) == ("done", None)
            schedules.add(client, "poll", schedules.Definition(task="poll", every_seconds=60), actor=ANN)
            assert {job.job for job in observe.schedules(client).items} == {"backup", "poll"}
            assert (flags.value.checkout, limits["mails"]) == (False, 5)
            assert keys_of(staging) == []


def test_a_client_that_knows_the_real_store_returns_to_it_quietly(caplog: pytest.LogCaptureFixture) -> None:
    client = jobguard.client()
    mail = client.config("mail", Mail)
    mail.update(host="real")
    with client.lock("import"):
        cluster = client.cluster_id()
    with isolated(), client.lock("import"):
        with pytest.raises(jobguard.ConfigurationError, match="host"):
            _ = mail.value
        mail.update(host="test")
    assert (mail.value.host, client.cluster_id(), client.store_replaced_at) == ("real", cluster, 0)
    assert [record for record in caplog.records if record.levelno >= logging.WARNING] == []


def test_a_client_without_endpoints_is_isolated_and_so_is_its_copy() -> None:
    with isolated():
        assert Client().urls == jobguard.client().urls
        Client().put("a", "1")
        assert Client(jobguard.client().urls).get("a")


def test_a_database_in_the_settings_is_not_asked(monkeypatch: pytest.MonkeyPatch) -> None:
    monkeypatch.setenv("JOBGUARD_ENDPOINTS", "postgresql://app:secret@127.0.0.1:1/shop")
    with isolated(), jobguard.client().lock("import"):
        assert observe.status(jobguard.client()).attention == []


def test_callbacks_hear_of_a_value_and_of_the_end_of_its_test() -> None:
    flags = jobguard.client().config("flags", Flags)
    heard: list[bool] = []
    flags.on_change(lambda value: heard.append(value.checkout))
    for _ in range(20):
        heard.clear()
        with isolated() as isolation:
            isolation.set_config("flags/checkout", False)
            assert heard == [False]
        assert heard == [False, True]


def test_a_last_good_value_stays_in_its_test() -> None:
    mail = jobguard.client().config("mail", Mail)
    with isolated():
        with isolated() as isolation:
            isolation.set_config("mail/host", "mx1")
            assert mail.value.host == "mx1"
            isolation.set_config("mail/host", 7)
            assert mail.value.host == "mx1"
        assert keys_of(jobguard.client()) == []
        with pytest.raises(jobguard.ConfigurationError, match="host"):
            _ = mail.value


def test_another_server_holds_a_lock_the_places_of_a_semaphore_and_the_lead() -> None:
    client = jobguard.client()
    with isolated() as isolation:
        with isolation.hold_lock("import"), isolation.hold_lead("importer"):
            assert not client.lock("import").acquire(timeout=0)
            assert not client.election("importer").campaign(timeout=0)
        assert client.lock("import").acquire(timeout=0)
        assert client.election("importer").campaign(timeout=0)
        isolation.hold_lock("geocoder")
        with client.semaphore("geocoder", 2, timeout=0):
            isolation.hold_lock("geocoder")
        assert not client.semaphore("geocoder", 2).acquire(timeout=0)


def test_a_lock_is_lost_without_a_wait_for_its_ttl() -> None:
    lock = jobguard.client().lock("order-1", ttl=3600)
    has_heard = threading.Event()
    lock.on_lost(has_heard.set)
    with isolated() as isolation, jobguard.client().lock("order-12") as unrelated:
        lock.acquire()
        isolation.lose_lock("order-1")
        assert (lock.is_valid(), unrelated.is_valid()) == (False, True)
        in_time(has_heard.wait(30))
        with pytest.raises(jobguard.LockLost):
            lock.release()


def test_the_lead_passes_to_the_other_server() -> None:
    with isolated() as isolation, jobguard.client().election("importer", ttl=3600) as election:
        isolation.hold_lead("importer")
        assert election.is_leader()
        isolation.lose_lead("importer")
        assert not election.is_leader()
        assert election.leader().contender.host == "another-server"
        with pytest.raises(jobguard.NotHolder, match="does not hold the election 'importer'"):
            isolation.lose_lead("importer")


def test_a_leader_of_the_last_test_no_longer_leads_and_tokens_grow() -> None:
    election = jobguard.client().election("importer", ttl=3600)
    with isolated():
        election.campaign()
        token = election.fencing_token
    with isolated():
        assert not election.is_leader()
        election.campaign()
        assert election.fencing_token > token


def test_an_isolation_that_is_not_active_changes_nothing(staging: Client) -> None:
    with pytest.raises(RuntimeError, match="not active"):
        isolated().set_config("flags/checkout", False)
    assert keys_of(staging) == []


def test_no_person_gets_an_alarm_about_the_test_store(monkeypatch: pytest.MonkeyPatch) -> None:
    monkeypatch.setenv("JOBGUARD_NOTIFY", "json://127.0.0.1:1")
    with isolated():
        assert not Settings.current().notify
    assert Settings.current().notify


def test_a_job_runs_once_in_each_night_to_which_the_test_travels() -> None:
    backup = jobguard.client().once("backup", cron="0 2 * * *", zone="UTC")(
        lambda: jobguard.current().nominal_time
    )
    with isolated(), jobguard.client().lock("import") as lock:
        for day in (1, 2):
            with time_machine.travel(night := datetime(2020, 3, day, 2, tzinfo=UTC), tick=False):
                assert (backup(), backup(), lock.is_valid()) == (night, None, True)


@pytest.mark.slow
@pytest.mark.filterwarnings("ignore:This process .* is multi-threaded")
def test_a_forked_child_has_a_copy_of_the_test_store(staging: Client) -> None:
    flags = jobguard.client().config("flags", Flags)

    def reopen() -> None:
        assert not flags.value.checkout
        flags.update(checkout=True)

    with isolated():
        flags.update(checkout=False)
        in_child(reopen)
        assert (flags.value.checkout, keys_of(staging)) == (False, [])


def test_programs_that_start_after_an_isolation_may_use_their_store() -> None:
    with isolated():
        assert "JOBGUARD_TEST_ISOLATED" in os.environ
    assert "JOBGUARD_TEST_ISOLATED" not in os.environ


def test_locks_and_fake_runs_share_their_tokens_which_exceed_those_of_earlier_processes() -> None:
    holders = []
    with isolated():
        for make in (fake_run, lambda: jobguard.client().lock("x"), fake_run, fake_run):
            with make() as holder:
                holders.append((holder.fencing_token, holder.cluster_id))
    tokens, clusters = zip(*holders, strict=True)
    assert [*tokens] == sorted({*tokens})
    assert len({*clusters}) == 1
    assert tokens[0] > (time.time() - 86_400) * 1e6


@pytest.mark.parametrize("shares_loop", [False, True])
def test_the_callback_of_a_lifespan_ends_with_its_test(shares_loop: bool) -> None:
    limits = Config("limits")
    heard = []

    async def lifespan(test: int) -> None:
        limits.on_change(lambda _, value: heard.append((test, value)))

    with asyncio.Runner() as shared:
        for test in (1, 2):
            with isolated() as isolation:
                (shared.run if shares_loop else asyncio.run)(lifespan(test))
                isolation.set_config("limits/rate", 9)
    assert heard == [(1, 9), (1, None), (2, 9), (2, None)]


def test_the_callback_of_an_app_that_serves_several_tests_ends_with_its_loop() -> None:
    limits = Config("limits")
    heard = []

    async def lifespan() -> None:
        limits.on_change(lambda _, value: heard.append(value))

    def test(rate: int) -> None:
        with isolated() as isolation:
            isolation.set_config("limits/rate", rate)

    with isolated():
        with asyncio.Runner() as runner:
            runner.run(lifespan())
            test(1)
            test(2)
        test(3)
    assert heard == [1, None, 2, None]


def test_a_callback_stays_if_an_async_test_was_the_first_to_import_it(
    tmp_path: Path, monkeypatch: pytest.MonkeyPatch
) -> None:
    (tmp_path / "late_shop.py").write_text(
        "import jobguard; heard = {}; limits = jobguard.Config('limits'); limits.on_change(heard.__setitem__)"
    )
    monkeypatch.syspath_prepend(tmp_path)

    async def first_test() -> None:
        importlib.import_module("late_shop")

    with isolated():
        asyncio.run(first_test())
    shop = sys.modules.pop("late_shop")
    with isolated() as isolation:
        isolation.set_config("limits/rate", 9)
        assert shop.heard == {"rate": 9}


@pytest.mark.parametrize("namespace", ["shop", "test_shop", "test_test_shop"])
def test_the_other_servers_act_in_each_namespace_of_the_app(namespace: str) -> None:
    _alias = Client.from_settings(Settings(namespace="test_shop"))
    with isolated() as isolation, Client.from_settings(Settings(namespace=namespace)) as client:
        isolation.set_config("flags/checkout", False)
        assert not client.config("flags", Flags).value.checkout
        stock = client.lock("stock", timeout=0)
        with (
            isolation.hold_lock("stock"),
            isolation.hold_lock("room"),
            client.semaphore("room", 2, timeout=0),
        ):
            assert not stock.acquire()
        assert stock.acquire()
        isolation.lose_lock("stock")
        assert not stock.is_valid()


def test_a_callback_that_the_end_of_an_isolation_starts_cannot_reach_the_real_store(staging: Client) -> None:
    has_ended = threading.Event()
    has_written = threading.Event()

    def note_loss() -> None:
        has_ended.wait(PATIENCE_S)
        jobguard.client().put(staging.key("importer"), "lost")
        has_written.set()

    with isolated():
        election = jobguard.client().election("importer")
        election.campaign()
        election.on_lost(note_loss)
    has_ended.set()
    in_time(has_written.wait(PATIENCE_S))
    assert keys_of(staging) == []


@pytest.mark.parametrize("endpoints", ["$UNSET_DATABASE_URL", "sqlite:///shop.db"])
def test_isolation_needs_no_valid_endpoints(endpoints: str, monkeypatch: pytest.MonkeyPatch) -> None:
    monkeypatch.setenv("JOBGUARD_ENDPOINTS", endpoints)
    with isolated():
        assert jobguard.client().lock("stock").acquire(timeout=0)
    with pytest.raises(jobguard.ConfigurationError):
        jobguard.client()
