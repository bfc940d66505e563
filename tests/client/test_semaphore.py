"""At most so many holders have a semaphore at a time, in the order in which they came."""

import math
import pickle
import re
import threading
from collections.abc import Callable
from concurrent.futures import ThreadPoolExecutor
from typing import Any

import pytest
from msgspec import Struct

from jobguard import observe
from jobguard.client import Client
from jobguard.errors import ConfigurationError, LockLost, NotAcquired, NotHolder
from jobguard.lock import holders
from jobguard.semaphore import Semaphore
from tests.harness.child_process import in_child
from tests.harness.patience import in_time
from tests.harness.stores import eventually


def test_as_many_hold_it_as_the_limit_allows(client: Client, other: Client) -> None:
    first, second = client.semaphore("api", 2), other.semaphore("api", 2)
    assert first.acquire()
    assert second.acquire(timeout=0)
    assert not second.acquire(timeout=0)
    assert not other.semaphore("api", 2).acquire(timeout=0.05)
    first.release()
    assert second.acquire(timeout=0)
    for _ in range(2):
        second.release()
    with pytest.raises(NotHolder):
        second.release()
    assert holders(client) == []


def test_a_block_raises_if_there_is_no_room_in_time(client: Client, other: Client) -> None:
    with client.semaphore("api", 1), pytest.raises(NotAcquired), other.semaphore("api", 1, timeout=0):
        pytest.fail("both inside")


def test_a_limit_below_one_is_an_error(client: Client) -> None:
    with pytest.raises(ConfigurationError, match="1 or more"):
        client.semaphore("api", 0)


@pytest.mark.slow
def test_a_raised_limit_lets_more_threads_in_without_delay(
    client: Client, monkeypatch: pytest.MonkeyPatch
) -> None:
    monkeypatch.setattr("jobguard.locking.gate._HAND_OVER_S", 3600.0)
    semaphore = client.semaphore("api", limit=1, timeout=20)
    semaphore.limit = 3
    all_inside = threading.Barrier(3, timeout=10)

    def work(_: int) -> None:
        with semaphore:
            all_inside.wait()

    with ThreadPoolExecutor(3) as pool:
        list(pool.map(work, range(3)))


class LabelledSemaphore(Semaphore):
    __slots__ = ("label",)
    label: str


def test_the_copy_for_a_second_holder_keeps_the_slots_of_a_subclass(client: Client) -> None:
    semaphore = LabelledSemaphore(client, "api", limit=2)
    semaphore.label = "geocoder"
    with semaphore, semaphore as second:
        assert second.label == "geocoder"
        unpickled = pickle.loads(pickle.dumps(second))
        assert unpickled.label == "geocoder"
        assert not unpickled.is_valid()


def test_never_too_many_threads_are_inside_and_all_get_their_turn(client: Client, other: Client) -> None:
    """Twelve threads share two objects, each of which has several places then."""
    shared = client.semaphore("api", 3), other.semaphore("api", 3)
    counting, inside, most = threading.Lock(), 0, 0

    def work(number: int) -> None:
        nonlocal inside, most
        for _ in range(3):
            with shared[number % 2]:
                with counting:
                    inside += 1
                    most = max(most, inside)
                with counting:
                    inside -= 1

    with ThreadPoolExecutor(12) as pool:
        list(pool.map(work, range(12), timeout=100))
    assert 1 <= most <= 3
    assert holders(client) == []


def test_waiters_follow_whichever_holder_leaves(client: Client, other: Client) -> None:
    blocks = [client.semaphore("api", 3) for _ in range(3)]
    for block in blocks:
        block.acquire()
    order: list[int] = []

    def wait(number: int) -> None:
        other.semaphore("api", 3).acquire()
        order.append(number)

    threads = [threading.Thread(target=wait, args=(number,)) for number in range(3)]
    for number, thread in enumerate(threads):
        thread.start()
        eventually(lambda number=number: len(holders(client)[0].waiters) == number + 1)
    for left, block in enumerate((blocks[1], blocks[2], blocks[0]), 1):
        block.release()
        eventually(lambda left=left: len(order) == left)
    assert order == [0, 1, 2]


def test_pages_and_commands_show_each_holder(client: Client) -> None:
    with client.semaphore("api", 2), client.semaphore("api", 2):
        assert [lock.name for lock in observe.locks(client).items] == ["api", "api"]


@pytest.mark.slow
@pytest.mark.needs_a_server
def test_a_lost_place_is_reported_and_a_child_has_none(client: Client, other: Client) -> None:
    semaphore = client.semaphore("api", 2)
    lost = threading.Event()
    semaphore.on_lost(lost.set)
    semaphore.acquire()

    def work() -> None:
        with pytest.raises(NotHolder):
            semaphore.check()

    in_child(work)
    semaphore.check()
    place = semaphore._holds[0].place
    other.revoke(place.session.lease_id)
    place.session._next_renewal = 0
    place.session._wake.set()
    in_time(lost.wait(30))
    assert not semaphore.is_valid()
    with pytest.raises(LockLost):
        semaphore.check()
    with pytest.raises(LockLost):
        semaphore.release()


@pytest.mark.parametrize(
    ("make", "why"),
    [
        (lambda client: client.semaphore("", 1), "semaphore '': a name is needed"),
        (lambda client: client.lock(""), "lock '': a name is needed"),
        (lambda client: client.election(""), "election '': a name is needed"),
        (lambda client: client.lock(5), "lock 5: its name must be a string, not int"),
        (lambda client: client.lock("x", "15"), "lock 'x': ttl must be a number of seconds, not '15'"),
        (lambda client: client.lock("x", math.nan), "lock 'x': ttl must be a number of seconds, not nan"),
        (lambda client: client.semaphore("x", "5"), "semaphore 'x': a limit of 1 or more is needed, not '5'"),
        (lambda client: client.once("x", every=5), "once 'x': every must be a string, not 5"),
        (lambda client: client.config(5, Struct), "the prefix of a configuration must be a string, not 5"),
        (lambda client: client.config("x", dict), "the configuration 'x' needs a subclass of msgspec.Struct"),
    ],
)
def test_an_argument_that_cannot_be_used_is_named(
    client: Client, make: Callable[[Any], object], why: str
) -> None:
    with pytest.raises(ConfigurationError, match=re.escape(why)):
        make(client)
