"""Create a new store's users and turn authentication on, for --initial-users-file.

Each node does this with ordinary log commands, before it listens for clients. The nodes need not take turns:
a repeated command changes nothing, and once authentication is on, the store rejects the remaining ones. A
node that joins later finds the same commands in the log, or their result in a snapshot.

Invariant: a node with initial users starts to serve clients only when authentication is on in its own state.
"""

from __future__ import annotations

import asyncio
import contextlib
import logging
from collections.abc import Iterator, Mapping

from jobguard_store.errors import NoLeader, NotAllKnow, OutcomeUnknown, RoleExists, StoreError, UserExists
from jobguard_store.machine.auth import ROOT
from jobguard_store.machine.commands import (
    Access,
    AddRole,
    AddUser,
    AuthCommand,
    EnableAuth,
    GrantPermission,
    GrantRole,
)
from jobguard_store.node.node import Node

log = logging.getLogger("jobguard_store")

_WAITING = "not serving clients until authentication is on, which needs all nodes of a new cluster to run"


async def turn_authentication_on(node: Node, users: Mapping[str, bytes]) -> None:
    """Return once authentication is on at this node. `users` has the hash of each user's password."""
    logged = ""
    while not node.authentication_is_on:
        try:
            await _propose(node, users)
        except (StoreError, OutcomeUnknown) as error:
            reason = _WAITING if isinstance(error, NoLeader | NotAllKnow) else f"{_WAITING} ({error})"
            if reason != logged and not node.authentication_is_on:
                log.warning("%s", reason)
                logged = reason
            await asyncio.sleep(node.config.heartbeat_s)


async def _propose(node: Node, users: Mapping[str, bytes]) -> None:
    await node.read_barrier()  # a node that joins has now seen that authentication is on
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
