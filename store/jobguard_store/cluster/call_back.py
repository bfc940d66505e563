"""Tell a member that has restarted from a copy of it, by calling the member's peer URLs back.

A cloned machine has the member's data, flags and certificates, so its Hello looks like a restart. But another
process answers at the member's peer URLs, or none does. So a node asks there for the nonce of the current
start, and compares it with the nonce in the Hello.

Invariant: the question is a RosterRequest, which a node answers without admitting the caller. Otherwise two
nodes that start together would wait for each other.
"""

import asyncio

from jobguard_store.addresses import Address
from jobguard_store.cluster.joining import ask
from jobguard_store.cluster.messages import Hello, RosterRequest, Unwelcome
from jobguard_store.cluster.transport import HANDSHAKE_S
from jobguard_store.tls import PeerTls

# The caller must get the refusal before it gives up on its connection.
REFUSE_AFTER_S = HANDSHAKE_S - 1
# The call must succeed wherever a connection can. It gets longer, as its DNS lookup may wait for others.
CALL_S = 3 * HANDSHAKE_S


async def call_back(hello: Hello, addresses: tuple[Address, ...], tls: PeerTls) -> Unwelcome | None:
    """Return None if the process that sent `hello` answers at one of `addresses`, or else a refusal.

    The refusal is not fatal, because a member's DNS name may get its new address only after the start.
    """
    calls = [asyncio.create_task(ask(where, tls, RosterRequest(), CALL_S)) for where in addresses]
    another_answers = False
    try:
        for answer in asyncio.as_completed(calls):
            roster = await answer
            if roster is not None and roster.nonce == hello.nonce:
                return None
            another_answers |= roster is not None
    finally:
        for call in calls:
            call.cancel()
    if not another_answers:
        return no_answer(hello, addresses)
    where = _listed(addresses)
    return Unwelcome(
        reason=f"another process answers at {where}, so this may be a copy of {hello.name}: stop the copy"
    )


def no_answer(hello: Hello, addresses: tuple[Address, ...]) -> Unwelcome:
    return Unwelcome(
        reason=f"{hello.name} does not answer at {_listed(addresses)} yet. If that lasts, check its DNS name "
        f"and its firewall. On another machine, this may be a copy of {hello.name}: stop the copy"
    )


def _listed(addresses: tuple[Address, ...]) -> str:
    return ", ".join(f"{address.host}:{address.port}" for address in addresses)
