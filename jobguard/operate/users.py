"""Add and remove the store's own users, and turn authentication on or off. This works on a real etcd, too.

Each user has one role, which has the user's name. The user root may do everything, and any other user may
use jobguard's keys.
"""

import time
from collections.abc import Iterator
from contextlib import contextmanager
from dataclasses import dataclass

from jobguard import observe
from jobguard.client import Client
from jobguard.errors import ConfigurationError, NotPermitted, ServerError
from jobguard.etcd import txn, wire
from jobguard.etcd.login import DENIED

ROOT = "root"
ALL_NAMESPACES = "/jobguard/"

_USER_EXISTS = "etcdserver: user name already exists"
_ROLE_EXISTS = "etcdserver: role name already exists"
_NO_USER = "etcdserver: user name not found"
_NO_ROLE = "etcdserver: role name not found"
_NO_ROOT = "etcdserver: root user does not exist"
_ROOT_IS_NEEDED = "etcdserver: invalid auth management"


@dataclass(frozen=True, slots=True)
class StoreUser:
    """A user of the store. `may_use` has "everything", or each key or interval with the kind of access."""

    name: str
    may_use: tuple[str, ...]


def list_users(client: Client) -> list[StoreUser]:
    names = _ask(client, "user/list", wire.Message(), wire.UserListResponse).users
    return [
        StoreUser(
            name,
            tuple(permission for role in _roles(client, name) for permission in _permissions(client, role)),
        )
        for name in names
    ]


def add(client: Client, name: str, password: str, namespace: str | None = None) -> None:
    """Add a user who may use one namespace, or all. After an interruption, call it again."""
    if name == ROOT and namespace is not None:
        raise ConfigurationError("root may do everything, so it cannot be limited to a namespace")
    try:
        _ask(client, "user/add", wire.UserAddRequest(name=name, password=password), wire.Response)
    except ServerError as error:
        if error.text != _USER_EXISTS:
            raise
        # The role is granted last, so a user without a role was left by an interruption.
        if _roles(client, name):
            raise ConfigurationError(
                f"the user {name} exists: `jobguard cluster user password` changes its password"
            ) from None
        change_password(client, name, password)
    with _ignoring(_ROLE_EXISTS):
        _ask(client, "role/add", wire.RoleAddRequest(name=name), wire.Response)
    if name != ROOT:
        prefix = ALL_NAMESPACES if namespace is None else f"{txn.namespaced_key(namespace)}/"
        keys = wire.Permission(permType="READWRITE", key=prefix.encode(), range_end=txn.prefix_end(prefix))
        if any(permitted != keys for permitted in _role(client, name)):
            raise ConfigurationError(f"a role {name} exists with other permissions: choose another name")
        _ask(client, "role/grant", wire.RoleGrantPermissionRequest(name=name, perm=keys), wire.Response)
    _ask(client, "user/grant", wire.UserGrantRoleRequest(user=name, role=name), wire.Response)


def change_password(client: Client, name: str, password: str) -> None:
    request = wire.UserChangePasswordRequest(name=name, password=password)
    with _about(name):
        _ask(client, "user/changepw", request, wire.Response)


def remove(client: Client, name: str) -> None:
    """Remove a user, and the role of its name unless another user has that."""
    with _about(name):
        _ask(client, "user/delete", wire.UserRequest(name=name), wire.Response)
    others = _ask(client, "user/list", wire.Message(), wire.UserListResponse).users
    if not any(name in _roles(client, other) for other in others):
        with _ignoring(_NO_ROLE):
            _ask(client, "role/delete", wire.RoleRequest(role=name), wire.Response)


def check_login(client: Client) -> None:
    """Raise NotPermitted if the client has a login, and the store refuses it."""
    if client.endpoints.login is None:
        return
    try:
        client.range(client.key("nothing"), serializable=True)
    except NotPermitted as error:
        # DENIED is fine here. It means that the client has logged in, as a user of another namespace.
        if DENIED not in error.text:
            raise


def set_authentication(client: Client, *, on: bool) -> None:
    with _about(ROOT):
        _ask(client, "enable" if on else "disable", wire.Message(), wire.Response)


def _roles(client: Client, user: str) -> tuple[str, ...]:
    return _ask(client, "user/get", wire.UserRequest(name=user), wire.UserGetResponse).roles


def _role(client: Client, role: str) -> tuple[wire.Permission, ...]:
    return _ask(client, "role/get", wire.RoleRequest(role=role), wire.RoleGetResponse).perm


def _permissions(client: Client, role: str) -> list[str]:
    return ["everything"] if role == ROOT else list(map(_described, _role(client, role)))


def _described(permission: wire.Permission) -> str:
    keys, end = (bound.decode(errors="backslashreplace") for bound in (permission.key, permission.range_end))
    if end:
        keys += "*" if permission.range_end == txn.prefix_end(permission.key) else f" to {end}"
    return keys if permission.permType == "READWRITE" else f"{keys} ({str(permission.permType).lower()} only)"


@contextmanager
def _ignoring(text: str) -> Iterator[None]:
    try:
        yield
    except ServerError as error:
        if error.text != text:
            raise


@contextmanager
def _about(name: str) -> Iterator[None]:
    """Replace the store's errors about the user `name` by sentences that say what to do."""
    try:
        yield
    except ServerError as error:
        if error.text in (_NO_USER, _NO_ROOT):
            raise observe.NotFound(
                f"The store has no user {name}: `jobguard cluster user add {name}` adds it"
            ) from None
        if error.text == _ROOT_IS_NEEDED:
            raise ConfigurationError("root cannot be removed while authentication is on") from None
        raise


def _ask[R: wire.Response](client: Client, path: str, request: wire.Message, kind: type[R]) -> R:
    answer = client.endpoints.ask(
        f"/v3/auth/{path}",
        wire.encode(request),
        repeatable=path.endswith(("/get", "/list")),
        deadline=time.monotonic() + client.timeout,
        node_timeout=client.timeout,
    )
    return wire.decode(answer.body, kind)
