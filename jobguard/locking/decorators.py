"""Make each call of a function a block, and find out whether that needs `with` or `async with`.

A plain function may return a coroutine, because another decorator hides an `async def`. To wait for the lock
in such a function would stop the event loop. But that decorator may also run the coroutine itself, and then
the lock must enclose the plain call. Only the result of a call tells the two apart.
"""

import inspect
from collections.abc import Awaitable, Callable
from functools import partial, wraps
from typing import Any, Protocol

from jobguard.locking.held_places import would_block_a_loop


class Holdable(Protocol):
    def __enter__(self) -> object: ...
    def __exit__(self, failure: type[BaseException] | None, *_: object) -> None: ...
    async def __aenter__(self) -> object: ...
    async def __aexit__(self, failure: type[BaseException] | None, *_: object) -> None: ...


def in_async_block(block: Holdable, function: Callable[..., Awaitable[Any]]) -> Callable[..., Any]:
    @wraps(function)
    async def call_async(*args: Any, **kwargs: Any) -> Any:
        async with block:
            return await function(*args, **kwargs)

    return call_async


def in_block(block: Holdable, function: Callable[..., Any]) -> Callable[..., Any]:
    innermost = inspect.unwrap(function, stop=_is_async)
    is_async_view = _is_async_view(innermost)
    hides_async_def = inspect.iscoroutinefunction(innermost)
    # Treat `function` as synchronous until it has returned a coroutine on an event loop. If we returned a
    # coroutine to a caller who does not await it, the function's body would never run.
    returns_coroutine = False

    def call_and_learn(*args: Any, **kwargs: Any) -> Any:
        nonlocal returns_coroutine
        result = function(*args, **kwargs)
        if would_block_a_loop():
            returns_coroutine = inspect.iscoroutine(result)
        return result

    @wraps(function)
    def call(*args: Any, **kwargs: Any) -> Any:
        body = partial(call_and_learn if hides_async_def else function, *args, **kwargs)
        if would_block_a_loop() and (is_async_view or returns_coroutine):
            return _await_in_block(block, body)
        with block:
            result = body()
        # A coroutine's body has not run yet.
        return _await_in_block(block, lambda: result) if inspect.iscoroutine(result) else result

    return call


async def _await_in_block(block: Holdable, body: Callable[[], Any]) -> Any:
    async with block:
        result = body()
        return await result if inspect.isawaitable(result) else result


def _is_async(function: Callable[..., Any]) -> bool:
    return inspect.iscoroutinefunction(function) or _is_async_view(function)


def _is_async_view(function: Callable[..., Any]) -> bool:
    """Whether this is `as_view()` or `dispatch` of a class whose responses Django awaits."""
    # `method_decorator` passes a partial of the bound method.
    method = function.func if isinstance(function, partial) else function
    if inspect.ismethod(method) and method.__name__ == "dispatch":
        return getattr(method.__self__, "view_is_async", False) is True
    return getattr(getattr(function, "view_class", None), "view_is_async", False) is True
