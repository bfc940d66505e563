"""Handle maintenance requests: alarms, defragmentation, hashes, downgrades and backups."""

from __future__ import annotations

import asyncio
import contextlib
import re
from typing import TYPE_CHECKING

from jobguard.etcd import wire
from jobguard.etcd.wire import int64
from jobguard_store.api.http_exchange import Disconnected, Exchange, by_name_and_number, decode
from jobguard_store.api.responses import Body, header
from jobguard_store.errors import InvalidDowngradeTarget, NoDowngrade, WrongDowngradeFormat
from jobguard_store.machine.commands import AlarmKind, LowerAlarm, RaiseAlarm
from jobguard_store.machine.results import Alarm

if TYPE_CHECKING:
    from jobguard_store.node.node import Node

# A client has this long to take each part of a backup.
PART_TAKEN_S = 30.0

_VERSION = re.compile(r"\d+\.\d+(\.\d+)?")
_KIND = by_name_and_number(AlarmKind)


async def alarm(node: Node, body: bytes) -> Body:
    request = decode(body, wire.AlarmRequest)
    kind = _KIND.get(request.alarm)
    member = int(request.memberID)
    match request.action:
        case "GET" | 0:
            await node.read_barrier()
            alarms = [active for active in node.alarms() if kind in (None, active.kind)]
        case _ if kind is None:
            alarms = []
        case "ACTIVATE" | 1:
            answer = await node.propose(RaiseAlarm(member, kind, by_hand=True))
            alarms = [answer.result.alarm]
        case _:
            answer = await node.propose(LowerAlarm(member, kind, by_hand=True))
            alarms = [answer.result.alarm] if answer.result.alarm else []
    return wire.encode(wire.AlarmResponse(header=header(node), alarms=_spelled(alarms)))


async def defragment(node: Node, body: bytes) -> Body:
    """Shrink the database file now, and answer when that is done. The node also does it by itself."""
    decode(body, wire.Message)
    await node.give_space_back()
    return wire.encode(wire.Response())


async def hash_(node: Node, body: bytes) -> Body:
    """Hash all keys and values. etcd hashes its file, which differs even between members with equal data."""
    decode(body, wire.Message)
    digest = await node.hash_kv(0)
    return wire.encode(wire.HashResponse(header=header(node, digest.revision), hash=digest.value))


async def downgrade(node: Node, body: bytes) -> Body:
    """Reject every downgrade, because there is no older file format."""
    request = decode(body, wire.DowngradeRequest)
    node.require_root()
    if request.action in ("CANCEL", 2):
        raise NoDowngrade
    if not _VERSION.fullmatch(request.version):
        raise WrongDowngradeFormat
    raise InvalidDowngradeTarget


async def snapshot(node: Node, exchange: Exchange) -> None:
    """Stream a backup for `jobguard store restore`: the file in parts, and last the SHA-256 of the file."""
    request = decode(await exchange.body(), wire.SnapshotRequest)
    await exchange.while_there(_send_backup(node, exchange, request))


async def _send_backup(node: Node, exchange: Exchange, request: wire.SnapshotRequest) -> None:
    async with contextlib.aclosing(node.backup(from_memory=request.from_memory)) as parts:
        async for part in parts:
            response = wire.SnapshotResponse(remaining_bytes=int64(part.remaining), blob=part.data)
            # The node makes only one backup at a time. So a client that hangs would block all other backups,
            # and keep the file on disk.
            try:
                async with asyncio.timeout(PART_TAKEN_S):
                    await exchange.line(wire.stream_line(response))
            except TimeoutError:
                raise Disconnected from None
    await exchange.end()


def _spelled(alarms: list[Alarm]) -> tuple[wire.AlarmMember, ...]:
    return tuple(
        [wire.AlarmMember(memberID=int64(active.member), alarm=active.kind.name) for active in alarms]
    )
