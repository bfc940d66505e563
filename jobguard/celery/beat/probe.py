"""Ask a question that may hang, such as one to the broker, without waiting for the answer.

Invariant: a question changes nothing that its asker owns. It gets frozen values, and returns one.
"""

import time
from collections.abc import Callable
from threading import Thread


class Probe[T]:
    """Has one question open at a time, in a thread of its own. So a silent peer costs only one thread."""

    def __init__(self, name: str) -> None:
        self._name = f"jobguard-{name}"
        self._thread: Thread | None = None
        # Each question gets a new list, to which only its thread appends.
        self._answers: list[T] = []
        self._asked_at = 0.0

    def ask(self, question: Callable[[], T]) -> None:
        """Start `question`, unless the last one is still open. An answer that was not taken is dropped."""
        if self.is_open():
            return
        answers: list[T] = []
        self._answers, self._asked_at = answers, time.monotonic()
        self._thread = Thread(target=lambda: answers.append(question()), name=self._name, daemon=True)
        self._thread.start()

    def is_open(self) -> bool:
        return self._thread is not None and self._thread.is_alive()

    def open_s(self) -> float:
        """Return for how long the open question has been unanswered; 0 if none is open."""
        return time.monotonic() - self._asked_at if self.is_open() else 0.0

    def has_answer(self) -> bool:
        return bool(self._answers)

    def wait(self, timeout_s: float) -> None:
        """Return when the open question is answered, or after `timeout_s`. Any thread may call this."""
        if self._thread is not None and self._thread.is_alive():
            self._thread.join(timeout_s)

    def take(self, wait_s: float = 0.0) -> T | None:
        """Return the last question's answer, once. Return None if there is none after `wait_s`."""
        if wait_s:
            self.wait(wait_s)
        return self._answers.pop() if self._answers else None
