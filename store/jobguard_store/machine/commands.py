"""The commands of the log, which a node proposes and every node applies, and their encoding.

Invariant: every later build can replay the logs written today. So a struct may gain fields, but only at its
end, and with defaults that keep the meaning of old entries. A union may gain members with new tags. Nothing
is ever reordered, removed, or given another meaning.

A build that meets an unknown tag or field must stop (`UnknownCommand`), or its state would differ from its
peers'. So each addition gets a level, a number that says how new a build must be to read it. Commands of a
new level are proposed only after all members have said that they can read them.
"""

from enum import IntEnum
from typing import Annotated, ClassVar, NamedTuple

import msgspec

VERSION = 1

LEVEL = 2
"""This build can read all commands and fields up to this level. Raise it whenever any are added."""

# SQLite's integer columns hold no more bits.
Int64 = Annotated[int, msgspec.Meta(ge=-(2**63), le=2**63 - 1)]


class UnknownCommand(Exception):
    """This build cannot read a command: its bytes are damaged, or a newer build wrote it."""


class Caller(NamedTuple):
    user: str
    # How often users and roles had changed when the user's token was checked. If they have changed since, the
    # request is refused.
    auth_revision: int


ANONYMOUS = Caller("", 0)
"""The caller of a client without a token, and of what members propose themselves."""


class Origin(msgspec.Struct, frozen=True, gc=False):
    """Identifies a request by `member`, `boot` and `sequence`, and names the user who made it.

    `member` answers the request, `boot` counts that member's starts, and `sequence` counts its requests.
    """

    member: int
    boot: int
    sequence: int
    caller: Caller = ANONYMOUS


class _Logged(msgspec.Struct, frozen=True, array_like=True, forbid_unknown_fields=True, gc=False):
    """Base of all commands. They are stored as [tag, field, field, …], so fields must keep their order."""

    # How new a build must be to read the command. If a command gains a field, this becomes a property that
    # depends on the field: older builds can still read the command when the field is unused.
    level: ClassVar[int] = 1


# --- requests on keys -----------------------------------------------------------------------------


class SortOrder(IntEnum):
    NONE = 0
    ASCEND = 1
    DESCEND = 2


class SortTarget(IntEnum):
    KEY = 0
    VERSION = 1
    CREATE = 2
    MOD = 3
    VALUE = 4


class Range(_Logged, frozen=True, tag=1):
    """Read the keys from `key` to `range_end`.

    An empty `range_end` means only `key`. A zero byte means all keys from `key` on.
    """

    key: bytes
    range_end: bytes = b""
    limit: Int64 = 0
    revision: Int64 = 0
    sort_order: SortOrder = SortOrder.NONE
    sort_target: SortTarget = SortTarget.KEY
    keys_only: bool = False
    count_only: bool = False
    min_mod_revision: Int64 = 0
    max_mod_revision: Int64 = 0
    min_create_revision: Int64 = 0
    max_create_revision: Int64 = 0


class Put(_Logged, frozen=True, tag=2):
    key: bytes
    value: bytes = b""
    lease: Int64 = 0
    prev_kv: bool = False
    ignore_value: bool = False
    ignore_lease: bool = False


class DeleteRange(_Logged, frozen=True, tag=3):
    key: bytes
    range_end: bytes = b""
    prev_kv: bool = False


class CompareResult(IntEnum):
    EQUAL = 0
    GREATER = 1
    LESS = 2
    NOT_EQUAL = 3


class CompareTarget(IntEnum):
    VERSION = 0
    CREATE = 1
    MOD = 2
    VALUE = 3
    LEASE = 4


class Compare(_Logged, frozen=True):
    """One condition of a txn, which all keys from `key` to `range_end` must meet.

    The attribute `target` of each key is compared with `value` if it is VALUE, otherwise with `number`.
    """

    key: bytes
    range_end: bytes = b""
    target: CompareTarget = CompareTarget.VERSION
    result: CompareResult = CompareResult.EQUAL
    number: Int64 = 0
    value: bytes = b""


class Txn(_Logged, frozen=True, tag=4):
    """Run the operations of `success` if all compares are true, otherwise those of `failure`.

    All operations run at one revision, or none runs.
    """

    compare: tuple[Compare, ...] = ()
    success: tuple[Op, ...] = ()
    failure: tuple[Op, ...] = ()


Op = Range | Put | DeleteRange | Txn


# --- leases and upkeep ----------------------------------------------------------------------------


class GrantLease(_Logged, frozen=True, tag=5):
    id: Int64
    # The TTL is in seconds, and not less than the configured minimum.
    ttl: Int64


class RevokeLease(_Logged, frozen=True, tag=6):
    """Delete a lease and its keys at a client's request."""

    id: Int64


class ExpireLease(_Logged, frozen=True, tag=7):
    """Delete a lease that expired while the leader of `term` measured its time.

    This has no effect if the log entry has a later term, because a newer leader may have renewed the lease.
    """

    id: Int64
    term: Int64


class Compact(_Logged, frozen=True, tag=8):
    """Forget all states before `revision`."""

    revision: Int64


class AlarmKind(IntEnum):
    # A member is short of space, so no command may make the store grow.
    NOSPACE = 1
    # A member's state differs from the others', so no command may change the store.
    CORRUPT = 2


class RaiseAlarm(_Logged, frozen=True, tag=9):
    """Report that `member` has a problem. An alarm raised by hand stays until it is lowered by hand."""

    member: int
    kind: AlarmKind
    by_hand: bool = False


class LowerAlarm(_Logged, frozen=True, tag=10):
    member: int
    kind: AlarmKind
    by_hand: bool = False


# --- changes of users and roles -------------------------------------------------------------------
# Passwords are logged as bcrypt hashes, and tokens as digests, so a reader of the log can use neither.


class _AuthLogged(_Logged, frozen=True):
    # Level 1 has no users and roles.
    level: ClassVar[int] = 2


class Access(IntEnum):
    READ = 0
    WRITE = 1
    READWRITE = 2


class EnableAuth(_AuthLogged, frozen=True, tag=11):
    pass


class DisableAuth(_AuthLogged, frozen=True, tag=12):
    pass


class Authenticate(_AuthLogged, frozen=True, tag=13):
    """Create a token for `user`. The password was checked when users and roles were at `auth_revision`."""

    user: str
    token: bytes
    auth_revision: Int64


class AddUser(_AuthLogged, frozen=True, tag=14):
    name: str
    # With None, the user cannot log in with a password.
    password: bytes | None


class DeleteUser(_AuthLogged, frozen=True, tag=15):
    name: str


class ChangePassword(_AuthLogged, frozen=True, tag=16):
    name: str
    password: bytes


class GrantRole(_AuthLogged, frozen=True, tag=17):
    user: str
    role: str


class RevokeRole(_AuthLogged, frozen=True, tag=18):
    user: str
    role: str


class AddRole(_AuthLogged, frozen=True, tag=19):
    name: str


class DeleteRole(_AuthLogged, frozen=True, tag=20):
    name: str


class GrantPermission(_AuthLogged, frozen=True, tag=21):
    role: str
    access: Access
    key: bytes
    range_end: bytes = b""


class RevokePermission(_AuthLogged, frozen=True, tag=22):
    role: str
    key: bytes
    range_end: bytes = b""


AuthCommand = (
    EnableAuth
    | DisableAuth
    | Authenticate
    | AddUser
    | DeleteUser
    | ChangePassword
    | GrantRole
    | RevokeRole
    | AddRole
    | DeleteRole
    | GrantPermission
    | RevokePermission
)

Command = (
    Put
    | Txn
    | DeleteRange
    | Range
    | GrantLease
    | RevokeLease
    | ExpireLease
    | Compact
    | RaiseAlarm
    | LowerAlarm
    | AuthCommand
)


# --- users and roles, as the state machine holds them and the tables store them -----------------------------


class Permission(msgspec.Struct, frozen=True, array_like=True, gc=False):
    """Access to one interval of keys. Stored rows hold the fields in this order, so it must not change."""

    key: bytes
    range_end: bytes
    access: Access

    @property
    def interval(self) -> tuple[bytes, bytes]:
        return self.key, self.range_end


Role = tuple[Permission, ...]
"""The permissions of a role: one per interval, sorted by interval."""


class User(msgspec.Struct, frozen=True, gc=False):
    # This is a bcrypt hash. With None, no password is valid.
    password: bytes | None
    roles: tuple[str, ...] = ()  # sorted


class AuthChange(msgspec.Struct, frozen=True):
    """The users and roles that a command changed, with None for those that it deleted.

    `enabled` and `revision` describe authentication after the change.
    """

    enabled: bool
    revision: int
    users: dict[str, User | None] = {}
    roles: dict[str, Role | None] = {}

    def then(self, later: AuthChange) -> AuthChange:
        users = {**self.users, **later.users}
        roles = {**self.roles, **later.roles}
        return AuthChange(later.enabled, later.revision, users, roles)


# --- bytes ----------------------------------------------------------------------------------------


class _AnonymousEnvelope(_Logged, frozen=True):
    """A log entry without fields for a user. Most commands have none, so this form saves bytes."""

    member: int
    boot: int
    sequence: int
    command: Command


class _Envelope(_Logged, frozen=True):
    member: int
    boot: int
    sequence: int
    command: Command
    user: str = ""
    auth_revision: Int64 = 0


_HEAD = bytes([VERSION])
_encoder = msgspec.msgpack.Encoder()
_decoder = msgspec.msgpack.Decoder(_Envelope)


def encode(origin: Origin, command: Command) -> bytes:
    """Encode a log entry as one byte with the format's version, then MessagePack."""
    ids = origin.member, origin.boot, origin.sequence
    if not origin.caller.user:
        return _HEAD + _encoder.encode(_AnonymousEnvelope(*ids, command))
    return _HEAD + _encoder.encode(_Envelope(*ids, command, *origin.caller))


def decode(data: bytes) -> tuple[Origin, Command]:
    if data[:1] != _HEAD:
        version = data[0] if data else "none"
        raise UnknownCommand(f"command format {version}, this build reads {VERSION}")
    try:
        envelope = _decoder.decode(data[1:])
    except (msgspec.DecodeError, RecursionError) as error:
        raise UnknownCommand(str(error)) from error
    caller = Caller(envelope.user, envelope.auth_revision) if envelope.user else ANONYMOUS
    return Origin(envelope.member, envelope.boot, envelope.sequence, caller), envelope.command
