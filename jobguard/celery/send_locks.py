"""Get along with celery-singleton and celery-once, which take a lock when a task is sent.

The task's end frees that lock, and until then `apply_async` sends nothing. But jobguard drops some messages,
and sends others again. So a dropped message frees its lock, a worker's copy of a message inherits the lock,
and a beat frees a run's own lock before it sends the run again.

Invariant: a lock is freed only if it names the task id of our message. celery-singleton stores that id.
celery-once stores a random value that it never reads, and the beat replaces it with the id.
"""

from collections.abc import Callable, Collection, Iterator, Mapping
from contextlib import contextmanager
from typing import Any

from celery.utils.log import get_logger

from jobguard.celery.compat import Task
from jobguard.inputs.masking import error_text

logger = get_logger(__name__)

_SINGLETON = "celery_singleton"
_ONCE = "celery_once"
_BASES = {"Singleton": _SINGLETON, "QueueOnce": _ONCE}
_REFUSALS = {"DuplicateTaskError": _SINGLETON, "AlreadyQueued": _ONCE}
_DELETE_IF_OURS = """
local holder = redis.call('get', KEYS[1])
for _, id in ipairs(ARGV) do
    if holder == id then return redis.call('del', KEYS[1]) end
end
"""


def library_of(task: Task | None) -> str:
    """Return the package that takes a lock when this task is sent, or "" if there is none."""
    base = _among(type(task), _BASES)
    return _package(base) if base else ""


def is_refusal(error: BaseException | None) -> bool:
    """Return whether a library has raised this error because another call has the lock."""
    return _among(type(error), _REFUSALS) is not None


def past_the_lock(task: Task) -> Callable[..., Any] | None:
    """Return the task's `apply_async` without the library's part, for a call that has its lock already."""
    base = _among(type(task), _BASES)
    return super(base, task).apply_async if base else None  # type: ignore[arg-type]


def sign(task: Task | None, body: Any, headers: dict[str, Any]) -> None:
    """Write a message's task id into the lock that celery-once has just taken for it."""
    # celery-once takes no lock for a retry.
    if library_of(task) == _ONCE and not headers.get("retries"):
        with _logging_errors(task):
            if lock := _lock(task, *body[:2]):
                redis, key = lock
                redis.set(key, headers["id"], xx=True, keepttl=True)


def free(task: Task | None, args: Any, kwargs: Any, task_ids: Collection[str]) -> None:
    """Free the lock of this call, if a message with one of these task ids has it."""
    if library_of(task):
        with _logging_errors(task):
            if lock := _lock(task, args, kwargs):
                redis, key = lock
                redis.eval(_DELETE_IF_OURS, 1, key, *task_ids)


def free_for_sending(task: Task | None, entry: Any, task_ids: Collection[str]) -> None:
    """Free the lock of a run's earlier messages, if the library takes it again for the `entry`."""
    if not (library_of(task) == _ONCE and entry.options.get("retries")):
        free(task, entry.args, entry.kwargs, task_ids)


def _lock(task: Any, args: Any, kwargs: Any) -> tuple[Any, str] | None:
    """Return the Redis client and the key of a call's lock. None if the library has another backend."""
    args = list(args or ())
    kwargs = dict(kwargs or {})
    if library_of(task) == _SINGLETON:
        backend = task.singleton_backend
        key = task.generate_lock(task.name, args, kwargs)
    else:
        backend = task.once_backend
        key = task.get_key(args, kwargs)
    return (backend.redis, key) if hasattr(backend, "redis") else None


@contextmanager
def _logging_errors(task: Any) -> Iterator[None]:
    # The error is only logged. In a worker it would fail the task, and the library would then free the lock,
    # even if another call has it.
    try:
        yield
    except Exception as error:  # noqa: BLE001 - from Redis, or from the project's own subclass
        logger.error(
            "jobguard: the lock of %s for %s is out of reach. If the job's runs are skipped, delete it: %s",
            *(library_of(task), task.name, error_text(error)),
        )


def _among(kind: type, known: Mapping[str, str]) -> type | None:
    for base in kind.__mro__:
        if base.__name__ in known and known[base.__name__] == _package(base):
            return base
    return None


def _package(kind: type) -> str:
    return kind.__module__.partition(".")[0]
