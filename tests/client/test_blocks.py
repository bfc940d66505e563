"""Locks, semaphores and elections are held in the same ways: `with`, `async with`, and as decorators."""

import asyncio
import threading
from collections.abc import Callable, Iterator
from functools import partial

import pytest

from jobguard.client import Client
from jobguard.errors import NotAcquired, NotHolder
from jobguard.lock import holders
from jobguard.locking.blocks import Block
from tests.harness.proxy import proxied
from tests.harness.stores import Cluster, eventually

KINDS: dict[str, Callable[[Client], Block]] = {
    "lock": lambda client: client.lock("x"),
    "semaphore": lambda client: client.semaphore("x", 1),
    "election": lambda client: client.election("x"),
}


@pytest.fixture(params=KINDS)
def make(request: pytest.FixtureRequest) -> Callable[[Client], Block]:
    return KINDS[request.param]


def held(client: Client) -> int:
    return len(holders(client)) + len(holders(client, kind="election"))


def waiting(client: Client) -> int:
    return sum(len(each.waiters) for each in (*holders(client), *holders(client, kind="election")))


def test_each_call_of_a_decorated_function_is_a_block(
    client: Client, make: Callable[[Client], Block]
) -> None:
    @make(client)
    def add(one: int, two: int = 0) -> int:
        """Add numbers."""
        assert held(client) == 1
        return one + two

    assert (add.__name__, add.__doc__) == ("add", "Add numbers.")
    assert (add(1, two=2), held(client)) == (3, 0)
    assert (add(3), held(client)) == (3, 0)

    @make(client)
    async def add_later(one: int) -> int:
        assert held(client) == 1
        return one

    assert (asyncio.run(add_later(5)), held(client)) == (5, 0)


def test_a_decorated_function_may_ask_its_lock(client: Client) -> None:
    lock = client.lock("x")
    tokens = []

    @lock
    def work() -> None:
        tokens.append(lock.fencing_token)

    work()
    work()
    assert tokens == sorted(set(tokens))


def test_a_generator_cannot_be_decorated(client: Client) -> None:
    """Its body would run when the lock has been released."""

    def lines() -> Iterator[str]:
        yield ""

    with pytest.raises(TypeError, match="lines is a generator"):
        client.lock("x")(lines)


async def test_it_is_held_in_an_async_def_that_another_decorator_hides(
    client: Client, make: Callable[[Client], Block]
) -> None:
    async def body() -> int:
        return held(client)

    assert await make(client)(lambda: body())() == 1
    assert held(client) == 0


async def test_a_task_holds_it_in_an_async_block(
    client: Client, other: Client, make: Callable[[Client], Block]
) -> None:
    order = []

    async def second() -> None:
        async with make(other):
            order.append("second")

    async with make(client):
        task = asyncio.create_task(second())
        await asyncio.to_thread(eventually, lambda: waiting(client) == 1)
        order.append("first")
    await task
    assert (order, held(client)) == (["first", "second"], 0)


async def test_an_error_in_an_async_block_comes_out_and_ends_it(
    client: Client, make: Callable[[Client], Block]
) -> None:
    with pytest.raises(ZeroDivisionError):
        async with make(client):
            _ = 1 / 0
    assert held(client) == 0
    async with client.lock("x"):
        with pytest.raises(NotAcquired):
            async with client.lock("x", timeout=0):
                pytest.fail("both inside")


async def test_a_cancelled_wait_has_left_the_queue_when_the_await_returns(
    client: Client, other: Client, make: Callable[[Client], Block]
) -> None:
    async def wait() -> None:
        async with make(other):
            pytest.fail("it was not free")

    async with make(client):
        task = asyncio.create_task(wait())
        await asyncio.to_thread(eventually, lambda: waiting(client) == 1)
        task.cancel()
        with pytest.raises(asyncio.CancelledError):
            await task
        assert waiting(client) == 0
        with pytest.raises(TimeoutError):
            await asyncio.wait_for(asyncio.create_task(wait()), 0.2)
        assert waiting(client) == 0
    assert held(client) == 0


async def test_a_task_cancelled_as_its_turn_comes_gives_it_back(
    client: Client, make: Callable[[Client], Block], monkeypatch: pytest.MonkeyPatch
) -> None:
    enter = Block.__dict__["_watch_over"]
    entering = asyncio.Event()
    loop, go_on = asyncio.get_running_loop(), threading.Event()

    def watch_over(self: Block, session: object) -> None:
        loop.call_soon_threadsafe(entering.set)
        go_on.wait(30)
        enter(self, session)

    async def take() -> None:
        async with make(client):
            pytest.fail("it was cancelled")

    monkeypatch.setattr(Block, "_watch_over", watch_over)
    task = asyncio.create_task(take())
    await entering.wait()
    task.cancel()
    loop.call_later(0.05, go_on.set)
    with pytest.raises(asyncio.CancelledError):
        await task
    assert held(client) == 0


async def test_tasks_that_share_a_lock_take_turns_and_can_be_cancelled(client: Client) -> None:
    lock, order = client.lock("x"), []

    async def work(number: int) -> None:
        async with lock:
            order.append(number)

    async with lock:
        tasks = [asyncio.create_task(work(number)) for number in range(4)]
        await asyncio.sleep(0)
        tasks[1].cancel()
        with pytest.raises(asyncio.CancelledError):
            await tasks[1]  # although the lock is held
        assert order == []
    await asyncio.gather(tasks[0], *tasks[2:])
    assert sorted(order) == [0, 2, 3]


async def test_an_async_block_inside_another_of_the_same_lock_is_an_error(client: Client) -> None:
    async with client.lock("x"):
        with pytest.raises(RuntimeError, match="would wait for itself"):
            async with client.lock("x"):
                pytest.fail("inside twice")


def test_of_a_hundred_tasks_half_are_cancelled_and_all_others_get_their_turn(client: Client) -> None:
    """asyncio's own threads would all wait, and leave none to the holder for its release."""
    inside, served = 0, []
    ttl = 600  # on a busy machine, a hundred renewals at once can stall etcd 3.4

    async def work(number: int) -> None:
        nonlocal inside
        async with client.lock("x", ttl):
            inside += 1
            assert inside == 1
            await asyncio.sleep(0)
            inside -= 1
            served.append(number)

    async def main() -> None:
        async with client.lock("x", ttl):
            tasks = [asyncio.create_task(work(number)) for number in range(100)]
            await asyncio.to_thread(eventually, lambda: waiting(client) == 100, 100)
            for task in tasks[::2]:
                task.cancel()
            ended = await asyncio.gather(*tasks[::2], return_exceptions=True)
            assert all(isinstance(each, asyncio.CancelledError) for each in ended)
            assert waiting(client) == 50
        await asyncio.gather(*tasks[1::2])

    asyncio.run(main())
    assert sorted(served) == list(range(1, 100, 2))
    assert held(client) == 0


def test_a_campaign_that_was_ended_does_not_let_the_block_run(client: Client, other: Client) -> None:
    """A signal handler resigns, and the body ran without leading."""
    election = client.election("x")

    def resign() -> None:
        eventually(lambda: waiting(other) == 1)
        election.resign()

    leader = other.election("x")
    leader.campaign()
    thread = threading.Thread(target=resign)
    thread.start()
    with pytest.raises(NotHolder, match="resign"), election:
        pytest.fail("another leads")
    thread.join()
    leader.resign()


def test_callbacks_say_when_a_lease_is_in_doubt_and_when_it_is_lost(store: Cluster, namespace: str) -> None:
    """They are added before the block or in it, and stay for the next block."""
    with proxied(store.endpoints[0]) as wire, Client([wire.url], namespace=namespace) as far:
        blocks: list[Block] = [far.lock("l", 6), far.semaphore("s", 1, 6), far.election("e", 6)]
        said: dict[Block, list[str]] = {block: [] for block in blocks}
        for block in blocks:
            block.on_suspect(partial(said[block].append, "in doubt"))
            with block:
                pass
            block.__enter__()
            block.on_lost(partial(said[block].append, "lost"))
        wire.freeze()
        for block in blocks:
            eventually(lambda block=block: said[block][-2:] == ["in doubt", "lost"])
