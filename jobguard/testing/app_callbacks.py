"""Remove the `on_change` callbacks of an app that a test has started, so that later tests do not call them.

Each test opens a `TestClient`, and the app's lifespan adds a callback each time. Such a callback is added on
an event loop. It ends with the isolation in which it was added, or with that loop.

A module adds its callbacks only once, so those stay, also if an async test was the first to import it.
"""

from __future__ import annotations

import sys
from collections.abc import Callable, Container
from inspect import getattr_static
from typing import TYPE_CHECKING, NamedTuple

from jobguard.system.event_loops import running_loop

if TYPE_CHECKING:
    import asyncio


class _AppCallback(NamedTuple):
    isolation: object
    loop: asyncio.AbstractEventLoop
    remove: Callable[[], None]


_added: list[_AppCallback] = []


def note(isolation: object, remove: Callable[[], None]) -> None:
    if (loop := running_loop()) and not _is_importing():
        _added.append(_AppCallback(isolation, loop, remove))


def remove_ended(active: Container[object]) -> None:
    for callback in _added.copy():
        if callback.isolation not in active or callback.loop.is_closed():
            _added.remove(callback)
            callback.remove()


def _is_importing() -> bool:
    """Python marks a module's spec while it runs that module. A plain `getattr` would load lazy modules."""
    specs = (getattr_static(module, "__spec__", None) for module in list(sys.modules.values()))
    return any(getattr(spec, "_initializing", False) is True for spec in specs)
