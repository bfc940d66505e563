"""Pass a value to the children that `multiprocessing` starts without a fork of this process.

With the default start method, forkserver, a child imports only what its function needs. So it often lacks
the Celery app that names the store, and would take its locks in another namespace than its parent.

`multiprocessing` pickles a process's `_config` for each child, and the child unpickles it before it imports
its function. Unlike an environment variable, that reaches no other program, so it may have a password.
"""

from importlib import import_module
from multiprocessing import current_process
from typing import Any

received: Any = None
"""What the parent has passed on to this process, if anything."""


def pass_on(module: str, function: str) -> None:
    """Have that function called whenever a child starts. It must not raise."""
    current_process()._config["jobguard"] = _Bequest(module, function)  # type: ignore[attr-defined]


class _Bequest:
    """Keeps names, because a test may have removed our modules from `sys.modules` before a child starts."""

    def __init__(self, module: str, function: str) -> None:
        self.names = module, function

    def __reduce__(self) -> tuple[Any, ...]:
        module, function = self.names
        value = getattr(import_module(module), function)()
        return import_module(__name__)._receive, (value, *self.names)


def _receive(value: object, module: str, function: str) -> _Bequest:
    global received
    received = value
    # The child's own children inherit, too.
    return _Bequest(module, function)
