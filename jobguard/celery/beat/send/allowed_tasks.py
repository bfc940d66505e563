"""Decide whether a beat may send a message that it builds from the store, by `jobguard_allowed_tasks`.

Invariant: nothing in the store is trusted, not even the claim that a schedule comes from the code. Only a
message that is the same as this beat's own entry needs no permission.

Celery lets a message start other tasks in many ways: callbacks, nested canvases, stamps, and headers that
replace the task's name. So only options that are known to start nothing are accepted, besides callbacks.
"""

import time
from collections.abc import Iterator, Mapping, Sequence
from fnmatch import fnmatchcase
from typing import Any

from celery.app.task import Context

from jobguard.celery.beat.schedule.job import PlainMessage, ScheduledJob
from jobguard.inputs.harmful_text import is_too_deep

_CALLBACKS = frozenset(("link", "link_error", "chain", "chord"))
_HARMLESS = frozenset(
    (
        *("queue", "exchange", "exchange_type", "routing_key", "priority", "delivery_mode", "mandatory"),
        *("countdown", "eta", "expires", "time_limit", "soft_time_limit", "ignore_result"),
        *("retry", "retry_policy", "timeout", "confirm_timeout", "compression"),
        *("task_id", "reply_to", "shadow", "argsrepr", "kwargsrepr", "periodic_task_name"),
    )
)
_SERIALIZERS = (None, "json", "msgpack")
# These headers are reserved, and so is each attribute of Celery's request.
_PROTOCOL_HEADERS = ("task", "compression", "jobguard")
_LOOK_S = 3.0


class AllowedTasks:
    """Applies the setting. With `patterns` None, every message is allowed."""

    def __init__(self, patterns: Sequence[str] | None) -> None:
        self._patterns = patterns
        self._refused: dict[str, str] = {}
        # These are `jobs` and `code` as they were at the last look.
        self._checked: tuple[Mapping[str, ScheduledJob], Mapping[str, ScheduledJob]] = {}, {}
        self._next_look = 0.0

    def refusal(self, job: ScheduledJob, code: Mapping[str, ScheduledJob]) -> str:
        """Return why the job's message must not be sent, if so. `code` has this beat's own jobs."""
        record = job.stored
        if self._patterns is None or record is None:
            return ""
        own = code.get(job.name)
        message = PlainMessage(record.args, record.kwargs, record.options)
        if own and own.task == record.task and own.plain == message:
            return ""
        obstacle = "options that are nested this deeply" if is_too_deep(record.options) else ""
        obstacle = obstacle or next(self._forbidden(record.task, record.options), "")
        if not obstacle:
            return ""
        return f"jobguard_allowed_tasks does not allow {obstacle}: change that setting, or the schedule"

    def refused(
        self, jobs: Mapping[str, ScheduledJob], code: Mapping[str, ScheduledJob]
    ) -> Mapping[str, str]:
        """Return the refusal of each job that has one, as of the last few seconds."""
        if self._patterns is None or time.monotonic() < self._next_look:
            return self._refused
        self._next_look = time.monotonic() + _LOOK_S
        (old_jobs, old_code) = self._checked
        refused = {}
        for name, job in jobs.items():
            is_unchanged = old_jobs.get(name) is job and old_code.get(name) is code.get(name)
            if why := self._refused.get(name) if is_unchanged else self.refusal(job, code):
                refused[name] = why
        self._refused, self._checked = refused, (dict(jobs), dict(code))
        return refused

    def _forbidden(self, task: Any, options: Any) -> Iterator[str]:
        if not isinstance(task, str) or not isinstance(options, dict):
            yield "a callback that is not a signature"
            return
        if not self._allows(task):
            yield f"the task {task!r}"
        for name, value in options.items():
            if name in _CALLBACKS:
                for callback in value if isinstance(value, list) else [value] if value else []:
                    yield from self._forbidden_callback(callback)
            elif name == "headers" and isinstance(value, dict | None):
                reserved = (
                    header
                    for header in value or ()
                    if header in _PROTOCOL_HEADERS or hasattr(Context, header)
                )
                yield from (f"the header {header!r}" for header in reserved)
            elif name not in _HARMLESS and not (name == "serializer" and value in _SERIALIZERS):
                yield f"the option {name!r}"

    def _forbidden_callback(self, callback: Any) -> Iterator[str]:
        if not isinstance(callback, dict):
            yield from self._forbidden(callback, {})
        elif kind := callback.get("subtask_type"):
            # For a canvas, Celery ignores the field `task`, and starts the tasks in its kwargs.
            yield f"a {kind} inside a callback"
        else:
            yield from self._forbidden(callback.get("task"), callback.get("options", {}))

    def _allows(self, task: str) -> bool:
        patterns = self._patterns or ()
        # Celery's own tasks, such as celery.map, start whichever tasks their arguments name.
        if task.startswith("celery."):
            return task in patterns
        return any(fnmatchcase(task, pattern) for pattern in patterns)
