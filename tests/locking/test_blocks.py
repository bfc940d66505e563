"""Locks, semaphores and elections are held in the same ways: `with`, `async with`, and as decorators."""

import asyncio
import threading
from collections.abc import Callable, Iterator
from concurrent.futures import ThreadPoolExecutor
from contextvars import copy_context
from functools import partial
from typing import Any

import pytest

from jobguard.client import Client
from jobguard.errors import LeaseExpired, LockLost, NotAcquired, NotHolder, OutcomeUnknown, Unavailable
from jobguard.lock import Lock, holders
from jobguard.locking.blocks import Block
from jobguard.locking.lock_queue import Place
from tests.harness.patience import in_time
from tests.harness.proxy import proxied
from tests.harness.stores import Cluster, eventually
from tests.locking.queues import lose, waiting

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


@pytest.mark.slow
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


@pytest.mark.parametrize("what", ["lock", "semaphore"])
def test_of_threads_that_share_it_only_the_released_one_has_lost_its_place(
    client: Client, other: Client, what: str
) -> None:
    shared = client.lock("x", 600) if what == "lock" else client.semaphore("x", 2, 600)
    go_on, lost = {name: threading.Event() for name in ("stuck", "healthy")}, threading.Event()
    shared.on_lost(lost.set)

    @shared
    def work(name: str) -> None:
        in_time(go_on[name].wait(60))
        if name == "stuck":
            with pytest.raises(LockLost, match="an operator has released it"):
                shared.check()
        else:
            shared.check()

    with ThreadPoolExecutor(2) as pool:
        stuck = pool.submit(work, "stuck")
        eventually(lambda: shared._holds)
        healthy = pool.submit(work, "healthy")
        eventually(lambda: held(other) + waiting(other) == 2, what="both are listed")
        lose(shared, 0, other)
        eventually(lambda: len(shared._holds) == 2)
        in_time(lost.wait(30))
        # This thread has no place, and may work for either.
        assert not shared.is_valid()
        go_on["stuck"].set()
        assert "was lost before its release" in str(stuck.exception(30))
        assert held(other) == 1
        go_on["healthy"].set()
        healthy.result(30)


async def test_a_task_and_its_helper_threads_have_the_tasks_own_token(client: Client, other: Client) -> None:
    lock = client.lock("x", 600)

    async def tokens() -> tuple[int, int]:
        async with lock:
            return lock.fencing_token, await asyncio.to_thread(lambda: lock.fencing_token)

    async def stuck() -> None:
        async with lock:
            own = lock.fencing_token
            lose(lock, 0, other)
            successor, its_helper = await asyncio.create_task(tokens())
            assert lock.fencing_token == own < successor == its_helper

    with pytest.raises(LockLost, match="before its release"):
        await stuck()


def test_a_new_holders_callback_is_not_called_for_the_loss_of_a_stuck_thread(
    client: Client, other: Client
) -> None:
    lock, stop, heard = client.lock("x", 600), threading.Event(), threading.Event()
    with ThreadPoolExecutor(1) as stuck:
        stuck.submit(lock.acquire).result(30)
        lose(lock, 0, other)
        with lock:
            lock.on_lost(stop.set)
            stuck.submit(lock.on_lost, heard.set).result(30)
            in_time(heard.wait(30))
            assert not stop.is_set()
        assert isinstance(stuck.submit(lock.release).exception(30), LockLost)


def test_a_pool_thread_may_wait_for_a_block_that_it_began_in_a_generator(client: Client) -> None:
    """FastAPI runs each half of a dependency in any thread of its pool."""

    def dependency() -> Iterator[None]:
        with client.lock("x"):
            yield

    first, second = dependency(), dependency()
    with ThreadPoolExecutor(1) as pool:
        pool.submit(next, first).result(30)
        entering = pool.submit(next, second)
        eventually(lambda: entering.done() or waiting(client))
        next(first, None)
        entering.result(30)
    next(second, None)
    assert held(client) == 0


def test_code_in_another_context_never_gets_the_token_of_another_block(client: Client, other: Client) -> None:
    """FastAPI runs a dependency and its endpoint in two copies of the request's context."""
    shared = client.lock("x", 600)

    def dependency() -> Iterator[Lock]:
        with shared as lock:
            yield lock

    stuck_block, next_block = dependency(), dependency()
    stuck = copy_context().run(next, stuck_block)
    assert stuck is shared
    lose(shared, 0, other)
    successor = copy_context().run(next, next_block)
    successor.check()
    assert [successor.fencing_token] == [each.holder.token for each in holders(other)]
    with pytest.raises(LockLost):
        _ = stuck.fencing_token
    with pytest.raises(LockLost):
        next(stuck_block)
    next(next_block, None)
    assert held(other) == 0


def test_a_block_that_ends_in_another_thread_gives_back_its_own_place(client: Client) -> None:
    shared = client.semaphore("x", 3)

    def dependency() -> Iterator[None]:
        with shared:
            yield

    blocks = [dependency() for _ in range(3)]
    with ThreadPoolExecutor(1) as pool:
        for block in blocks:
            pool.submit(next, block).result(30)
    first, _, last = (each.holder.token for each in holders(client))
    next(blocks[1], None)
    assert [each.holder.token for each in holders(client)] == [first, last]
    for block in blocks:
        block.close()


def test_a_waiter_whose_lease_has_ended_queues_again(
    client: Client, other: Client, make: Callable[[Client], Block], monkeypatch: pytest.MonkeyPatch
) -> None:
    """The store is still unreachable when the waiter first tries that."""
    monkeypatch.setattr("jobguard.locking.waiting._PAUSE_S", 0)
    enter, errors = Place.enter, [Unavailable("no node answers"), OutcomeUnknown("no answer")]

    def in_an_outage(*args: Any, **options: Any) -> Place | None:
        if errors:
            raise errors.pop()
        return enter(*args, **options)

    with ThreadPoolExecutor(1) as pool:
        with make(client):
            waiter = pool.submit(make(other)(lambda: held(other)))
            eventually(lambda: waiting(client) == 1)
            (queue,) = (*holders(client), *holders(client, kind="election"))
            monkeypatch.setattr(Place, "enter", in_an_outage)
            client.revoke(queue.waiters[0].lease)
        assert waiter.result(30) == 1
    assert errors == []


async def test_a_waiter_can_be_cancelled_during_an_outage(
    client: Client, make: Callable[[Client], Block], monkeypatch: pytest.MonkeyPatch
) -> None:
    monkeypatch.setattr("jobguard.locking.waiting._PAUSE_S", 0.01)
    is_down = threading.Event()

    def down(*_: object, **__: object) -> None:
        is_down.set()
        raise Unavailable("no node answers")

    def expire(*_: object) -> None:
        monkeypatch.setattr(Place, "enter", down)
        raise LeaseExpired("no renewal succeeded in time")

    monkeypatch.setattr(Place, "wait", expire)
    task = asyncio.create_task(make(client).__aenter__())
    assert await asyncio.to_thread(is_down.wait, 30)
    task.cancel()
    with pytest.raises(asyncio.CancelledError):
        await task


@pytest.mark.slow
@pytest.mark.needs_a_server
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
