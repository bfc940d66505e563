"""Handle requests that list or change the cluster's members, or ask one member for its state."""

from __future__ import annotations

from importlib.metadata import version
from typing import TYPE_CHECKING

from jobguard.etcd import wire
from jobguard.etcd.tls import expiries
from jobguard.etcd.wire import int64
from jobguard_store.addresses import parse_urls
from jobguard_store.api.http_exchange import decode
from jobguard_store.api.responses import Body, header
from jobguard_store.config import NodeConfig, open_to_other_hosts, without_certificate
from jobguard_store.errors import BadMemberURLs, StartupError

if TYPE_CHECKING:
    from jobguard_store.node.node import Node

# The store answers like this version of etcd. Clients parse its three integers, and adapt to them.
ETCD_VERSION = "3.5.1"
ETCD_CLUSTER_VERSION = "3.5.0"
BUILD = version("jobguard")


# --- members ------------------------------------------------------------------------------------------------


async def member_list(node: Node, body: bytes) -> Body:
    request = decode(body, wire.MemberListRequest)
    if request.linearizable:
        await node.read_barrier()
    return wire.encode(wire.MemberListResponse(header=header(node, revision=0), members=_members(node)))


async def member_add(node: Node, body: bytes) -> Body:
    request = decode(body, wire.MemberAddRequest)
    urls = _peer_urls(request.peerURLs)
    added = await node.add_member(urls, is_learner=request.isLearner)
    members = _members(node)
    if_removed_again = wire.Member(ID=int64(added), peerURLs=urls)
    member = next((listed for listed in members if int(listed.ID) == added), if_removed_again)
    return wire.encode(
        wire.MemberAddResponse(header=header(node, revision=0), member=member, members=members)
    )


async def member_remove(node: Node, body: bytes) -> Body:
    await node.remove_member(int(decode(body, wire.MemberRemoveRequest).ID))
    return _changed(node)


async def member_promote(node: Node, body: bytes) -> Body:
    await node.promote_member(int(decode(body, wire.MemberPromoteRequest).ID))
    return _changed(node)


async def member_update(node: Node, body: bytes) -> Body:
    request = decode(body, wire.MemberUpdateRequest)
    # For an update, etcd checks the caller before the URLs. When it adds a member, it checks the URLs first.
    node.require_root()
    await node.move_member(int(request.ID), _peer_urls(request.peerURLs))
    return _changed(node)


def _changed(node: Node) -> bytes:
    return wire.encode(wire.MemberChangeResponse(header=header(node, revision=0), members=_members(node)))


def _members(node: Node) -> tuple[wire.Member, ...]:
    return tuple(
        [
            wire.Member(
                ID=int64(member.id),
                name=member.name,
                peerURLs=member.peer_urls,
                clientURLs=member.client_urls,
                isLearner=member.is_learner,
            )
            for member in node.members()
        ]
    )


def _peer_urls(urls: tuple[str, ...]) -> tuple[str, ...]:
    try:
        return parse_urls("peerURLs", ",".join(urls))
    except StartupError:
        raise BadMemberURLs from None


async def transfer_leadership(node: Node, body: bytes) -> Body:
    request = decode(body, wire.MoveLeaderRequest)
    await node.transfer_leadership(int(request.targetID))
    return wire.encode(wire.Response())


# --- this member's own state --------------------------------------------------------------------------------


async def hash_kv(node: Node, body: bytes) -> Body:
    """Hash the keys and values in this member's own state, so that clients can compare members."""
    request = decode(body, wire.HashKVRequest)
    digest = await node.hash_kv(int(request.revision))
    return wire.encode(
        wire.HashKVResponse(
            header=header(node),
            hash=digest.value,
            compact_revision=int64(digest.compact_revision),
            hash_revision=int64(digest.revision),
        )
    )


async def status(node: Node, body: bytes) -> Body:
    """Report this member's own state. This works without a quorum, too."""
    decode(body, wire.Message)
    now = node.status()
    return wire.encode(
        wire.StatusResponse(
            header=header(node),
            version=ETCD_VERSION,
            dbSize=int64(now.db_size),
            leader=int64(now.leader or 0),
            raftIndex=int64(now.raft_index),
            raftTerm=int64(now.raft_term),
            raftAppliedIndex=int64(now.applied_index),
            errors=now.errors,
            dbSizeInUse=int64(now.db_size_in_use),
            isLearner=now.is_learner,
            jobguard=BUILD,
            backups=node.backup_schedule.status(),
            jobguard_node=node_report(node),
        )
    )


def node_report(node: Node) -> wire.NodeReport:
    """Report what only a node knows about its host: its disk, its certificates, and who may connect."""
    config = node.config
    has_users = node.authentication_is_on
    return wire.NodeReport(
        disk_full=node.disk_full,
        disk_hangs=node.disk_hangs,
        slow_fsync_s=node.slow_fsync_s,
        file_is_gone=node.file_is_gone,
        unsupported_uvicorn=node.unsupported_uvicorn,
        copying_members=tuple(f"{member:x}" for member in node.copying_members),
        certificates=certificate_expiries(config),
        certificate_errors=_certificate_errors(config),
        open_urls=() if has_users else open_to_other_hosts(config.listen_client_urls, config.client_tls),
        open_peer_urls=without_certificate(config.listen_peer_urls, config.peer_tls) if has_users else (),
    )


def certificate_expiries(config: NodeConfig) -> dict[str, int]:
    """Return when each certificate file expires, as it is now, in seconds since 1970."""
    return {
        path: int(expires.timestamp())
        for files in (config.client_tls, config.peer_tls)
        for path, expires in expiries(files.cert, files.cacert).items()
    }


def _certificate_errors(config: NodeConfig) -> tuple[str, ...]:
    """Load the files as a restart would. The running node keeps the old ones, which hides such errors."""
    errors = set()
    for files in (config.client_tls, config.peer_tls):
        try:
            files.serving()
        except StartupError as error:
            errors.add(str(error).removesuffix("."))
    return tuple(sorted(errors))
