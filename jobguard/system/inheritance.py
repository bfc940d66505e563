"""Pass a value to the children that `multiprocessing` starts without a fork of this process.

With the default start method, forkserver, a child imports only what its function needs. So it often lacks
the Celery app that names the store, and would take its locks in another namespace than its parent.

`multiprocessing` pickles a process's `_config` for each child, and the child unpickles it before it imports
its function. Unlike an environment variable, that reaches no other program, so it may have a password.
"""

from collections.abc import Callable
from multiprocessing import current_process
from typing import Any

received: Any = None
"""What the parent has passed on to this process, if anything."""


def pass_on(read: Callable[[], object]) -> None:
    """Have `read` called whenever a child starts. It must be a module's function, and must not raise."""
    current_process()._config["jobguard"] = _Bequest(read)  # type: ignore[attr-defined]


class _Bequest:
    def __init__(self, read: Callable[[], object]) -> None:
        self.read = read

    def __reduce__(self) -> tuple[Any, ...]:
        return _receive, (self.read(), self.read)


def _receive(value: object, read: Callable[[], object]) -> _Bequest:
    global received
    received = value
    # The child's own children inherit, too.
    return _Bequest(read)
