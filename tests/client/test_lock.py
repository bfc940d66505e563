"""A lock has one holder at a time, in the order of the queue, and each holder has a larger token."""

import threading
from concurrent.futures import ThreadPoolExecutor
from datetime import UTC, datetime, timedelta
from typing import Any

import msgspec
import pytest

from jobguard.client import Client, put_op
from jobguard.errors import LeaseExpired, LockLost, NotAcquired, NotHolder, Unavailable
from jobguard.lock import holders
from jobguard.locking import lock_queue
from jobguard.locking.blocks import _warn_once
from jobguard.locking.lock_queue import Contender, Place, root
from jobguard.session import spare_sessions
from jobguard.system.clock import boottime
from jobguard.watch import Watch
from tests.client.conftest import also_over_tls
from tests.harness.patience import in_time
from tests.harness.proxy import proxied
from tests.harness.stores import Cluster, eventually

pytestmark = pytest.mark.covers("S8")


def waiters(client: Client) -> int:
    return sum(len(queue.waiters) for queue in holders(client))


@also_over_tls
def test_a_lock_has_one_holder_at_a_time(client: Client, other: Client) -> None:
    lock, rival = client.lock("l"), other.lock("l")
    assert lock.acquire()
    assert lock.is_valid()
    lock.check()
    assert not rival.acquire(timeout=0)
    assert not rival.acquire(timeout=0.05)
    lock.release()
    assert rival.acquire(timeout=0)
    rival.release()
    assert holders(client) == []


def test_holders_lists_each_of_several_holders(client: Client) -> None:
    for value in ("a", "b", "c"):
        contender = Contender(name="l", value=value, most=2)
        client.put(f"{root(client, 'lock', 'l')}/{value}", msgspec.json.encode(contender))
    found = [(each.holder.contender.value, len(each.waiters)) for each in holders(client)]
    assert found == [("a", 1), ("b", 1)]


def test_a_lock_is_released_at_the_end_of_a_block_even_after_an_error(client: Client) -> None:
    with pytest.raises(ZeroDivisionError), client.lock("l"):
        _ = 1 / 0
    assert holders(client) == []


def test_a_block_raises_if_the_lock_is_not_free_in_time(client: Client, other: Client) -> None:
    with client.lock("l"), pytest.raises(NotAcquired), other.lock("l", timeout=0):
        pytest.fail("both inside")


def test_a_block_inside_another_of_the_same_lock_is_an_error(client: Client, other: Client) -> None:
    lock = client.lock("l")
    for _ in range(2):
        with lock:
            for again in (lock, client.lock("l"), other.lock("l")):
                with (
                    pytest.raises(RuntimeError, match="lock 'l' is held by a `with` block around this one"),
                    again,
                ):
                    pytest.fail("inside twice")
            assert lock.is_valid()
            assert not client.lock("l").acquire(timeout=0.05)
            with pytest.raises(NotAcquired), client.lock("l", timeout=0.05):
                pytest.fail("inside twice")
    assert holders(client) == []


def test_a_block_may_give_its_lock_away_for_a_while(client: Client) -> None:
    with client.lock("l") as lock:
        lock.release()
        with client.lock("l"):
            pass
        lock.acquire()


def test_another_thread_waits_for_a_block_to_end(client: Client) -> None:
    lock, order = client.lock("l"), []

    def wait() -> None:
        with lock:
            order.append("second")

    with lock:
        thread = threading.Thread(target=wait)
        thread.start()
        thread.join(0.1)
        order.append("first")
    thread.join(30)
    assert order == ["first", "second"]


def test_locks_of_different_names_are_independent(client: Client) -> None:
    with client.lock("a"), client.lock("a/b", timeout=0), client.lock("a%2Fb", timeout=0):
        assert [queue.name for queue in holders(client)] == ["a", "a%2Fb", "a/b"]
        assert [queue.name for queue in holders(client, "a/")] == ["a/b"]


def test_the_token_grows_from_holder_to_holder(client: Client, other: Client) -> None:
    tokens = []
    for turn in range(10):
        with (client if turn % 2 else other).lock("l") as lock:
            tokens.append(lock.fencing_token)
    assert tokens == sorted(set(tokens))


@also_over_tls
def test_waiters_get_the_lock_in_the_order_they_came(client: Client) -> None:
    order: list[int] = []
    first = client.lock("l")
    first.acquire()

    def wait(number: int) -> None:
        with client.lock("l"):
            order.append(number)

    threads = []
    for number in range(6):
        thread = threading.Thread(target=wait, args=(number,))
        thread.start()
        threads.append(thread)
        eventually(lambda number=number: waiters(client) == number + 1)
    first.release()
    for thread in threads:
        thread.join(30)
    assert order == list(range(6))


def test_a_waiter_that_leaves_lets_no_other_past_the_holder(client: Client, other: Client) -> None:
    """A waiter watches its predecessor. If that one leaves before its turn, the lock is still held."""
    holder = client.lock("l")
    holder.acquire()
    inside = threading.Event()

    def wait() -> None:
        with other.lock("l"):
            inside.set()

    impatient = Place.enter(client, root(client, "lock", "l"), Contender.ours("lock", "l"), 15)
    assert impatient is not None
    patient = threading.Thread(target=wait)
    patient.start()
    eventually(lambda: waiters(client) == 2)
    assert impatient.leave()
    assert waiters(client) == 1
    assert not inside.wait(0.2)
    holder.release()
    in_time(inside.wait(30))
    patient.join()


@pytest.mark.slow
def test_eight_threads_count_without_a_mistake(client: Client) -> None:
    """Each reads a number and writes it back, so two at once would lose a count. They share one Lock."""
    shared, count = client.lock("l"), client.key("count")
    client.put(count, "0")

    def work() -> None:
        own = client.lock("l")
        for turn in range(6):
            with shared if turn % 2 else own:
                found = client.get(count)
                assert found is not None
                client.put(count, str(int(found.value) + 1))

    threads = [threading.Thread(target=work) for _ in range(8)]
    for thread in threads:
        thread.start()
    for thread in threads:
        thread.join(60)
    found = client.get(count)
    assert found is not None
    assert found.value == b"48"


@pytest.mark.needs_a_server
def test_free_lock_and_unlock_are_one_round_trip_each(store: Cluster, namespace: str) -> None:
    with proxied(store.endpoints[0]) as wire, Client([wire.url], namespace=namespace, timeout=30) as client:
        with client.lock("l", ttl=60):
            pass
        assert wire.seen == ["/v3/lease/grant", "/v3/kv/txn", "/v3/kv/txn"]
        wire.seen.clear()
        with client.lock("l", ttl=60):
            pass
        assert wire.seen == ["/v3/kv/txn", "/v3/kv/txn"]  # on the lease the first one left


@pytest.mark.needs_a_server
def test_trying_a_busy_lock_is_one_round_trip_and_leaves_no_key(
    store: Cluster, client: Client, namespace: str
) -> None:
    with (
        client.lock("l"),
        proxied(store.endpoints[0]) as wire,
        Client([wire.url], namespace=namespace, timeout=30) as rival,
    ):
        rival.lock("l", ttl=60).acquire(timeout=0)
        wire.seen.clear()
        assert not rival.lock("l", ttl=60).acquire(timeout=0)
        assert wire.seen == ["/v3/kv/txn"]
        assert waiters(client) == 0


def test_closing_the_client_ends_the_leases_it_kept_for_the_next_lock(store: Cluster, other: Client) -> None:
    client = Client(store.endpoints, namespace=other.namespace, timeout=30)
    with client.lock("l"):
        (queue,) = holders(other)
    assert other.time_to_live(queue.holder.lease).TTL >= 0
    client.close()
    assert other.time_to_live(queue.holder.lease).TTL == -1
    with client.lock("l"):  # and it is usable again
        pass
    client.close()


def test_a_spare_lease_that_nobody_takes_is_given_up(client: Client, other: Client) -> None:
    with client.lock("l"):
        (queue,) = holders(other)
    (spare,) = spare_sessions(client)[15.0]
    assert boottime() < spare._spare_until <= boottime() + 15
    spare._spare_until = boottime()  # its TTL is over, and a renewal is due
    spare._wake.set()
    eventually(lambda: other.time_to_live(queue.holder.lease).TTL == -1)
    assert not spare_sessions(client)[15.0]


def test_two_held_locks_never_share_a_lease(client: Client) -> None:
    with client.lock("a"), client.lock("b"):
        leases = {queue.holder.lease for queue in holders(client)}
        assert len(leases) == 2


@pytest.mark.slow
@pytest.mark.needs_a_server
def test_a_lock_without_renewals_is_lost_before_the_next_holder_gets_it(
    store: Cluster, namespace: str
) -> None:
    with (
        proxied(store.endpoints[0]) as wire,
        Client(store.endpoints, namespace=namespace, timeout=30) as near,
    ):
        far = Client([wire.url], namespace=namespace)
        lock = far.lock("l", ttl=2)
        lock.acquire()
        token = lock.fencing_token
        wire.freeze()
        valid_when_taken: list[bool] = []

        def take_over() -> None:
            with near.lock("l") as successor:
                valid_when_taken.append(lock.is_valid())
                assert successor.fencing_token > token

        heir = threading.Thread(target=take_over)
        heir.start()
        eventually(lambda: not lock.is_valid())
        with pytest.raises(LockLost):
            lock.check()
        heir.join(30)
        assert valid_when_taken == [False]
        wire.thaw()
        with pytest.raises(LockLost):
            lock.release()
        far.close()


def test_a_holder_whose_lock_an_operator_released_gets_lock_lost(client: Client, other: Client) -> None:
    lock = client.lock("l")
    lock.acquire()
    (queue,) = holders(other)
    other.delete(queue.holder.key)
    with other.lock("l", timeout=30):
        with pytest.raises(LockLost):
            lock.release()
        assert len(holders(other)) == 1  # the late holder deleted nothing of its successor's


def test_the_guard_refuses_a_late_holders_transaction(client: Client, other: Client) -> None:
    lock = client.lock("l")
    lock.acquire()
    guard = lock.guard
    assert client.txn([guard], [put_op(client.key("k"), "1")]).succeeded
    lock.release()
    with other.lock("l"):
        assert not client.txn([guard], [put_op(client.key("k"), "2")]).succeeded


def test_a_waiter_whose_lease_is_revoked_does_not_get_the_lock(client: Client, other: Client) -> None:
    """Its key is gone, so it must not get the lock. Only a second read of its own key shows that."""
    failures: list[BaseException] = []

    def wait() -> None:
        try:
            client.lock("l").acquire(timeout=600)
        except LeaseExpired as error:
            failures.append(error)

    with other.lock("l"):
        thread = threading.Thread(target=wait)
        thread.start()
        eventually(lambda: waiters(other) == 1)
        (queue,) = holders(other)
        other.revoke(queue.waiters[0].lease)
    thread.join(30)
    assert len(failures) == 1
    assert holders(other) == []


def test_a_spare_lease_that_was_revoked_is_replaced(client: Client, other: Client) -> None:
    with client.lock("l"):
        (queue,) = holders(other)
    other.revoke(queue.holder.lease)
    with client.lock("l", timeout=30):
        pass


def test_an_exception_in_the_middle_of_a_release_ends_the_lease(
    client: Client, other: Client, monkeypatch: pytest.MonkeyPatch
) -> None:
    """Celery's soft time limit may raise before the first line. Then the lock was renewed for ever."""

    def struck(place: Place, timeout: float | None = None) -> bool:
        raise KeyboardInterrupt

    lock = client.lock("l", ttl=600)
    assert lock.acquire()
    with monkeypatch.context() as patched:
        patched.setattr(Place, "leave", struck)
        with pytest.raises(KeyboardInterrupt):
            lock.release()
    with other.lock("l", timeout=60):
        assert not lock.is_valid()


def test_an_exception_while_waiting_leaves_the_queue(
    client: Client, other: Client, monkeypatch: pytest.MonkeyPatch
) -> None:
    """Celery's soft time limit raises in the middle of whatever runs."""

    class SoftTimeLimit(BaseException):
        pass

    class Interrupted(Watch):
        def poll(self, timeout: float) -> None:
            assert waiters(client) == 1
            raise SoftTimeLimit

    lock = other.lock("l")
    with client.lock("l"):
        monkeypatch.setattr("jobguard.locking.lock_queue.Watch", Interrupted)
        with pytest.raises(SoftTimeLimit):
            lock.acquire(timeout=60)
        eventually(lambda: waiters(client) == 0)
    in_time(lock.acquire(timeout=30))
    lock.release()


def test_calls_that_need_the_lock_raise_not_holder(client: Client) -> None:
    lock = client.lock("l")
    assert not lock.is_valid()
    for ask in (lambda: lock.fencing_token, lambda: lock.guard, lock.check, lock.release):
        with pytest.raises(NotHolder):
            ask()


@pytest.mark.slow
def test_a_store_that_is_not_there_is_unavailable_at_acquire_and_only_logged_at_the_end(
    own_store: Cluster, caplog: pytest.LogCaptureFixture
) -> None:
    with Client(own_store.endpoints, timeout=30) as client:
        with client.lock("l", ttl=20):
            own_store.crash()
            client.timeout = 0.5
        assert "lock 'l' was not released, and expires within 20 s" in caplog.text
        with pytest.raises(Unavailable):
            client.lock("l", ttl=20).acquire()


@pytest.mark.slow
@pytest.mark.parametrize("what", ["lock", "semaphore"])
def test_a_block_whose_lease_has_ended_says_so_though_the_store_is_away(
    own_store: Cluster, what: str
) -> None:
    """The block ended as if nothing had happened, while another host may have had the lock."""
    with Client(own_store.endpoints, timeout=30) as client:
        block = client.lock("l", ttl=3) if what == "lock" else client.semaphore("s", 1, ttl=3)

        @block
        def work() -> None:
            own_store.crash()
            client.timeout = 0.5
            eventually(lambda: not block.is_valid())

        with pytest.raises(LockLost, match="was lost before its release"):
            work()


def test_holders_says_who_holds_a_lock_and_since_when(client: Client) -> None:
    with client.lock("nightly/digest", ttl=60) as lock:
        (queue,) = holders(client)
        contender = queue.holder.contender
        assert queue.name == contender.name == "nightly/digest"
        assert queue.holder.token == lock.fencing_token
        assert contender.kind == "lock"
        assert contender.pid > 0
        assert contender.host
        assert contender.since.endswith("Z")
        assert 30 < lock.seconds_left() <= 60


def test_a_holder_that_waited_holds_since_the_end_of_its_wait(
    client: Client, other: Client, monkeypatch: pytest.MonkeyPatch
) -> None:
    monkeypatch.setattr(lock_queue, "SHORT_WAIT_S", 0)
    first, second = client.lock("l"), other.lock("l")
    first.acquire()
    with ThreadPoolExecutor(1) as pool:
        waiting = pool.submit(second.acquire)
        eventually(lambda: waiters(client) == 1)
        released = datetime.now(UTC)
        first.release()
        assert waiting.result(30)
    (queue,) = holders(client)
    assert queue.holder.token == second.fencing_token
    # The key has milliseconds, rounded down.
    assert datetime.fromisoformat(queue.holder.contender.since) >= released - timedelta(milliseconds=1)
    second.release()


def test_a_holder_that_waited_needs_no_store_to_begin(
    client: Client, other: Client, monkeypatch: pytest.MonkeyPatch
) -> None:
    """The time at which it took the lock over is for people. Without an answer, the old one stays."""
    monkeypatch.setattr(lock_queue, "SHORT_WAIT_S", 0)

    def fail(*_: object, **how: object) -> bool:
        raise Unavailable("no node answers")

    monkeypatch.setattr(lock_queue.Place, "update", fail)
    first, second = client.lock("l"), other.lock("l")
    first.acquire()
    with ThreadPoolExecutor(1) as pool:
        waiting = pool.submit(second.acquire)
        eventually(lambda: waiters(client) == 1)
        first.release()
        assert waiting.result(30)
    second.release()


def test_a_key_that_goes_at_the_end_of_the_wait_gives_no_lock(
    client: Client, other: Client, monkeypatch: pytest.MonkeyPatch
) -> None:
    """As when the store is restored to an older state just then."""
    monkeypatch.setattr(lock_queue, "SHORT_WAIT_S", 0)
    update = lock_queue.Place.update

    def release_it_first(place: lock_queue.Place, **how: Any) -> bool:
        other.delete(place.key)
        return update(place, **how)

    first, second = client.lock("l"), other.lock("l")
    first.acquire()
    monkeypatch.setattr(lock_queue.Place, "update", release_it_first)
    with ThreadPoolExecutor(1) as pool:
        waiting = pool.submit(second.acquire, 600)
        eventually(lambda: waiters(client) == 1)
        first.release()
        with pytest.raises(LeaseExpired, match="is gone"):
            waiting.result(30)


def test_a_foreign_key_in_the_queue_counts(client: Client) -> None:
    """etcdctl, or a later version of jobguard, may write a value that this version cannot read."""
    client.put(client.key("locks", "l", "abc"), "not json")
    assert not client.lock("l").acquire(timeout=0.05)
    (queue,) = holders(client)
    assert queue.holder.contender.host == ""


@pytest.mark.slow
def test_a_waiter_survives_the_stores_restart(own_store: Cluster) -> None:
    with Client(own_store.endpoints, timeout=30) as client, Client(own_store.endpoints, timeout=30) as other:
        holder = client.lock("l", ttl=60)
        holder.acquire()
        heir, inside = other.lock("l", ttl=60), threading.Event()
        waiting = threading.Thread(target=lambda: heir.acquire() and inside.set())
        waiting.start()
        eventually(lambda: waiters(client) == 1)
        own_store.crash()
        own_store.nodes[0].start()
        own_store.wait_healthy()
        assert not inside.is_set()
        holder.check()
        holder.release()
        in_time(inside.wait(30))
        waiting.join()
        heir.release()  # else its lease is renewed on, when the store is gone, into others' tests


def test_acquire_returns_after_its_timeout(
    client: Client, other: Client, monkeypatch: pytest.MonkeyPatch
) -> None:
    """It does not wait for its next look at its lease, which comes after five seconds."""
    waits, poll = [], Watch.poll

    def noted(watch: Watch, timeout: float) -> Any:
        if threading.current_thread() is threading.main_thread():
            waits.append(timeout)
        return poll(watch, timeout)

    monkeypatch.setattr(Watch, "poll", noted)
    with client.lock("l"):
        started = boottime()
        assert not other.lock("l").acquire(timeout=0.3)
        assert boottime() - started >= 0.3
        assert all(each <= 0.3 for each in waits)
        eventually(lambda: waiters(client) == 0)


def test_locked_says_whether_any_process_leaves_no_room(client: Client, other: Client) -> None:
    with other.lock("order-12"), other.semaphore("api", 2):
        assert client.lock("order-12").locked()
        assert not client.lock("order-1").locked()
        assert not client.semaphore("api", 2).locked()
        with client.semaphore("api", 2) as second:
            assert second.locked()
    assert not client.lock("order-12").locked()


@pytest.mark.parametrize(("timeout", "warnings"), [(True, 1), (-1, 1), (False, 0), (0, 0), (1, 0)])
def test_arguments_that_mean_more_to_a_threading_lock_warn_once(
    client: Client, caplog: pytest.LogCaptureFixture, timeout: float, warnings: int
) -> None:
    _warn_once.cache_clear()
    lock = client.lock("x")
    for _ in range(2):
        assert lock.acquire(timeout)
        lock.release()
    assert caplog.text.count("leave the timeout out") == warnings


def test_a_body_that_has_released_its_lock_keeps_its_own_exception(client: Client) -> None:
    lock = client.lock("x")

    @lock
    def work() -> None:
        lock.release()
        raise SystemExit

    with pytest.raises(SystemExit):
        work()
