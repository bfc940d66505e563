"""Wait in asyncio for a call that blocks, without asyncio's own threads.

asyncio has only a few threads for such calls. If they all waited for a lock, its holder would find none to
release it with. So each call gets a thread of its own.
"""

import asyncio
from collections.abc import Callable
from contextlib import suppress
from threading import Thread


async def in_own_thread(work: Callable[[], object], cancel: Callable[[], None] = lambda: None) -> None:
    """Call `work` in a new thread, and wait until it has returned or raised.

    If the caller is cancelled, `cancel` is called, which should make `work` return soon. CancelledError is
    raised only after that, so `work` never continues behind the caller's back.
    """
    loop = asyncio.get_running_loop()
    ended: asyncio.Future[BaseException | None] = loop.create_future()

    def run() -> None:
        failure: BaseException | None = None
        try:
            work()
        except BaseException as error:  # noqa: BLE001 - the caller raises it
            failure = error
        with suppress(RuntimeError):  # the loop was closed, so nobody waits any more
            loop.call_soon_threadsafe(ended.set_result, failure)

    Thread(target=run, name="jobguard-await", daemon=True).start()
    cancelled: asyncio.CancelledError | None = None
    while not ended.done():
        try:
            await asyncio.wait([ended])  # which leaves `ended` as it is if this task is cancelled
        except asyncio.CancelledError as error:
            cancelled = error
            cancel()
    if cancelled is not None:
        raise cancelled
    if (failure := ended.result()) is not None:
        raise failure
