"""Let the waiters of one lock or semaphore object queue inside their process.

A place in the store's queue costs a lease, a thread and connections. So only the first `limit` waiters are
admitted to it. The gate only saves work: the store alone decides who holds.
"""

import threading
from collections.abc import Iterator
from concurrent import futures
from contextlib import contextmanager
from itertools import islice

from jobguard.errors import Unavailable
from jobguard.locking.blocks import Wait
from jobguard.locking.lock_queue import Place

# A waiter waits this long for a holder in its own process before it asks the store. That often saves a watch.
_HAND_OVER_S = 0.5


class Gate:
    """The waiters of one object, oldest first. The store's answer to one of them counts for all."""

    def __init__(self) -> None:
        self._limit = 1
        self._store_answers = False
        self.holders: set[Place] = set()
        self._line: dict[Wait, None] = {}
        self._changed = threading.Condition()

    @contextmanager
    def line(self, timeout: float | None, limit: int) -> Iterator[Wait]:
        """Add a waiter to the line. Each waiter brings the `limit`, because a program may change it."""
        wait = Wait(timeout, self._note_answer)
        try:
            with self._changed:
                self._limit = limit
                self._store_answers &= bool(self._line)
                wait.is_patient = self._store_answers and len(self._line) >= self._limit
                self._line[wait] = None
                self._admit()
            yield wait
        finally:
            with self._changed:
                self._line.pop(wait, None)
                self._changed.notify_all()
                self._admit()

    def _admit(self) -> None:
        for wait in islice(self._line, self._limit):
            if not wait.admitted.done():
                wait.admitted.set_result(None)

    def _note_answer(self, error: Exception | None) -> None:
        """Share an admitted waiter's first answer or error with those that have not asked the store yet."""
        with self._changed:
            if error or not self._store_answers:
                for wait in [
                    waiter for waiter in self._line if not (waiter.is_patient or waiter.admitted.done())
                ]:
                    wait.is_patient = not error
                    if error:
                        wait.admitted.set_result(error)
                self._changed.notify_all()
            self._store_answers = not error

    def pass_through(self, wait: Wait, answer_s: float) -> bool:
        """Wait until it is time to ask the store. Returns False at the timeout. Raises Unavailable."""
        futures.wait([wait.admitted], wait.left_s())
        wait.stop_with(self.forget)
        # An outage must not look like a taken lock. So give the store `answer_s` to answer the waiters ahead.
        with self._changed:
            self._changed.wait_for(lambda: wait.cancelled or self._has_answer(wait), answer_s)
        if not wait.admitted.done():
            return False
        if error := wait.admitted.result():
            raise Unavailable(str(error)) from error
        self.holders -= {holder for holder in self.holders.copy() if holder.is_lost}
        with self._changed:
            self._changed.wait_for(lambda: wait.cancelled or self._has_room(wait), wait.left_s(_HAND_OVER_S))
        return True

    def _has_answer(self, wait: Wait) -> bool:
        return wait.admitted.done() or wait.is_patient or len(self.holders) >= self._limit

    def _has_room(self, wait: Wait) -> bool:
        return wait in islice(self._line, max(self._limit - len(self.holders), 0))

    def forget(self, holder: Place | None = None) -> None:
        """Wake the waiters, because `holder` has left, or a wait was cancelled."""
        with self._changed:
            self.holders -= {holder}
            self._changed.notify_all()
