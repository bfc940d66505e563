"""Write the messages of `jobguard.etcd.wire` in protobuf and read them, and list the methods that use them.

The fields have the types of the JSON messages. They are numbered from 1 in the order in which they are
declared, with the few exceptions below.
"""

from collections.abc import Iterator
from functools import cache
from typing import Any, Literal, NamedTuple, get_args

import msgspec

from jobguard.etcd import wire

# How a value is encoded. The number is in the last three bits of its key.
_VARINT = 0
_FIXED_64 = 1
_SIZED = 2
_FIXED_32 = 5
_BYTES_OF_FIXED = {_FIXED_64: 8, _FIXED_32: 4}
_VARINT_BITS_MAX = 64
_MASK = (1 << 64) - 1
# Protobuf's own decoders have the same limit.
_NESTED_MAX = 100

_NUMBERS_AFTER_GAPS = {(wire.Compare, "range_end"): 64, (wire.WatchResponse, "events"): 11}
# These fields are our additions to etcd's messages.
_ONLY_IN_JSON = ("jobguard", "jobguard_node", "backups", "uncounted", "pulse")
# Fields whose type in JSON does not say that they are enums.
_ENUMS: dict[tuple[type[wire.Message], str], Any] = {(wire.AlarmMember, "alarm"): wire.AlarmType}


class MalformedMessage(ValueError):
    """The bytes are no message of the expected kind."""


class _Field(NamedTuple):
    name: str
    number: int
    kind: type
    repeated: bool
    # If the field is an enum, these are its names, in the order of their numbers.
    names: tuple[str, ...]


def field_numbers(message: type[wire.Message]) -> dict[str, int]:
    names = (name for name in message.__struct_fields__ if name not in _ONLY_IN_JSON)
    return {name: _NUMBERS_AFTER_GAPS.get((message, name), place) for place, name in enumerate(names, 1)}


@cache
def _fields(message: type[wire.Message]) -> dict[int, _Field]:
    numbers = field_numbers(message)
    return {
        numbers[info.name]: _field(info.name, numbers[info.name], _ENUMS.get((message, info.name), info.type))
        for info in msgspec.structs.fields(message)
        if info.name in numbers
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
    for argument in get_args(annotation):
        if isinstance(argument, str):
            yield argument
        elif getattr(argument, "__origin__", None) is Literal:
            yield from _enum_names(argument)


def encode(message: wire.Message) -> bytes:
    written = bytearray()
    for field in _fields(type(message)).values():
        value = getattr(message, field.name)
        if not value:
            continue
        for item in value if field.repeated else (value,):
            _write(written, field, item)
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
    # A negative number is written as its two's complement.
    number &= _MASK
    written = bytearray()
    while number > 0x7F:
        written.append(number & 0x7F | 0x80)
        number >>= 7
    written.append(number)
    return written


def decode[M: wire.Message](data: bytes, kind: type[M], depth: int = 0) -> M:
    """Read a message. Unknown fields are ignored. Raises MalformedMessage."""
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
            value = data[at : at + size]
            at = at + size
            if at > len(data):
                raise MalformedMessage("the message is cut off")
        else:
            raise MalformedMessage(f"unknown encoding {encoding}")
        field = fields.get(key >> 3)
        if field is None:
            continue
        decoded = _values(field, value, depth)
        if field.repeated:
            values.setdefault(field.name, []).extend(decoded)
        elif decoded:
            values[field.name] = decoded[-1]
    return kind(**{name: tuple(item) if isinstance(item, list) else item for name, item in values.items()})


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
    numbers = []
    at = 0
    while at < len(value):
        number, at = _read_varint(value, at)
        numbers.append(_number(field, number))
    return numbers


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


# --- the methods of etcd's services -------------------------------------------------------------------------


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
