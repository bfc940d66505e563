"""Check what each caller may do while authentication is on, and turn it on in a new store.

- A write is checked when its log entry is applied, against the users and roles at that point of the log. So
  all members decide alike.
- A linearizable read first waits until this member has applied all changes that were acknowledged before the
  read came. Then it is checked against the users and roles of this member. A serializable read does not wait.
- Commands that only root may run are checked like linearizable reads, before they enter the log. A check when
  they are applied is not enough, because members propose compactions and alarms themselves, without a caller.

So once the removal of a permission is acknowledged, only serializable reads may still use the permission, at
members that lag.

Invariant: no write enters the log in the name of another user than its caller.
"""

import asyncio
import contextlib
import logging
from collections.abc import AsyncGenerator, Coroutine, Iterable, Iterator, Mapping
from typing import Any

from jobguard_store.backup.schedule import BackupPart
from jobguard_store.errors import (
    AuthRevisionOld,
    InvalidAuthToken,
    NoLeader,
    NotAllKnow,
    OutcomeUnknown,
    RoleExists,
    StoreError,
    UserEmpty,
    UserExists,
)
from jobguard_store.machine.auth import ROOT, Auth, Need, lease_needs, needs, needs_root
from jobguard_store.machine.commands import (
    ANONYMOUS,
    Access,
    AddRole,
    AddUser,
    AuthCommand,
    Caller,
    Command,
    EnableAuth,
    GrantPermission,
    GrantRole,
    Range,
    Role,
    Txn,
    User,
)
from jobguard_store.node.answers import Answer, LeaseStatus
from jobguard_store.node.node import Node
from jobguard_store.serving.history import Interest
from jobguard_store.serving.watches import Subscription
from jobguard_store.storage.history import Hash

log = logging.getLogger("jobguard_store")

# A write is tried so often while users or roles keep changing.
_TRIES = 5
_TOKEN_AWAITED_S = 2.0


class GuardedNode(Node):
    """A node that checks each request against the permissions of one caller's user.

    While authentication is off, every caller may do everything, and tokens are ignored, because clients still
    send those that they had before. Besides the errors of Node, the methods raise InvalidAuthToken, UserEmpty
    and PermissionDenied.
    """

    def __init__(self, node: Node, token: str | None = None) -> None:
        super().__init__(node.config, node._replica)
        self.unsupported_uvicorn = node.unsupported_uvicorn
        self._token = token

    async def arrive(self) -> None:
        """Wait up to 2 s for the caller's token, if this member does not know the token yet.

        A login adds its token to the log, and this member may not have applied that log entry yet.
        """
        if self._token is None or self._user() is not None:
            return
        with contextlib.suppress(StoreError, OutcomeUnknown, TimeoutError):
            async with asyncio.timeout(_TOKEN_AWAITED_S):
                await self.read_barrier()

    # --- who asks ---------------------------------------------------------------------------------

    @property
    def _auth(self) -> Auth:
        return self._replica.state.machine.auth

    def _user(self) -> str | None:
        if self._token is None:
            return None
        return self._replica.state.tokens.user(self._token, asyncio.get_running_loop().time())

    def _caller(self) -> Caller:
        if self._token is None or not self._auth.enabled:
            return ANONYMOUS
        user = self._user()
        if user is None:
            raise InvalidAuthToken
        return Caller(user, self._auth.revision)

    def _require_login(self) -> Caller:
        caller = self._caller()
        if caller is ANONYMOUS:
            raise UserEmpty
        return caller

    def _allow(self, needed: Iterable[Need]) -> None:
        caller = self._caller()
        if self._auth.enabled:
            self._auth.allow(caller, needed)

    def require_root(self) -> None:
        caller = self._caller()
        if self._auth.enabled:
            self._auth.allow_root(caller)

    async def _require_root(self) -> None:
        await self.read_barrier()
        self.require_root()

    # --- keys -------------------------------------------------------------------------------------

    def propose(self, command: Command) -> Coroutine[Any, Any, Answer]:
        if self._auth.enabled or needs_root(command):
            return self._propose_signed(command)
        return self._propose(command, ANONYMOUS)

    async def _propose_signed(self, command: Command) -> Answer:
        if needs_root(command):
            await self._require_root()
        elif self._token is None:
            # Authentication may have been turned off, and this member may not know that yet.
            await self.read_barrier()
        for _ in range(_TRIES):
            if not self._auth.enabled:
                return await self._propose(command, self._caller())
            # AuthRevisionOld: the write was rejected when it was applied, so it is safe to try again.
            with contextlib.suppress(AuthRevisionOld):
                return await self._propose(command, self._require_login())
        raise AuthRevisionOld

    async def range(self, request: Range, *, serializable: bool) -> Answer:
        if not serializable:
            await self.read_barrier()
        if self._auth.enabled:
            self._allow(needs(request, self._replica.state.machine.leases))
        return await super().range(request, serializable=True)

    async def read_txn(self, txn: Txn, *, serializable: bool) -> Answer:
        if not serializable:
            await self.read_barrier()
        if self._auth.enabled:
            self._allow(needs(txn, self._replica.state.machine.leases))
        return await super().read_txn(txn, serializable=True)

    def _watch(self, interest: Interest, start_revision: int) -> Subscription:
        seen: Auth = self._auth
        caller = self._caller()
        password = seen.password(caller.user)
        need = (Access.READ, interest.key, interest.range_end)

        # Called before each batch of events is returned, because users or roles may have changed.
        def check() -> None:
            nonlocal seen
            if seen is not self._auth:
                seen = self._auth
                if seen.enabled:
                    # A change of the password ends the token.
                    if seen.password(caller.user) != password:
                        raise InvalidAuthToken
                    seen.allow(Caller(caller.user, seen.revision), [need])

        if seen.enabled:
            seen.allow(caller, [need])
        return self._replica.state.watchers.watch(interest, start_revision, check)

    # --- leases -----------------------------------------------------------------------------------

    def keepalive(self, lease_id: int) -> Coroutine[Any, Any, int]:
        self._allow_on_lease(Access.WRITE, lease_id)
        return super().keepalive(lease_id)

    async def time_to_live(self, lease_id: int, *, keys: bool) -> LeaseStatus:
        status = await super().time_to_live(lease_id, keys=keys)
        if self._auth.enabled:
            self._require_login()
            self._allow((Access.READ, key, b"") for key in status.keys)
        return status

    async def leases(self) -> list[int]:
        leases = await super().leases()
        for lease in leases:
            self._allow_on_lease(Access.READ, lease)
        return leases

    def _allow_on_lease(self, access: Access, lease_id: int) -> None:
        if self._auth.enabled:
            self._require_login()
            self._allow(lease_needs(access, lease_id, self._replica.state.machine.leases))

    # --- users ------------------------------------------------------------------------------------

    async def auth(self) -> Auth:
        auth = await super().auth()
        self.require_root()
        return auth

    async def user(self, name: str) -> User:
        auth = await super().auth()
        if self._caller().user != name:
            self.require_root()
        return auth.user(name)

    async def role(self, name: str) -> Role:
        auth = await super().auth()
        user = auth.users.get(self._caller().user)
        if user is None or name not in user.roles:
            self.require_root()
        return auth.role(name)

    async def hash_password(self, password: str) -> bytes:
        self.require_root()
        return await super().hash_password(password)

    # --- the cluster ------------------------------------------------------------------------------

    async def transfer_leadership(self, heir: int) -> None:
        self.require_root()
        await super().transfer_leadership(heir)

    async def give_space_back(self) -> None:
        self.require_root()
        await super().give_space_back()

    async def backup(self, *, from_memory: bool = False) -> AsyncGenerator[BackupPart]:
        await self._require_root()
        async with contextlib.aclosing(super().backup(from_memory=from_memory)) as parts:
            async for part in parts:
                yield part

    async def hash_kv(self, revision: int) -> Hash:
        self.require_root()
        return await super().hash_kv(revision)

    async def add_member(self, peer_urls: tuple[str, ...], *, is_learner: bool) -> int:
        await self._require_root()
        return await super().add_member(peer_urls, is_learner=is_learner)

    async def promote_member(self, member: int) -> None:
        await self._require_root()
        await super().promote_member(member)

    async def remove_member(self, member: int) -> None:
        await self._require_root()
        await super().remove_member(member)

    async def move_member(self, member: int, peer_urls: tuple[str, ...]) -> None:
        await self._require_root()
        await super().move_member(member, peer_urls)


# --- the users of --initial-users-file ----------------------------------------------------------------------
# Each node creates them with ordinary log commands, before it listens for clients. All nodes may do so at the
# same time: a repeated command changes nothing, and once authentication is on, the store rejects the
# remaining ones. A node that joins later finds the same commands in the log, or their result in a snapshot.
#
# Invariant: a node with initial users serves clients only when authentication is on in its own state.

_WAITING = "not serving clients until authentication is on, which needs all nodes of a new cluster to run"


async def turn_authentication_on(node: Node, users: Mapping[str, bytes]) -> None:
    """Return once authentication is on at this node. `users` has the hash of each user's password."""
    logged = ""
    while not node.authentication_is_on:
        try:
            await _create_users(node, users)
        except (StoreError, OutcomeUnknown) as error:
            reason = _WAITING if isinstance(error, NoLeader | NotAllKnow) else f"{_WAITING} ({error})"
            if reason != logged and not node.authentication_is_on:
                log.warning("%s", reason)
                logged = reason
            await asyncio.sleep(node.config.heartbeat_s)


async def _create_users(node: Node, users: Mapping[str, bytes]) -> None:
    # After the barrier, a node that joins a running cluster knows that authentication is on.
    await node.read_barrier()
    for command in _commands(users):
        if node.authentication_is_on:
            return
        with contextlib.suppress(UserExists, RoleExists):
            await node.propose(command)


def _commands(users: Mapping[str, bytes]) -> Iterator[AuthCommand]:
    for name, password in users.items():
        yield AddUser(name, password)
        if name != ROOT:
            yield AddRole(name)
            yield GrantPermission(name, Access.READWRITE, b"/jobguard/", b"/jobguard0")
        yield GrantRole(name, name)
    yield EnableAuth()
