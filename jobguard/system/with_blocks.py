"""Make context managers for `with` blocks that run a user's code.

`contextlib.contextmanager` throws the block's exception into the generator, and then assigns its traceback.
That fails if the exception is a frozen dataclass, and a FrozenInstanceError replaces the user's own error.
"""

from collections.abc import Callable, Iterator
from contextlib import AbstractContextManager
from functools import wraps


class _Steps:
    """Runs a generator up to its `yield` before the block, and the rest of it afterwards."""

    __slots__ = ("_generator",)

    def __init__(self, generator: Iterator[None]) -> None:
        self._generator = generator

    def __enter__(self) -> None:
        next(self._generator)

    def __exit__(self, *_error: object) -> None:
        next(self._generator, None)


def around_block[**P](function: Callable[P, Iterator[None]]) -> Callable[P, AbstractContextManager[None]]:
    """Do what `contextmanager` does, except that the generator never sees the block's exception."""

    @wraps(function)
    def manager(*args: P.args, **kwargs: P.kwargs) -> _Steps:
        return _Steps(function(*args, **kwargs))

    return manager
