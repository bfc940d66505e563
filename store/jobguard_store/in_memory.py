"""A store without Raft, a file or a socket, for the tests of programs that use jobguard.

The real handlers check each request, the real state machine carries it out, and the real lessor counts the
time of leases. `MemoryNode` only connects them, as `Node` does. It applies a command at once, so no handler
ever waits, and none needs an event loop.

Invariant: importing this module needs no package of the extra `store`, apart from sortedcontainers.
"""

from __future__ import annotations

from bisect import bisect_left
from collections.abc import Awaitable, Callable
from operator import attrgetter
from types import SimpleNamespace
from typing import TYPE_CHECKING, Any, cast

import msgspec

from jobguard.etcd import wire
from jobguard.etcd.wire import int64
from jobguard_store.api import health, responses
from jobguard_store.api.http_exchange import error_body, http_status
from jobguard_store.api.routes import UNARY
from jobguard_store.cluster.member_info import MemberInfo
from jobguard_store.config import NodeConfig
from jobguard_store.errors import StoreError
from jobguard_store.machine.apply import Machine
from jobguard_store.machine.commands import (
    Command,
    Compact,
    DeleteRange,
    ExpireLease,
    Range,
    RevokeLease,
    Txn,
)
from jobguard_store.machine.keyspace import Keyspace
from jobguard_store.machine.results import ChangeEvent, HistoricRange, TxnResult
from jobguard_store.node.answers import Answer, Header, LeaseStatus, NodeStatus
from jobguard_store.serving.history import Interest
from jobguard_store.serving.leases import Lessor

if TYPE_CHECKING:
    from jobguard_store.node.node import Node


_MEMBER = 1
_TERM = 2
_SERVED = ("/v3/kv/", "/v3/lease/", "/v3/cluster/member/list", "/v3/maintenance/status")


def result_of[T](handler: Awaitable[T]) -> T:
    """Run a handler that never waits."""
    try:
        next(handler.__await__())
    except StopIteration as end:
        return cast(T, end.value)
    raise AssertionError("a handler has waited")


class MemoryNode:
    """A cluster of one member. Only one thread at a time may call it."""

    config = NodeConfig()
    lease_ttl_min = 2
    backup_schedule = SimpleNamespace(status=lambda: None)
    disk_full = False
    disk_hangs = False
    slow_fsync_s = 0.0
    file_is_gone = False
    unsupported_uvicorn = ""
    copying_members = ()
    authentication_is_on = False

    def __init__(self, cluster_id: int, url: str, clock: Callable[[], float]) -> None:
        self.machine = Machine()
        self.cluster_id = cluster_id
        self._url = url
        self._clock = clock
        self._as_node = cast("Node", self)
        self._history: list[ChangeEvent] = []
        self._lessor = Lessor()
        self._lessor.start(_TERM, (), clock())

    def handle(self, path: str, body: bytes) -> tuple[int, bytes]:
        """Answer a request with an HTTP status and a body."""
        if path in ("/version", "/livez"):
            return 200, result_of(health.version(self._as_node, b""))[2]
        if path == "/metrics":
            return 200, b"etcd_server_quota_backend_bytes 0\njobguard_quota_used_bytes 0\n"
        if path == "/v3/lease/keepalive":
            return 200, self._keepalive(wire.decode_request(body, wire.LeaseKeepAliveRequest))
        if not (path in UNARY and path.startswith(_SERVED)):
            return 501, b"the test store has no members or users to manage: use jobguard.testing.node()"
        try:
            answer = result_of(UNARY[path](self._as_node, body))
        except StoreError as error:
            return int(http_status(error)), error_body(error)
        return 200, answer if isinstance(answer, bytes) else b"".join(answer)

    def clear(self) -> None:
        """Remove all keys, leases and history. Revisions continue, so fencing tokens still grow."""
        for lease in self.machine.leases.ids():
            self._apply(RevokeLease(lease))
        self._apply(DeleteRange(b"\0", b"\0"))
        if self.machine.compact_revision < self.machine.revision:
            self._apply(Compact(self.machine.revision))
        del self._history[: self._position(self.machine.revision)]

    def _apply(self, command: Command) -> Answer:
        applied = self.machine.apply(command, _TERM)
        self._lessor.applied(command, applied, self._clock())
        if isinstance(applied.result, StoreError):
            raise applied.result
        self._history += applied.events
        return self._answer(applied.result)

    # --- leases ---

    def expire_leases(self) -> None:
        for lease in self._lessor.expired(self._clock()):
            self._apply(ExpireLease(lease, _TERM))

    def _keepalive(self, request: wire.LeaseKeepAliveRequest) -> bytes:
        ttl = self._lessor.renew(int(request.ID), self._clock())
        head = responses.header(self._as_node)
        return wire.stream_line(wire.LeaseKeepAliveResponse(header=head, ID=request.ID, TTL=int64(ttl)))

    # --- watches and older revisions ---

    def watch_created(self) -> bytes:
        return wire.stream_line(wire.WatchResponse(header=responses.header(self._as_node), created=True))

    def watch_line(self, request: wire.WatchCreateRequest, revision: int) -> bytes:
        """Return a watcher's message with the changes from `revision` on. It is empty if there are none."""
        head = responses.header(self._as_node)
        if revision < self.machine.compact_revision:
            compacted = int64(self.machine.compact_revision)
            return wire.stream_line(
                wire.WatchResponse(header=head, canceled=True, compact_revision=compacted)
            )
        events = Interest(request.key, request.range_end).select(self._history[self._position(revision) :])
        if not events:
            return b""
        body = responses.watch_body(wire.WatchResponse(header=head), events, request.prev_kv, self.give_way)
        return wire.result_line(result_of(body))

    def _position(self, revision: int) -> int:
        """Return where the history reaches `revision`."""
        return bisect_left(self._history, revision, key=attrgetter("revision"))

    def _answer(self, result: object) -> Answer:
        return Answer(self._with_older_reads(result), self.machine.revision)

    def _with_older_reads(self, result: object) -> Any:
        if isinstance(result, TxnResult):
            return msgspec.structs.replace(
                result, responses=tuple(map(self._with_older_reads, result.responses))
            )
        if isinstance(result, HistoricRange):
            then = {
                event.record.key: event.record for event in self._history[: self._position(result.at + 1)]
            }
            keys = Keyspace(record for record in then.values() if record.version)
            return keys.range(result.request, result.revision)
        return result

    # --- what handlers ask a node ---

    def header(self) -> Header:
        return Header(self.cluster_id, _MEMBER, self.machine.revision, _TERM)

    def members(self) -> list[MemberInfo]:
        return [MemberInfo(id=_MEMBER, name="s1", peer_urls=(self._url,), client_urls=(self._url,))]

    def status(self) -> NodeStatus:
        return NodeStatus(
            db_size=0,
            db_size_in_use=0,
            leader=_MEMBER,
            raft_index=1,
            raft_term=_TERM,
            applied_index=1,
            errors=(),
            is_learner=False,
        )

    async def read_barrier(self) -> None:
        """Every write is already applied."""

    async def give_way(self) -> None:
        """No other request is in progress."""

    async def give_space_back(self) -> None:
        """There is no file to shrink."""

    async def propose(self, command: Command) -> Answer:
        return self._apply(command)

    async def range(self, request: Range, *, serializable: bool) -> Answer:
        return self._answer(self.machine.range(request))

    async def read_txn(self, txn: Txn, *, serializable: bool) -> Answer:
        return self._answer(self.machine.read_txn(txn))

    async def leases(self) -> list[int]:
        return self.machine.leases.ids()

    async def time_to_live(self, lease_id: int, *, keys: bool) -> LeaseStatus:
        remaining, granted = self._lessor.remaining(lease_id, self._clock())
        return LeaseStatus(remaining, granted, tuple(self.machine.leases.keys(lease_id)) if keys else ())
