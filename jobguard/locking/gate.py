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

# An admitted waiter gives a holder in its own process this long to leave, which saves it a watch.
_HAND_OVER_S = 0.5


class Gate:
    """The waiters of one object, oldest first. Each is patient once the store has answered their line."""

    def __init__(self, limit: int) -> None:
        self._limit, self._store_answers = limit, False
        self.holders: set[Place] = set()
        self._line: dict[Wait, None] = {}
        self._changed = threading.Condition()

    @contextmanager
    def line(self, timeout: float | None) -> Iterator[Wait]:
        wait = Wait(timeout, self._note_answer)
        try:
            with self._changed:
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
                for wait in [each for each in self._line if not (each.is_patient or each.admitted.done())]:
                    wait.is_patient = not error
                    if error:
                        wait.admitted.set_result(error)
            self._store_answers = not error

    def pass_through(self, wait: Wait) -> bool:
        """Wait until it is time to ask the store. Returns False at the timeout. Raises Unavailable."""
        if not futures.wait([wait.admitted], wait.left_s()).done:
            return False
        if error := wait.admitted.result():
            raise Unavailable(str(error)) from error
        wait.stop_with(self.forget)
        self.holders -= {each for each in self.holders.copy() if each.is_lost}
        with self._changed:
            self._changed.wait_for(lambda: wait.cancelled or self._has_room(wait), wait.left_s(_HAND_OVER_S))
        return True

    def _has_room(self, wait: Wait) -> bool:
        return wait in islice(self._line, max(self._limit - len(self.holders), 0))

    def forget(self, holder: Place | None = None) -> None:
        """Wake the admitted waiters, because `holder` has left, or a wait was cancelled."""
        with self._changed:
            self.holders -= {holder}
            self._changed.notify_all()
