"""Let a command start without the work that it does not need. Imports would take nine tenths of its time.

jobguard's modules import each other eagerly, because a late import is unsafe in a process that forks, uses
gevent, handles signals or outlives a deploy. A brief command does none of that. So its process alone gives
our modules a `__lazy_modules__`, which turns each of their imports into a `lazy import`.

`sys.set_lazy_imports("all")` would also change the imports of libraries, with or without a filter.
"""

import atexit
import gc
import sys
from collections.abc import Callable, Sequence
from importlib.machinery import ModuleSpec, PathFinder, SourceFileLoader
from types import ModuleType

BRIEF = (
    *("audit", "health", "jobs", "leaders", "locks", "pause", "resume", "status", "workers"),
    *("config get", "config history", "runs list", "runs show", "schedules late", "schedules list"),
)
"""The commands that ask the store, print its answer and end."""

# `run` may outlive a deploy. It needs what these modules import either before its command starts, or never.
_LAZY_IN_RUN = ("jobguard.jobs.host_times", "jobguard.typed_config")
# These commands serve for weeks, so their start does not matter.
_SERVERS = ("demo", "store", "web")
# The imports of a command leave fewer objects than this, and hardly any of them is garbage.
_OBJECTS_BEFORE_COLLECTION = 100_000


def prepare(arguments: Sequence[str]) -> None:
    """Set this process up for the command in `arguments`. Call it only in a process of jobguard's own."""
    if not arguments or arguments[0] in _SERVERS:
        return
    gc.set_threshold(_OBJECTS_BEFORE_COLLECTION)
    # The system frees the memory faster than the interpreter's last collections do.
    atexit.register(gc.freeze)
    if arguments[0] in BRIEF or " ".join(arguments[:2]) in BRIEF:
        sys.meta_path.insert(0, _LazyFinder(lambda module: module.startswith("jobguard.")))
    elif arguments[0] == "run":
        sys.meta_path.insert(0, _LazyFinder(lambda module: module in _LAZY_IN_RUN))


class _LazyFinder:
    def __init__(self, imports_lazily: Callable[[str], bool]) -> None:
        self._imports_lazily = imports_lazily

    def find_spec(
        self, name: str, path: Sequence[str] | None, target: ModuleType | None = None
    ) -> ModuleSpec | None:
        spec = PathFinder.find_spec(name, path, target) if self._imports_lazily(name) else None
        if spec and isinstance(spec.loader, SourceFileLoader):
            spec.loader = _LazyLoader(name, spec.loader.path)
        return spec


class _LazyLoader(SourceFileLoader):
    def exec_module(self, module: ModuleType) -> None:
        vars(module)["__lazy_modules__"] = _Everything()
        super().exec_module(module)


class _Everything:
    def __contains__(self, module: object) -> bool:
        return True
