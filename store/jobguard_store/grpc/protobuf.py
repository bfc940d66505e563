"""Write the messages of `jobguard.etcd.wire` in protobuf, and read them.

The types of the fields are those of the JSON messages. The tables at the end add their numbers, which are
all that protobuf needs besides.
"""

from __future__ import annotations

from collections.abc import Iterator
from functools import cache
from typing import Any, Literal, NamedTuple, TypeVar, get_args

import msgspec

from jobguard.etcd import wire

M = TypeVar("M", bound=wire.Message)

# How a value is encoded. The number is in the last three bits of its key.
_VARINT, _FIXED_64, _SIZED, _FIXED_32 = 0, 1, 2, 5
_BYTES_OF_FIXED = {_FIXED_64: 8, _FIXED_32: 4}
_VARINT_BITS_MAX = 64
_MASK = (1 << 64) - 1
_NESTED_MAX = 100  # as in protobuf's own decoders


class MalformedMessage(ValueError):
    """The bytes are no message of the expected kind."""


class _Field(NamedTuple):
    name: str
    number: int
    kind: type
    repeated: bool
    names: tuple[str, ...]  # of an enum, in the order of their numbers


@cache
def _fields(message: type[wire.Message]) -> dict[int, _Field]:
    numbers = FIELD_NUMBERS[message]
    types = {field.name: field.type for field in msgspec.structs.fields(message)}
    return {
        number: _field(name, number, ENUMS.get((message, name), types[name]))
        for name, number in numbers.items()
    }


def _field(name: str, number: int, annotation: Any) -> _Field:
    repeated = getattr(annotation, "__origin__", None) is tuple
    if repeated:
        annotation = get_args(annotation)[0]
    if names := tuple(_enum_names(annotation)):
        return _Field(name, number, int, repeated, names)
    # A message may be absent: its type is a union with None or UnsetType.
    kind = annotation if isinstance(annotation, type) else get_args(annotation)[0]
    return _Field(name, number, kind, repeated, ())


def _enum_names(annotation: Any) -> Iterator[str]:
    for each in get_args(annotation):
        if isinstance(each, str):
            yield each
        elif getattr(each, "__origin__", None) is Literal:
            yield from _enum_names(each)


def encode(message: wire.Message) -> bytes:
    written = bytearray()
    for field in _fields(type(message)).values():
        value = getattr(message, field.name)
        if not value:  # zero, or absent
            continue
        for each in value if field.repeated else (value,):
            _write(written, field, each)
    return bytes(written)


def _write(written: bytearray, field: _Field, value: Any) -> None:
    if isinstance(value, int | str) and field.kind is not str:
        number = field.names.index(value) if isinstance(value, str) else value
        if number or field.repeated:
            written += _varint(field.number << 3 | _VARINT) + _varint(int(number))
        return
    if isinstance(value, str):
        value = value.encode()
    elif not isinstance(value, bytes):
        value = encode(value)
    written += _varint(field.number << 3 | _SIZED) + _varint(len(value)) + value


def _varint(number: int) -> bytearray:
    number &= _MASK  # a negative number is written as its two's complement
    written = bytearray()
    while number > 0x7F:
        written.append(number & 0x7F | 0x80)
        number >>= 7
    written.append(number)
    return written


def decode(data: bytes, kind: type[M], depth: int = 0) -> M:
    """Read a message. Fields without a number in the table are ignored. Raises MalformedMessage."""
    if depth > _NESTED_MAX:
        raise MalformedMessage("messages are nested too deeply")
    fields = _fields(kind)
    values: dict[str, Any] = {}
    at = 0
    while at < len(data):
        key, at = _read_varint(data, at)
        encoding = key & 7
        value: int | bytes
        if encoding == _VARINT:
            value, at = _read_varint(data, at)
        elif encoding in (_SIZED, _FIXED_32, _FIXED_64):
            size = _BYTES_OF_FIXED.get(encoding)
            if size is None:
                size, at = _read_varint(data, at)
            value, at = data[at : at + size], at + size
            if at > len(data):
                raise MalformedMessage("the message is cut off")
        else:
            raise MalformedMessage(f"unknown encoding {encoding}")
        field = fields.get(key >> 3)
        if field is None:
            continue
        found = _values(field, value, depth)
        if field.repeated:
            values.setdefault(field.name, []).extend(found)
        elif found:
            values[field.name] = found[-1]
    return kind(**{name: tuple(each) if isinstance(each, list) else each for name, each in values.items()})


def _values(field: _Field, value: int | bytes, depth: int) -> list[Any]:
    """Return the values of one occurrence of a field. Repeated numbers may be packed into one."""
    if isinstance(value, int):
        if not issubclass(field.kind, int):
            raise MalformedMessage(f"{field.name} is a number")
        return [_number(field, value)]
    if issubclass(field.kind, wire.Message):
        return [decode(value, field.kind, depth + 1)]
    if field.kind is bytes:
        return [value]
    if field.kind is str:
        try:
            return [value.decode()]
        except UnicodeDecodeError:
            raise MalformedMessage(f"{field.name} is not UTF-8") from None
    found, at = [], 0
    while at < len(value):
        number, at = _read_varint(value, at)
        found.append(_number(field, number))
    return found


def _number(field: _Field, number: int) -> Any:
    if field.kind is bool:
        return number != 0
    signed = number - (1 << 64) if number >> 63 else number
    return wire.int64(signed) if field.kind is wire.Int64 else signed


def _read_varint(data: bytes, at: int) -> tuple[int, int]:
    """Return the number that begins at `at`, and where it ends."""
    number = shift = 0
    while shift < _VARINT_BITS_MAX:
        if at >= len(data):
            raise MalformedMessage("the message is cut off")
        byte = data[at]
        at += 1
        number |= (byte & 0x7F) << shift
        if byte < 0x80:
            return number & _MASK, at
        shift += 7
    raise MalformedMessage("a number is too long")


# --- Field numbers ------------------------------------------------------------------------------------------
# The numbers of the fields in etcd's gRPC messages, and the types of its calls.
# The names and types of the fields are in `jobguard.etcd.wire`.

FIELD_NUMBERS: dict[type[wire.Message], dict[str, int]] = {
    wire.Message: {},
    wire.ResponseHeader: {"cluster_id": 1, "member_id": 2, "revision": 3, "raft_term": 4},
    wire.Response: {"header": 1},
    wire.KeyValue: {
        "key": 1,
        "create_revision": 2,
        "mod_revision": 3,
        "version": 4,
        "value": 5,
        "lease": 6,
    },
    # --- kv
    wire.RangeRequest: {
        "key": 1,
        "range_end": 2,
        "limit": 3,
        "revision": 4,
        "sort_order": 5,
        "sort_target": 6,
        "serializable": 7,
        "keys_only": 8,
        "count_only": 9,
        "min_mod_revision": 10,
        "max_mod_revision": 11,
        "min_create_revision": 12,
        "max_create_revision": 13,
    },
    wire.RangeResponse: {"header": 1, "kvs": 2, "more": 3, "count": 4},
    wire.PutRequest: {"key": 1, "value": 2, "lease": 3, "prev_kv": 4, "ignore_value": 5, "ignore_lease": 6},
    wire.PutResponse: {"header": 1, "prev_kv": 2},
    wire.DeleteRangeRequest: {"key": 1, "range_end": 2, "prev_kv": 3},
    wire.DeleteRangeResponse: {"header": 1, "deleted": 2, "prev_kvs": 3},
    wire.Compare: {
        "result": 1,
        "target": 2,
        "key": 3,
        "version": 4,
        "create_revision": 5,
        "mod_revision": 6,
        "value": 7,
        "lease": 8,
        "range_end": 64,
    },
    wire.RequestOp: {"request_range": 1, "request_put": 2, "request_delete_range": 3, "request_txn": 4},
    wire.ResponseOp: {"response_range": 1, "response_put": 2, "response_delete_range": 3, "response_txn": 4},
    wire.TxnRequest: {"compare": 1, "success": 2, "failure": 3},
    wire.TxnResponse: {"header": 1, "succeeded": 2, "responses": 3},
    wire.CompactionRequest: {"revision": 1, "physical": 2},
    # --- watch
    wire.WatchCreateRequest: {
        "key": 1,
        "range_end": 2,
        "start_revision": 3,
        "progress_notify": 4,
        "filters": 5,
        "prev_kv": 6,
        "watch_id": 7,
        "fragment": 8,
    },
    wire.WatchCancelRequest: {"watch_id": 1},
    wire.WatchRequest: {"create_request": 1, "cancel_request": 2, "progress_request": 3},
    wire.Event: {"type": 1, "kv": 2, "prev_kv": 3},
    wire.WatchResponse: {
        "header": 1,
        "watch_id": 2,
        "created": 3,
        "canceled": 4,
        "compact_revision": 5,
        "cancel_reason": 6,
        "fragment": 7,
        "events": 11,
    },
    # --- lease
    wire.LeaseGrantRequest: {"TTL": 1, "ID": 2},
    wire.LeaseGrantResponse: {"header": 1, "ID": 2, "TTL": 3, "error": 4},
    wire.LeaseRevokeRequest: {"ID": 1},
    wire.LeaseKeepAliveRequest: {"ID": 1},
    wire.LeaseKeepAliveResponse: {"header": 1, "ID": 2, "TTL": 3},
    wire.LeaseTimeToLiveRequest: {"ID": 1, "keys": 2},
    wire.LeaseTimeToLiveResponse: {"header": 1, "ID": 2, "TTL": 3, "grantedTTL": 4, "keys": 5},
    wire.LeaseStatus: {"ID": 1},
    wire.LeaseLeasesResponse: {"header": 1, "leases": 2},
    # --- cluster and maintenance
    wire.Member: {"ID": 1, "name": 2, "peerURLs": 3, "clientURLs": 4, "isLearner": 5},
    wire.MemberListRequest: {"linearizable": 1},
    wire.MemberListResponse: {"header": 1, "members": 2},
    wire.MemberAddRequest: {"peerURLs": 1, "isLearner": 2},
    wire.MemberAddResponse: {"header": 1, "member": 2, "members": 3},
    wire.MemberRemoveRequest: {"ID": 1},
    wire.MemberPromoteRequest: {"ID": 1},
    wire.MemberUpdateRequest: {"ID": 1, "peerURLs": 2},
    wire.MemberChangeResponse: {"header": 1, "members": 2},
    wire.MoveLeaderRequest: {"targetID": 1},
    wire.AlarmRequest: {"action": 1, "memberID": 2, "alarm": 3},
    wire.AlarmMember: {"memberID": 1, "alarm": 2},
    wire.AlarmResponse: {"header": 1, "alarms": 2},
    wire.SnapshotResponse: {"header": 1, "remaining_bytes": 2, "blob": 3},
    wire.HashKVRequest: {"revision": 1},
    wire.HashKVResponse: {"header": 1, "hash": 2, "compact_revision": 3, "hash_revision": 4},
    wire.StatusResponse: {
        "header": 1,
        "version": 2,
        "dbSize": 3,
        "leader": 4,
        "raftIndex": 5,
        "raftTerm": 6,
        "raftAppliedIndex": 7,
        "errors": 8,
        "dbSizeInUse": 9,
        "isLearner": 10,
    },
    wire.HashResponse: {"header": 1, "hash": 2},
    wire.DowngradeRequest: {"action": 1, "version": 2},
    # --- auth
    wire.AuthStatusResponse: {"header": 1, "enabled": 2, "authRevision": 3},
    wire.AuthenticateRequest: {"name": 1, "password": 2},
    wire.AuthenticateResponse: {"header": 1, "token": 2},
    wire.UserAddOptions: {"no_password": 1},
    wire.UserAddRequest: {"name": 1, "password": 2, "options": 3},
    wire.UserRequest: {"name": 1},
    wire.UserGetResponse: {"header": 1, "roles": 2},
    wire.UserListResponse: {"header": 1, "users": 2},
    wire.UserChangePasswordRequest: {"name": 1, "password": 2, "hashedPassword": 3},
    wire.UserGrantRoleRequest: {"user": 1, "role": 2},
    wire.UserRevokeRoleRequest: {"name": 1, "role": 2},
    wire.RoleAddRequest: {"name": 1},
    wire.RoleRequest: {"role": 1},
    wire.Permission: {"permType": 1, "key": 2, "range_end": 3},
    wire.RoleGetResponse: {"header": 1, "perm": 2},
    wire.RoleListResponse: {"header": 1, "roles": 2},
    wire.RoleGrantPermissionRequest: {"name": 1, "perm": 2},
    wire.RoleRevokePermissionRequest: {"role": 1, "key": 2, "range_end": 3},
    # --- lock and election
    wire.LockRequest: {"name": 1, "lease": 2},
    wire.LockResponse: {"header": 1, "key": 2},
    wire.UnlockRequest: {"key": 1},
    wire.LeaderKey: {"name": 1, "key": 2, "rev": 3, "lease": 4},
    wire.CampaignRequest: {"name": 1, "lease": 2, "value": 3},
    wire.CampaignResponse: {"header": 1, "leader": 2},
    wire.ProclaimRequest: {"leader": 1, "value": 2},
    wire.ResignRequest: {"leader": 1},
    wire.LeaderRequest: {"name": 1},
    wire.LeaderResponse: {"header": 1, "kv": 2},
}

# Fields whose type in JSON does not say that they are enums.
ENUMS: dict[tuple[type[wire.Message], str], Any] = {(wire.AlarmMember, "alarm"): wire.AlarmType}


class Call(NamedTuple):
    """A gRPC method, and the path that it has in the JSON API."""

    path: str
    request: type[wire.Message]
    response: type[wire.Message]
    streams: bool = False


CALLS = {
    "/etcdserverpb.KV/Range": Call("/v3/kv/range", wire.RangeRequest, wire.RangeResponse),
    "/etcdserverpb.KV/Put": Call("/v3/kv/put", wire.PutRequest, wire.PutResponse),
    "/etcdserverpb.KV/DeleteRange": Call(
        "/v3/kv/deleterange", wire.DeleteRangeRequest, wire.DeleteRangeResponse
    ),
    "/etcdserverpb.KV/Txn": Call("/v3/kv/txn", wire.TxnRequest, wire.TxnResponse),
    "/etcdserverpb.KV/Compact": Call("/v3/kv/compaction", wire.CompactionRequest, wire.Response),
    "/etcdserverpb.Watch/Watch": Call("/v3/watch", wire.WatchRequest, wire.WatchResponse, streams=True),
    "/etcdserverpb.Lease/LeaseGrant": Call(
        "/v3/lease/grant", wire.LeaseGrantRequest, wire.LeaseGrantResponse
    ),
    "/etcdserverpb.Lease/LeaseRevoke": Call("/v3/lease/revoke", wire.LeaseRevokeRequest, wire.Response),
    "/etcdserverpb.Lease/LeaseKeepAlive": Call(
        "/v3/lease/keepalive", wire.LeaseKeepAliveRequest, wire.LeaseKeepAliveResponse, streams=True
    ),
    "/etcdserverpb.Lease/LeaseTimeToLive": Call(
        "/v3/lease/timetolive", wire.LeaseTimeToLiveRequest, wire.LeaseTimeToLiveResponse
    ),
    "/etcdserverpb.Lease/LeaseLeases": Call("/v3/lease/leases", wire.Message, wire.LeaseLeasesResponse),
    "/etcdserverpb.Cluster/MemberAdd": Call(
        "/v3/cluster/member/add", wire.MemberAddRequest, wire.MemberAddResponse
    ),
    "/etcdserverpb.Cluster/MemberRemove": Call(
        "/v3/cluster/member/remove", wire.MemberRemoveRequest, wire.MemberChangeResponse
    ),
    "/etcdserverpb.Cluster/MemberUpdate": Call(
        "/v3/cluster/member/update", wire.MemberUpdateRequest, wire.MemberChangeResponse
    ),
    "/etcdserverpb.Cluster/MemberList": Call(
        "/v3/cluster/member/list", wire.MemberListRequest, wire.MemberListResponse
    ),
    "/etcdserverpb.Cluster/MemberPromote": Call(
        "/v3/cluster/member/promote", wire.MemberPromoteRequest, wire.MemberChangeResponse
    ),
    "/etcdserverpb.Maintenance/Alarm": Call("/v3/maintenance/alarm", wire.AlarmRequest, wire.AlarmResponse),
    "/etcdserverpb.Maintenance/Status": Call("/v3/maintenance/status", wire.Message, wire.StatusResponse),
    "/etcdserverpb.Maintenance/Defragment": Call("/v3/maintenance/defragment", wire.Message, wire.Response),
    "/etcdserverpb.Maintenance/Hash": Call("/v3/maintenance/hash", wire.Message, wire.HashResponse),
    "/etcdserverpb.Maintenance/HashKV": Call(
        "/v3/maintenance/hashkv", wire.HashKVRequest, wire.HashKVResponse
    ),
    "/etcdserverpb.Maintenance/Snapshot": Call(
        "/v3/maintenance/snapshot", wire.Message, wire.SnapshotResponse, streams=True
    ),
    "/etcdserverpb.Maintenance/MoveLeader": Call(
        "/v3/maintenance/transfer-leadership", wire.MoveLeaderRequest, wire.Response
    ),
    "/etcdserverpb.Maintenance/Downgrade": Call(
        "/v3/maintenance/downgrade", wire.DowngradeRequest, wire.Response
    ),
    "/etcdserverpb.Auth/AuthEnable": Call("/v3/auth/enable", wire.Message, wire.Response),
    "/etcdserverpb.Auth/AuthDisable": Call("/v3/auth/disable", wire.Message, wire.Response),
    "/etcdserverpb.Auth/AuthStatus": Call("/v3/auth/status", wire.Message, wire.AuthStatusResponse),
    "/etcdserverpb.Auth/Authenticate": Call(
        "/v3/auth/authenticate", wire.AuthenticateRequest, wire.AuthenticateResponse
    ),
    "/etcdserverpb.Auth/UserAdd": Call("/v3/auth/user/add", wire.UserAddRequest, wire.Response),
    "/etcdserverpb.Auth/UserGet": Call("/v3/auth/user/get", wire.UserRequest, wire.UserGetResponse),
    "/etcdserverpb.Auth/UserList": Call("/v3/auth/user/list", wire.Message, wire.UserListResponse),
    "/etcdserverpb.Auth/UserDelete": Call("/v3/auth/user/delete", wire.UserRequest, wire.Response),
    "/etcdserverpb.Auth/UserChangePassword": Call(
        "/v3/auth/user/changepw", wire.UserChangePasswordRequest, wire.Response
    ),
    "/etcdserverpb.Auth/UserGrantRole": Call("/v3/auth/user/grant", wire.UserGrantRoleRequest, wire.Response),
    "/etcdserverpb.Auth/UserRevokeRole": Call(
        "/v3/auth/user/revoke", wire.UserRevokeRoleRequest, wire.Response
    ),
    "/etcdserverpb.Auth/RoleAdd": Call("/v3/auth/role/add", wire.RoleAddRequest, wire.Response),
    "/etcdserverpb.Auth/RoleGet": Call("/v3/auth/role/get", wire.RoleRequest, wire.RoleGetResponse),
    "/etcdserverpb.Auth/RoleList": Call("/v3/auth/role/list", wire.Message, wire.RoleListResponse),
    "/etcdserverpb.Auth/RoleDelete": Call("/v3/auth/role/delete", wire.RoleRequest, wire.Response),
    "/etcdserverpb.Auth/RoleGrantPermission": Call(
        "/v3/auth/role/grant", wire.RoleGrantPermissionRequest, wire.Response
    ),
    "/etcdserverpb.Auth/RoleRevokePermission": Call(
        "/v3/auth/role/revoke", wire.RoleRevokePermissionRequest, wire.Response
    ),
    "/v3lockpb.Lock/Lock": Call("/v3/lock/lock", wire.LockRequest, wire.LockResponse),
    "/v3lockpb.Lock/Unlock": Call("/v3/lock/unlock", wire.UnlockRequest, wire.Response),
    "/v3electionpb.Election/Campaign": Call(
        "/v3/election/campaign", wire.CampaignRequest, wire.CampaignResponse
    ),
    "/v3electionpb.Election/Proclaim": Call("/v3/election/proclaim", wire.ProclaimRequest, wire.Response),
    "/v3electionpb.Election/Leader": Call("/v3/election/leader", wire.LeaderRequest, wire.LeaderResponse),
    "/v3electionpb.Election/Observe": Call(
        "/v3/election/observe", wire.LeaderRequest, wire.LeaderResponse, streams=True
    ),
    "/v3electionpb.Election/Resign": Call("/v3/election/resign", wire.ResignRequest, wire.Response),
}
