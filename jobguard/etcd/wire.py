"""The JSON messages of the etcd v3 API, which the store and its clients share.

The store imports this module, so it must import nothing else of jobguard. It alone knows how proto3 maps to
JSON:

* A 64-bit integer is written as a decimal string, and read from a string or a number (`Int64`).
* Bytes are padded standard base64, as msgspec writes them.
* A zero value is left out, and a missing or null field reads as zero.
* A request may spell a field `range_end` or `rangeEnd`.

Invariant: fields keep the order of etcd's .proto files, because the store derives their gRPC numbers from it.
"""

import json
import operator
import re
from collections.abc import Sequence
from typing import Any, Literal, NamedTuple

import msgspec
from msgspec.structs import force_setattr

from jobguard.system.struct_types import build_decoders, structs_in


class Int64(int):
    """A 64-bit integer: a decimal string in JSON, an ordinary int everywhere else."""

    __slots__ = ()


ZERO = Int64(0)


def int64(number: int) -> Int64:
    """Convert a number for a field of a message. Zero becomes `ZERO`, which the encoder leaves out."""
    # The encoder leaves out a field only if it has the very object of its default, not just an equal number.
    return Int64(number) if number else ZERO


class Message(msgspec.Struct, frozen=True, kw_only=True, omit_defaults=True, gc=False):
    """A message of the API. Unknown fields are ignored, and fields that are zero are not written.

    A request without fields is a plain `Message`. No message refers back to itself, so the garbage collector
    need not look at them.
    """


# --- common -------------------------------------------------------------------------------------


class ResponseHeader(Message, frozen=True):
    cluster_id: Int64 = ZERO
    member_id: Int64 = ZERO
    revision: Int64 = ZERO
    raft_term: Int64 = ZERO


NO_HEADER = ResponseHeader()


class Response(Message, frozen=True):
    """An answer. Its properties come from the header, and are 0 if there is none."""

    header: ResponseHeader | msgspec.UnsetType = msgspec.UNSET

    @property
    def revision(self) -> int:
        return self.header.revision if isinstance(self.header, ResponseHeader) else 0

    @property
    def term(self) -> int:
        return self.header.raft_term if isinstance(self.header, ResponseHeader) else 0

    @property
    def member_id(self) -> int:
        return self.header.member_id if isinstance(self.header, ResponseHeader) else 0

    @property
    def cluster_id(self) -> int:
        return self.header.cluster_id if isinstance(self.header, ResponseHeader) else 0


class KeyValue(Message, frozen=True):
    key: bytes = b""
    create_revision: Int64 = ZERO
    mod_revision: Int64 = ZERO
    version: Int64 = ZERO
    value: bytes = b""
    lease: Int64 = ZERO


class StreamError(Message, frozen=True):
    """The error that ended a stream, or kept it from beginning."""

    grpc_code: int = 0
    http_code: int = 0
    message: str = ""
    http_status: str = ""
    code: int = 0

    @property
    def number(self) -> int:
        """The gRPC code, which older gateways call `grpc_code` and newer ones `code`."""
        return self.grpc_code or self.code


class ErrorBody(Message, frozen=True):
    """The body of every answer other than 200. Read it with `read_error`.

    If the request was for a stream, such as a watch, real etcd puts a StreamError into `error`.
    """

    error: str | StreamError = ""
    code: int = 0
    message: str = ""


# --- kv -----------------------------------------------------------------------------------------

# Any number is accepted here, because etcd has its own error for one that names no order.
SortOrder = Literal["NONE", "ASCEND", "DESCEND"] | int
SortTarget = Literal["KEY", "VERSION", "CREATE", "MOD", "VALUE"] | int
CompareResult = Literal["EQUAL", "GREATER", "LESS", "NOT_EQUAL", 0, 1, 2, 3]
CompareTarget = Literal["VERSION", "CREATE", "MOD", "VALUE", "LEASE", 0, 1, 2, 3, 4]


class RangeRequest(Message, frozen=True):
    key: bytes = b""
    range_end: bytes = b""
    limit: Int64 = ZERO
    revision: Int64 = ZERO
    sort_order: SortOrder = "NONE"
    sort_target: SortTarget = "KEY"
    serializable: bool = False
    keys_only: bool = False
    count_only: bool = False
    min_mod_revision: Int64 = ZERO
    max_mod_revision: Int64 = ZERO
    min_create_revision: Int64 = ZERO
    max_create_revision: Int64 = ZERO
    # Our addition, which only PostgreSQL obeys: it leaves out `count`, for which it reads the whole range.
    uncounted: bool = False


class RangeResponse(Response, frozen=True):
    kvs: tuple[KeyValue, ...] = ()
    more: bool = False
    count: Int64 = ZERO


class PutRequest(Message, frozen=True):
    key: bytes = b""
    value: bytes = b""
    lease: Int64 = ZERO
    prev_kv: bool = False
    ignore_value: bool = False
    ignore_lease: bool = False


class PutResponse(Response, frozen=True):
    prev_kv: KeyValue | None = None


class DeleteRangeRequest(Message, frozen=True):
    key: bytes = b""
    range_end: bytes = b""
    prev_kv: bool = False


class DeleteRangeResponse(Response, frozen=True):
    deleted: Int64 = ZERO
    prev_kvs: tuple[KeyValue, ...] = ()


class Compare(Message, frozen=True):
    """One condition of a transaction. `target` names a field of the key, and `result` the comparison."""

    result: CompareResult = "EQUAL"
    target: CompareTarget = "VERSION"
    key: bytes = b""
    version: Int64 = ZERO
    create_revision: Int64 = ZERO
    mod_revision: Int64 = ZERO
    value: bytes = b""
    lease: Int64 = ZERO
    range_end: bytes = b""


class RequestOp(Message, frozen=True):
    """One operation of a transaction. Exactly one field is set, or the server refuses it."""

    request_range: RangeRequest | None = None
    request_put: PutRequest | None = None
    request_delete_range: DeleteRangeRequest | None = None
    request_txn: TxnRequest | None = None


class TxnRequest(Message, frozen=True):
    compare: tuple[Compare, ...] = ()
    success: tuple[RequestOp, ...] = ()
    failure: tuple[RequestOp, ...] = ()


class ResponseOp(Message, frozen=True):
    response_range: RangeResponse | None = None
    response_put: PutResponse | None = None
    response_delete_range: DeleteRangeResponse | None = None
    response_txn: TxnResponse | None = None


class TxnResponse(Response, frozen=True):
    succeeded: bool = False
    responses: tuple[ResponseOp, ...] = ()


class CompactionRequest(Message, frozen=True):
    revision: Int64 = ZERO
    physical: bool = False


# --- watch --------------------------------------------------------------------------------------

FilterType = Literal["NOPUT", "NODELETE", 0, 1]


class WatchCreateRequest(Message, frozen=True):
    key: bytes = b""
    range_end: bytes = b""
    start_revision: Int64 = ZERO
    progress_notify: bool = False
    filters: tuple[FilterType, ...] = ()
    prev_kv: bool = False
    watch_id: Int64 = ZERO
    fragment: bool = False
    # Our addition, which only our own store obeys: it sends a progress notice each second.
    pulse: bool = False


class WatchCancelRequest(Message, frozen=True):
    watch_id: Int64 = ZERO


class WatchRequest(Message, frozen=True):
    """One message of the stream that a client sends to POST /v3/watch."""

    create_request: WatchCreateRequest | None = None
    cancel_request: WatchCancelRequest | None = None
    progress_request: Message | None = None


class Event(Message, frozen=True):
    """A change of one key. A DELETE has only the key and the revision at which it was deleted."""

    type: Literal["PUT", "DELETE"] = "PUT"
    kv: KeyValue | None = None
    prev_kv: KeyValue | None = None


class WatchResponse(Response, frozen=True):
    watch_id: Int64 = ZERO
    created: bool = False
    canceled: bool = False
    compact_revision: Int64 = ZERO
    cancel_reason: str = ""
    fragment: bool = False
    events: tuple[Event, ...] = ()
    # With `created`, our own store confirms here that it will send the pulse that was asked for.
    pulse: bool = False


class WatchLine(msgspec.Struct, frozen=True, kw_only=True):
    """One line of a watch's answer, which has either a `result` or an `error`."""

    result: WatchResponse | None = None
    error: StreamError | None = None


# --- lease --------------------------------------------------------------------------------------


class LeaseGrantRequest(Message, frozen=True):
    """Ask for a lease of `TTL` seconds. With ID 0 the server chooses the id."""

    TTL: Int64 = ZERO
    ID: Int64 = ZERO


class LeaseGrantResponse(Response, frozen=True):
    ID: Int64 = ZERO
    TTL: Int64 = ZERO
    error: str = ""


class LeaseRevokeRequest(Message, frozen=True):
    ID: Int64 = ZERO


class LeaseKeepAliveRequest(Message, frozen=True):
    ID: Int64 = ZERO


class LeaseKeepAliveResponse(Response, frozen=True):
    """The answer to a renewal. `TTL` is in seconds, and 0 if the lease has ended."""

    ID: Int64 = ZERO
    TTL: Int64 = ZERO


class LeaseTimeToLiveRequest(Message, frozen=True):
    ID: Int64 = ZERO
    keys: bool = False


class LeaseTimeToLiveResponse(Response, frozen=True):
    """The state of a lease. `TTL` is the whole seconds that it has left, or -1 if it does not exist."""

    ID: Int64 = ZERO
    TTL: Int64 = ZERO
    grantedTTL: Int64 = ZERO
    keys: tuple[bytes, ...] = ()


class LeaseStatus(Message, frozen=True):
    ID: Int64 = ZERO


class LeaseLeasesResponse(Response, frozen=True):
    leases: tuple[LeaseStatus, ...] = ()


class LeaseKeepAliveLine(msgspec.Struct, frozen=True, kw_only=True):
    """The only line of a keepalive's answer, which has either a `result` or an `error`."""

    result: LeaseKeepAliveResponse | None = None
    error: StreamError | None = None


# --- cluster and maintenance --------------------------------------------------------------------


class Member(Message, frozen=True):
    ID: Int64 = ZERO
    name: str = ""
    peerURLs: tuple[str, ...] = ()
    clientURLs: tuple[str, ...] = ()
    isLearner: bool = False


class MemberListRequest(Message, frozen=True):
    linearizable: bool = False


class MemberListResponse(Response, frozen=True):
    members: tuple[Member, ...] = ()


class MemberAddRequest(Message, frozen=True):
    peerURLs: tuple[str, ...] = ()
    isLearner: bool = False


class MemberAddResponse(Response, frozen=True):
    member: Member | None = None
    members: tuple[Member, ...] = ()


class MemberRemoveRequest(Message, frozen=True):
    ID: Int64 = ZERO


class MemberPromoteRequest(Message, frozen=True):
    ID: Int64 = ZERO


class MemberUpdateRequest(Message, frozen=True):
    ID: Int64 = ZERO
    peerURLs: tuple[str, ...] = ()


class MemberChangeResponse(Response, frozen=True):
    """The answer when a member was removed, promoted or updated, with all members after the change."""

    members: tuple[Member, ...] = ()


class MoveLeaderRequest(Message, frozen=True):
    targetID: Int64 = ZERO


AlarmAction = Literal["GET", "ACTIVATE", "DEACTIVATE", 0, 1, 2]
AlarmType = Literal["NONE", "NOSPACE", "CORRUPT", 0, 1, 2]


class AlarmRequest(Message, frozen=True):
    action: AlarmAction = "GET"
    memberID: Int64 = ZERO
    alarm: AlarmType = "NONE"


class AlarmMember(Message, frozen=True):
    memberID: Int64 = ZERO
    alarm: str = "NONE"


class AlarmResponse(Response, frozen=True):
    alarms: tuple[AlarmMember, ...] = ()


class SnapshotRequest(Message, frozen=True):
    """POST /v3/maintenance/snapshot. Only jobguard's own store knows `from_memory`, since 1.2."""

    from_memory: bool = False


class SnapshotResponse(Response, frozen=True):
    """One part of the answer to POST /v3/maintenance/snapshot."""

    remaining_bytes: Int64 = ZERO
    blob: bytes = b""


class HashKVRequest(Message, frozen=True):
    revision: Int64 = ZERO


class HashKVResponse(Response, frozen=True):
    hash: int = 0
    compact_revision: Int64 = ZERO
    hash_revision: Int64 = ZERO


class BackupStatus(Message, frozen=True):
    """The backups that a node of jobguard's own store makes of itself."""

    interval_s: float = 0.0
    # This is the age of the node's newest backup by its own clock, or None if it has no backup.
    age_s: float | None = None
    # This says why the last try failed.
    error: str = ""
    # Whether the node has made no backup for two intervals, or cannot until an operator helps.
    stopped: bool = False
    # Whether they have stopped because the node's file is damaged.
    damaged: bool = False


class NodeReport(Message, frozen=True):
    """What a node of jobguard's own store knows about its host. An etcd sends none."""

    disk_full: bool = False
    # Each file's path maps to its expiry, in seconds since 1970.
    certificates: dict[str, int] = {}
    # These say why the node could not restart with the files as they are now.
    certificate_errors: tuple[str, ...] = ()
    # At these URLs, clients on other hosts need no password and no certificate.
    open_urls: tuple[str, ...] = ()
    # At these URLs, peers need no certificate, although users need passwords.
    open_peer_urls: tuple[str, ...] = ()
    disk_hangs: bool = False
    # These new members are running, and still copy the data. The ids are hexadecimal.
    copying_members: tuple[str, ...] = ()
    # The node's file was deleted, moved or replaced, so a restart would lose its data.
    file_is_gone: bool = False
    # This is the version of the node's uvicorn, if the node cannot serve gRPC with it.
    unsupported_uvicorn: str = ""
    # If the node's disk is too slow, this is how long an fsync takes.
    slow_fsync_s: float = 0.0


class StatusResponse(Response, frozen=True):
    version: str = ""
    dbSize: Int64 = ZERO
    leader: Int64 = ZERO
    raftIndex: Int64 = ZERO
    raftTerm: Int64 = ZERO
    raftAppliedIndex: Int64 = ZERO
    errors: tuple[str, ...] = ()
    dbSizeInUse: Int64 = ZERO
    isLearner: bool = False
    # Only our own store sends the rest. `jobguard` is its build. Without backups, `backups` is None.
    jobguard: str = ""
    backups: BackupStatus | None = None
    jobguard_node: NodeReport | None = None

    @property
    def leads(self) -> bool:
        """Whether the node that answers is the leader, as far as it knows."""
        return 0 < self.leader == self.member_id


class HashResponse(Response, frozen=True):
    hash: int = 0


class DowngradeRequest(Message, frozen=True):
    action: Literal["VALIDATE", "ENABLE", "CANCEL", 0, 1, 2] = "VALIDATE"
    version: str = ""


# --- users and roles ------------------------------------------------------------------------------


class AuthStatusResponse(Response, frozen=True):
    enabled: bool = False
    authRevision: Int64 = ZERO


class AuthenticateRequest(Message, frozen=True):
    name: str = ""
    password: str = ""


class AuthenticateResponse(Response, frozen=True):
    token: str = ""


class UserAddOptions(Message, frozen=True):
    no_password: bool = False


class UserAddRequest(Message, frozen=True):
    name: str = ""
    password: str = ""
    options: UserAddOptions = UserAddOptions()


class UserRequest(Message, frozen=True):
    """The name of a user to read or to delete."""

    name: str = ""


class UserGetResponse(Response, frozen=True):
    roles: tuple[str, ...] = ()


class UserListResponse(Response, frozen=True):
    users: tuple[str, ...] = ()


class UserChangePasswordRequest(Message, frozen=True):
    """A new password, as text or as its bcrypt hash. Without either the user has no password any more."""

    name: str = ""
    password: str = ""
    hashedPassword: bytes = b""


class UserGrantRoleRequest(Message, frozen=True):
    user: str = ""
    role: str = ""


class UserRevokeRoleRequest(Message, frozen=True):
    # This is the user's name. In the request to grant a role, etcd calls the same field `user`.
    name: str = ""
    role: str = ""


class RoleAddRequest(Message, frozen=True):
    name: str = ""


class RoleRequest(Message, frozen=True):
    """The name of a role to read or to delete."""

    role: str = ""


PermissionType = Literal["READ", "WRITE", "READWRITE", 0, 1, 2]


class Permission(Message, frozen=True):
    permType: PermissionType = "READ"
    key: bytes = b""
    range_end: bytes = b""


class RoleGetResponse(Response, frozen=True):
    perm: tuple[Permission, ...] = ()


class RoleListResponse(Response, frozen=True):
    roles: tuple[str, ...] = ()


class RoleGrantPermissionRequest(Message, frozen=True):
    name: str = ""
    perm: Permission | None = None


class RoleRevokePermissionRequest(Message, frozen=True):
    role: str = ""
    key: bytes = b""
    range_end: bytes = b""


# --- lock and election ----------------------------------------------------------------------------


class LockRequest(Message, frozen=True):
    """The lock to take. With lease 0 the server grants a lease for it."""

    name: bytes = b""
    lease: Int64 = ZERO


class LockResponse(Response, frozen=True):
    key: bytes = b""


class UnlockRequest(Message, frozen=True):
    key: bytes = b""


class LeaderKey(Message, frozen=True):
    """A leadership. It lasts as long as `key` exists with create_revision `rev`."""

    name: bytes = b""
    key: bytes = b""
    rev: Int64 = ZERO
    lease: Int64 = ZERO


class CampaignRequest(Message, frozen=True):
    name: bytes = b""
    lease: Int64 = ZERO
    value: bytes = b""


class CampaignResponse(Response, frozen=True):
    leader: LeaderKey | None = None


class ProclaimRequest(Message, frozen=True):
    leader: LeaderKey | None = None
    value: bytes = b""


class ResignRequest(Message, frozen=True):
    leader: LeaderKey | None = None


class LeaderRequest(Message, frozen=True):
    """The name of an election whose leader is to be read or observed."""

    name: bytes = b""


class LeaderResponse(Response, frozen=True):
    kv: KeyValue | None = None


# --- plain HTTP -----------------------------------------------------------------------------------


class VersionResponse(msgspec.Struct, frozen=True, kw_only=True):
    """The answer to GET /version. Clients parse `etcdserver` and `etcdcluster` as numbers like 3.5.0."""

    etcdserver: str
    etcdcluster: str
    jobguard: str


class HealthResponse(msgspec.Struct, frozen=True, kw_only=True):
    """The answer to GET /health. As in etcd, `health` is a string."""

    health: Literal["true", "false"]
    reason: str = ""


# --- bytes --------------------------------------------------------------------------------------


# msgspec calls a hook for each Int64, the only type here that it does not know. A long answer has thousands,
# so these two are functions of C.
_encode_hook = int.__repr__
# msgspec calls the hook with the type and the value, so this does `Int64(value)`.
_decode_hook = operator.call


def _request_hook(_kind: type, value: object) -> Int64:
    """Read a number strictly, because it comes from a client."""
    if not (_DIGITS.fullmatch(value) if type(value) is str else type(value) is int):
        raise ValueError(f"expected a 64-bit integer, got {value!r}")
    number = Int64(value)  # type: ignore[call-overload]
    if not -(2**63) <= number < 2**63:
        raise ValueError(f"{number} does not fit into 64 bits")
    return number or ZERO


_DIGITS = re.compile(r" *-?(0|[1-9][0-9]{0,18}) *")
_encoder = msgspec.json.Encoder(enc_hook=_encode_hook)
_decoders: dict[type, msgspec.json.Decoder[Any]] = {}
_request_decoders: dict[type, msgspec.json.Decoder[Any]] = {}


def encode(message: msgspec.Struct) -> bytes:
    return _encoder.encode(message)


def encode_items(messages: Sequence[msgspec.Struct]) -> bytes:
    """Encode messages as a JSON list, but without its brackets."""
    return _encoder.encode(messages)[1:-1]


def stream_line(message: msgspec.Struct) -> bytes:
    """Encode one message of a stream as the line `{"result": …}`."""
    return result_line(_encoder.encode(message))


def result_line(body: bytes) -> bytes:
    """Wrap an encoded message as the line `{"result": …}` of a stream."""
    return b'{"result":' + body + b"}\n"


def error_line(error: StreamError) -> bytes:
    return b'{"error":' + _encoder.encode(error) + b"}\n"


def decode[M](body: bytes, kind: type[M]) -> M:
    """Read a message. Raises msgspec.DecodeError.

    The numbers of an answer become plain ints. Programs pass them on, and msgspec or YAML refuse a subclass.
    """
    decoder = _decoders.get(kind)
    if decoder is None:
        decoder = _decoders[kind] = msgspec.json.Decoder(kind, dec_hook=_decode_hook)
    try:
        message: M = decoder.decode(body)
        if isinstance(message, _ANSWERS):
            _make_numbers_plain(message)
    except (RecursionError, UnicodeDecodeError) as error:
        raise msgspec.DecodeError(str(error)) from None
    return message


_ANSWERS = (Response, WatchLine, LeaseKeepAliveLine)


def _make_numbers_plain(message: msgspec.Struct) -> None:
    """Change a message that was just decoded. `real` is the fastest way to a plain int."""
    for name in message.__struct_fields__:
        value = getattr(message, name)
        kind = type(value)
        if kind is Int64:
            force_setattr(message, name, value.real)
        elif kind is tuple:
            _make_all_plain(value)
        elif isinstance(value, Message):
            _make_numbers_plain(value)


def _make_all_plain(items: tuple[object, ...]) -> None:
    for item in items:
        # A long answer has thousands of these, so their fields are spelled out.
        if type(item) is KeyValue:
            force_setattr(item, "create_revision", item.create_revision.real)
            force_setattr(item, "mod_revision", item.mod_revision.real)
            force_setattr(item, "version", item.version.real)
            force_setattr(item, "lease", item.lease.real)
        elif isinstance(item, Message):
            _make_numbers_plain(item)


class Failure(NamedTuple):
    """The text of an error answer, and its gRPC code, or 0 if it has none."""

    code: int
    text: str


def read_error(body: bytes) -> Failure:
    """Read the body of an HTTP error. Raises msgspec.DecodeError if it is not from an etcd gateway."""
    parsed = decode(body, ErrorBody)
    if isinstance(parsed.error, StreamError):
        return Failure(parsed.error.number, parsed.error.message)
    return Failure(parsed.code, parsed.message or parsed.error)


# No field has a longer name. Without that bound, the search would read through values in base64.
_CAMEL_FIELD = re.compile(rb'"[a-z]++[A-Z]\w{0,24}+"\s*:')


def decode_request[M](body: bytes, kind: type[M]) -> M:
    """Read a request as leniently as etcd's gateway does. Raises msgspec.DecodeError.

    It accepts rangeEnd for range_end, null for zero, and an empty body for an empty message. It ignores
    whatever follows the first object.
    """
    if not _CAMEL_FIELD.search(body):
        decoder = _request_decoders.get(kind)
        if decoder is None:
            decoder = _request_decoders[kind] = msgspec.json.Decoder(kind, dec_hook=_request_hook)
        try:
            return decoder.decode(body or b"{}")  # type: ignore[no-any-return]
        except msgspec.DecodeError, RecursionError, UnicodeDecodeError:
            # Null fields and trailing bytes are rare, so they take the slower way below.
            pass
    return convert_request(_first_object(body), kind)


def convert_request[M](document: Any, kind: type[M]) -> M:
    """Turn parsed JSON into a message, as leniently as etcd's gateway. Raises msgspec.DecodeError."""
    try:
        document = _proto_names(document)
        try:
            return msgspec.convert(document, kind, dec_hook=_request_hook)
        except msgspec.ValidationError:
            # Base64 may be broken into lines, as in mail.
            return msgspec.convert(_in_one_line(document), kind, dec_hook=_request_hook)
    except (RecursionError, UnicodeEncodeError) as error:
        # Half of a surrogate pair raises UnicodeEncodeError.
        raise msgspec.DecodeError(str(error)) from None


def _first_object(body: bytes) -> Any:
    try:
        document, _ = json.JSONDecoder().raw_decode(body.decode(errors="replace").lstrip() or "{}")
    except (ValueError, RecursionError) as error:
        raise msgspec.DecodeError(str(error)) from None
    return {} if document is None else document


def _proto_names(document: Any) -> Any:
    match document:
        case dict():
            return {
                _PROTO_NAME.get(name, name): _proto_names(value)
                for name, value in document.items()
                if value is not None
            }
        case list():
            return [{} if item is None else _proto_names(item) for item in document]
        case _:
            return document


def _in_one_line(document: Any) -> Any:
    match document:
        case dict():
            return {name: _in_one_line(value) for name, value in document.items()}
        case list():
            return list(map(_in_one_line, document))
        case str():
            return document.replace("\n", "").replace("\r", "")
        case _:
            return document


def _camel(name: str) -> str:
    head, *tail = name.split("_")
    return head + "".join(part.capitalize() for part in tail)


def _kinds(kind: type[Message]) -> list[type[Message]]:
    return [kind, *(descendant for child in kind.__subclasses__() for descendant in _kinds(child))]


_PROTO_NAME = {
    _camel(name): name for message in _kinds(Message) for name in message.__struct_fields__ if "_" in name
}


build_decoders(*structs_in(globals()))
