"""A process may pause at any line. Nothing is lost by that, and no answer is wrong."""

import select
import socket
import threading
import time
from collections.abc import Sequence
from types import SimpleNamespace
from typing import Any

import pytest

from jobguard import session as sessions
from jobguard import watch as watches
from jobguard.client import Client, Known
from jobguard.errors import LeaseExists, LeaseExpired, LockLost
from jobguard.etcd.endpoints import Node
from jobguard.etcd.http import AnswerLost, Connection, NotConnected
from jobguard.etcd.wire import KeyValue
from jobguard.lock import holders
from jobguard.locking.lock_queue import Kind, Place, root
from jobguard.session import Session, State
from jobguard.system.clock import boottime
from tests.etcd.scripted_server import answering
from tests.harness.patience import in_time
from tests.harness.stores import eventually

PATIENCE_S = 20


def test_a_watch_that_is_closed_while_it_connects_ends(monkeypatch: pytest.MonkeyPatch) -> None:
    """`close` finds no connection to interrupt, so the thread that connects must look before it waits."""
    dial = Node.dial

    def closed_by_another(node: Node, deadline: float) -> object:
        watch.close()
        return dial(node, deadline)

    with socket.create_server(("127.0.0.1", 0)) as listener:
        watch = Client(f"http://127.0.0.1:{listener.getsockname()[1]}").watch("k", start_revision=1)
        monkeypatch.setattr(watches, "IDLE", 1000.0)
        monkeypatch.setattr(watches, "NODE_TIMEOUT_S", 1000.0)
        monkeypatch.setattr(Node, "dial", closed_by_another)
        reader = threading.Thread(target=lambda: watch.poll(1000), daemon=True)
        reader.start()
        with listener.accept()[0] as node:  # it is slow, too
            node.sendall(b"HTTP/1.1 200 OK\r\nTransfer-Encoding: chunked\r\n\r\n")
            reader.join(PATIENCE_S)
            assert not reader.is_alive()


def test_a_callback_added_during_the_callbacks_for_a_loss_is_called(
    client: Client, other: Client, monkeypatch: pytest.MonkeyPatch
) -> None:
    tell, lost = Session._start_callbacks, [threading.Event() for _ in range(2)]

    def register_another(session: Session, state: State) -> None:
        tell(session, state)
        if not lost[1].is_set() and state is State.LOST and session is ours:
            monkeypatch.setattr(Session, "_start_callbacks", tell)
            session.on_lost(lost[1].set)

    ours = client.session(2)
    monkeypatch.setattr(Session, "_start_callbacks", register_another)
    ours.on_lost(lost[0].set)
    other.revoke(ours.lease_id)
    in_time(all(each.wait(PATIENCE_S) for each in lost))


def test_a_lease_that_was_seen_as_lost_is_never_held_again(
    client: Client, monkeypatch: pytest.MonkeyPatch
) -> None:
    """The renewal is in time, but another thread sees the old deadline pass before the new one is stored."""
    seen: list[State] = []

    class Renewing:
        """Answers a renewal. Before the next line the deadline passes, and another thread reads the state."""

        known_cluster_id = client.known_cluster_id

        def keepalive(self, lease: int, timeout: float) -> int:
            monkeypatch.setattr(sessions, "boottime", self.now)
            return 30

        def now(self) -> float:
            monkeypatch.setattr(sessions, "boottime", lambda: session._deadline + 1)
            seen.append(session.state)
            monkeypatch.setattr(sessions, "boottime", boottime)
            return boottime()

    with client.session(30) as session:
        monkeypatch.setattr(session, "_renewing_client", Renewing())
        assert not session._renew()
        assert (seen, session.state) == ([State.LOST], State.LOST)


class StandingStill:
    """Pauses the process after it has sent a request, until long after the deadline."""

    def __init__(self, connection: Connection, monkeypatch: pytest.MonkeyPatch) -> None:
        self.clock, self.connection, self.send = 0.0, connection, connection._send
        monkeypatch.setattr("jobguard.etcd.http.time", SimpleNamespace(monotonic=lambda: self.clock))
        monkeypatch.setattr(connection, "_send", self.stand_still)

    def stand_still(self, request: bytes) -> None:
        self.send(request)
        assert select.select([self.connection._socket], [], [], PATIENCE_S)[0]
        self.clock += 100


def test_an_answer_that_came_in_time_counts(monkeypatch: pytest.MonkeyPatch) -> None:
    with answering(b"HTTP/1.1 200 OK\r\nContent-Length: 2\r\n\r\n{}", close=False) as endpoint:
        connection = Connection(endpoint, PATIENCE_S)
        StandingStill(connection, monkeypatch)
        assert connection.exchange(endpoint.request("/x", b"{}"), 1.0).body == b"{}"
        connection.close()


def test_a_node_that_never_stops_sending_does_not_keep_the_caller(monkeypatch: pytest.MonkeyPatch) -> None:
    head = b"HTTP/1.1 200 OK\r\nTransfer-Encoding: chunked\r\n\r\n"
    with answering(head, b"5\r\nabcde\r\n" * 40_000, close=False) as endpoint:
        connection = Connection(endpoint, PATIENCE_S)
        StandingStill(connection, monkeypatch)
        with pytest.raises(AnswerLost, match="timed out"):
            connection.exchange(endpoint.request("/x", b"{}"), 1.0)
        connection.close()


def test_a_request_that_was_not_sent_has_no_unknown_outcome(monkeypatch: pytest.MonkeyPatch) -> None:
    with answering(b"") as endpoint:
        connection = Connection(endpoint, PATIENCE_S)
        monkeypatch.setattr("jobguard.etcd.http.time", SimpleNamespace(monotonic=lambda: 100.0))
        with pytest.raises(NotConnected, match="timed out before"):
            connection.exchange(endpoint.request("/x", b"{}"), 1.0)
        connection.close()


def test_a_lock_that_was_lost_before_its_release_is_lost_though_that_was_sent_twice(
    client: Client, other: Client, monkeypatch: pytest.MonkeyPatch
) -> None:
    """The key was gone at the second sending, but the first may not be what deleted it."""
    known = Client.txn_known

    def again(*args: Any, **options: Any) -> Known:
        return Known(known(*args, **options).response, repeated=True)

    lock = client.lock("l")
    assert lock.acquire()
    place = lock._holds[0].place
    other.revoke(place.session.lease_id)
    place.session._deadline = boottime() - 1
    monkeypatch.setattr(Client, "txn_known", again)
    with pytest.raises(LockLost):
        lock.release()


def test_a_lock_that_was_free_before_the_deadline_is_acquired(
    client: Client, other: Client, monkeypatch: pytest.MonkeyPatch
) -> None:
    """The process did not run until after the deadline, but the lock was free before."""
    before, ended = other.lock("l"), Place._wait_for_predecessor

    def stand_still(place: Place, deadline: float) -> bool:
        before.release()
        return ended(place, time.monotonic())

    assert before.acquire()
    monkeypatch.setattr(Place, "_wait_for_predecessor", stand_still)
    lock = client.lock("l")
    assert lock.acquire(1000)
    lock.release()


@pytest.mark.parametrize("queue", ["lock", "election"])
@pytest.mark.parametrize("busy", [False, True])
def test_a_turn_that_comes_after_the_lease_has_ended_does_not_count(
    client: Client, other: Client, monkeypatch: pytest.MonkeyPatch, queue: Kind, busy: bool
) -> None:
    """It has ended by this host's clock. The store may still have it: a new leader renews all leases."""
    before, stand = f"{root(other, queue, 'x')}/before", Place._set_position

    def stand_still(place: Place, own: KeyValue, others: Sequence[KeyValue]) -> None:
        stand(place, own, others)
        if others:
            other.delete(before)
        else:
            place.session._deadline = boottime() - 1

    if busy:
        other.put(before, "")
    monkeypatch.setattr(Place, "_set_position", stand_still)
    with pytest.raises(LeaseExpired):
        client.lock("x", 600).acquire(600) if queue == "lock" else client.election("x", 600).campaign("", 600)
    eventually(lambda: holders(other, kind=queue) == [], what="the end of its place")


def test_a_lease_that_ended_before_its_answer_was_read_is_replaced(
    client: Client, other: Client, monkeypatch: pytest.MonkeyPatch
) -> None:
    call = Client._call
    granted: list[int] = []

    def answer_lost(self: Client, path: str, request: Any, *args: Any, **options: Any) -> Any:
        answer = call(self, path, request, *args, **options)
        if path == "/v3/lease/grant" and not granted:
            granted.append(int(request.ID))
            other.revoke(granted[0])
            raise LeaseExists(9, "sent again after a while")
        return answer

    monkeypatch.setattr(Client, "_call", answer_lost)
    grant = client.grant(60)
    assert grant.id not in granted
    assert grant.ttl == 60
    assert client.keepalive(grant.id) == 60
