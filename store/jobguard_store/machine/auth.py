"""Authentication as part of the store's state: its users, their roles, and checks of what a caller may do.

Passwords and tokens never get here, only hashes of passwords and digests of tokens.
"""

from bisect import bisect_right
from collections.abc import Iterable, Iterator, Mapping
from operator import attrgetter
from typing import assert_never, get_args

from jobguard_store.errors import (
    AuthFailed,
    AuthNotEnabled,
    AuthRevisionOld,
    InvalidAuthManagement,
    PermissionDenied,
    PermissionNotGranted,
    RoleEmpty,
    RoleExists,
    RoleNotFound,
    RoleNotGranted,
    RootRoleNotExist,
    RootUserNotExist,
    UserEmpty,
    UserExists,
    UserNotFound,
)
from jobguard_store.machine.commands import (
    ANONYMOUS,
    Access,
    AddRole,
    AddUser,
    AuthChange,
    AuthCommand,
    Authenticate,
    Caller,
    ChangePassword,
    Command,
    Compact,
    DeleteRange,
    DeleteRole,
    DeleteUser,
    DisableAuth,
    EnableAuth,
    ExpireLease,
    GrantLease,
    GrantPermission,
    GrantRole,
    LowerAlarm,
    Op,
    Permission,
    Put,
    RaiseAlarm,
    Range,
    RevokeLease,
    RevokePermission,
    RevokeRole,
    Role,
    Txn,
    User,
)
from jobguard_store.machine.keyspace import LeaseTable

ROOT = "root"
"""The user that must exist while authentication is on, and the role that permits everything."""

_ONLY_FOR_ROOT = frozenset((Compact, RaiseAlarm, LowerAlarm, *get_args(AuthCommand)))

Need = tuple[Access, bytes, bytes]
"""READ or WRITE access to the keys from a key to a range_end."""


# --- what a command needs -----------------------------------------------------------------------------------


def needs_root(command: Command) -> bool:
    return type(command) in _ONLY_FOR_ROOT


def needs(command: Command, leases: LeaseTable) -> Iterator[Need]:
    """Yield the access to keys that a command needs. Commands that are not about keys need none.

    A txn needs the access for both of its branches, whichever of them will run.
    """
    match command:
        case Range() | Put() | DeleteRange() | Txn():
            yield from _op_needs(command, leases)
        case RevokeLease():
            # Revoking a lease deletes its keys.
            yield from lease_needs(Access.WRITE, command.id, leases)


def lease_needs(access: Access, lease: int, leases: LeaseTable) -> Iterator[Need]:
    for key in leases.attached(lease):
        yield access, key, b""


def _op_needs(op: Op, leases: LeaseTable) -> Iterator[Need]:
    match op:
        case Range():
            yield Access.READ, op.key, op.range_end
        case Put():
            yield Access.WRITE, op.key, b""
            # As in etcd, a caller that may not revoke a lease may not use it either.
            if op.lease:
                yield from lease_needs(Access.WRITE, op.lease, leases)
            if op.prev_kv:
                yield Access.READ, op.key, b""
        case DeleteRange():
            yield Access.WRITE, op.key, op.range_end
            if op.prev_kv:
                yield Access.READ, op.key, op.range_end
        case Txn():
            for compare in op.compare:
                yield Access.READ, compare.key, compare.range_end
            for inner in (*op.success, *op.failure):
                yield from _op_needs(inner, leases)


# --- what permissions allow ---------------------------------------------------------------------------------

_Bound = tuple[bool, bytes]
# This bound is greater than every key.
_END: _Bound = (True, b"")


class Rights:
    """The keys that a set of permissions allows to read, and those that it allows to write.

    Several permissions may together cover an interval, if they leave no gap.
    """

    def __init__(self, permissions: Iterable[Permission]) -> None:
        given = list(permissions)
        self._covered = {
            wanted: _Intervals(
                permission.interval for permission in given if permission.access in (wanted, Access.READWRITE)
            )
            for wanted in (Access.READ, Access.WRITE)
        }

    def cover(self, need: Need) -> bool:
        access, key, range_end = need
        return self._covered[access].contain(key, range_end)


class _Intervals:
    """A set of keys, as sorted intervals that neither touch nor overlap."""

    def __init__(self, intervals: Iterable[tuple[bytes, bytes]]) -> None:
        self._starts: list[bytes] = []
        self._ends: list[_Bound] = []
        for start, range_end in sorted(intervals):
            end = _end(start, range_end)
            if not start or (False, start) >= end:
                # The interval is empty, because no key is the empty string.
                continue
            if self._ends and (False, start) <= self._ends[-1]:
                self._ends[-1] = max(self._ends[-1], end)
            else:
                self._starts.append(start)
                self._ends.append(end)

    def contain(self, key: bytes, range_end: bytes) -> bool:
        before = bisect_right(self._starts, key) - 1
        if before < 0:
            return False
        end = self._ends[before]
        return (False, key) < end and _end(key, range_end) <= end


def _end(key: bytes, range_end: bytes) -> _Bound:
    if range_end == b"\0":
        return _END
    return (False, range_end or key + b"\0")


# --- users and roles ----------------------------------------------------------------------------------------


class Auth:
    """All users and roles. `revision` counts their changes from 1 on.

    An `Auth` never changes. Each change makes a new one, so `is` shows whether anything changed.
    """

    def __init__(
        self,
        enabled: bool = False,
        revision: int = 1,
        users: Mapping[str, User] | None = None,
        roles: Mapping[str, Role] | None = None,
    ) -> None:
        self.enabled = enabled
        self.revision = revision
        self.users = users or {}
        self.roles = roles or {}
        self._rights: dict[str, Rights] = {}

    def after(self, change: AuthChange) -> Auth:
        users = {**self.users, **change.users}
        roles = {**self.roles, **change.roles}
        return Auth(
            change.enabled,
            change.revision,
            {name: user for name, user in users.items() if user is not None},
            {name: role for name, role in roles.items() if role is not None},
        )

    def is_root(self, user: str) -> bool:
        """Return whether the user has the root role, which permits everything."""
        record = self.users.get(user)
        return record is not None and ROOT in record.roles

    def password(self, user: str) -> bytes | None:
        """Return the hash of the user's password, or None if there is no such user or no password."""
        record = self.users.get(user)
        return None if record is None else record.password

    def rights(self, user: str) -> Rights:
        if user not in self._rights:
            roles = self.users[user].roles if user in self.users else ()
            self._rights[user] = Rights(
                permission for role in roles for permission in self.roles.get(role, ())
            )
        return self._rights[user]

    # --- permissions --------------------------------------------------------------------------------

    def check(self, caller: Caller, command: Command, leases: LeaseTable) -> None:
        """Raise UserEmpty, AuthRevisionOld or PermissionDenied if the caller may not run the command."""
        match command:
            case ExpireLease() | Authenticate():
                pass
            case Compact() | RaiseAlarm() | LowerAlarm():
                # Only members themselves send these without a user: clients without a token were rejected
                # before their request entered the log.
                if caller != ANONYMOUS:
                    self.allow_root(caller)
            case GrantLease() | RevokeLease():
                self._require_current(caller)
                self.allow(caller, needs(command, leases))
            case Range() | Put() | DeleteRange() | Txn():
                self.allow(caller, needs(command, leases))
            case _:
                self.allow_root(caller)

    def allow(self, caller: Caller, needed: Iterable[Need]) -> None:
        """Raise UserEmpty, AuthRevisionOld or PermissionDenied unless the caller has all needed rights.

        If `needed` is empty, any caller passes.
        """
        rights = None
        for need in needed:
            if rights is None:
                self._require_current(caller)
                if self.is_root(caller.user):
                    return
                rights = self.rights(caller.user)
            if not rights.cover(need):
                raise PermissionDenied

    def _require_current(self, caller: Caller) -> None:
        if not caller.user:
            raise UserEmpty
        if caller.auth_revision < self.revision:
            raise AuthRevisionOld

    def allow_root(self, caller: Caller) -> None:
        if not caller.user:
            raise UserEmpty
        if not self.is_root(caller.user):
            raise PermissionDenied

    # --- changes ------------------------------------------------------------------------------------

    def change(self, command: AuthCommand) -> AuthChange:
        """Return the change that `command` makes. Raises the same errors as etcd."""
        match command:
            case EnableAuth():
                return self._enable()
            case DisableAuth():
                return AuthChange(False, self.revision + 1) if self.enabled else self._no_change()
            case Authenticate():
                return self._authenticate(command)
            case AddUser():
                return self._add_user(command)
            case DeleteUser():
                return self._delete_user(command.name)
            case ChangePassword():
                return self._change_password(command)
            case GrantRole():
                return self._grant_role(command)
            case RevokeRole():
                return self._revoke_role(command)
            case AddRole():
                return self._add_role(command.name)
            case DeleteRole():
                return self._delete_role(command.name)
            case GrantPermission():
                return self._grant_permission(command)
            case RevokePermission():
                return self._revoke_permission(command)
            case never:
                assert_never(never)

    def user(self, name: str) -> User:
        if name not in self.users:
            raise UserNotFound
        return self.users[name]

    def role(self, name: str) -> Role:
        if name not in self.roles:
            raise RoleNotFound
        return self.roles[name]

    def _no_change(self) -> AuthChange:
        return AuthChange(self.enabled, self.revision)

    def _changed(
        self, users: dict[str, User | None] | None = None, roles: dict[str, Role | None] | None = None
    ) -> AuthChange:
        return AuthChange(self.enabled, self.revision + 1, users or {}, roles or {})

    def _enable(self) -> AuthChange:
        if not self.enabled:
            if ROOT not in self.users:
                raise RootUserNotExist
            if not self.is_root(ROOT):
                raise RootRoleNotExist
        # The revision stays the same, because users and roles do not change.
        return AuthChange(True, self.revision)

    def _authenticate(self, command: Authenticate) -> AuthChange:
        if not self.enabled:
            raise AuthNotEnabled
        # Users or roles may have changed since the password was checked.
        if command.auth_revision != self.revision:
            raise AuthRevisionOld
        if command.user not in self.users:
            raise AuthFailed
        return self._no_change()

    def _add_user(self, command: AddUser) -> AuthChange:
        if not command.name:
            raise UserEmpty
        if command.name in self.users:
            raise UserExists
        return self._changed({command.name: User(command.password)})

    def _delete_user(self, name: str) -> AuthChange:
        if self.enabled and name == ROOT:
            raise InvalidAuthManagement
        self.user(name)
        return self._changed({name: None})

    def _change_password(self, command: ChangePassword) -> AuthChange:
        user = self.user(command.name)
        password = None if user.password is None else command.password
        return self._changed({command.name: User(password, user.roles)})

    def _grant_role(self, command: GrantRole) -> AuthChange:
        user = self.user(command.user)
        if command.role != ROOT:
            self.role(command.role)
        if command.role in user.roles:
            return self._no_change()
        roles = tuple(sorted((*user.roles, command.role)))
        return self._changed({command.user: User(user.password, roles)})

    def _revoke_role(self, command: RevokeRole) -> AuthChange:
        if self.enabled and command.user == command.role == ROOT:
            raise InvalidAuthManagement
        user = self.user(command.user)
        if command.role not in user.roles:
            raise RoleNotGranted
        return self._changed({command.user: _without(user, command.role)})

    def _add_role(self, name: str) -> AuthChange:
        if not name:
            raise RoleEmpty
        if name in self.roles:
            raise RoleExists
        return self._changed(roles={name: ()})

    def _delete_role(self, name: str) -> AuthChange:
        if self.enabled and name == ROOT:
            raise InvalidAuthManagement
        self.role(name)
        # Users lose the role, too. Otherwise they would get any later role of the same name.
        had = {
            user_name: _without(user, name) for user_name, user in self.users.items() if name in user.roles
        }
        return self._changed({**had}, {name: None})

    def _grant_permission(self, command: GrantPermission) -> AuthChange:
        given = Permission(command.key, command.range_end, command.access)
        others = [
            permission for permission in self.role(command.role) if permission.interval != given.interval
        ]
        return self._changed(
            roles={command.role: tuple(sorted([*others, given], key=attrgetter("interval")))}
        )

    def _revoke_permission(self, command: RevokePermission) -> AuthChange:
        role = self.role(command.role)
        kept = tuple(
            permission for permission in role if permission.interval != (command.key, command.range_end)
        )
        if len(kept) == len(role):
            raise PermissionNotGranted
        return self._changed(roles={command.role: kept})


def _without(user: User, role: str) -> User:
    return User(user.password, tuple(other for other in user.roles if other != role))
