"""The table of the API's calls: the path of each, its handler, and its name in gRPC.

As in etcd, each path stands for a gRPC method, and metrics count calls by method.
"""

from __future__ import annotations

from collections.abc import Awaitable, Callable, Coroutine
from typing import TYPE_CHECKING, Any, NamedTuple

from jobguard_store.api import auth, cluster, kv, lease, locks, maintenance, watch
from jobguard_store.api.http_exchange import Exchange
from jobguard_store.api.responses import Body

if TYPE_CHECKING:
    from jobguard_store.node.node import Node

Unary = Callable[["Node", bytes], Awaitable[Body]]
Streaming = Callable[["Node", Exchange], Coroutine[Any, Any, None]]


class Rpc(NamedTuple):
    service: str
    method: str
    kind: str = "unary"

    @property
    def labels(self) -> str:
        return f'grpc_method="{self.method}",grpc_service="{self.service}",grpc_type="{self.kind}"'


_KV = "etcdserverpb.KV"
_LEASE = "etcdserverpb.Lease"
_WATCH = "etcdserverpb.Watch"
_CLUSTER = "etcdserverpb.Cluster"
_MAINTENANCE = "etcdserverpb.Maintenance"
_AUTH = "etcdserverpb.Auth"
_LOCK = "v3lockpb.Lock"
_ELECTION = "v3electionpb.Election"

API_PREFIXES = ("/v3", "/v3beta")
_UNARY: dict[str, tuple[Unary, Rpc]] = {
    "/kv/range": (kv.range_, Rpc(_KV, "Range")),
    "/kv/put": (kv.put, Rpc(_KV, "Put")),
    "/kv/deleterange": (kv.delete_range, Rpc(_KV, "DeleteRange")),
    "/kv/txn": (kv.txn, Rpc(_KV, "Txn")),
    "/kv/compaction": (kv.compact, Rpc(_KV, "Compact")),
    "/lease/grant": (lease.grant, Rpc(_LEASE, "LeaseGrant")),
    "/lease/revoke": (lease.revoke, Rpc(_LEASE, "LeaseRevoke")),
    "/kv/lease/revoke": (lease.revoke, Rpc(_LEASE, "LeaseRevoke")),
    "/lease/timetolive": (lease.time_to_live, Rpc(_LEASE, "LeaseTimeToLive")),
    "/kv/lease/timetolive": (lease.time_to_live, Rpc(_LEASE, "LeaseTimeToLive")),
    "/lease/leases": (lease.leases, Rpc(_LEASE, "LeaseLeases")),
    "/kv/lease/leases": (lease.leases, Rpc(_LEASE, "LeaseLeases")),
    "/cluster/member/list": (cluster.member_list, Rpc(_CLUSTER, "MemberList")),
    "/cluster/member/add": (cluster.member_add, Rpc(_CLUSTER, "MemberAdd")),
    "/cluster/member/remove": (cluster.member_remove, Rpc(_CLUSTER, "MemberRemove")),
    "/cluster/member/promote": (cluster.member_promote, Rpc(_CLUSTER, "MemberPromote")),
    "/cluster/member/update": (cluster.member_update, Rpc(_CLUSTER, "MemberUpdate")),
    "/maintenance/alarm": (maintenance.alarm, Rpc(_MAINTENANCE, "Alarm")),
    "/maintenance/defragment": (maintenance.defragment, Rpc(_MAINTENANCE, "Defragment")),
    "/maintenance/hashkv": (cluster.hash_kv, Rpc(_MAINTENANCE, "HashKV")),
    "/maintenance/status": (cluster.status, Rpc(_MAINTENANCE, "Status")),
    "/maintenance/transfer-leadership": (cluster.transfer_leadership, Rpc(_MAINTENANCE, "MoveLeader")),
    "/maintenance/hash": (maintenance.hash_, Rpc(_MAINTENANCE, "Hash")),
    "/maintenance/downgrade": (maintenance.downgrade, Rpc(_MAINTENANCE, "Downgrade")),
    "/auth/status": (auth.status, Rpc(_AUTH, "AuthStatus")),
    "/auth/enable": (auth.enable, Rpc(_AUTH, "AuthEnable")),
    "/auth/disable": (auth.disable, Rpc(_AUTH, "AuthDisable")),
    "/auth/authenticate": (auth.authenticate, Rpc(_AUTH, "Authenticate")),
    "/auth/user/add": (auth.user_add, Rpc(_AUTH, "UserAdd")),
    "/auth/user/get": (auth.user_get, Rpc(_AUTH, "UserGet")),
    "/auth/user/list": (auth.user_list, Rpc(_AUTH, "UserList")),
    "/auth/user/delete": (auth.user_delete, Rpc(_AUTH, "UserDelete")),
    "/auth/user/changepw": (auth.user_change_password, Rpc(_AUTH, "UserChangePassword")),
    "/auth/user/grant": (auth.user_grant, Rpc(_AUTH, "UserGrantRole")),
    "/auth/user/revoke": (auth.user_revoke, Rpc(_AUTH, "UserRevokeRole")),
    "/auth/role/add": (auth.role_add, Rpc(_AUTH, "RoleAdd")),
    "/auth/role/get": (auth.role_get, Rpc(_AUTH, "RoleGet")),
    "/auth/role/list": (auth.role_list, Rpc(_AUTH, "RoleList")),
    "/auth/role/delete": (auth.role_delete, Rpc(_AUTH, "RoleDelete")),
    "/auth/role/grant": (auth.role_grant, Rpc(_AUTH, "RoleGrantPermission")),
    "/auth/role/revoke": (auth.role_revoke, Rpc(_AUTH, "RoleRevokePermission")),
    "/lock/unlock": (locks.unlock, Rpc(_LOCK, "Unlock")),
    "/election/proclaim": (locks.proclaim, Rpc(_ELECTION, "Proclaim")),
    "/election/leader": (locks.leader, Rpc(_ELECTION, "Leader")),
    "/election/resign": (locks.resign, Rpc(_ELECTION, "Resign")),
}
_STREAMING: dict[str, tuple[Streaming, Rpc]] = {
    "/watch": (watch.watch, Rpc(_WATCH, "Watch", "bidi_stream")),
    "/lease/keepalive": (lease.keepalive, Rpc(_LEASE, "LeaseKeepAlive", "bidi_stream")),
    "/election/observe": (locks.observe, Rpc(_ELECTION, "Observe", "server_stream")),
    # These calls have one answer, which may take long. So they are cancelled like streams.
    "/lock/lock": (locks.lock, Rpc(_LOCK, "Lock")),
    "/election/campaign": (locks.campaign, Rpc(_ELECTION, "Campaign")),
    "/maintenance/snapshot": (maintenance.snapshot, Rpc(_MAINTENANCE, "Snapshot", "server_stream")),
}

UNARY = {prefix + path: handler for prefix in API_PREFIXES for path, (handler, _) in _UNARY.items()}
STREAMING = {prefix + path: handler for prefix in API_PREFIXES for path, (handler, _) in _STREAMING.items()}
RPCS = {
    prefix + path: rpc for prefix in API_PREFIXES for path, (_, rpc) in (*_UNARY.items(), *_STREAMING.items())
}
# Clients keep sending on these paths while they are answered, so such a request is never too slow.
OPEN_ENDED = [prefix + path for prefix in API_PREFIXES for path in ("/watch", "/lease/keepalive")]
# A node that lags must say why, so these calls do not wait until it knows the caller's token.
NEED_NO_LOGIN = frozenset({cluster.status, cluster.member_list})
