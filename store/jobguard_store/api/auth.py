"""Handle requests about users, roles, permissions and tokens.

Invariant: only a password's hash enters the log, never the password.
"""

from __future__ import annotations

from typing import TYPE_CHECKING

from jobguard.etcd import wire
from jobguard.etcd.wire import int64
from jobguard_store.api.http_exchange import by_name_and_number, decode
from jobguard_store.api.kv import check_proposal
from jobguard_store.api.responses import Body, header
from jobguard_store.errors import PermissionNotGiven
from jobguard_store.machine.commands import (
    Access,
    AddRole,
    AddUser,
    AuthCommand,
    ChangePassword,
    DeleteRole,
    DeleteUser,
    DisableAuth,
    EnableAuth,
    GrantPermission,
    GrantRole,
    RevokePermission,
    RevokeRole,
)

if TYPE_CHECKING:
    from jobguard_store.node.node import Node

_ACCESS = by_name_and_number(Access)
_PERMISSION_TYPE: dict[Access, wire.PermissionType] = {
    Access.READ: "READ",
    Access.WRITE: "WRITE",
    Access.READWRITE: "READWRITE",
}


async def status(node: Node, body: bytes) -> Body:
    decode(body, wire.Message)
    auth = await node.auth()
    return wire.encode(
        wire.AuthStatusResponse(header=header(node), enabled=auth.enabled, authRevision=int64(auth.revision))
    )


async def enable(node: Node, body: bytes) -> Body:
    decode(body, wire.Message)
    return await _changed(node, body, EnableAuth())


async def disable(node: Node, body: bytes) -> Body:
    decode(body, wire.Message)
    return await _changed(node, body, DisableAuth())


async def authenticate(node: Node, body: bytes) -> Body:
    request = decode(body, wire.AuthenticateRequest)
    token = await node.authenticate(request.name, request.password)
    return wire.encode(wire.AuthenticateResponse(header=header(node), token=token))


# --- users ----------------------------------------------------------------------------------------


async def user_add(node: Node, body: bytes) -> Body:
    request = decode(body, wire.UserAddRequest)
    password = None if request.options.no_password else await node.hash_password(request.password)
    return await _changed(node, body, AddUser(request.name, password))


async def user_get(node: Node, body: bytes) -> Body:
    user = await node.user(decode(body, wire.UserRequest).name)
    return wire.encode(wire.UserGetResponse(header=header(node), roles=user.roles))


async def user_list(node: Node, body: bytes) -> Body:
    decode(body, wire.Message)
    users = tuple(sorted((await node.auth()).users))
    return wire.encode(wire.UserListResponse(header=header(node), users=users))


async def user_delete(node: Node, body: bytes) -> Body:
    return await _changed(node, body, DeleteUser(decode(body, wire.UserRequest).name))


async def user_change_password(node: Node, body: bytes) -> Body:
    request = decode(body, wire.UserChangePasswordRequest)
    hashed = request.hashedPassword
    if request.password:
        hashed = await node.hash_password(request.password)
    return await _changed(node, body, ChangePassword(request.name, hashed))


async def user_grant(node: Node, body: bytes) -> Body:
    request = decode(body, wire.UserGrantRoleRequest)
    return await _changed(node, body, GrantRole(request.user, request.role))


async def user_revoke(node: Node, body: bytes) -> Body:
    request = decode(body, wire.UserRevokeRoleRequest)
    return await _changed(node, body, RevokeRole(request.name, request.role))


# --- roles ----------------------------------------------------------------------------------------


async def role_add(node: Node, body: bytes) -> Body:
    return await _changed(node, body, AddRole(decode(body, wire.RoleAddRequest).name))


async def role_get(node: Node, body: bytes) -> Body:
    role = await node.role(decode(body, wire.RoleRequest).role)
    given = tuple(
        [_permission(permission.access, permission.key, permission.range_end) for permission in role]
    )
    return wire.encode(wire.RoleGetResponse(header=header(node), perm=given))


async def role_list(node: Node, body: bytes) -> Body:
    decode(body, wire.Message)
    roles = tuple(sorted((await node.auth()).roles))
    return wire.encode(wire.RoleListResponse(header=header(node), roles=roles))


async def role_delete(node: Node, body: bytes) -> Body:
    return await _changed(node, body, DeleteRole(decode(body, wire.RoleRequest).role))


async def role_grant(node: Node, body: bytes) -> Body:
    request = decode(body, wire.RoleGrantPermissionRequest)
    if request.perm is None:
        node.require_root()
        raise PermissionNotGiven
    access = _ACCESS[request.perm.permType]
    command = GrantPermission(request.name, access, request.perm.key, request.perm.range_end)
    return await _changed(node, body, command)


async def role_revoke(node: Node, body: bytes) -> Body:
    request = decode(body, wire.RoleRevokePermissionRequest)
    return await _changed(node, body, RevokePermission(request.role, request.key, request.range_end))


async def _changed(node: Node, body: bytes, command: AuthCommand) -> Body:
    check_proposal(command, len(body))
    await node.propose(command)
    return wire.encode(wire.Response(header=header(node)))


def _permission(access: Access, key: bytes, range_end: bytes) -> wire.Permission:
    return wire.Permission(permType=_PERMISSION_TYPE[access], key=key, range_end=range_end)
