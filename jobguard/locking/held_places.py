"""Know which place in a queue belongs to which code, if threads or tasks share one lock or semaphore.

Each block and each `acquire` takes a place of its own. The place belongs to the context that took it, as
`contextvars` defines that: to its thread, greenlet or asyncio task, and to the tasks that this one starts.

A block is also known by the frame of its `with` statement. That stays the same if a generator continues in
another thread, as FastAPI's dependencies do. A thread's identity would not do, because pools reuse threads.
"""

import sys
from collections.abc import Iterator
from contextlib import contextmanager
from contextvars import ContextVar
from dataclasses import dataclass, field
from types import FrameType
from typing import Any
from weakref import WeakKeyDictionary, WeakSet

from jobguard.etcd.client import EtcdClient
from jobguard.locking.lock_queue import Kind, Place, root
from jobguard.session import renew_when_lost
from jobguard.system.event_loops import running_loop
from jobguard.system.threads import has_green_sockets

_taken: ContextVar[tuple[HeldPlace, ...]] = ContextVar("jobguard_holds", default=())


@dataclass(eq=False, slots=True, weakref_slot=True)
class HeldPlace:
    """A place whose turn has come. If a block holds it, `frame` runs that block's `with` statement."""

    place: Place
    frame: FrameType | None = None
    task: object = None
    has_ended: bool = False

    def __reduce__(self) -> tuple[Any, ...]:
        """Become None in a pickle or a deep copy, because a lock that is copied in that way holds nothing."""
        return type(None), ()

    def give_to_caller(self, *, was_awaited: bool = False) -> None:
        self.task = _running_task()
        # After a plain `acquire`, the task may leave the release to a thread.
        if self.task and (was_awaited or self.frame):
            _of_this_loop().holds.add(self)
        _taken.set((self, *(held for held in _taken.get() if not held.has_ended)))

    def end(self) -> None:
        # The context may keep this object for long, and must not keep the frame's variables.
        self.frame = None
        self.task = None
        self.has_ended = True


def callers_holds() -> tuple[HeldPlace, ...]:
    """Return what the calling context has taken, newest first. Some of it may have ended."""
    return _taken.get()


def refuse_endless_wait(client: EtcdClient, kind: Kind, name: str) -> None:
    """Raise RuntimeError if the caller would wait for itself, because a block around it holds `name`."""
    # A block that has lost its place is no obstacle.
    if any(place.is_in_queue for place in _places_around_caller(client, kind, name)):
        raise RuntimeError(
            f"{kind} {name!r} is held by a `with` block around this one, so this thread would wait for "
            f"itself forever: enter it once, or set a timeout"
        )


def give_up_lost_places(client: EtcdClient, name: str) -> None:
    """Stop renewing what the blocks around the caller have lost of a lock, because it asks for it again."""
    for place in _places_around_caller(client, "lock", name):
        if place.is_lost:
            renew_when_lost(place.session, False)


def _places_around_caller(client: EtcdClient, kind: Kind, name: str) -> Iterator[Place]:
    for hold in _taken.get():
        if _is_hold_of(hold, client, root(client, kind, name)) and _is_around_caller(hold):
            yield hold.place


def _is_hold_of(hold: HeldPlace, client: EtcdClient, queue: str) -> bool:
    place = hold.place
    return not hold.has_ended and place.key.startswith(f"{queue}/") and _share_store(place.client, client)


def _share_store(one: EtcdClient, other: EtcdClient) -> bool:
    return not set(one.urls).isdisjoint(other.urls)


def _running_task() -> object:
    # Programs without asyncio start faster if they do not import it.
    current_task = getattr(sys.modules.get("asyncio"), "current_task", lambda: None)
    try:
        return current_task()
    except RuntimeError:
        return None


def _is_around_caller(hold: HeldPlace) -> bool:
    """Whether the caller runs inside the block that has this hold.

    That is certain only if the block's frame is on the stack, and in the same asyncio task. A block in a
    suspended generator may be ended by another thread, and an eager task begins on its parent's stack.
    """
    frame: FrameType | None = sys._getframe()
    while frame is not None and frame is not hold.frame:
        frame = frame.f_back
    return frame is not None and hold.task is _running_task()


# --- the places of an event loop's tasks --------------------------------------------------------------------


@dataclass(slots=True)
class _LoopsPlaces:
    """What the tasks of one event loop hold, and the queues in which they wait. Only its thread uses this."""

    holds: WeakSet[HeldPlace] = field(default_factory=WeakSet)
    waits: list[tuple[EtcdClient, str]] = field(default_factory=list)


_by_loop: WeakKeyDictionary[Any, _LoopsPlaces] = WeakKeyDictionary()


def _of_this_loop() -> _LoopsPlaces:
    loop = running_loop()
    return _by_loop.get(loop) or _by_loop.setdefault(loop, _LoopsPlaces())


@contextmanager
def waiting_on_this_loop(client: EtcdClient, queue: str) -> Iterator[None]:
    waits = _of_this_loop().waits
    waits.append((client, queue))
    try:
        yield
    finally:
        waits.remove((client, queue))


def would_block_a_loop() -> bool:
    """Whether an event loop stops while the caller waits. Under gevent, it may run in another greenlet."""
    return running_loop() is not None and not has_green_sockets()


def places_of_this_loop(client: EtcdClient, queue: str) -> int:
    """Count the holders and waiters in a queue that cannot leave it while the caller's loop is blocked."""
    ours = _of_this_loop()
    held = {hold.place for hold in ours.holds if _is_hold_of(hold, client, queue) and hold.place.is_in_queue}
    waiters = sum(awaited == queue and _share_store(its, client) for its, awaited in ours.waits)
    return len(held) + waiters
