"""Put faster functions in place of those that take most time. A fleet sees no difference."""

import logging
from collections.abc import Callable
from contextlib import nullcontext
from functools import cache, partial
from typing import Any

from billiard import einfo
from celery.utils.collections import ConfigurationView
from kombu.utils.objects import cached_property

from jobguard.body.stacks import StackRequests
from jobguard.celery import compat
from jobguard.celery.task.pool import pool_process, shared_files, stacks
from jobguard.celery.worker.claims import reaper
from jobguard.etcd import wire
from jobguard.observe.facts import schedules
from jobguard.runs.keys import Keys
from tests.simulation.fleet import pool


def install() -> None:
    ConfigurationView.__getitem__ = _setting
    cached_property.__get__ = _cached
    # A traceback has a copy of each function's code.
    einfo._Frame.Code = staticmethod(cache(einfo._Code))
    # We look at each request before the store does. Polls ask the same again, and get the same answer.
    wire.decode_request = cache(wire.decode_request)
    wire.decode = cache(wire.decode)
    wire.int64 = cache(wire.int64)
    # Beats read the keys of all open runs each second.
    for name in ("key", "parts", "occurrence"):
        setattr(Keys, name, cache(getattr(Keys, name)))
    shared_files.MemoryFiles, shared_files.new_file = _Files, lambda *_, **__: (0, "/proc/simulated")
    # Operators list the jobs to choose one, and look neither at its next time nor at its words.
    schedules._due_next, schedules._words = (lambda *_: None), (lambda *_: "")
    # It would act on a real process group, and simulated bodies start no programs.
    pool_process.arm_group_kill = lambda: None
    reaper.processes = list
    # The simulation has its own signals, and its own pool.
    pool_process.note_signals = lambda: None
    compat.exit_before_next_task = pool.exit_before_next_task
    # No operator asks for a stack here.
    StackRequests.start = stacks._offer = lambda *_, **__: None
    # Otherwise, each line looks for its place in the code, its thread and its process. We log none of them.
    logging._srcfile = None  # type: ignore[attr-defined]
    logging.logThreads = logging.logProcesses = logging.logMultiprocessing = False


class _Files:
    """A worker's files in this real process, so that its forks have copies. No step happens under a lock."""

    def __init__(self, _descriptor: int) -> None:
        self._files: dict[str, bytes] = {}
        self.has, self.read = self._files.__contains__, self._files.get

    def writer(self, name: str) -> Callable[[bytes], None]:
        return partial(self.write, name)

    def names(self, prefix: str = "") -> list[str]:
        return [name.removeprefix(prefix) for name in self._files if name.startswith(prefix)]

    def write(self, name: str, content: bytes = b"") -> None:
        self._files[name] = content

    def remove(self, name: str) -> None:
        self._files.pop(name, None)

    def locked(self, _name: str, *, wait: bool = True) -> nullcontext[None]:
        return nullcontext()


_look_up, _compute = ConfigurationView.__getitem__, cached_property.__get__


def _setting(view: Any, key: str) -> Any:
    """Look a setting up without an exception for each place where it is not."""
    names = view.__dict__.setdefault("_names", {})
    if key not in names:
        names[key] = view._to_keys(key)
    for mapping in view.maps:
        for name in names[key]:
            if name in mapping:
                return mapping[name]
    return _look_up(view, key)


def _cached(attribute: Any, instance: Any, owner: type | None = None) -> Any:
    """Return a value that is known without taking the lock."""
    if instance is not None and attribute.attrname in instance.__dict__:
        return instance.__dict__[attribute.attrname]
    return _compute(attribute, instance, owner)
