"""Handle requests that grant, revoke, renew and list leases.

Only the leader knows how much time a lease has left, so no handler here reads a clock.
"""

from __future__ import annotations

import secrets
from typing import TYPE_CHECKING

from jobguard.etcd import wire
from jobguard.etcd.wire import int64
from jobguard_store.api.http_exchange import Exchange, decode
from jobguard_store.api.responses import Body, header
from jobguard_store.errors import LeaseExists, LeaseTTLTooLarge
from jobguard_store.machine.apply import TTL_MAX_S
from jobguard_store.machine.commands import GrantLease, RevokeLease
from jobguard_store.node.answers import Answer

if TYPE_CHECKING:
    from jobguard_store.node.node import Node

LEASE_ID_BITS = 63


async def grant(node: Node, body: bytes) -> Body:
    request = decode(body, wire.LeaseGrantRequest)
    if request.TTL > TTL_MAX_S:
        raise LeaseTTLTooLarge
    ttl = max(int(request.TTL), node.lease_ttl_min)
    if request.ID:
        answer = await node.propose(GrantLease(int(request.ID), ttl))
    else:
        answer = await grant_with_new_id(node, ttl)
    return wire.encode(
        wire.LeaseGrantResponse(
            header=header(node, answer.revision), ID=int64(answer.result.id), TTL=int64(answer.result.ttl)
        )
    )


async def grant_with_new_id(node: Node, ttl: int) -> Answer:
    while True:
        try:
            # The command has the random id, so that every member applies the same one.
            return await node.propose(GrantLease(secrets.randbits(LEASE_ID_BITS) or 1, ttl))
        except LeaseExists:
            continue


async def revoke(node: Node, body: bytes) -> Body:
    request = decode(body, wire.LeaseRevokeRequest)
    answer = await node.propose(RevokeLease(int(request.ID)))
    return wire.encode(wire.Response(header=header(node, answer.revision)))


async def time_to_live(node: Node, body: bytes) -> Body:
    request = decode(body, wire.LeaseTimeToLiveRequest)
    status = await node.time_to_live(int(request.ID), keys=request.keys)
    return wire.encode(
        wire.LeaseTimeToLiveResponse(
            header=header(node),
            ID=request.ID,
            TTL=int64(status.remaining),
            grantedTTL=int64(status.granted),
            keys=status.keys,
        )
    )


async def leases(node: Node, body: bytes) -> Body:
    decode(body, wire.Message)
    ids = await node.leases()
    return wire.encode(
        wire.LeaseLeasesResponse(
            header=header(node),
            leases=tuple([wire.LeaseStatus(ID=int64(lease)) for lease in ids]),
        )
    )


async def keepalive(node: Node, exchange: Exchange) -> None:
    """Renew a lease for each message of the request, and end the answer when the request ends."""
    async for request in exchange.messages(wire.LeaseKeepAliveRequest):
        # As in etcd, the answer has the revision from before the renewal.
        revision = node.header().revision
        ttl = await node.keepalive(int(request.ID))
        response = wire.LeaseKeepAliveResponse(header=header(node, revision), ID=request.ID, TTL=int64(ttl))
        await exchange.line(wire.stream_line(response))
    await exchange.end()
