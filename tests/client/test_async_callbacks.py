"""A callback may be an `async def`. It runs on the event loop that added it."""

import asyncio
import pickle
import threading
from contextlib import closing
from dataclasses import dataclass

import pytest

from jobguard import Client, Config
from tests.harness.patience import PATIENCE_S, in_time


@dataclass(frozen=True)
class Limit:
    most: int = 0


async def test_changes_reach_the_loop_one_after_the_other_even_if_one_fails(
    client: Client, caplog: pytest.LogCaptureFixture
) -> None:
    heard: asyncio.Queue[object] = asyncio.Queue()

    async def changed(name: str, value: int) -> None:
        # An earlier call takes longer, so later ones could overtake it.
        for _ in range(100 // value):
            await asyncio.sleep(0)
        heard.put_nowait((value, asyncio.get_running_loop()))

    with closing(Config("limit", client)) as config:
        assert config.on_change(changed) is changed
        for value in range(4):
            config["most"] = value
        for value in (1, 2, 3):
            assert await asyncio.wait_for(heard.get(), PATIENCE_S) == (value, asyncio.get_running_loop())
    assert "ZeroDivisionError" in caplog.text


@pytest.mark.parametrize("loop", ["none", "closed"])
def test_without_its_loop_a_callback_gets_a_new_one(client: Client, loop: str) -> None:
    limit = client.config("limit", Limit)
    heard = threading.Event()

    async def changed(value: Limit) -> None:
        await asyncio.sleep(0)
        heard.set()

    async def add() -> None:
        limit.on_change(changed)

    if loop == "closed":
        asyncio.run(add())
    else:
        limit.on_change(changed)
    limit.update(most=1)
    in_time(heard.wait(PATIENCE_S))


async def test_a_loss_reaches_the_loop(client: Client) -> None:
    heard: asyncio.Queue[object] = asyncio.Queue()

    async def lost() -> None:
        heard.put_nowait(asyncio.get_running_loop())

    election = client.election("x", 3600)
    election.on_lost(lost)
    async with election:
        election.on_lost(lost)
        election.session.on_lost(lambda: lost())
        client.revoke(election.session.lease_id)
        election.session._wake.set()
        for _ in range(3):
            assert await asyncio.wait_for(heard.get(), PATIENCE_S) is asyncio.get_running_loop()


async def test_a_lock_with_a_callback_can_be_pickled(client: Client) -> None:
    lock = client.lock("x")
    lock.on_lost(print)
    assert pickle.loads(pickle.dumps(lock)).name == "x"
