"""Give a job a name on which all processes agree.

A job with `id="digest"` is called digest. Without an id, APScheduler draws a random one in each process. Then
the name is made of the job's function and a digest of its arguments and trigger, as in
shop.send_digest-3f9a1c27b6e0.
"""

import hashlib
import inspect
import re
from dataclasses import dataclass
from functools import partial
from types import ModuleType
from typing import Any

from jobguard.apscheduler.timetable import is_date_trigger, text_without_anchor
from jobguard.hosts.python_body import work_digest

# APScheduler's default id is uuid4().hex.
_RANDOM_ID = re.compile(r"[0-9a-f]{12}4[0-9a-f]{3}[89ab][0-9a-f]{15}")


@dataclass(frozen=True, slots=True)
class Name:
    """A job's name in the store. `is_guess` says that the name cannot tell this job from all others."""

    text: str
    is_guess: bool = False


class JobCall:
    """What a job calls, as far as all processes see it alike. Objects among its arguments are left out.

    - `module` and `function` name the function.
    - `arguments` has the plain values, and only the type of each object.
    - `has_objects` says that something was left out, so that two different calls may look alike.
    - `digest` is a short digest of the script and the arguments.
    """

    def __init__(self, job: Any) -> None:
        self.has_objects = False
        function = inspect.unwrap(job.func, stop=inspect.ismethod)
        given = [job.args, job.kwargs]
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
            # The state of an object or a closure counts as an argument, too.
            self.has_objects = True
        if self.function.endswith("<lambda>"):
            given.append(function.__code__.co_names)
        self.arguments = [self._plain(argument) for argument in given]
        self.digest = work_digest(self.module, self.arguments)

    def _plain(self, value: object, depth: int = 0) -> object:
        if value is None or type(value) in (str, bytes, int, bool):
            return value
        if isinstance(value, list | tuple) and depth < 10:
            return [self._plain(element, depth + 1) for element in value]
        if isinstance(value, dict) and depth < 10:
            return sorted(ascii(self._plain(item, depth + 1)) for item in value.items())
        self.has_objects = True
        return type(value).__name__


def name_of(job: Any) -> Name:
    """Return a job's name: its id, or if that is random, a name made of function, arguments and trigger."""
    if not _RANDOM_ID.fullmatch(job.id):
        return Name(job.id)
    call = JobCall(job)
    function = f"{call.module}.{call.function}"
    if call.has_objects and is_date_trigger(job.trigger):
        # Requests add such jobs, each for its own object. A time with a fraction is in one process only.
        return Name(f"{function}-{job.id}", is_guess=not job.trigger.run_date.microsecond)
    digest = hashlib.sha256(ascii([call.arguments, text_without_anchor(job.trigger)]).encode()).hexdigest()
    return Name(f"{function}-{digest[:12]}", is_guess=call.has_objects)
