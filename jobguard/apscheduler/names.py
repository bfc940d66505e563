"""Give a job of APScheduler a name that is the same in all processes.

That is its id. But a job that was added without one gets a random id in each process, so its name is made
from its function, arguments and trigger.
"""

import hashlib
import inspect
import re
from dataclasses import dataclass
from functools import partial
from types import ModuleType
from typing import Any

from jobguard.apscheduler.triggers import is_one_off, without_anchor

_RANDOM_ID = re.compile(r"[0-9a-f]{12}4[0-9a-f]{3}[89ab][0-9a-f]{15}")  # uuid4().hex


@dataclass(frozen=True, slots=True)
class Name:
    """A job's name in the store. `is_guess` says that the name cannot tell this job from all others."""

    text: str
    is_guess: bool = False


class Work:
    """What a job calls, as far as all processes see it alike. Objects among its arguments are left out."""

    def __init__(self, job: Any) -> None:
        self.has_objects = False
        function, given = inspect.unwrap(job.func, stop=inspect.ismethod), [job.args, job.kwargs]
        while isinstance(function, partial):
            given += [function.args, function.keywords]
            function = inspect.unwrap(function.func, stop=inspect.ismethod)
        owner = getattr(function, "__self__", None)
        named = function if hasattr(function, "__qualname__") else type(function)
        self.module: str = named.__module__ or ""
        self.function: str = named.__qualname__
        if isinstance(owner, type):
            given.append(owner.__qualname__)
        elif named is not function or "<" in self.function or not isinstance(owner, ModuleType | None):
            self.has_objects = True  # the state of an object or a closure is an argument, too
        if self.function.endswith("<lambda>"):
            given.append(function.__code__.co_names)
        self.arguments = [self._plain(each) for each in given]

    def _plain(self, value: object, depth: int = 0) -> object:
        if value is None or type(value) in (str, bytes, int, bool):
            return value
        if isinstance(value, list | tuple) and depth < 10:
            return [self._plain(each, depth + 1) for each in value]
        if isinstance(value, dict) and depth < 10:
            return sorted(ascii(self._plain(item, depth + 1)) for item in value.items())
        self.has_objects = True
        return type(value).__name__


def name_of(job: Any) -> Name:
    if not _RANDOM_ID.fullmatch(job.id):
        return Name(job.id)
    work = Work(job)
    function = f"{work.module}.{work.function}"
    if work.has_objects and is_one_off(job.trigger):
        # Requests add such jobs, each for its own object. A time with a fraction is in one process only.
        return Name(f"{function}-{job.id}", is_guess=not job.trigger.run_date.microsecond)
    digest = hashlib.sha256(ascii([work.arguments, without_anchor(job.trigger)]).encode()).hexdigest()
    return Name(f"{function}-{digest[:12]}", is_guess=work.has_objects)
