"""Keep jobguard's timeouts running while freezegun stops the clock.

freezegun also stops `time.monotonic`, so a wait for a taken lock would never reach its timeout. Its list of
ignored modules is no remedy, because that also gives the real time to the functions that jobguard calls.
time-machine leaves the monotonic clock alone.
"""

import sys
import time
from collections.abc import Iterator, Sequence
from contextlib import contextmanager
from importlib.machinery import ModuleSpec, PathFinder, SourceFileLoader
from types import ModuleType
from typing import Any

# If these were first loaded in frozen time, their records would keep freezegun's class for `datetime`.
import jobguard.once
import jobguard.schedules  # noqa: F401


def real_monotonic() -> float:
    return getattr(sys.modules.get("freezegun.api"), "real_monotonic", time.monotonic)()


class _TimeThatRuns:
    """The module `time`, with its real monotonic clock."""

    monotonic = staticmethod(real_monotonic)

    def __getattr__(self, name: str) -> Any:
        return getattr(time, name)


_RUNNING = _TimeThatRuns()


def _replace_clock(old: object, new: object) -> None:
    for name, module in list(sys.modules.items()):
        if name.startswith("jobguard.") and name != __name__ and vars(module).get("time") is old:
            vars(module)["time"] = new


class _LoaderWithRunningTime(SourceFileLoader):
    """Gives that clock to each of our modules that loads during an isolation."""

    @classmethod
    def find_spec(cls, name: str, path: Sequence[str] | None, target: object = None) -> ModuleSpec | None:
        spec = PathFinder.find_spec(name, path) if name.startswith("jobguard.") else None
        if spec and isinstance(spec.loader, SourceFileLoader):
            spec.loader = cls(name, spec.loader.path)
        return spec

    def exec_module(self, module: ModuleType) -> None:
        super().exec_module(module)
        if vars(module).get("time") is time:
            vars(module)["time"] = _RUNNING


@contextmanager
def running_timeouts() -> Iterator[None]:
    """Give all our modules that clock, because they pass deadlines to each other."""
    _replace_clock(time, _RUNNING)
    sys.meta_path.insert(0, _LoaderWithRunningTime)
    try:
        yield
    finally:
        sys.meta_path.remove(_LoaderWithRunningTime)
        _replace_clock(_RUNNING, time)
