"""Members over TLS: they work as without it, and peers without a valid certificate are rejected."""

import asyncio
import contextlib
import logging
import os
import ssl
from collections.abc import Iterator
from dataclasses import replace
from pathlib import Path
from typing import Any

import pytest

from jobguard_store.addresses import Address
from jobguard_store.cluster.messages import RosterRequest, Welcome
from jobguard_store.cluster.transport import encode_frame, read_frame
from jobguard_store.tls import PeerTls, TlsFiles
from tests.harness.certificates import Authority, Pair
from tests.harness.members import Members, eventually, get, members, put, run, soon
from tests.harness.ports import free_ports
from tests.store.cluster.endpoints import Endpoint, append
from tests.store.snapshots.agreement import COUNT, agree, base

pytestmark = pytest.mark.covers("E25")


@pytest.fixture(scope="module")
def authority(tmp_path_factory: pytest.TempPathFactory) -> Authority:
    return Authority(tmp_path_factory.mktemp("authority"))


@pytest.fixture(scope="module")
def strangers(tmp_path_factory: pytest.TempPathFactory) -> Authority:
    return Authority(tmp_path_factory.mktemp("strangers"), "strangers")


@pytest.fixture(autouse=True)
def _hear(caplog: pytest.LogCaptureFixture) -> None:
    caplog.set_level(logging.INFO, "jobguard_store")


def peer_tls(authority: Authority, pair: Pair | None, allowed_cn: str = "") -> PeerTls:
    cert, key = (str(pair.cert), str(pair.key)) if pair is not None else ("", "")
    return PeerTls(TlsFiles(cert=cert, key=key, cacert=str(authority.cacert), allowed_cn=allowed_cn))


def flags(authority: Authority, pair: Pair) -> dict[str, Any]:
    return {
        "peer_cert_file": str(pair.cert),
        "peer_key_file": str(pair.key),
        "peer_trusted_ca_file": str(authority.cacert),
        "peer_client_cert_auth": True,
    }


@pytest.mark.slow
async def test_three_members_elect_replicate_and_send_snapshots(tmp_path: Path, authority: Authority) -> None:
    tls = flags(authority, authority.issue("member"))
    async with members(tmp_path, snapshot_count=COUNT, tls=tls) as three:
        follower = (await three.followers())[0]
        await put(three[follower], "forwarded", "x")
        await three.stop(follower)
        leader = three[await three.leader()]
        for number in range(5 * COUNT):
            await put(leader, f"k{number % 7}", "x" * 10_000)
        await eventually(lambda: base(leader) > COUNT, "the log to be trimmed")
        back = await three.start(follower)
        await eventually(lambda: base(back) > COUNT, "the state to arrive")
        await agree(three)
        old = await three.leader()
        await three.stop(old)
        assert await three.leader() != old
        await put(three.running[0], "k0", "after")
        assert await get(three.running[1], "k0") == "after"


@pytest.mark.slow
async def test_renewed_certificates_need_no_restart(
    tmp_path: Path, authority: Authority, strangers: Authority
) -> None:
    """This holds even for a new authority, if all members trust it before its certificates are used."""
    pair, trusted = authority.issue("renewable"), tmp_path / "trusted.pem"
    trusted.write_bytes(authority.cacert.read_bytes())
    tls = {**flags(authority, pair), "peer_trusted_ca_file": str(trusted)}
    async with members(tmp_path, tls=tls) as three:
        leader = await three.leader()
        await put(three[leader], "k", "1")
        both = tmp_path / "both.pem"
        both.write_bytes(authority.cacert.read_bytes() + strangers.cacert.read_bytes())
        os.replace(both, trusted)
        pair.replace_by(strangers.issue("renewed"))
        for number in await three.followers():
            await three.stop(number)
            await three.start(number)
            await put(three[leader], "k", f"after {number}")
        new = tmp_path / "new.pem"
        new.write_bytes(strangers.cacert.read_bytes())
        os.replace(new, trusted)
        await three.stop(leader)
        await three.start(leader)
        await three.leader()
        assert await soon(get(three[leader], "k")) is not None


# --- rejected peers -----------------------------------------------------------------------------


@contextlib.contextmanager
def two(one: PeerTls, other: PeerTls, *, plain: bool = False, host: str = "127.0.0.1") -> Iterator[Any]:
    """Two members that connect to each other, the first over TLS, the second with TLS unless `plain`."""
    ports = free_ports(2)
    endpoints = Endpoint(1, tls=one), Endpoint(2, tls=other)
    where = Address("127.0.0.1", ports[0], True), Address("127.0.0.1", ports[1], not plain)

    async def meet() -> None:
        for endpoint, address in zip(endpoints, where, strict=True):
            await endpoint.listen(address)
        endpoints[0].transport.follow({2: (replace(where[1], host=host, tls=True),)})
        endpoints[1].transport.follow({1: (replace(where[0], host=host, tls=not plain),)})

    async def part() -> None:
        for endpoint in endpoints:
            endpoint.transport.close()
        await asyncio.sleep(0.01)

    yield (*endpoints, meet, part)


def expect(caplog: pytest.LogCaptureFixture, one: PeerTls, other: PeerTls, *said: str, **how: Any) -> None:
    """Check that neither member can connect to the other, and that the log says why."""

    async def story() -> None:
        with two(one, other, **how) as (first, second, meet, part):
            await meet()
            for text in said:
                await eventually(lambda text=text: text in caplog.text, text)  # type: ignore[misc]
            assert not first.reachable
            assert not second.reachable
            assert not first.transport.post(append(2, 1))
            await part()

    run(story())


def test_a_certificate_of_an_unknown_authority_is_rejected(
    authority: Authority, strangers: Authority, caplog: pytest.LogCaptureFixture
) -> None:
    expect(
        caplog,
        peer_tls(authority, authority.issue("one")),
        peer_tls(authority, strangers.issue("other")),
        "refused a connection from 127.0.0.1",
        "no connection to member 1: it refused our certificate: unknown ca",
        "no connection to member 2: its certificate is not trusted: ",
        "; set --peer-trusted-ca-file",
    )


def test_a_member_that_trusts_another_authority_rejects_its_peers(
    authority: Authority, strangers: Authority, caplog: pytest.LogCaptureFixture
) -> None:
    expect(
        caplog,
        peer_tls(authority, authority.issue("one")),
        peer_tls(strangers, authority.issue("other")),
        "no connection to member 1: its certificate is not trusted: ",
        "no connection to member 2: it refused our certificate: unknown ca",
    )


def test_an_expired_certificate_is_rejected(authority: Authority, caplog: pytest.LogCaptureFixture) -> None:
    expect(
        caplog,
        peer_tls(authority, authority.issue("one")),
        peer_tls(authority, authority.issue("expired", expired=True)),
        "no connection to member 2: its certificate has expired",
        "no connection to member 1: it refused our certificate: certificate expired",
    )


def test_a_certificate_of_another_host_is_rejected(
    authority: Authority, caplog: pytest.LogCaptureFixture
) -> None:
    expect(
        caplog,
        peer_tls(authority, authority.issue("one", "127.0.0.1")),
        peer_tls(authority, authority.issue("other", "127.0.0.1")),
        "no connection to member 2: its certificate is refused: Hostname mismatch",
        "no connection to member 1: its certificate is refused: Hostname mismatch",
        host="localhost",
    )


def test_a_peer_without_tls_is_rejected(authority: Authority, caplog: pytest.LogCaptureFixture) -> None:
    expect(
        caplog,
        peer_tls(authority, authority.issue("one")),
        PeerTls(),
        "it does not speak TLS",
        plain=True,
    )


def test_a_certificate_with_another_common_name_is_rejected(
    authority: Authority, caplog: pytest.LogCaptureFixture
) -> None:
    expect(
        caplog,
        peer_tls(authority, authority.issue("one", common_name="peer"), allowed_cn="peer"),
        peer_tls(authority, authority.issue("client", common_name="web"), allowed_cn="other"),
        "the common name of its certificate is web",
        "the common name of its certificate is peer",
    )


async def test_a_certificate_with_the_allowed_common_name_is_accepted(authority: Authority) -> None:
    named = [authority.issue(name, common_name="peer") for name in ("one", "other")]
    with two(*(peer_tls(authority, pair, "peer") for pair in named)) as (first, second, meet, part):
        await meet()
        await eventually(lambda: first.reachable and second.reachable)
        await part()


async def test_an_introduction_without_a_valid_certificate_is_never_read(
    authority: Authority, strangers: Authority
) -> None:
    """The peer knows all ids, but uses plain text, no certificate, or one from another authority."""
    forger, own = strangers.issue("forger"), authority.issue("one")

    def context(pair: Pair | None) -> ssl.SSLContext:
        trusting = ssl.create_default_context(cafile=str(authority.cacert))
        if pair is not None:
            trusting.load_cert_chain(pair.cert, pair.key)
        return trusting

    (port,) = free_ports(1)
    endpoint, member = Endpoint(1, tls=peer_tls(authority, own)), Endpoint(2)
    await endpoint.listen(Address("127.0.0.1", port, True))
    endpoint.transport.follow({2: ()})
    hello = encode_frame(replace(member.transport.hello, to=1))
    for how in (None, context(None), context(forger)):
        for frames in (hello, encode_frame(RosterRequest())):
            reader, writer = await asyncio.open_connection("127.0.0.1", port, ssl=how)
            writer.write(frames)
            answer = b""
            with contextlib.suppress(OSError):
                answer = await soon(reader.read())
            assert not encoded(answer), "not even a roster"
            writer.transport.abort()
    assert endpoint.messages == []
    assert not endpoint.transport.accepted
    reader, writer = await asyncio.open_connection("127.0.0.1", port, ssl=context(own))
    writer.write(hello)
    assert isinstance(await soon(read_frame(reader)), Welcome)
    writer.write(encode_frame(replace(append(1, 1), sender=2)))
    await eventually(lambda: endpoint.messages, "who has one is heard")
    writer.transport.abort()
    endpoint.transport.close()
    member.transport.close()
    await asyncio.sleep(0.01)


def encoded(answer: bytes) -> bool:
    """Whether an answer is a message of ours, and not a TLS alert."""
    return bool(answer) and not answer.startswith(b"\x15\x03")


async def test_a_new_node_without_a_certificate_gets_no_member_list(
    tmp_path: Path, authority: Authority, caplog: pytest.LogCaptureFixture, monkeypatch: pytest.MonkeyPatch
) -> None:
    from jobguard_store.cluster import joining
    from jobguard_store.errors import StartupError

    monkeypatch.setattr(joining, "JOIN_TIMEOUT_S", 0.2)

    one = Members(tmp_path, 1, tls=flags(authority, authority.issue("member")))
    await one.start(0)
    member = one.configs[0]
    (port,) = free_ports(1)
    newcomer = replace(
        member,
        name="n",
        data_dir=tmp_path / "n",
        initial_cluster_state="existing",
        initial_advertise_peer_urls=(f"https://127.0.0.1:{port}",),
        peer_tls=TlsFiles(),
    )
    with pytest.raises(StartupError, match="no member of the cluster answers at https://127"):
        await joining.join(newcomer)
    assert "the certificate of the member at 127.0.0.1:" in caplog.text
    assert "is not trusted" in caplog.text
    await one.stop_all()
