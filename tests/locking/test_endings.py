"""One table: what is held, how it is taken, by whom, how its body ends, and whether the store is up then.

In each row the body runs while it holds, the caller gets the right exception, and nothing stays held.
"""

import asyncio
from collections.abc import Awaitable, Callable
from itertools import product
from typing import Any

import pytest

from jobguard import Client, Election, LockLost, OutcomeUnknown, Session, Unavailable, holders
from jobguard.session import is_renewed
from tests.harness.clocks import HOUR_S
from tests.harness.proxy import proxied
from tests.harness.stores import Cluster, eventually

HELD: dict[str, Callable[[Client], Any]] = {
    "lock": lambda client: client.lock("x", HOUR_S),
    "semaphore": lambda client: client.semaphore("x", 2, HOUR_S),
    "election": lambda client: client.election("x", HOUR_S),
}
RAISED: dict[str, type[BaseException]] = {
    "error": ZeroDivisionError,
    "ctrl-c": KeyboardInterrupt,
    "exit": SystemExit,
    "cancelled": asyncio.CancelledError,
}


def marks_of(form: str, by: str, state: str) -> list[pytest.MarkDecorator]:
    marks = [pytest.mark.slow] if state == "down" else []
    # A store cannot tell the other forms from a block in a thread.
    if (form, by) != ("block", "thread"):
        marks.append(pytest.mark.one_store)
    return marks


ROWS = [
    pytest.param(what, form, by, ending, state, marks=marks_of(form, by, state))
    for what, form, by, ending, state in product(
        HELD, ("block", "decorator", "call"), ("thread", "task"), ("return", "lost", *RAISED), ("up", "down")
    )
    if (by, ending) != ("thread", "cancelled")
]


def expected(what: str, form: str, ending: str, state: str) -> tuple[type, ...]:
    """Return the types of what the caller may get."""
    outage = (Unavailable, OutcomeUnknown)
    if ending == "lost":
        return (type(None),) if what == "election" else (LockLost,)
    # An explicit release does not know how the body has ended.
    if state == "down" and form == "call":
        return outage
    if ending in RAISED:
        return (RAISED[ending],)
    return outage if (state, what) == ("down", "election") else (type(None),)


def in_thread(held: Any, form: str, body: Callable[[], None]) -> None:
    if form == "block":
        with held:
            body()
    elif form == "decorator":
        held(body)()
    else:
        is_election = isinstance(held, Election)
        assert held.campaign() if is_election else held.acquire()
        try:
            body()
        finally:
            (held.resign if is_election else held.release)()


async def in_task(held: Any, form: str, body: Callable[[], Awaitable[None]]) -> None:
    if form == "block":
        async with held:
            await body()
    elif form == "decorator":
        await held(body)()
    else:
        is_election = isinstance(held, Election)
        assert await (held.campaign_async() if is_election else held.acquire_async())
        try:
            await body()
        finally:
            await (held.resign_async() if is_election else held.release_async())


@pytest.mark.parametrize(("what", "form", "by", "ending", "state"), ROWS)
@pytest.mark.needs_a_server
def test_each_way_to_end(
    store: Cluster, other: Client, what: str, form: str, by: str, ending: str, state: str
) -> None:
    sessions: list[Session] = []

    def leases_in_store() -> list[int]:
        return [queue.holder.lease for queue in (*holders(other), *holders(other, kind="election"))]

    def body() -> None:
        (session,) = held._sessions()
        assert holds()
        assert leases_in_store() == [session.lease_id]
        sessions.append(session)
        if ending == "lost":
            other.revoke(session.lease_id)
            session._wake.set()
            eventually(lambda: not holds())
        if state == "down":
            network.close()
            client.timeout = 0.02
        if ending in RAISED and ending != "cancelled":
            raise RAISED[ending]

    async def async_body() -> None:
        body()
        if ending == "cancelled":
            (task,) = asyncio.all_tasks()
            task.cancel()
            await asyncio.Event().wait()

    with (
        proxied(store.endpoints[0]) as network,
        Client([network.url], namespace=other.namespace, timeout=other.timeout) as client,
    ):
        held = HELD[what](client)
        holds = held.is_leader if what == "election" else held.is_valid
        outcome = None
        try:
            if by == "thread":
                in_thread(held, form, body)
            else:
                asyncio.run(in_task(held, form, async_body))
        except (*RAISED.values(), LockLost, Unavailable, OutcomeUnknown) as error:
            outcome = error
        assert type(outcome) in expected(what, form, ending, state)
        assert not holds()
        (session,) = sessions
        if state == "up" or ending == "lost":
            assert leases_in_store() == []
        else:
            eventually(lambda: not is_renewed(session), what="the end of the renewals")
