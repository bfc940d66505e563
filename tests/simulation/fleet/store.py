"""A store in this process: the node's own request handlers and state machine, with leases in virtual time.

A request is carried out at one moment, as on a cluster whose quorum always agrees. What clients can notice of
a cluster in trouble is simulated on the way to it: see `Network`.
"""

import time
from bisect import bisect_left
from collections.abc import Callable, Coroutine, Sequence
from dataclasses import dataclass
from email.utils import formatdate
from functools import lru_cache
from operator import attrgetter
from types import SimpleNamespace
from typing import Any

from jobguard.etcd import wire
from jobguard.etcd.http import AnswerLost, Endpoint, HttpAnswer, NotConnected
from jobguard.etcd.wire import int64
from jobguard_store.api import health, responses
from jobguard_store.api.http_exchange import error_body, http_status
from jobguard_store.api.responses import header
from jobguard_store.api.routes import UNARY
from jobguard_store.cluster.members import MemberInfo
from jobguard_store.errors import Compacted, NoLeader, StoreError
from jobguard_store.machine.apply import Machine
from jobguard_store.machine.commands import Command, ExpireLease, GrantLease, Range, RevokeLease, Txn
from jobguard_store.machine.results import ChangeEvent, HistoricRange
from jobguard_store.node.node import Answer, Header, LeaseStatus, NodeStatus
from jobguard_store.tls import TlsFiles
from tests.simulation.fleet.kernel import Kernel, Strand

URL = "http://store.example:2379"
_TERM = 2
_TTL_MIN_S = 2


def _result(coroutine: Coroutine[Any, Any, Any]) -> Any:
    """Run a request handler, which never waits here."""
    try:
        coroutine.send(None)
    except StopIteration as end:
        return end.value
    raise AssertionError("a handler waited")


class Store:
    """One cluster. It takes the place of a `Node` for the request handlers."""

    lease_ttl_min = _TTL_MIN_S
    backup_schedule = SimpleNamespace(status=lambda: None)  # it makes no backups
    disk_full = disk_hangs = file_is_gone = authentication_is_on = False
    slow_fsync_s = 0.0
    copying_members = ()
    unsupported_uvicorn = ""
    config = SimpleNamespace(listen_client_urls=(), client_tls=TlsFiles(), peer_tls=TlsFiles())

    def __init__(self, kernel: Kernel, cluster_id: int = 7001) -> None:
        self.kernel = kernel
        self.machine = Machine()
        self.cluster_id = cluster_id
        self.quorum = True
        self.is_down, self.shutdowns = False, 0
        self.transactions = 0  # without those that only read, as beats do twice a second
        self._expires: dict[int, float] = {}  # when, by lease
        self.on_changes: Callable[[Sequence[ChangeEvent]], None] = lambda events: None
        self._history: list[ChangeEvent] = []
        self._watching: dict[Strand, wire.WatchCreateRequest] = {}
        self._read: dict[bytes, bytes] = {}  # the answers to requests that only read, since the last change

    def handle(self, path: str, body: bytes) -> tuple[int, bytes]:
        """Answer a request at this moment. Returns the HTTP status and the body."""
        if path in ("/version", "/livez"):  # the body of the second is not read
            return 200, _result(health.version(self, b""))[2]  # type: ignore[arg-type]
        if path == "/metrics":  # this store has no quota
            return 200, b"etcd_server_quota_backend_bytes 0\njobguard_quota_used_bytes 0\n"
        try:
            if not self.quorum and b'"serializable":true' not in body:
                raise NoLeader
            if path == "/v3/lease/keepalive":
                return 200, self._keepalive(body)
            return 200, self._read.get(body) or self._carry_out(path, body)
        except StoreError as error:
            return int(http_status(error)), error_body(error)

    def _carry_out(self, path: str, body: bytes) -> bytes:
        before = self.transactions
        parts = _result(UNARY[path](self, body))  # type: ignore[arg-type]
        answer = parts if isinstance(parts, bytes) else b"".join(parts)
        if path == "/v3/kv/txn" and self.transactions == before:
            self._read[body] = answer
        return answer

    def _keepalive(self, body: bytes) -> bytes:
        lease = int(wire.decode_request(body, wire.LeaseKeepAliveRequest).ID)
        ttl = 0
        if lease in self._expires:
            ttl = self.machine.leases.ttl(lease)
            self._expires[lease] = self.kernel.now + ttl
        head = header(self, self.machine.revision)  # type: ignore[arg-type]
        return wire.stream_line(wire.LeaseKeepAliveResponse(header=head, ID=int64(lease), TTL=int64(ttl)))

    def start_again(self) -> None:
        """Accept requests again after `shut_down`. Each lease begins again with its full TTL."""
        self.is_down, self.quorum = False, True
        for lease in self._expires:
            self._expires[lease] = self.kernel.now + self.machine.leases.ttl(lease)

    def shut_down(self) -> None:
        """Close all connections and refuse new ones, as a store of one node does while it restarts."""
        self.is_down, self.quorum = True, False
        self.shutdowns += 1
        for strand in self._watching:
            self.kernel.wake(strand)

    def become(self, state: Machine, cluster_id: int) -> None:
        """Go on as another cluster, as after a restore. All connections are lost."""
        self.machine, self.cluster_id, self._history = state, cluster_id, []
        self._expires, self._read = {}, {}
        for lease in state.leases.ids():  # each begins again with its full TTL
            self._expires[lease] = self.kernel.now + (state.leases.ttl(lease) or 0)
            self._expire_in_time(lease)
        for strand in self._watching:
            self.kernel.wake(strand)

    # --- what handlers ask a node ---

    def header(self) -> Header:
        return Header(self.cluster_id, 1, self.machine.revision, _TERM)

    def members(self) -> list[MemberInfo]:
        return [MemberInfo(id=1, name="s1", peer_urls=(URL,), client_urls=(URL,), is_learner=False)]

    def status(self) -> NodeStatus:
        return NodeStatus(0, 0, 1, 1, _TERM, 1, (), is_learner=False)

    async def read_barrier(self) -> None:
        return

    async def give_way(self) -> None:
        return

    async def propose(self, command: Command) -> Answer:
        applied = self.machine.apply(command, _TERM)
        self.transactions += 1
        self._read.clear()
        if isinstance(applied.result, StoreError):
            raise applied.result
        if isinstance(command, GrantLease):
            self._expires[command.id] = self.kernel.now + command.ttl
            self._expire_in_time(command.id)
        elif isinstance(command, RevokeLease | ExpireLease):
            self._expires.pop(command.id, None)
        if applied.events:
            self._history += applied.events
            self.on_changes(applied.events)
            for strand, request in self._watching.items():
                if any(_concerns(event, request) for event in applied.events):
                    self.kernel.wake(strand)
        return Answer(applied.result, applied.revision)

    async def range(self, request: Range, *, serializable: bool) -> Answer:
        result = self.machine.range(request)
        if isinstance(result, HistoricRange):
            raise Compacted(self.machine.revision)  # the client then begins again at the newest revision
        return Answer(result, self.machine.revision)

    async def read_txn(self, txn: Txn, *, serializable: bool) -> Answer:
        return Answer(self.machine.read_txn(txn), self.machine.revision)

    async def time_to_live(self, lease: int, *, keys: bool) -> LeaseStatus:
        if lease not in self._expires:
            return LeaseStatus(-1, 0, ())
        left = int(self._expires[lease] - self.kernel.now)
        attached = tuple(self.machine.leases.keys(lease)) if keys else ()
        return LeaseStatus(left, self.machine.leases.ttl(lease), attached)

    # --- leases ---

    def _expire_in_time(self, lease: int) -> None:
        def look() -> None:
            ends = self._expires.get(lease)
            if ends is None:
                return
            if not self.quorum:  # the next leader gives every lease its full TTL
                self._expires[lease] = self.kernel.now + self.machine.leases.ttl(lease)
            elif ends <= self.kernel.now:
                _result(self.propose(ExpireLease(lease, _TERM)))
                return
            self.kernel.call_at(self._expires[lease], look)

        self.kernel.call_at(self._expires[lease], look)

    # --- watches ---

    def events_from(self, request: wire.WatchCreateRequest, revision: int) -> list[ChangeEvent]:
        """Return the changes that a watcher wants, from `revision` on."""
        if revision > self.machine.revision:
            return []
        first = bisect_left(self._history, revision, key=attrgetter("revision"))
        return [event for event in self._history[first:] if _concerns(event, request)]


def _concerns(event: ChangeEvent, request: wire.WatchCreateRequest) -> bool:
    key, end = event.record.key, request.range_end
    return key == request.key or (key >= request.key and (end == b"\0" or key < end))


@dataclass(eq=False)
class Network:
    """The way between the fleet and the store. Answers and requests may be lost on it."""

    store: Store
    latency_s: tuple[float, float] = (0.0002, 0.002)
    loses_request: float = 0.0  # how likely
    loses_answer: float = 0.0
    lossy_until: float = 0.0

    def latency(self) -> float:
        return self.store.kernel.random.uniform(*self.latency_s)

    def reaches(self) -> bool:
        strand = self.store.kernel.running
        assert strand is not None
        return bool(strand.process.host.reaches_store)  # type: ignore[attr-defined]


@lru_cache(maxsize=1)
def _date(second: int) -> bytes:
    return formatdate(second, usegmt=True).encode()


class Connection:
    """Takes the place of jobguard's connection to a node."""

    network: Network

    def __init__(self, endpoint: Endpoint, timeout: float, certificates: object = None) -> None:
        self._url = endpoint.url
        self.reusable = True
        self._closed = False
        self._watch: wire.WatchCreateRequest | None = None
        self._next = 0
        self._reading: Strand | None = None
        self._cluster_id = self.network.store.cluster_id
        self._shutdowns = self.network.store.shutdowns
        if self.network.store.is_down:
            raise NotConnected(f"{endpoint.url}: connection refused")
        if not self.network.reaches():
            time.sleep(timeout)
            raise NotConnected(f"{endpoint.url}: timed out")

    def still_open(self) -> bool:
        store = self.network.store
        return not self._closed and (self._cluster_id, self._shutdowns) == (store.cluster_id, store.shutdowns)

    def exchange(self, request: bytes, deadline: float) -> HttpAnswer:
        network, chance = self.network, self.network.store.kernel.random
        self.reusable = False
        if deadline <= time.monotonic():
            raise NotConnected(f"{self._url}: timed out before the request was sent")
        time.sleep(network.latency())
        if not network.reaches() or chance.random() < network.loses_request:
            self._time_out(deadline)
        if not self.still_open():
            raise AnswerLost("the connection was closed")
        head, _, body = request.partition(b"\r\n\r\n")
        path, asked_at = head.split(b" ", 2)[1].decode(), network.store.kernel.now
        status, answer = network.store.handle(path, body)
        date = _date(int(time.time() - self._clock_ahead()))
        time.sleep(network.latency())
        if not network.reaches() or chance.random() < network.loses_answer:
            self._time_out(deadline)
        self.reusable = True
        strand = network.store.kernel.running
        assert strand is not None
        process: Any = strand.process
        if status == 200:  # an error does not name its cluster
            process.met_clusters.setdefault(self._cluster_id, network.store.kernel.now)
        if status == 200 and path.endswith(("/lease/grant", "/lease/keepalive")) and b'"TTL"' in answer:
            process.renewed_at.append(asked_at)
        # A node also tells its status without a quorum. And no thread knows what another one has heard.
        if status == 200 and network.store.quorum and strand is process.main:
            process.store_answered_at = network.store.kernel.now
        return HttpAnswer(status, date, answer)

    def _clock_ahead(self) -> float:
        strand = self.network.store.kernel.running
        assert strand is not None
        return float(strand.process.host.clock_ahead_s)  # type: ignore[attr-defined]

    def _time_out(self, deadline: float) -> None:
        time.sleep(deadline - time.monotonic())
        raise AnswerLost("timed out")

    # --- watches ---

    def open_stream(self, request: bytes, deadline: float) -> HttpAnswer | None:
        body = request.partition(b"\r\n\r\n")[2]
        self._watch = wire.decode_request(body, wire.WatchRequest).create_request
        assert self._watch is not None
        self._next = int(self._watch.start_revision) or self.network.store.machine.revision + 1
        self._created = False
        return None

    def chunk(self, deadline: float) -> bytes | None:
        store, kernel = self.network.store, self.network.store.kernel
        assert self._watch is not None
        if not self._created:
            self._created = True
            return self._line(created=True)
        while self.still_open():
            if self.network.reaches():
                found = store.events_from(self._watch, self._next)
                self._next = max(self._next, store.machine.revision + 1)
                if found:
                    return self._line(found)
            left = deadline - time.monotonic()
            if left <= 0:
                raise TimeoutError("timed out")
            self._reading = kernel.running
            assert self._reading is not None
            store._watching[self._reading] = self._watch
            kernel.pause(left)
            store._watching.pop(self._reading, None)
        return None

    def _line(self, events: list[ChangeEvent] | None = None, *, created: bool = False) -> bytes:
        store = self.network.store
        head = header(store, store.machine.revision)  # type: ignore[arg-type]
        message = wire.WatchResponse(header=head, created=created)
        if events is None:
            return wire.stream_line(message)
        return wire.result_line(_result(responses.watch_body(message, events, False, store.give_way)))

    def interrupt(self) -> None:
        self._closed = True
        if self._reading is not None:
            self.network.store.kernel.wake(self._reading)

    def close(self) -> None:
        self._closed = True
