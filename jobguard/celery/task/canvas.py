"""Read from Celery's signatures what follows a task: the rest of its chain, and its chord's callback."""

import hashlib
from collections.abc import Iterator
from typing import Any

_UNLOCK = "celery.chord_unlock"


def _signatures(*following: object, with_options: bool = False) -> Iterator[dict[str, Any]]:
    """Yield these signatures and their parts. `with_options` adds the chains and chords that follow each."""
    left: list[Any] = list(following)
    while left:
        match left.pop():
            case {"options": dict(options)} as signature:
                yield signature
                if with_options:
                    left += options.get("chord"), options.get("chain")
                # Only a chain, a group or a chord has a `subtask_type`.
                if signature.get("subtask_type"):
                    left += (signature["kwargs"].get(part) for part in ("body", "header", "tasks"))
            case list(signatures) | tuple(signatures):
                left += signatures


def _tasks(*following: object) -> Iterator[dict[str, Any]]:
    return (signature for signature in _signatures(*following) if not signature.get("subtask_type"))


def task_names(*following: object) -> tuple[str, ...]:
    return tuple(signature["task"] for signature in _tasks(*following))


def leads_to(task_id: str, *following: object) -> bool:
    """Whether the task with this id is among the signatures that follow a task, as its chain or its chord."""
    return any(
        signature["options"].get("task_id") == task_id
        for signature in _signatures(*following, with_options=True)
    )


def callback_of(task: str, args: Any, chord: object) -> object:
    """Return the callback that Celery may send when this task ends."""
    return args[1] if task == _UNLOCK and args and len(args) > 1 else chord


def cancelled_callback(chain: object) -> object:
    """Return the callback of the chord that waits for the last step of this chain."""
    return next((callback for step in _signatures(chain) if (callback := step["options"].get("chord"))), None)


def identity(callback: object) -> tuple[str, str] | None:
    """Return a digest that all parts of a chord derive from its callback, and the callback's task."""
    for signature in _tasks(callback):
        if task_id := signature["options"].get("task_id"):
            return hashlib.sha256(str(task_id).encode()).hexdigest()[:10], signature["task"]
    return None
