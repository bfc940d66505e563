"""A new start is admitted once it answers at the member's peer URLs, even if that takes long."""

import asyncio
from dataclasses import replace
from pathlib import Path
from typing import Any

import pytest

from jobguard_store.addresses import Address
from jobguard_store.cluster import call_back, transport
from jobguard_store.cluster.joining import ask
from jobguard_store.cluster.messages import Hello, Roster
from jobguard_store.tls import PeerTls
from tests.harness.members import eventually, get, members, put, soon

HELLO = Hello(cluster_id=1, sender=2, to=1, boot=3, nonce=9, name="s2")
ITSELF = Roster(cluster_id=1, configuration=b"", nonce=9)
ANSWERS = {"itself": ITSELF, "another": replace(ITSELF, nonce=8), "older": replace(ITSELF, nonce=0)}


@pytest.mark.parametrize(
    ("hosts", "reason"),
    [
        ("itself", None),
        ("hangs down another itself", None),
        ("another", "another process answers at another:2380"),
        ("down older", "another process answers at down:2380, older:2380"),
        ("down", "s2 does not answer at down:2380 yet"),
    ],
)
async def test_only_the_same_process_counts_and_one_address_is_enough(
    hosts: str, reason: str | None, monkeypatch: pytest.MonkeyPatch
) -> None:
    async def answer(where: Address, *_: object) -> Roster | None:
        if where.host == "hangs":
            await asyncio.Event().wait()
        return ANSWERS.get(where.host)

    monkeypatch.setattr(call_back, "ask", answer)
    addresses = tuple(Address(host, 2380) for host in hosts.split())
    refusal = await soon(call_back.call_back(HELLO, addresses, PeerTls()))
    if reason is None:
        assert refusal is None
    else:
        assert refusal is not None
        assert refusal.reason.startswith(reason)
        assert not refusal.fatal


@pytest.mark.slow
@pytest.mark.parametrize("former_address_hangs", [False, True])
async def test_a_member_rejoins_once_its_name_leads_to_it(
    former_address_hangs: bool,
    tmp_path: Path,
    monkeypatch: pytest.MonkeyPatch,
    caplog: pytest.LogCaptureFixture,
) -> None:
    async def to_the_former_address(
        _where: Address, _tls: PeerTls, _request: object, within_s: float
    ) -> None:
        await asyncio.sleep(within_s if former_address_hangs else 0)

    async with members(tmp_path) as three:
        follower = (await three.followers())[0]
        await put(three[follower], "a", "1")
        await three.stop(follower)
        with monkeypatch.context() as lagging:
            lagging.setattr(call_back, "ask", to_the_former_address)
            await three.start(follower)
            await eventually(lambda: caplog.text.count("no connection to member") >= 2)
        assert await get(three[follower], "a") == "1"


@pytest.mark.slow
async def test_a_member_rejoins_if_each_call_back_outlasts_its_connection(
    tmp_path: Path, monkeypatch: pytest.MonkeyPatch
) -> None:
    async def with_slow_dns(*arguments: Any) -> Roster | None:
        await asyncio.sleep(2 * transport.HANDSHAKE_S)
        return await ask(*arguments)

    async with members(tmp_path) as three:
        follower = (await three.followers())[0]
        await put(three[follower], "a", "1")
        await three.stop(follower)
        monkeypatch.setattr(transport, "HANDSHAKE_S", 0.5)
        monkeypatch.setattr(call_back, "ask", with_slow_dns)
        await three.start(follower)
        assert await get(three[follower], "a") == "1"


@pytest.mark.slow
async def test_a_member_rejoins_if_its_name_takes_as_long_to_resolve_as_a_connection_may(
    tmp_path: Path, monkeypatch: pytest.MonkeyPatch
) -> None:
    open_connection = asyncio.open_connection

    async def with_slow_dns(*arguments: Any, **options: Any) -> object:
        await asyncio.sleep(transport.HANDSHAKE_S)
        return await open_connection(*arguments, **options)

    async with members(tmp_path) as three:
        follower = (await three.followers())[0]
        await put(three[follower], "a", "1")
        await three.stop(follower)
        monkeypatch.setattr(asyncio, "open_connection", with_slow_dns)
        await three.start(follower)
        await eventually(lambda: three[follower].has_leader)
        assert await get(three[follower], "a") == "1"
