"""A client logs in as a user whose permissions cover only the prefix of jobguard."""

import json
import threading
import time
from collections.abc import Callable, Iterator
from concurrent.futures import ThreadPoolExecutor
from dataclasses import dataclass, replace
from pathlib import Path
from typing import Any

import pytest
from click.testing import CliRunner

from jobguard.cli import main
from jobguard.client import Client
from jobguard.errors import ConfigurationError, ServerError, Unavailable
from jobguard.etcd.endpoints import read_error_answer
from jobguard.etcd.http import HttpAnswer
from jobguard.etcd.login import AUTHENTICATE, asks_for_new_token
from jobguard.session import State
from jobguard.settings import Settings
from tests.harness.accounts import PASSWORD, ROOT_PASSWORD, add_user, as_, enable, token
from tests.harness.child_process import in_child
from tests.harness.gateway import Gateway
from tests.harness.patience import in_time
from tests.harness.stores import Cluster, Kind, running

pytestmark = pytest.mark.of_nodes

DENIED = "etcdserver: permission denied"
FAILED = "etcdserver: authentication failed, invalid user ID or password"


@dataclass
class Guarded:
    """A store with authentication on, and the user `app` that docs/production.md describes for an app."""

    cluster: Cluster
    gateway: Gateway

    def root(self) -> str:
        return token(self.gateway, "root", ROOT_PASSWORD)

    def change(self, path: str, message: Any) -> None:
        as_(self.gateway, self.root(), f"/v3/auth/{path}", message)

    def client(self, namespace: str, password: str = PASSWORD) -> Client:
        """Make a client that is patient enough to log in only once, even if the host is slow."""
        return Client(
            self.cluster.endpoints, namespace=namespace, timeout=30, username="app", password=password
        )


@pytest.fixture(scope="module")
def guarded(kind: Kind, tmp_path_factory: pytest.TempPathFactory) -> Iterator[Guarded]:
    with running(kind, tmp_path_factory.mktemp(f"{kind}-guarded")) as cluster:
        [node] = cluster.nodes
        with node.gateway() as gateway:
            root = enable(gateway)
            add_user(gateway, root, "app", ("READWRITE", "/jobguard/", "/jobguard0"))
            yield Guarded(cluster, gateway)


@pytest.fixture
def mine(guarded: Guarded, namespace: str) -> Iterator[Client]:
    with guarded.client(namespace) as client:
        yield client


@pytest.fixture
def logins(monkeypatch: pytest.MonkeyPatch) -> list[str]:
    """List the requests to log in."""
    from jobguard.etcd.endpoints import Node

    asked: list[str] = []
    exchange = Node._exchange

    def counting(self: Node, path: str, *rest: Any) -> Any:
        if path == AUTHENTICATE:
            asked.append(path)
        return exchange(self, path, *rest)

    monkeypatch.setattr(Node, "_exchange", counting)
    monkeypatch.setattr("jobguard.watch.NODE_TIMEOUT_S", 30.0)
    return asked


def forgotten(client: Client) -> None:
    """Make the token invalid, as after some minutes without use, or after a restart of the store."""
    login = client.endpoints.login
    assert login is not None
    login.token = "forgotten.1"


@pytest.mark.slow
def test_all_that_the_plugin_builds_on_works_below_its_prefix(mine: Client) -> None:
    assert mine.cluster_id()  # its first question
    assert mine.clock_offset() is not None
    key = mine.key("k")
    mine.put(key, "v")
    assert mine.get(key) is not None
    with mine.lock("l", ttl=60.0) as lock:
        assert lock.fencing_token > 0
    with mine.election("e", ttl=60.0) as leader:
        assert leader.is_leader
    with mine.session(60.0) as session:
        mine.put(mine.key("leased"), "v", lease=session.lease_id)
        assert mine.time_to_live(session.lease_id, keys=True).keys == (mine.key("leased").encode(),)
        assert mine.keepalive(session.lease_id) > 0
    assert mine.members()


@pytest.mark.slow
def test_what_lies_beyond_it_is_denied(mine: Client) -> None:
    for ask in (
        lambda: mine.get("elsewhere"),
        lambda: mine.put("elsewhere", "v"),
        lambda: mine.delete("elsewhere"),
        lambda: mine.prefix(""),
        lambda: mine.watch("elsewhere", start_revision=1).poll(30.0),
    ):
        with pytest.raises(ServerError, match=DENIED) as refused:
            ask()
        assert refused.value.code == 7


@pytest.mark.slow
def test_a_client_logs_in_when_the_store_asks_for_it_and_keeps_the_token(
    mine: Client, logins: list[str]
) -> None:
    for _ in range(3):
        mine.put(mine.key("k"), "v")
    assert len(logins) == 1
    forgotten(mine)
    mine.put(mine.key("k"), "w")
    assert len(logins) == 2


@pytest.mark.slow
def test_of_many_threads_one_logs_in(mine: Client, logins: list[str]) -> None:
    start = threading.Barrier(8)

    def work(number: int) -> None:
        start.wait(30)
        mine.put(mine.key(str(number)), "v")

    with ThreadPoolExecutor(8) as pool:
        for each in [pool.submit(work, number) for number in range(8)]:
            each.result(60)
    assert len(logins) == 1


@pytest.mark.slow
def test_a_child_goes_on_with_its_parents_token_and_gets_its_own(mine: Client) -> None:
    mine.put(mine.key("k"), "v")
    login = mine.endpoints.login
    assert login is not None

    def work() -> None:
        assert mine.endpoints.login is not login
        assert mine.get(mine.key("k")) is not None
        forgotten(mine)
        assert mine.get(mine.key("k")) is not None

    with login._renewing:  # held in the parent at the moment of the fork
        in_child(work)


@pytest.mark.slow
def test_a_renewal_beside_greenlets_waits_for_none_that_logs_in(
    mine: Client, monkeypatch: pytest.MonkeyPatch
) -> None:
    """That greenlet would keep the login lock while another one computes, and the lease would be lost."""
    with mine.session(60.0) as session:
        with monkeypatch.context() as patched:
            patched.setattr("jobguard.session.has_green_sockets", lambda: True)
            session._renewing_client = session._client_for_this_thread()
        forgotten(session._renewing_client)
        login, before = mine.endpoints.login, session.deadline
        assert login is not None
        with login._renewing:
            assert session._renew()
        assert session.deadline > before


@pytest.mark.slow
def test_watches_and_sessions_outlive_their_token(mine: Client, guarded: Guarded) -> None:
    with mine.session(60.0) as session, mine.watch(mine.key("w")) as watch:
        mine.put(mine.key("w", "1"), "v")
        first = watch.poll(30.0)
        assert first is not None
        forgotten(mine)
        watch._disconnect()
        mine.put(mine.key("w", "2"), "v")
        forgotten(mine)
        batch = watch.poll(30.0)
        assert batch is not None
        assert batch.events[0].kv is not None
        assert batch.events[0].kv.key == mine.key("w", "2").encode()
        forgotten(mine)
        before = session.deadline
        assert session._renew()
        assert session.deadline > before
        assert session.state is State.HELD


@pytest.mark.slow
def test_a_watch_whose_right_is_lost_ends(guarded: Guarded, namespace: str, kind: Kind) -> None:
    guarded.change("user/add", {"name": "lost", "password": PASSWORD})
    guarded.change("user/grant", {"user": "lost", "role": "app"})
    with (
        Client(
            guarded.cluster.endpoints, namespace=namespace, timeout=30, username="lost", password=PASSWORD
        ) as client,
        client.watch(client.key("w")) as watch,
    ):
        client.put(client.key("w"), "v")
        in_time(watch.poll(30.0))
        guarded.change("user/revoke", {"name": "lost", "role": "app"})
        with guarded.client(namespace) as other:
            other.put(client.key("w"), "v")
        if kind != "jobguard":
            watch._disconnect()  # real etcd goes on until something breaks the stream
        with pytest.raises(ServerError, match=DENIED):
            list(watch)
    guarded.change("user/delete", {"name": "lost"})


@pytest.mark.slow
@pytest.mark.parametrize(
    "ask", [lambda each: each.get("k"), lambda each: each.put("k", "v")], ids=["get", "put"]
)
def test_a_wrong_password_is_reported_at_once(
    guarded: Guarded, namespace: str, ask: Callable[[Client], Any], logins: list[str]
) -> None:
    with guarded.client(namespace, password="wrong") as client:
        with pytest.raises(ServerError, match=FAILED):
            ask(client)
        with pytest.raises(ServerError, match=FAILED):
            client.watch("k", start_revision=1).poll(30.0)
    assert len(logins) == 2


@pytest.mark.slow
def test_a_password_that_changes_in_its_file_needs_no_restart(
    guarded: Guarded, namespace: str, tmp_path: Path
) -> None:
    file = tmp_path / "password"
    file.write_text(f"{PASSWORD}\n")
    with Client(
        guarded.cluster.endpoints, namespace=namespace, timeout=30, username="app", password_file=file
    ) as client:
        client.put(client.key("k"), "v")
        guarded.change("user/changepw", {"name": "app", "password": "another"})
        with pytest.raises(ServerError, match=FAILED):
            client.get(client.key("k"))
        file.write_text("another")
        assert client.get(client.key("k")) is not None
        guarded.change("user/changepw", {"name": "app", "password": PASSWORD})


def test_a_store_without_authentication_accepts_a_user(
    client: Client, store: Cluster, namespace: str
) -> None:
    with Client(store.endpoints, namespace=namespace, username="app", password=PASSWORD, timeout=30) as mine:
        mine.put(mine.key("k"), "v")
        forgotten(mine)
        last = mine.put(mine.key("k"), "v").revision
        with mine.watch(mine.key("k"), start_revision=last) as watch:
            forgotten(mine)
            in_time(watch.poll(30.0))


@pytest.mark.slow
def test_a_node_that_is_gone_is_unavailable(guarded: Guarded) -> None:
    nowhere = Client("http://127.0.0.1:1", timeout=0.3, username="app", password=PASSWORD)
    with nowhere as client, pytest.raises(Unavailable):
        client.put("k", "v")


@pytest.mark.slow
def test_the_command_line_takes_a_user_and_a_password(guarded: Guarded, tmp_path: Path) -> None:
    file = tmp_path / "password"
    file.write_text(PASSWORD)
    urls = ",".join(guarded.cluster.endpoints)
    listed = ["locks", "list", "--endpoints", urls]
    for words, env, code in (
        ([*listed, "--username", "app", "--password-file", str(file)], {"JOBGUARD_PASSWORD": "x"}, 0),
        (listed, {"JOBGUARD_USERNAME": "app", "JOBGUARD_PASSWORD": PASSWORD}, 0),
        (listed, {}, 5),
    ):
        done = CliRunner().invoke(main, words, env=env | {"JOBGUARD_TIMEOUT": "30"})
        assert done.exit_code == code, done.output
    assert "user name is empty. Set JOBGUARD_USERNAME and JOBGUARD_PASSWORD" in done.stderr


# --- what is said of them, on no store ----------------------------------------------------------------

INVALID = "etcdserver: invalid auth token"


@pytest.mark.parametrize(
    "body",
    [
        {"error": INVALID, "code": 16, "message": INVALID},
        {"code": 16, "message": INVALID, "details": []},
        {"error": {"code": 16, "message": INVALID}},
        {"error": {"grpc_code": 16, "http_code": 401, "message": INVALID, "http_status": "Unauthorized"}},
    ],
)
def test_a_refused_token_is_recognised_however_the_gateway_spells_it(body: Any) -> None:
    answer = HttpAnswer(401, b"", json.dumps(body).encode())
    assert asks_for_new_token(answer, "old")
    assert read_error_answer(answer).error.args == ServerError(16, INVALID).args


@pytest.mark.parametrize("refusals", [1, 2])
def test_a_watch_whose_token_is_refused_before_it_begins_logs_in(
    monkeypatch: pytest.MonkeyPatch, refusals: int
) -> None:
    """While etcd's members restart one by one, even a new token may be refused."""
    client = Client("http://127.0.0.1:1", username="app", password=PASSWORD)
    [node] = client.endpoints.nodes
    refusal = HttpAnswer(401, b"", json.dumps({"error": {"code": 16, "message": INVALID}}).encode())
    stream = Stream(*[refusal] * refusals, None)
    monkeypatch.setattr(node, "dial", lambda deadline: stream)
    monkeypatch.setattr(node, "_exchange", lambda *_: HttpAnswer(200, b"", b'{"token":"new"}'))
    with client.watch("k", start_revision=1) as watch:
        batch = watch.poll(30.0)
    assert batch is not None
    assert [b"Authorization: new" in request for request in stream.asked] == [False, *[True] * refusals]


class Stream:
    """A connection that refuses a watch, or sends one change."""

    def __init__(self, *answers: HttpAnswer | None) -> None:
        self._answers = list(answers)
        self.asked: list[bytes] = []

    def open_stream(self, request: bytes, deadline: float) -> HttpAnswer | None:
        self.asked.append(request)
        return self._answers.pop(0)

    def chunk(self, deadline: float) -> bytes:
        return b'{"result":{"events":[{"kv":{"key":"aw==","mod_revision":"7"}}]}}\n'

    def interrupt(self) -> None:
        """It has no socket."""

    close = interrupt


def test_a_name_needs_a_password_and_a_password_a_name(tmp_path: Path) -> None:
    for given, said in (
        ({"username": "app"}, "needs a password, or a file that holds it"),
        ({"username": "app", "password": "p", "password_file": "f"}, "not both"),
        ({"password": "p"}, "needs a username"),
        ({"username": "app", "password_file": tmp_path / "none"}, "cannot be read"),
    ):
        with pytest.raises(ConfigurationError, match=said):
            Client(**given)  # type: ignore[arg-type]


def test_a_client_with_a_token_goes_on_without_the_password_file(tmp_path: Path) -> None:
    """The file may be missing for a moment while a child starts or a lease is returned."""
    file = tmp_path / "password"
    file.write_text(PASSWORD)
    with Client("http://127.0.0.1:1", username="app", password_file=file) as client:
        forgotten(client)
        file.unlink()
        for other in (client.at(client.urls).endpoints, client.endpoints.after_fork()):
            assert other.login is not None
            assert other.login is not client.endpoints.login
            assert other.login.token == "forgotten.1"


def test_no_password_is_shown(monkeypatch: pytest.MonkeyPatch) -> None:
    monkeypatch.setenv("JOBGUARD_USERNAME", "app")
    monkeypatch.setenv("JOBGUARD_PASSWORD", "a secret")
    settings = Settings.from_environment()
    assert settings.password == "a secret"
    assert "a secret" not in repr(settings)
    with Client.from_settings(settings) as client:
        assert "a secret" not in repr(client)

    class App:
        conf = {"jobguard_password": 4711}

    with pytest.raises(ConfigurationError) as refused:
        Settings.from_app(App)
    assert "4711" not in str(refused.value)


@pytest.mark.slow
def test_the_web_ui_waits_for_a_slow_login(guarded: Guarded, monkeypatch: pytest.MonkeyPatch) -> None:
    from jobguard.etcd.endpoints import Node
    from jobguard_webui.app import STORE_TIMEOUT_S, client_for

    left: dict[str, float] = {}
    exchange = Node._exchange

    def timed(node: Node, path: str, body: bytes, token: str, deadline: float, connect_by: float) -> Any:
        left[path] = deadline - time.monotonic()
        return exchange(node, path, body, token, deadline + 30, connect_by + 30)

    monkeypatch.setattr(Node, "_exchange", timed)
    settings = Settings(endpoints=tuple(guarded.cluster.endpoints), username="app", password=PASSWORD)
    with client_for(settings) as client:
        client.get(client.key("a"))
    assert left["/v3/auth/authenticate"] > STORE_TIMEOUT_S
    assert client_for(replace(settings, timeout=20)).timeout == 20


@pytest.mark.parametrize("ask", [Client.ping, Client.txn_until_known])
def test_a_login_gets_the_calls_whole_timeout(monkeypatch: pytest.MonkeyPatch, ask: Any) -> None:
    left: dict[str, float] = {}

    def exchange(path: str, body: bytes, token: str, deadline: float, connect_by: float) -> HttpAnswer:
        left[path] = deadline - time.monotonic()
        if token or path == AUTHENTICATE:
            return HttpAnswer(200, b"", b'{"token":"new"}')
        return HttpAnswer(401, b"", json.dumps({"code": 16, "message": INVALID}).encode())

    client = Client("http://127.0.0.1:1", username="app", password=PASSWORD, timeout=3000)
    monkeypatch.setattr(client.endpoints.nodes[0], "_exchange", exchange)
    ask(client)
    assert 2000 < left.pop(AUTHENTICATE) <= 3000
    assert max(left.values()) <= 1000, "a node that hangs after the login is still left early"
