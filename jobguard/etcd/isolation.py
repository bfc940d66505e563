"""The switch with which `jobguard.testing` leads clients to a store in this process.

A client looks at it for each request, because programs make their clients at import, before any test begins.
No name server resolves the test store's addresses, so a request for them never leaves the process.
"""

import os
from collections.abc import Callable
from contextvars import ContextVar
from functools import partial
from typing import Any
from weakref import WeakValueDictionary

from jobguard.errors import ConfigurationError

URL = "http://isolated.invalid:2379"
DJANGO_URL = "http://django.isolated.invalid:2379"
"""The same store, for clients whose namespace has the prefix of Django's tests."""

CLUSTER_ID = 0x7E57
VARIABLE = "JOBGUARD_TEST_ISOLATED"
"""An isolated test passes this on to the programs that it starts."""


def _refuse(url: str) -> Any:
    raise ConfigurationError(
        "an isolated test has started this process, which cannot reach the test's store: call "
        f"jobguard.testing.isolated().start() here, or remove {VARIABLE} to use the store of your settings"
    )


is_on = bool(os.environ.get(VARIABLE))
connect: Callable[[str], Any] = _refuse
"""Returns a `Transport` to the test store."""
on_new_callback: Callable[[Callable[[], None]], None] | None = None
"""Gets the function that removes a callback which the program has just added."""
clients: WeakValueDictionary[int, Any] = WeakValueDictionary()
"""The clients that follow this switch, by their ids."""

_is_kept = ContextVar("stays isolated", default=False)


def applies() -> bool:
    """Whether the caller's requests go to the test store."""
    return is_on or _is_kept.get()


def kept(target: Callable[[], Any]) -> Callable[[], None]:
    """Let a new thread's `target` keep the test store, also if it outlives the isolation that starts it."""
    return partial(_run_isolated, target) if applies() else target


def _run_isolated(target: Callable[[], object]) -> None:
    _is_kept.set(True)
    target()
