"""A prefork worker forks with a client in use. A child must not use or harm what belongs to its parent."""

import copy
import logging
import os
import pickle
import socket
import subprocess
import sys
import threading
import time
from collections.abc import Callable
from concurrent.futures import ThreadPoolExecutor
from types import ModuleType
from typing import Any
from unittest.mock import Mock

import msgspec
import pytest

import jobguard
from jobguard import observe
from jobguard.client import Client
from jobguard.errors import LeaseExpired, NotHolder
from jobguard.etcd.http import _open
from jobguard.runs.keys import Keys
from jobguard.session import State, spare_sessions
from jobguard.system.forks import no_fork
from jobguard.system.uwsgi import is_loading_site
from tests.client.conftest import also_over_tls
from tests.harness.child_process import in_child
from tests.harness.clocks import HOUR_S
from tests.harness.patience import in_time
from tests.harness.proxy import proxied
from tests.harness.stores import Cluster, eventually

pytestmark = pytest.mark.slow


@also_over_tls
def test_parent_and_children_never_read_each_others_answers(client: Client) -> None:
    def work(name: str) -> None:
        for turn in range(50):
            client.put(client.key(name), f"{name}{turn}")
            found = client.get(client.key(name))
            assert found is not None
            assert found.value == f"{name}{turn}".encode()

    work("before")
    with ThreadPoolExecutor(2) as pool:
        running = [pool.submit(work, name) for name in ("thread one", "thread two")]
        in_child(lambda: work("child one"))
        in_child(lambda: work("child two"))
        for each in running:
            each.result()


def test_a_child_that_was_forked_without_hooks_has_its_own_connections(store: Cluster) -> None:
    """uWSGI forks in C. This program has no other thread that could hold the GIL meanwhile."""
    program = """if True:
        import ctypes, os, sys, time
        import jobguard

        client = jobguard.Client(sys.argv[1], timeout=30)
        watch = client.watch("forked in C")
        watch.poll(0.2)

        def read_own_key(name):
            client.put(name, name)
            assert all(client.get(name).value == name.encode() for _ in range(200))

        read_own_key("parent")
        if (child := ctypes.PyDLL(None).fork()) == 0:
            watch.close()
            read_own_key("child")
            os._exit(0)
        stream = watch._stream
        read_own_key("parent")
        assert os.waitpid(child, 0)[1] == 0
        client.put("forked in C", "")
        assert watch.poll(30) and watch._stream is stream
    """
    subprocess.run([sys.executable, "-c", program, *store.endpoints], check=True, timeout=100)


def test_a_process_with_the_pid_of_a_dead_ancestor_inherits_no_lock() -> None:
    """A daemon's first process ends at once, and the system gives its pid to a worker some day."""
    program = """if True:
        import os, signal
        from jobguard.system.struct_types import build_decoders

        def continue_in_child():
            if child := os.fork():
                os._exit(os.waitpid(child, 0)[1] != 0)

        first_pid = os.getpid()
        continue_in_child()
        real_getpid = os.getpid
        daemon_pid = os.getpid()
        os.getpid = lambda: daemon_pid if real_getpid() == daemon_pid else first_pid
        continue_in_child()
        signal.alarm(20)
        build_decoders(int)
    """
    subprocess.run([sys.executable, "-c", program], check=True, timeout=100)


@pytest.fixture
def uwsgi(monkeypatch: pytest.MonkeyPatch) -> Any:
    """Make this process uWSGI's master, and its children the workers. Returns uWSGI's module."""
    server = ModuleType("uwsgi")
    master = os.getpid()
    vars(server).update(worker_id=lambda: int(os.getpid() != master), masterpid=lambda: master, opt={})
    monkeypatch.setitem(sys.modules, "uwsgi", server)
    return server


def test_uwsgis_master_is_not_listed_as_a_reader(client: Client, uwsgi: Any) -> None:
    """With Python's fork hooks it follows the store, and a reload would leave its report behind."""
    vars(uwsgi).update(opt={"py-call-uwsgi-fork-hooks": True}, version_info=(2, 0, 31))
    config = jobguard.Config("db", client)
    config["host"] = "db1"
    reader = config._values().mirror._own_follower().reader
    assert reader is not None
    eventually(lambda: config._values().mirror._own_follower()._watch)
    assert reader.reporter._thread is None
    config.close()


def test_a_site_reads_its_own_writes_while_uwsgi_loads_it(
    client: Client, uwsgi: Any, monkeypatch: pytest.MonkeyPatch
) -> None:
    """No thread follows the store then, and an ordinary read asks it only once in RETRY_S."""
    monkeypatch.setattr("jobguard.live_config.follower.RETRY_S", HOUR_S)
    config = jobguard.Config("db", client)
    assert "host" not in config
    config["host"] = "db1"
    assert config.get("host") == "db1"
    del config["host"]
    assert "host" not in config


@pytest.mark.parametrize("sets_hook_late", [False, True])
def test_uwsgi_never_forks_beside_a_thread_of_the_configuration(
    client: Client, other: Client, uwsgi: Any, monkeypatch: pytest.MonkeyPatch, sets_hook_late: bool
) -> None:
    """A worker would hang if that thread had the GIL. Without a master, the loading process is worker 1."""
    own_hook = Mock()
    uwsgi.post_fork_hook = own_hook
    monkeypatch.setattr("jobguard.mirror._AFTER_FORK_S", 0.0)
    monkeypatch.setattr("jobguard.live_config.follower.RETRY_S", 0.0)
    threads = set(threading.enumerate())
    config = jobguard.Config("db", client)
    hosts: list[str] = []
    config["host"] = "db1"
    config.on_change(lambda name, value: hosts.append(value))
    if sets_hook_late:
        # Importing `uwsgidecorators` does this.
        uwsgi.post_fork_hook = own_hook
    other.put(config.key("host"), "db2")
    assert config["host"] == "db2"
    assert set(threading.enumerate()) <= threads
    uwsgi.worker_id = lambda: 1
    vars(uwsgi)["post_fork_hook"]()
    eventually(lambda: hosts == ["db2"])
    own_hook.assert_called_once()
    config.close()


@pytest.mark.parametrize("clone", [copy.deepcopy, lambda original: pickle.loads(pickle.dumps(original))])
def test_a_lock_in_use_can_be_copied_and_its_copy_holds_nothing(
    client: Client, clone: Callable[[Any], Any]
) -> None:
    shared = client.semaphore("s", 2, 600)
    with client.lock("l", 600) as lock, shared, shared as second:
        for held in (lock, second):
            other = clone(held)
            assert not other.is_valid()
            assert not other.acquire(0)
            other._client.close()


@pytest.mark.of_nodes
@also_over_tls
def test_a_child_closes_its_copies_of_the_parents_sockets(client: Client) -> None:
    """Otherwise the store would not notice the parent's death while a child lives."""
    client.get("k")
    inherited = [connection._socket.fileno() for connection in _open.get()]
    assert inherited

    def work() -> None:
        for number in inherited:
            with pytest.raises(OSError):
                os.fstat(number)

    in_child(work)
    client.get("k")


def test_a_session_is_the_parents_alone(client: Client) -> None:
    with client.session(60) as session:

        def work() -> None:
            assert session.state is State.LOST
            with pytest.raises(LeaseExpired):
                session.check()
            session.close()

        in_child(work)
        assert session.state is State.HELD
        assert client.keepalive(session.lease_id) > 0


def test_a_lock_held_by_the_parent_is_not_held_by_the_child(client: Client) -> None:
    lock = client.lock("l")
    with lock:
        token = lock.fencing_token

        def work() -> None:
            assert not lock.is_valid()
            with pytest.raises(NotHolder):
                lock.release()
            assert not lock.acquire(timeout=0)

        in_child(work)
        assert lock.is_valid()
        lock.check()

    def after() -> None:
        in_time(lock.acquire(timeout=30))
        assert lock.fencing_token > token
        lock.release()

    in_child(after)


def test_a_run_ends_with_the_parent_and_not_with_its_child(client: Client) -> None:
    """A body may fork, and the child leaves it by SystemExit, for example."""
    nightly = {"cron": "0 2 * * *", "zone": "UTC"}
    done = Keys(client.namespace).prefix("done")
    job = client.once("backup", **nightly)
    with job as turn:

        def work() -> None:
            assert not turn.is_valid()
            job.__exit__(SystemExit, SystemExit(), None)
            assert client.once("other", **nightly)(lambda: "done")() == "done"

        in_child(work)
        assert [b"other" in kv.key for kv in client.prefix(done).kvs] == [True]
        assert turn.is_valid()
    assert len(client.prefix(done).kvs) == 2


def test_a_spare_lease_is_not_inherited(client: Client) -> None:
    with client.lock("l"):
        pass
    (spare,) = spare_sessions(client)[15.0]

    def work() -> None:
        other = client.lock("l")
        with other:
            assert other._holds[0].place.session.lease_id != spare.lease_id

    in_child(work)


@also_over_tls
def test_a_watch_goes_on_in_the_child_by_itself(client: Client) -> None:
    key = client.key("w")
    with client.watch(key) as watch:
        client.put(key, "1")
        in_time(watch.poll(30))

        def work() -> None:
            client.put(key, "2")
            batch = watch.poll(30)
            assert batch is not None
            assert [event.kv.value for event in batch.events if event.kv] == [b"2"]

        in_child(work)
        batch = watch.poll(30)
        assert batch is not None


def test_configuration_is_followed_in_the_child_too(client: Client) -> None:
    config = jobguard.Config("app", client)
    config["a"] = 1

    def work() -> None:
        config["a"] = 2
        assert config["a"] == 2

    in_child(work)
    with config._values().mirror._follower()._changed:
        config._values().mirror._follower()._changed.wait_for(lambda: config["a"] == 2, 30)
    assert config["a"] == 2
    config.close()


class Database(msgspec.Struct, frozen=True):
    host: str


def test_a_child_that_begins_in_an_outage_has_its_parents_configuration(own_store: Cluster) -> None:
    with Client(own_store.endpoints, timeout=30) as client:
        plain, typed = jobguard.Config("db", client), client.config("db", Database)
        plain["host"] = "db1"
        assert typed.value.host == "db1"
        own_store.crash()

        def work() -> None:
            assert (plain["host"], typed.value.host) == ("db1", "db1")

        in_child(work)
        plain.close()


def test_a_uwsgi_worker_that_begins_in_an_outage_has_its_predecessors_configuration(
    own_store: Cluster, uwsgi: Any
) -> None:
    """uWSGI's master does not follow the store, so its own copy is as old as the deploy."""
    with Client(own_store.endpoints, timeout=30) as client:
        plain = jobguard.Config("db", client)
        plain["host"] = "db1"
        typed = client.config("db", Database)
        hosts: list[str] = []
        typed.on_change(lambda database: hosts.append(database.host))

        def first_worker() -> None:
            typed.update(host="db2")
            eventually(lambda: (plain["host"], hosts) == ("db2", ["db2"]))

        def next_worker() -> None:
            client.timeout = 0.1
            assert (plain["host"], typed.value.host) == ("db2", "db2")
            eventually(lambda: hosts == ["db2"])

        in_child(first_worker)
        own_store.crash()
        in_child(next_worker)


def test_a_new_uwsgi_worker_has_its_predecessors_last_good_configuration(client: Client, uwsgi: Any) -> None:
    key = client.key("config", "db", "host")
    client.put(key, "db1")
    database = client.config("db", Database)
    assert database.value.host == "db1"

    def worker() -> None:
        assert database.value.host == "db2"

    client.put(key, "db2")
    in_child(worker)
    client.put(key, "3")
    in_child(worker)
    # The worker that refused the number has not passed it on.
    in_child(worker)


def test_only_the_workers_of_uwsgi_report_that_they_refuse_a_configuration(
    client: Client, uwsgi: Any
) -> None:
    """The master would never see the correction, and its lease's thread could hang new workers."""
    database = client.config("db", Database)
    threads_before = set(threading.enumerate())
    database.on_change(lambda value: None)
    assert set(threading.enumerate()) <= threads_before

    def refusing_pids() -> list[int]:
        return [reader.pid for _, reader in observe.config_status(client).readers if reader.why]

    def worker() -> None:
        with pytest.raises(jobguard.ConfigurationError, match="host"):
            _ = database.value
        eventually(lambda: refusing_pids() == [os.getpid()])
        database.update(host="db1")
        eventually(lambda: refusing_pids() == [])

    in_child(worker)


@pytest.fixture
def changed_config(client: Client, uwsgi: Any, monkeypatch: pytest.MonkeyPatch) -> jobguard.Config:
    """A configuration whose host is "db1" in uWSGI's master, although a worker has seen "db2"."""
    monkeypatch.setattr("jobguard.mirror._AFTER_FORK_S", 3600.0)
    monkeypatch.setattr("jobguard.live_config.follower.CATCH_UP_S", 30.0)
    monkeypatch.setattr("jobguard.live_config.uwsgi_follower._CALLBACKS_S", 30.0)
    monkeypatch.setattr("jobguard.live_config.follower.RETRY_S", 3600.0)
    monkeypatch.setattr("jobguard.mirror._with_callbacks", {})
    config = jobguard.Config("db", client)
    config["host"] = "db1"
    in_child(lambda: config.update(host="db2"))
    return config


@pytest.mark.parametrize("reads_in_its_hook", [False, True])
def test_a_new_uwsgi_worker_calls_back_before_it_serves(
    changed_config: jobguard.Config, uwsgi: Any, reads_in_its_hook: bool
) -> None:
    callers: dict[str, threading.Thread] = {}

    @changed_config.on_change
    def note_caller(name: str, value: str) -> None:
        callers[changed_config["host"]] = threading.current_thread()

    if reads_in_its_hook:
        uwsgi.post_fork_hook = lambda: changed_config["host"]

    def worker() -> None:
        uwsgi.post_fork_hook()
        assert list(callers) == ["db2"]
        changed_config["host"] = "db3"
        eventually(lambda: "db3" in callers)
        assert callers["db2"] is callers["db3"]
        # A thread that a callback starts inherits this, and would otherwise keep the worker from exiting.
        assert callers["db2"].daemon

    in_child(worker)


def test_a_new_uwsgi_worker_serves_although_a_callback_hangs(
    changed_config: jobguard.Config, uwsgi: Any, monkeypatch: pytest.MonkeyPatch
) -> None:
    monkeypatch.setattr("jobguard.live_config.uwsgi_follower._CALLBACKS_S", 0.1)
    serves = threading.Event()
    was_serving: list[bool] = []
    changed_config.on_change(lambda name, value: was_serving.append(serves.wait(30)))

    def worker() -> None:
        uwsgi.post_fork_hook()
        serves.set()
        eventually(lambda: was_serving)
        assert was_serving == [True]

    in_child(worker)


def test_a_new_uwsgi_worker_does_not_follow_before_gevent_has_patched_it(
    changed_config: jobguard.Config, uwsgi: Any
) -> None:
    uwsgi.opt["gevent-monkey-patch"] = True
    hosts: list[str] = []
    changed_config.on_change(lambda name, value: hosts.append(value))

    def worker() -> None:
        uwsgi.post_fork_hook()
        assert hosts == []
        assert changed_config["host"] == "db2"
        eventually(lambda: hosts == ["db2"])

    in_child(worker)


def test_the_first_read_of_a_child_has_what_has_changed_since_the_fork(
    client: Client, monkeypatch: pytest.MonkeyPatch
) -> None:
    monkeypatch.setattr("jobguard.live_config.follower.CATCH_UP_S", 30.0)
    config = jobguard.Config("db", client)
    config["host"] = "db1"

    def work() -> None:
        client.put(config.key("host"), '"db2"')
        assert config["host"] == "db2"

    in_child(work)
    config.close()


@pytest.mark.parametrize("is_typed", [False, True])
def test_a_child_that_never_reads_gets_the_callbacks(
    client: Client, monkeypatch: pytest.MonkeyPatch, is_typed: bool
) -> None:
    monkeypatch.setattr("jobguard.mirror._AFTER_FORK_S", 0.0)
    config, hosts = jobguard.Config("db", client), list[str]()
    config["host"] = "db1"
    if is_typed:
        client.config("db", Database).on_change(lambda value: hosts.append(value.host))
    else:
        config.on_change(lambda name, value: hosts.append(value))

    def work() -> None:
        client.put(config.key("host"), '"db2"')
        eventually(lambda: hosts == ["db2"])
        client.put(config.key("host"), '"db3"')
        eventually(lambda: hosts == ["db2", "db3"])

    in_child(work)
    config.close()


@pytest.mark.of_nodes
def test_a_fork_waits_for_the_look_ups_of_other_threads(
    client: Client, monkeypatch: pytest.MonkeyPatch
) -> None:
    """Otherwise one child in some hundreds hung for ever when it looked the store's host up."""
    monkeypatch.setattr("jobguard.system.forks.DELAY_MAX_S", 30.0)
    look_up, begun, ended = socket.getaddrinfo, threading.Event(), threading.Event()

    def slowly(*asked: Any, **more: Any) -> Any:
        begun.set()
        time.sleep(0.1)
        ended.set()
        return look_up(*asked, **more)

    monkeypatch.setattr(socket, "getaddrinfo", slowly)
    with client.at(client.urls) as other:  # it has no connection yet
        thread = threading.Thread(target=other.get, args=("k",))
        thread.start()
        in_time(begun.wait(30))

        def work() -> None:
            assert ended.is_set()
            with no_fork():
                pass

        in_child(work)
        thread.join()


def test_a_fork_waits_for_the_log_lines_of_other_threads(monkeypatch: pytest.MonkeyPatch) -> None:
    """Otherwise one child in some hundreds hung for ever when it wrote to the log."""
    monkeypatch.setattr("jobguard.system.forks.DELAY_MAX_S", 30.0)
    begun, ended = threading.Event(), threading.Event()

    class Slow(logging.Handler):
        def emit(self, _: logging.LogRecord) -> None:
            begun.set()
            time.sleep(0.1)
            ended.set()

    log = logging.Logger("slow")
    monkeypatch.setitem(logging.root.manager.loggerDict, log.name, log)
    log.addHandler(Slow())
    thread = threading.Thread(target=log.warning, args=("a line",))
    thread.start()
    in_time(begun.wait(30))

    def work() -> None:
        assert ended.is_set()
        log.warning("the child's")

    in_child(work)
    thread.join()
    log.warning("the parent's")


def test_a_fork_does_not_wait_for_long() -> None:
    """A long handshake or look-up waits for the network, and holds no lock."""
    begun, over = threading.Event(), threading.Event()

    def shake_hands() -> None:
        with no_fork():
            begun.set()
            over.wait(60)

    thread = threading.Thread(target=shake_hands)
    thread.start()
    in_time(begun.wait(30))

    def work() -> None:
        assert not over.is_set()
        with no_fork():
            pass

    in_child(work)
    over.set()
    thread.join()
    in_child(lambda: None)


@pytest.mark.parametrize(
    ("option", "is_special"), [(True, False), (b"true", False), (b"false", True), ([b"1", b"0"], True)]
)
def test_with_pythons_fork_hooks_uwsgi_is_no_special_case(
    uwsgi: Any, option: object, is_special: bool
) -> None:
    uwsgi.opt["py-call-uwsgi-fork-hooks"] = option
    assert is_loading_site() is is_special


def test_a_new_worker_waits_once_for_a_silent_store(
    client: Client, uwsgi: Any, monkeypatch: pytest.MonkeyPatch
) -> None:
    client.put(client.key("config", "db", "host"), "db1")

    def worker() -> None:
        monkeypatch.setattr("jobguard.live_config.follower.CATCH_UP_S", 0.01)
        assert first["host"] == "db1"
        monkeypatch.setattr("jobguard.live_config.follower.CATCH_UP_S", HOUR_S)
        assert second["host"] == "db1"

    with (
        proxied(client.urls[0]) as network,
        Client([network.url], namespace=client.namespace, timeout=HOUR_S) as far,
    ):
        first = jobguard.Config("db", far)
        second = jobguard.Config("db", far)
        assert first == second
        network.freeze()
        in_child(worker)


def test_in_an_outage_a_new_uwsgi_worker_calls_back_before_it_serves(
    client: Client, uwsgi: Any, monkeypatch: pytest.MonkeyPatch
) -> None:
    """Otherwise its first requests read the new host, but use a connection to the old one."""
    monkeypatch.setattr("jobguard.mirror._AFTER_FORK_S", HOUR_S)
    monkeypatch.setattr("jobguard.live_config.uwsgi_follower._CALLBACKS_S", 30.0)
    monkeypatch.setattr("jobguard.mirror._with_callbacks", {})
    hosts: list[str] = []

    def first_worker() -> None:
        database["host"] = "db2"
        cache["host"] = "cache2"

    def next_worker() -> None:
        monkeypatch.setattr("jobguard.live_config.follower.CATCH_UP_S", 0.01)
        uwsgi.post_fork_hook()
        assert sorted(hosts) == ["cache2", "db2"]

    with (
        proxied(client.urls[0]) as network,
        Client([network.url], namespace=client.namespace, timeout=HOUR_S) as far,
    ):
        database = jobguard.Config("db", far)
        cache = jobguard.Config("cache", far)
        database.on_change(lambda name, value: hosts.append(database[name]))
        cache.on_change(lambda name, value: hosts.append(cache[name]))
        in_child(first_worker)
        network.freeze()
        in_child(next_worker)
