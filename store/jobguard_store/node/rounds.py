"""Run a member's work in rounds on the event loop, and its background tasks, until the member ends.

Invariant: an unexpected error ends the member. Nothing that it does later is sent or written.
"""

import asyncio
from collections.abc import Callable, Coroutine
from typing import Any

from jobguard_store.errors import ServerStopped


class Rounds:
    """Calls `one_round` once for all events that come in one pass of the event loop.

    `on_failed` must make sure that the member sends and writes nothing more. Once `ended` is true, no round
    begins. `failure` gets the error that has to end the process.
    """

    def __init__(self, one_round: Callable[[], None], *, on_failed: Callable[[], None]) -> None:
        self._one_round = one_round
        self._on_failed = on_failed
        self._loop = asyncio.get_running_loop()
        self._due = False
        self._background: set[asyncio.Task[Any]] = set()
        self.ended = False
        self.failure: asyncio.Future[BaseException] = self._loop.create_future()

    def schedule(self) -> None:
        if not self._due:
            self._due = True
            self._loop.call_soon(self._begin)

    def handle(self, event: Callable[..., None], *arguments: Any) -> None:
        """Call `event`, and schedule a round to carry out its consequences."""
        if not self.ended:
            self._run(event, *arguments)
            self.schedule()

    def in_background[T](self, work: Coroutine[Any, Any, T]) -> asyncio.Task[T]:
        task = self._loop.create_task(work)
        self._background.add(task)
        task.add_done_callback(self._background_done)
        return task

    def check_running(self) -> None:
        if self.ended:
            # If an error ended the member, its state may hold only half of a command's changes.
            raise ServerStopped

    def fail(self, error: BaseException) -> None:
        """End the member because of `error`, and have the process end."""
        self.ended = True
        self._on_failed()
        self.end_process(error)

    def end_process(self, reason: BaseException) -> None:
        """Have the process stop this member. Until then, the member keeps working."""
        if not self.failure.done():
            self.failure.set_result(reason)

    def stop(self) -> None:
        self.ended = True
        for task in self._background:
            task.cancel()

    async def stopped(self) -> None:
        """Wait until the background work has ended after `stop`."""
        if self._background:
            await asyncio.wait(self._background)

    def _begin(self) -> None:
        self._due = False
        if not self.ended:
            self._run(self._one_round)

    def _run(self, work: Callable[..., None], *arguments: Any) -> None:
        try:
            work(*arguments)
        except BaseException as error:  # noqa: BLE001 - it ends the process
            self.fail(error)

    def _background_done(self, task: asyncio.Task[Any]) -> None:
        self._background.discard(task)
        if not task.cancelled() and (error := task.exception()) is not None:
            self.fail(error)
