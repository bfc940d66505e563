"""A context variable whose value ends with the block that has set it.

The 02:00 run starts a thread pool. With `-X thread_inherit_context=1`, its threads get a copy of the run's
context, as the tasks of asyncio always do. At 03:00 they work for the next run, and must not find the first.
"""

from collections.abc import Iterator
from contextlib import suppress
from contextvars import ContextVar

from jobguard.system.with_blocks import around_block


class BlockVariable[T]:
    """All copies of a context share one list, which has the value until its block ends."""

    def __init__(self, name: str) -> None:
        self._variable: ContextVar[list[T | None]] = ContextVar(name)

    def get(self) -> T | None:
        shared = self._variable.get(None)
        return shared[0] if shared else None

    @around_block
    def set_to(self, value: T | None) -> Iterator[None]:
        shared = [value]
        token = self._variable.set(shared)
        try:
            yield
        finally:
            shared[0] = None
            # A block may end in another context, as FastAPI's dependencies do.
            with suppress(ValueError):
                self._variable.reset(token)
