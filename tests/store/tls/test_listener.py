"""TLS listeners: clients that do not finish their handshake delay no other, and are disconnected."""

import asyncio
import errno
import logging
import socket
import ssl
import struct
import sys
from collections.abc import AsyncIterator
from contextlib import asynccontextmanager
from pathlib import Path
from typing import Any

import pytest

from jobguard_store import tls
from jobguard_store.__main__ import unexpected
from jobguard_store.tls import TlsFiles, TlsListener, bound
from tests.harness.certificates import Authority, Pair
from tests.harness.members import eventually, soon

pytestmark = pytest.mark.covers("E25")


class Echo(asyncio.Protocol):
    open = 0

    def connection_made(self, transport: Any) -> None:
        self.transport = transport
        Echo.open += 1

    def data_received(self, data: bytes) -> None:
        self.transport.write(data)

    def connection_lost(self, exc: Exception | None) -> None:
        Echo.open -= 1


class Served:
    """A listener for TLS, and what a client needs to connect to it."""

    def __init__(
        self, listener: TlsListener, where: tuple[str, int], authority: Authority, pair: Pair
    ) -> None:
        self.listener = listener
        self.where = where
        self.authority = authority
        self.pair = pair
        self.trusting = ssl.create_default_context(cafile=str(authority.cacert))

    async def echoes(self) -> None:
        reader, writer = await soon(asyncio.open_connection(*self.where, ssl=self.trusting))
        writer.write(b"hello")
        assert await soon(reader.readexactly(5)) == b"hello"
        writer.transport.abort()

    def silent(self) -> socket.socket:
        return socket.create_connection(self.where)

    def silent_ones(self, count: int) -> list[socket.socket]:
        """Connect clients that send nothing, except for one that sends half a ClientHello."""
        silent = [self.silent() for _ in range(count)]
        silent[-1].send(b"\x16\x03\x01\x02\x00\x01\x00\x01\xfc\x03\x03")
        return silent


@asynccontextmanager
async def served(directory: Path, handshakes_max: int = tls.HANDSHAKES_MAX) -> AsyncIterator[Served]:
    authority = Authority(directory)
    pair = authority.issue("node")
    files = TlsFiles(cert=str(pair.cert), key=str(pair.key))
    listener = bound("127.0.0.1", 0)
    where = listener.getsockname()
    tls = TlsListener(listener, files.serving(), Echo, handshakes_max=handshakes_max)
    try:
        yield Served(tls, where, authority, pair)
    finally:
        tls.close()
        await eventually(lambda: not tls._handshakes and not Echo.open, "everybody to be gone")


@pytest.mark.parametrize(
    ("offered", "chosen"), [(["h2"], "h2"), (["h2", "http/1.1"], "http/1.1"), (["spdy"], None), ([], None)]
)
async def test_a_grpc_client_can_connect_so_that_it_gets_an_error(
    tmp_path: Path, offered: list[str], chosen: str | None
) -> None:
    """gRPC clients offer only h2, and newer ones disconnect if it is not chosen. HTTP/1.1 is preferred."""
    async with served(tmp_path) as home:
        if offered:
            home.trusting.set_alpn_protocols(offered)
        _, writer = await soon(asyncio.open_connection(*home.where, ssl=home.trusting))
        assert writer.get_extra_info("ssl_object").selected_alpn_protocol() == chosen
        writer.transport.abort()


async def closed(connection: socket.socket) -> bool:
    connection.setblocking(False)
    try:
        return await soon(asyncio.get_running_loop().sock_recv(connection, 1)) == b""
    except ConnectionError:
        return True
    finally:
        connection.close()


async def test_silent_clients_delay_no_other(tmp_path: Path, monkeypatch: pytest.MonkeyPatch) -> None:
    monkeypatch.setattr(tls, "HANDSHAKE_S", 60.0)

    async with served(tmp_path) as it:
        silent = it.silent_ones(51)
        await it.echoes()
        await eventually(lambda: len(it.listener._handshakes) == 51)
        for each in silent:
            each.close()


async def test_a_client_that_connects_at_the_moment_of_the_close_is_disconnected(tmp_path: Path) -> None:
    """A task that is cancelled before it starts cannot close its connection itself."""
    async with served(tmp_path) as it:
        late = it.silent()
        it.listener._accept()
        it.listener.close()
        assert await closed(late)


async def test_silent_clients_are_disconnected(tmp_path: Path, monkeypatch: pytest.MonkeyPatch) -> None:
    async with served(tmp_path) as it:
        with monkeypatch.context() as in_a_moment:
            in_a_moment.setattr(tls, "HANDSHAKE_S", 0.1)
            assert all([await closed(each) for each in it.silent_ones(51)])
        await it.echoes()


async def test_one_handshake_too_many_ends_the_oldest(tmp_path: Path) -> None:
    async with served(tmp_path, handshakes_max=3) as it:
        silent = []
        for number in range(3):
            silent.append(it.silent())
            await eventually(lambda number=number: len(it.listener._handshakes) == number + 1)  # type: ignore[misc]
        await it.echoes()
        assert await closed(silent[0])
        assert len(it.listener._handshakes) == 2
        for each in silent[1:]:
            each.close()


async def test_a_client_that_leaves_during_its_handshake_does_no_harm(
    tmp_path: Path, caplog: pytest.LogCaptureFixture
) -> None:
    caplog.set_level(logging.INFO, "jobguard_store.doors")

    async with served(tmp_path) as it:
        for reset in (False, True):
            gone = it.silent()
            if reset:
                gone.setsockopt(socket.SOL_SOCKET, socket.SO_LINGER, struct.pack("ii", 1, 0))
            gone.close()
        await eventually(lambda: caplog.text.count("ended before its handshake") == 2)
        talks = it.silent()
        talks.send(b"GET / HTTP/1.1\r\n\r\n")
        await eventually(lambda: "it does not speak TLS" in caplog.text)
        talks.close()
        await it.echoes()


async def test_accepting_pauses_while_too_many_files_are_open(
    tmp_path: Path, caplog: pytest.LogCaptureFixture, monkeypatch: pytest.MonkeyPatch
) -> None:
    monkeypatch.setattr(tls, "ACCEPT_AGAIN_S", 0.05)

    class Exhausted:
        """A listening socket in a process with too many open files."""

        def __init__(self, listener: socket.socket) -> None:
            self._listener = listener
            self.refusals = 3

        def accept(self) -> Any:
            if self.refusals:
                self.refusals -= 1
                raise OSError(errno.EMFILE, "Too many open files")
            return self._listener.accept()

        def __getattr__(self, name: str) -> Any:
            return getattr(self._listener, name)

    async with served(tmp_path) as it:
        listener: Any = Exhausted(it.listener._listener)
        monkeypatch.setattr(it.listener, "_listener", listener)
        await it.echoes()
        assert caplog.text.count("cannot accept a connection: Too many open files") == 3


def test_a_late_write_inside_uvloops_tls_does_not_end_the_node() -> None:
    """uvloop reports its late write as a RuntimeError. Any other is a bug, and ends the node."""

    class Failed:
        failures: list[BaseException] = []

        def fail(self, error: BaseException) -> None:
            self.failures.append(error)

    node: Any = Failed()
    late = RuntimeError("unable to perform operation on <TCPTransport closed=True>; the handler is closed")
    unexpected(node, {"message": "Fatal error on SSL protocol", "exception": late})
    assert node.failures == []
    bug = RuntimeError("dictionary changed size during iteration")
    unexpected(node, {"message": "Fatal error on SSL protocol", "exception": bug})
    assert node.failures == [bug]


async def test_sessions_from_before_a_renewal_are_not_resumed(tmp_path: Path) -> None:
    """Otherwise a client that is no longer trusted could still connect with its old session."""
    async with served(tmp_path) as it:
        it.trusting.maximum_version = ssl.TLSVersion.TLSv1_2
        sessions = []
        for renewed in (False, False, True):
            if renewed:
                it.pair.replace_by(it.authority.issue("renewed"))
            sessions.append(await asyncio.to_thread(resumed, it, sessions[-1][0] if sessions else None))
        assert [again for _, again in sessions] == [False, True, False]


def resumed(it: Served, session: ssl.SSLSession | None) -> tuple[ssl.SSLSession | None, bool]:
    with (
        socket.create_connection(it.where, timeout=30) as plain,
        it.trusting.wrap_socket(plain, server_hostname="localhost", session=session) as secured,
    ):
        secured.sendall(b"x")
        secured.recv(1)
        return secured.session, bool(secured.session_reused)


@pytest.mark.parametrize("has_ipv6", [True, False])
def test_all_addresses_include_those_of_ipv4(monkeypatch: pytest.MonkeyPatch, has_ipv6: bool) -> None:
    if has_ipv6 and not socket.has_dualstack_ipv6():
        pytest.skip("this host has no IPv6")
    monkeypatch.setattr(socket, "has_dualstack_ipv6", lambda: has_ipv6)
    with bound("::", 0) as port:
        port.listen()
        socket.create_connection(("127.0.0.1", port.getsockname()[1])).close()
        assert port.family == (socket.AF_INET6 if has_ipv6 else socket.AF_INET)


@pytest.mark.skipif(sys.platform != "linux", reason="only Linux reports that a caller has hung up")
async def test_of_a_crowd_the_newest_comes_first_and_callers_that_left_cost_no_handshake(
    tmp_path: Path, monkeypatch: pytest.MonkeyPatch
) -> None:
    ports: list[int] = []

    async def shake_hands(connection: socket.socket, remote: str) -> None:
        ports.append(int(remote.rpartition(":")[2]))
        connection.close()

    async with served(tmp_path) as home:
        monkeypatch.setattr(home.listener, "_shake_hands", shake_hands)
        first, second, leaving = home.silent_ones(3)
        leaving.close()
        with first, second:
            await eventually(lambda: len(ports) >= 2, "two handshakes")
            assert ports == [second.getsockname()[1], first.getsockname()[1]]
