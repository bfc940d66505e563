"""No call waits forever on an event loop, and a task has calls that do not block it."""

import asyncio
import threading
from collections.abc import Callable
from concurrent.futures import ThreadPoolExecutor
from functools import wraps
from types import SimpleNamespace
from typing import Any

import pytest

from jobguard import Client, Election, holders
from jobguard.locking.blocks import Block
from jobguard.system.event_loops import AwaitedCallback
from tests.harness.patience import PATIENCE_S
from tests.harness.stores import eventually
from tests.locking.queues import waiting

Make = Callable[[Client], Any]

KINDS: dict[str, Make] = {
    "lock": lambda client: client.lock("x"),
    "semaphore": lambda client: client.semaphore("x", 1),
    "election": lambda client: client.election("x"),
}
FREEZES = "task of this event loop.* write `async with`"


@pytest.fixture(params=KINDS)
def make(request: pytest.FixtureRequest) -> Make:
    return KINDS[request.param]


def held(client: Client) -> int:
    return len(holders(client)) + len(holders(client, kind="election"))


def take(block: Any, **options: float) -> Any:
    return (block.campaign if isinstance(block, Election) else block.acquire)(**options)


def take_async(block: Any, **options: float) -> Any:
    return (block.campaign_async if isinstance(block, Election) else block.acquire_async)(**options)


def give_back(block: Any) -> None:
    (block.resign if isinstance(block, Election) else block.release)()


def logged(function: Callable[..., Any]) -> Callable[..., Any]:
    return wraps(function)(lambda *args: function(*args))


async def until_one_waits(client: Client) -> None:
    await asyncio.to_thread(eventually, lambda: waiting(client) == 1)


async def test_after_its_first_call_a_hidden_async_def_waits_without_blocking_the_loop(
    client: Client, other: Client, make: Make
) -> None:
    async def export() -> int:
        return held(client)

    decorated = make(client)(logged(export))
    async with make(other):
        with pytest.raises(RuntimeError, match="forever"):
            decorated()
    assert await decorated() == 1
    async with make(other):
        task = asyncio.create_task(decorated())
        await until_one_waits(other)
    assert await task == 1


async def test_a_decorator_that_runs_the_coroutine_itself_stays_a_plain_call(
    client: Client, other: Client
) -> None:
    async def export() -> int:
        return held(client)

    @client.lock("x")
    @wraps(export)
    def run() -> int:
        with ThreadPoolExecutor(1) as pool:
            return pool.submit(asyncio.run, export()).result()

    def release_for_the_waiter() -> None:
        eventually(lambda: waiting(other) == 1)
        taken.release()

    taken = other.lock("x")
    with ThreadPoolExecutor(1) as holder:
        holder.submit(taken.acquire).result()
        holder.submit(release_for_the_waiter)
        assert run() == 1
    assert (run(), run(), await asyncio.to_thread(run)) == (1, 1, 1)


@pytest.mark.slow
@pytest.mark.parametrize("decorated", ["dispatch", "as_view"])
async def test_an_async_django_view_waits_without_blocking_the_loop(
    client: Client, other: Client, decorated: str
) -> None:
    from django.utils.decorators import method_decorator
    from django.views import View

    class Export(View):
        async def get(self, request: object) -> int:
            return held(client)

    lock = client.lock("x")
    if decorated == "dispatch":
        view: Any = method_decorator([lock, logged], name="dispatch")(Export).as_view()
    else:
        view = lock(Export.as_view())
    async with other.lock("x"):
        responses = asyncio.gather(*(view(SimpleNamespace(method="GET")) for _ in range(2)))
        await until_one_waits(other)
    assert await responses == [1, 1]


@pytest.mark.parametrize("how", ["async with", "with", "call"])
async def test_a_plain_wait_for_a_task_of_the_same_loop_is_refused(
    client: Client, other: Client, make: Make, how: str
) -> None:
    async def second() -> None:
        with pytest.raises(RuntimeError, match=FREEZES):
            make(other)(lambda: None)()
        with pytest.raises(RuntimeError, match=FREEZES):
            take(make(other))
        assert not take(make(other), timeout=0)
        assert not await take_async(make(other), timeout=0)

    first = make(client)
    if how == "async with":
        async with first:
            await asyncio.create_task(second())
    elif how == "with":
        with first:
            await asyncio.create_task(second())
    else:
        await take_async(first)
        await second()
        give_back(first)
    assert make(other)(held)(client) == 1


async def test_a_waiting_task_blocks_plain_calls_until_it_is_cancelled(
    client: Client, other: Client, make: Make
) -> None:
    """The task's turn would come first, and it could never use it."""
    await asyncio.to_thread(take, holder := make(other))
    task = asyncio.create_task(take_async(make(client)))
    await until_one_waits(other)
    with pytest.raises(RuntimeError, match=FREEZES):
        take(make(client))
    task.cancel()
    with pytest.raises(asyncio.CancelledError):
        await task
    assert waiting(other) == 0
    give_back(holder)
    assert make(client)(held)(client) == 1


async def test_a_plain_wait_that_can_end_is_allowed(client: Client) -> None:
    async with client.semaphore("room", 2):
        with client.semaphore("room", 2):
            assert held(client) == 2
    lock = client.lock("x")

    def release_for_the_waiter() -> None:
        eventually(lambda: waiting(client) == 1)
        lock.release()

    lock.acquire()
    with ThreadPoolExecutor(1) as pool:
        released = pool.submit(release_for_the_waiter)
        with client.lock("x"):
            released.result()


async def test_a_call_that_is_cancelled_as_its_turn_comes_holds_nothing(
    client: Client, make: Make, monkeypatch: pytest.MonkeyPatch
) -> None:
    loop = asyncio.get_running_loop()
    is_cancelled = threading.Event()

    def cancel(*_: object) -> None:
        loop.call_soon_threadsafe(task.cancel)
        loop.call_soon_threadsafe(is_cancelled.set)
        is_cancelled.wait(PATIENCE_S)

    monkeypatch.setattr(Block, "_watch_over", cancel)
    task = asyncio.create_task(take_async(make(client)))
    with pytest.raises(asyncio.CancelledError):
        await task
    assert held(client) == 0


async def test_a_cancelled_release_is_completed(client: Client, make: Make) -> None:
    await take_async(block := make(client))
    task = asyncio.create_task(block.resign_async() if isinstance(block, Election) else block.release_async())
    await asyncio.sleep(0)
    task.cancel()
    with pytest.raises(asyncio.CancelledError):
        await task
    assert held(client) == 0


async def test_an_awaited_campaign_publishes_its_value(client: Client) -> None:
    election = client.election("x")
    await election.campaign_async("web1")
    assert [seat.contender.value for seat in [election.leader()] if seat] == ["web1"]
    await election.resign_async()


async def test_an_awaited_release_frees_the_place_of_its_own_task(client: Client) -> None:
    room = client.semaphore("room", 2)

    async def visit() -> None:
        await room.acquire_async()
        await room.release_async()

    await asyncio.create_task(room.acquire_async())
    first = client.prefix(client.key("")).kvs
    await asyncio.create_task(visit())
    assert client.prefix(client.key("")).kvs == first
    room.release()


async def test_a_task_that_waits_for_one_lock_does_not_keep_its_loop_from_another(
    client: Client, other: Client
) -> None:
    await asyncio.to_thread(take, holder := other.lock("x"))
    task = asyncio.create_task(take_async(lock := client.lock("x")))
    await until_one_waits(other)
    with client.lock("y"):
        assert held(client) == 2
    give_back(holder)
    await task
    give_back(lock)


async def test_a_cancelled_campaign_keeps_the_lead_that_an_open_block_needs(
    client: Client, monkeypatch: pytest.MonkeyPatch
) -> None:
    loop = asyncio.get_running_loop()
    election = client.election("x")
    campaign = election._campaign
    has_won = asyncio.Event()
    may_return = threading.Event()

    def win_and_linger(*arguments: Any) -> bool:
        monkeypatch.setattr(election, "_campaign", campaign)
        leads = campaign(*arguments)
        loop.call_soon_threadsafe(has_won.set)
        may_return.wait(PATIENCE_S)
        return leads

    monkeypatch.setattr(election, "_campaign", win_and_linger)
    task = asyncio.create_task(election.campaign_async())
    await has_won.wait()
    async with election:
        task.cancel()
        may_return.set()
        with pytest.raises(asyncio.CancelledError):
            await task
        assert election.is_leader()


async def test_a_forked_child_runs_an_async_callback_without_its_parents_loop(
    monkeypatch: pytest.MonkeyPatch,
) -> None:
    loops = []

    async def note() -> None:
        loops.append(asyncio.get_running_loop())

    callback = AwaitedCallback(note)
    monkeypatch.setattr("jobguard.system.event_loops.this_process", lambda: -1)
    await asyncio.to_thread(callback)
    assert [loop is asyncio.get_running_loop() for loop in loops] == [False]
