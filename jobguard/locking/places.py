"""What a lock and a semaphore share: each block and each `acquire` takes its own place in the queue."""

import logging
from abc import abstractmethod
from collections.abc import Iterable
from contextlib import AbstractContextManager, nullcontext
from contextvars import copy_context
from copy import copy
from functools import partial
from types import FrameType
from typing import ClassVar, Self

from jobguard.errors import JobguardError, LockLost, NotAcquired, NotHolder, OutcomeUnknown, Unavailable
from jobguard.etcd.client import EtcdClient
from jobguard.locking.blocks import Block, Wait, check_arguments, in_own_thread, warn_of_odd_timeout
from jobguard.locking.gate import Gate
from jobguard.locking.held_places import HeldPlace, callers_holds, give_up_lost_places
from jobguard.locking.late_settings import refuse_if_made_too_early
from jobguard.locking.lock_queue import Contender, Place, root
from jobguard.locking.waiting import take_turn
from jobguard.session import Session, renew_when_lost
from jobguard.system.forks import PerProcess
from jobguard.system.threads import is_half_green

log = logging.getLogger("jobguard.lock")


class Places(Block):
    """The places that one object has in the queue `name`. Its methods apply to the caller's own places.

    For a caller without a place, such as a helper thread, they apply to all. A lost place then comes first,
    so that code which works for a former holder never gets the token of its successor.

    A block that begins beside other holders gets a copy of the object that applies to its place alone. The
    block can hand that copy to any thread.
    """

    _WHAT: ClassVar[str]
    _BUSY: ClassVar[str]
    _ASYNC_CALL = "acquire_async"

    def __init__(self, client: EtcdClient, name: str, ttl: float, timeout: float | None) -> None:
        check_arguments(self._WHAT, name, ttl, timeout)
        super().__init__()
        self.name = name
        self.ttl = ttl
        self._client = client
        self._timeout = timeout
        # The holds are oldest first. A forked child holds nothing.
        self._holds_by_process: PerProcess[list[HeldPlace]] = PerProcess(list)
        self._gates = PerProcess(Gate)
        self._copied_for: HeldPlace | None = None

    @abstractmethod
    def _contender(self) -> Contender:
        """Describe a new entry of the queue."""

    @property
    def _title(self) -> str:
        return f"{self._WHAT} {self.name!r}"

    @property
    def _queue(self) -> str:
        return root(self._client, "lock", self.name)

    def _waits_behind(self, contenders: int) -> bool:
        return contenders >= self._contender().most

    @property
    def _holds(self) -> list[HeldPlace]:
        return self._holds_by_process.get()

    @property
    def _gate(self) -> Gate:
        return self._gates.get()

    def _callers_holds(self) -> list[HeldPlace]:
        """Return the holds that are known to be the caller's, newest first."""
        holds = self._holds.copy()
        if self._copied_for in holds:
            return [self._copied_for]
        return [held for held in callers_holds() if held in holds]

    def _meant_holds(self) -> list[HeldPlace]:
        """Return the holds that the caller means, the likeliest first."""
        return self._callers_holds() or sorted(self._holds, key=lambda held: not held.place.is_lost)

    def _meant_holds_or_raise(self) -> list[HeldPlace]:
        if holds := self._meant_holds():
            return holds
        raise NotHolder(f"{self._title} is not held by this object")

    def _sessions(self) -> Iterable[Session]:
        # A new holder must not hear of a place that a stuck thread had lost before.
        meant = self._meant_holds()
        return [held.place.session for held in self._holds.copy() if held in meant or not held.place.is_lost]

    # --- taking ---

    def _before_block(self) -> None:
        give_up_lost_places(self._client, self.name)

    def _new_wait(self, timeout: float | None = None) -> AbstractContextManager[Wait]:
        refuse_if_made_too_early(self._client, self._title)
        timeout = self._timeout if timeout is None else timeout
        warn_of_odd_timeout(timeout)
        # The gate would block a greenlet's whole thread, and with it the greenlet that holds the lock.
        if is_half_green():
            return nullcontext(Wait(timeout))
        return self._gate.line(timeout, limit=self._contender().most)

    def _enter(self, wait: Wait, frame: FrameType) -> HeldPlace:
        if hold := self._take(wait, frame):
            # Only a block is sure to end. After `acquire`, a program may never release a lost lock.
            renew_when_lost(hold.place.session, True)
            return hold
        raise NotAcquired(f"{self._title} {self._BUSY} within {self._timeout} s")

    def _hand_out(self, hold: HeldPlace) -> Self:
        hold.give_to_caller()
        if len(self._holds) == 1:
            return self
        own = copy(self)
        own._copied_for = hold
        return own

    def _acquire(self, timeout: float | None) -> bool:
        give_up_lost_places(self._client, self.name)
        wait = None
        try:
            with self._new_wait(timeout) as wait:
                self._refuse_to_freeze_loop(wait)
                if hold := self._take(wait):
                    hold.give_to_caller()
        except BaseException:
            self._abandon(wait.place if wait else None)
            raise
        return hold is not None

    async def _acquire_async(self, timeout: float | None) -> bool:
        give_up_lost_places(self._client, self.name)
        with self._new_wait(timeout) as wait:
            if hold := await self._wait_in_thread(partial(self._take, wait), wait, self._undo):
                hold.give_to_caller(was_awaited=True)
        return hold is not None

    def _take(self, wait: Wait, frame: FrameType | None = None) -> HeldPlace | None:
        # A waiter inside the process gives the one ahead of it this long to hear from the store.
        answer_s = 2 * self._client.timeout
        is_admitted = is_half_green() or self._gate.pass_through(wait, answer_s)
        place = is_admitted and take_turn(self._client, self._contender(), self.ttl, wait)
        if not place:
            return None
        self._gate.holders.add(place)
        self._holds.append(hold := HeldPlace(place, frame))
        self._watch_over(place.session)
        return hold

    # --- giving back ---

    def _leave(self, failed: bool, frame: FrameType) -> None:
        holds = None
        try:
            holds = self._holds_of_block(frame)
            self._end(holds, failed)
        except BaseException:
            if holds := self._holds_of_block(frame) if holds is None else holds:
                self._abandon(holds[0].place)
                holds[0].end()
            raise

    def _holds_of_block(self, frame: FrameType) -> list[HeldPlace]:
        # The frames differ if the block is in an ExitStack, or if it has released and acquired again.
        return [held for held in self._holds[::-1] if held.frame is frame] or self._meant_holds()

    def _abandon(self, place: Place | None) -> None:
        super()._abandon(place)
        for hold in self._holds.copy():
            if hold.place is place and self._remove(hold):
                hold.end()
        self._gate.forget(place)

    def _undo(self, hold: HeldPlace | None) -> None:
        if hold is not None:
            self._end([hold], failed=True)

    def _end(self, holds: list[HeldPlace], failed: bool) -> None:
        try:
            self._give_back(holds)
        except (Unavailable, OutcomeUnknown) as error:
            log.warning("%s was not released, and expires within %d s: %s", self._title, self.ttl, error)
        except JobguardError as error:
            if not failed:
                raise
            # Only log the error, because the body's exception is more useful to the caller.
            log.warning("%s", error)

    def _release(self) -> None:
        # A block gives its place back itself, so a place from `acquire` comes first.
        self._give_back(sorted(self._meant_holds_or_raise(), key=lambda held: held.frame is not None))

    async def release_async(self) -> None:
        """Like `release`, for asyncio. If the task is cancelled meanwhile, the release is completed first."""
        await in_own_thread(partial(copy_context().run, self._release))

    def _give_back(self, holds: list[HeldPlace]) -> None:
        """Give back the first of these holds that no other thread has given back meanwhile."""
        hold = next(filter(self._remove, holds), None)
        if hold is None:
            raise NotHolder(f"{self._title} is not held by this object")
        try:
            hold.end()
            left = hold.place.leave()
        except BaseException:
            # After any exception, even a signal handler's, give up the lease, or it would be renewed forever.
            hold.place.discard()
            raise
        finally:
            self._gate.forget(hold.place)
        if not left:
            raise LockLost(f"{self._title} was lost before its release; another process may have held it")

    def _remove(self, hold: HeldPlace) -> bool:
        try:
            self._holds.remove(hold)
        except ValueError:
            return False
        return True
