"""Handle locks and elections. Each caller has a key in a queue, and the oldest key holds the lock or leads.

All keys of one queue have the same prefix. A caller waits until the key just before its own is deleted, so
each deletion wakes only one caller. To watch this node's own state is enough, because a node that has the
caller's key also has all older keys.

Invariant: after the wait, a linearizable read must confirm that the caller's key still exists, because its
lease may have expired meanwhile.
"""

from __future__ import annotations

import asyncio
from collections.abc import AsyncIterator, Iterator
from contextlib import aclosing, contextmanager, suppress
from typing import TYPE_CHECKING, NamedTuple

from jobguard.etcd import wire
from jobguard.etcd.wire import int64
from jobguard_store.api.http_exchange import GRPC, JSON, Exchange, decode
from jobguard_store.api.kv import delete_command
from jobguard_store.api.lease import grant_with_new_id
from jobguard_store.api.responses import Body, header, key_value
from jobguard_store.errors import (
    Compacted,
    CorruptCluster,
    InvalidAuthToken,
    InvalidRequest,
    KeyNotProvided,
    LeaderKeyNotProvided,
    LeaseNotFound,
    NobodyElected,
    NoSpace,
    NotElected,
    OutcomeUnknown,
    PermissionDenied,
    RecipeRefused,
    SessionExpired,
    StoreError,
    UserEmpty,
)
from jobguard_store.machine.commands import (
    Compare,
    CompareTarget,
    DeleteRange,
    Put,
    Range,
    SortOrder,
    SortTarget,
    Txn,
)
from jobguard_store.machine.results import ChangeKind, PutResult, RangeResult, Record, TxnResult
from jobguard_store.node.answers import Answer
from jobguard_store.serving.watches import prefix_end

if TYPE_CHECKING:
    from jobguard_store.node.node import Node

# A caller without a lease gets one with this TTL, and has to renew it.
LEASE_TTL_S = 60
_ERRORS_WITH_CODES = (
    InvalidRequest,
    LeaseNotFound,
    NoSpace,
    CorruptCluster,
    InvalidAuthToken,
    PermissionDenied,
)


# --- the queue ----------------------------------------------------------------------------------------------


class _QueuedKey(NamedTuple):
    prefix: bytes
    key: bytes
    lease: int
    # This is the key's create_revision, which is its place in the queue and its fencing token.
    revision: int
    # This is the revision of the txn that queued the key. `is_first` describes the queue at that revision.
    answered: int
    value: bytes
    is_first: bool

    async def wait_until_first(self, node: Node) -> int | None:
        """Wait until this key is the oldest in its queue. Returns a revision at which it was the oldest.

        Returns None if the key was deleted meanwhile. If the wait fails or is cancelled, the key is deleted.
        """
        if self.is_first:
            return self.answered
        with _as_recipe_errors():
            try:
                while (previous := await self._previous(node)) is not None:
                    await _wait_until_deleted(node, *previous)
                own = await node.range(Range(self.key), serializable=False)
            except BaseException:
                with suppress(StoreError, OutcomeUnknown):
                    await self.leave(node)
                raise
        kvs = own.result.kvs
        return own.revision if kvs and kvs[0].create_revision == self.revision else None

    async def _previous(self, node: Node) -> tuple[bytes, int] | None:
        """Return the key just before this one in the queue, and a revision at which that key existed.

        Returns None if this key is the oldest.
        """
        last = Range(
            self.prefix,
            prefix_end(self.prefix),
            limit=1,
            sort_order=SortOrder.DESCEND,
            sort_target=SortTarget.CREATE,
            keys_only=True,
            max_create_revision=self.revision - 1,
        )
        answer = await node.range(last, serializable=True)
        return (answer.result.kvs[0].key, answer.revision) if answer.result.kvs else None

    async def leave(self, node: Node) -> None:
        await node.propose(Txn((_created_at(self.key, self.revision),), (DeleteRange(self.key),)))


async def _enter_queue(node: Node, name: bytes, lease: int, value: bytes = b"") -> _QueuedKey:
    """Put a key for `lease` into the queue of the lock or election `name`, unless it is there already."""
    with _as_recipe_errors():
        lease = lease or await _grant_lease(node)
        entering = asyncio.ensure_future(_put_key(node, name + b"/", lease, value))
        try:
            queued, _ = await asyncio.shield(entering)
        except asyncio.CancelledError:
            with suppress(StoreError, OutcomeUnknown):
                queued, is_new = await entering
                # Otherwise the callers behind this key would wait for as long as the client renews its lease.
                if is_new:
                    await queued.leave(node)
            raise
    return queued


async def _put_key(node: Node, prefix: bytes, lease: int, value: bytes) -> tuple[_QueuedKey, bool]:
    """Put the lease's key into the queue, unless it is there. Returns the key, and whether it is new."""
    key = prefix + b"%x" % lease
    owner = _oldest(prefix)
    answer = await node.propose(
        Txn((_created_at(key, 0),), (Put(key, value, lease), owner), (Range(key), owner))
    )
    assert isinstance(answer.result, TxnResult)
    own, owners = answer.result.responses
    assert isinstance(owners, RangeResult)
    first: Record = owners.kvs[0]
    is_new = isinstance(own, PutResult)
    if isinstance(own, PutResult):
        revision = own.revision
    else:
        assert isinstance(own, RangeResult)
        revision = own.kvs[0].create_revision
        value = own.kvs[0].value
    is_first = first.create_revision == revision
    return _QueuedKey(prefix, key, lease, revision, answer.revision, value, is_first), is_new


async def _grant_lease(node: Node) -> int:
    return int((await grant_with_new_id(node, LEASE_TTL_S)).result.id)


async def _wait_until_deleted(node: Node, key: bytes, since: int) -> None:
    """Wait until `key`, which existed at revision `since`, is deleted.

    This returns early if the history after `since` has been compacted. So the caller must check whether the
    key still exists.
    """
    async with aclosing(node.watch(key, start_revision=since + 1, no_put=True)) as deletions:
        with suppress(Compacted, StopAsyncIteration):
            await anext(deletions)


def _oldest(prefix: bytes) -> Range:
    """Return a command that reads the oldest key under `prefix`."""
    return Range(
        prefix,
        prefix_end(prefix),
        limit=1,
        sort_order=SortOrder.ASCEND,
        sort_target=SortTarget.CREATE,
    )


def _created_at(key: bytes, revision: int) -> Compare:
    """Return a txn's condition that `key` was created at `revision`. 0 means that it does not exist."""
    return Compare(key, target=CompareTarget.CREATE, number=revision)


@contextmanager
def _as_recipe_errors() -> Iterator[None]:
    """Replace errors in this block by RecipeRefused, which has the same text but the gRPC code UNKNOWN.

    Clients get the same from etcd, whose locks and elections pass on only the text of the store's errors.
    """
    try:
        yield
    except _ERRORS_WITH_CODES as error:
        raise RecipeRefused(str(error)) from None


# --- locks --------------------------------------------------------------------------------------------------
# The oldest key under a lock's name holds the lock, until the key is deleted or its lease expires.


async def lock(node: Node, exchange: Exchange) -> None:
    """Queue the caller, and answer once it holds the lock. If it disconnects first, it leaves the queue."""
    request = decode(await exchange.body(), wire.LockRequest)
    answer = await exchange.while_there(_lock(node, request))
    await exchange.answer(200, (JSON, GRPC), wire.encode(answer))


async def _lock(node: Node, request: wire.LockRequest) -> wire.LockResponse:
    queued = await _enter_queue(node, request.name, int(request.lease))
    revision = await queued.wait_until_first(node)
    if revision is None:
        raise SessionExpired
    return wire.LockResponse(header=header(node, revision), key=queued.key)


async def unlock(node: Node, body: bytes) -> Body:
    """Release a lock by deleting its key. As in etcd, any caller that knows the key may do so."""
    request = decode(body, wire.UnlockRequest)
    with _as_recipe_errors():
        answer = await node.propose(delete_command(wire.DeleteRangeRequest(key=request.key)))
    return wire.encode(wire.Response(header=header(node, answer.revision)))


# --- elections ----------------------------------------------------------------------------------------------
# The oldest key under an election's name belongs to the leader. Its value is what the leader proclaims.


async def campaign(node: Node, exchange: Exchange) -> None:
    """Queue the caller, and answer once it leads. If it disconnects first, it leaves the queue."""
    request = decode(await exchange.body(), wire.CampaignRequest)
    answer = await exchange.while_there(_campaign(node, request))
    await exchange.answer(200, (JSON, GRPC), wire.encode(answer))


async def _campaign(node: Node, request: wire.CampaignRequest) -> wire.CampaignResponse:
    queued = await _enter_queue(node, request.name, int(request.lease), request.value)
    leader = wire.LeaderKey(
        name=request.name,
        key=queued.key,
        rev=int64(queued.revision),
        lease=int64(queued.lease),
    )
    if queued.value != request.value:
        await _proclaim(node, leader, request.value)
    if await queued.wait_until_first(node) is None:
        raise NotElected
    return wire.CampaignResponse(header=header(node, queued.answered), leader=leader)


async def proclaim(node: Node, body: bytes) -> Body:
    request = decode(body, wire.ProclaimRequest)
    answer = await _proclaim(node, _checked(request.leader), request.value)
    return wire.encode(wire.Response(header=header(node, answer.revision)))


async def _proclaim(node: Node, leader: wire.LeaderKey, value: bytes) -> Answer:
    with _as_recipe_errors():
        lease = int(leader.lease) or await _grant_lease(node)
        answer = await node.propose(
            Txn((_created_at(leader.key, int(leader.rev)),), (Put(leader.key, value, lease),))
        )
    if not answer.result.succeeded:
        raise NotElected
    return answer


async def resign(node: Node, body: bytes) -> Body:
    """Delete the caller's key in the election, if it still exists."""
    leader = _checked(decode(body, wire.ResignRequest).leader)
    with _as_recipe_errors():
        answer = await node.propose(
            Txn((_created_at(leader.key, int(leader.rev)),), (DeleteRange(leader.key),))
        )
    return wire.encode(wire.Response(header=header(node, answer.revision)))


def _checked(leader: wire.LeaderKey | None) -> wire.LeaderKey:
    if leader is None:
        raise LeaderKeyNotProvided
    with _as_recipe_errors():
        if not leader.key:
            raise KeyNotProvided
    return leader


async def leader(node: Node, body: bytes) -> Body:
    request = decode(body, wire.LeaderRequest)
    with _as_recipe_errors():
        answer = await node.range(_oldest(request.name + b"/"), serializable=False)
    if not answer.result.kvs:
        raise NobodyElected
    return wire.encode(_leader_response(node, answer.revision, answer.result.kvs[0]))


async def observe(node: Node, exchange: Exchange) -> None:
    """Stream each value that the election's leader proclaims, and then those of later leaders."""
    request = decode(await exchange.body(), wire.LeaderRequest)
    try:
        await exchange.while_there(_observe(node, exchange, request.name + b"/"))
    except InvalidAuthToken, PermissionDenied, UserEmpty:
        # A caller that may not read the key gets an empty answer.
        await exchange.end()


async def _observe(node: Node, exchange: Exchange, prefix: bytes) -> None:
    while True:
        try:
            async for revision, record in _values_of_leader(node, prefix):
                await exchange.line(wire.stream_line(_leader_response(node, revision, record)))
        except Compacted:
            # The client reads more slowly than history is compacted, so it misses the values in between.
            pass


async def _values_of_leader(node: Node, prefix: bytes) -> AsyncIterator[tuple[int, Record]]:
    """Wait for an election's leader. Yield its key now and after each change, until the key is deleted."""
    answer = await node.range(_oldest(prefix), serializable=False)
    if answer.result.kvs:
        revision = answer.revision
        record = answer.result.kvs[0]
    else:
        record = await _next_put(node, prefix, answer.revision)
        revision = record.mod_revision
    yield revision, record
    async with aclosing(node.watch(record.key, start_revision=revision + 1)) as subscription:
        async for batch in subscription:
            for change in batch.events:
                if change.kind is ChangeKind.DELETE:
                    return
                yield batch.revision, change.record


async def _next_put(node: Node, prefix: bytes, since: int) -> Record:
    async with aclosing(node.watch(prefix, prefix_end(prefix), since + 1, no_delete=True)) as subscription:
        return (await anext(subscription)).events[0].record


def _leader_response(node: Node, revision: int, record: Record) -> wire.LeaderResponse:
    return wire.LeaderResponse(header=header(node, revision), kv=key_value(record))
