"""Save a task's result with the run's verdict, in case the process dies before Celery has stored it.

Our verdict is recorded first. Then Celery stores the result, calls the links and continues the chain. If the
process dies in between, the next delivery of the same attempt needs the result for those steps.

A result may be secret, and verdicts last for weeks, also in backups. So it is encrypted with a key that only
the run's message has. Once the broker has dropped that message, the result cannot be read any more.
"""

import hashlib
import hmac
from typing import Any

from celery.backends.base import DisabledBackend
from celery.backends.rpc import RPCBackend
from celery.states import READY_STATES, RETRY
from kombu.utils import json

from jobguard.celery.compat import Context, Task
from jobguard.runs.records.run import Done

RESULT_BYTES_MAX = 4 * 1024
# More is kept for a task with links, because a lost result would stop its chain.
LINKED_RESULT_BYTES_MAX = 64 * 1024
_TAG_BYTES = 16


def encode_result(task: Task, request: Context, result: Any) -> str | None:
    """Encode a task's result as JSON. None if no caller or link needs it, or if it is large or not JSON."""
    linked = _has_links(request)
    if not linked and not stores_result(task, request):
        return None
    try:
        encoded: str = json.dumps(result)  # type: ignore[no-untyped-call]
    except Exception:  # noqa: BLE001 - what is no JSON may have a `__json__` that raises anything
        return None
    largest = LINKED_RESULT_BYTES_MAX if linked else RESULT_BYTES_MAX
    return encoded if len(encoded) <= largest else None


def decode_result(encoded: str | None) -> Any:
    return None if encoded is None else json.loads(encoded)  # type: ignore[no-untyped-call]


def for_verdict(encoded: str | None, key: str) -> dict[str, Any]:
    """Return the fields of `Done` that keep a result. It is not encrypted if the message has no `key`."""
    if encoded is None or not key:
        return {"result": encoded}
    tag = _tag(key, encoded.encode())
    return {"encrypted_result": tag + _with_key_stream(key, tag, encoded.encode())}


def kept_result(done: Done, key: str) -> str | None:
    """Return a verdict's encoded result. None if it has none, or if it was encrypted with another key."""
    if done.encrypted_result is None:
        return done.result
    tag = done.encrypted_result[:_TAG_BYTES]
    rest = done.encrypted_result[_TAG_BYTES:]
    plain = _with_key_stream(key, tag, rest)
    return plain.decode() if hmac.compare_digest(tag, _tag(key, plain)) else None


def _tag(key: str, plain: bytes) -> bytes:
    return hmac.digest(key.encode(), plain, "sha256")[:_TAG_BYTES]


def _with_key_stream(key: str, tag: bytes, data: bytes) -> bytes:
    """Encrypt or decrypt. The tag is the nonce, as in SIV, so different results never share a stream."""
    stream = hashlib.shake_256(key.encode() + tag).digest(len(data))
    return (int.from_bytes(data) ^ int.from_bytes(stream)).to_bytes(len(data))


def is_settled(task: Task, request: Context) -> bool:
    """Whether Celery has stored the result of this task id, or nothing needs the result."""
    if not stores_result(task, request):
        return not _has_links(request)
    # Asking the `rpc://` backend would leave a queue in the broker for a day.
    if not is_readable(task, request):
        return False
    return task.backend.get_task_meta(request.id)["status"] in READY_STATES


def awaits_retry(task: Task, request: Context) -> bool:
    """Whether Celery has stored that this task id will have another retry, so its callers wait."""
    return is_readable(task, request) and task.backend.get_task_meta(request.id)["status"] == RETRY


def is_readable(task: Task, request: Context) -> bool:
    """Whether this process can read a stored result. The `rpc://` backend sends it to the caller instead."""
    return stores_result(task, request) and not isinstance(task.backend, RPCBackend)


def store_failure(task: Task, request: Context, error: Exception) -> None:
    store = stores_result(task, request)
    task.backend.mark_as_failure(request.id, error, request=request, store_result=store)


def store_revoked(task: Task, request: Context, reason: str) -> None:
    """Mark a task as revoked, so that callers do not wait forever, unless Celery has stored its result."""
    if not is_settled(task, request):
        store = not ignores_result(task, request)
        task.backend.mark_as_revoked(request.id, reason, request=request, store_result=store)


def ignores_result(task: Task, request: Context) -> bool:
    # Read the instance only, because the class has a default that would hide the task's setting.
    asked = vars(request).get("ignore_result")
    return bool(task.ignore_result if asked is None else asked)


def stores_result(task: Task, request: Context) -> bool:
    return not ignores_result(task, request) and not isinstance(task.backend, DisabledBackend)


def _has_links(request: Context) -> bool:
    return bool(request.callbacks or request.chain or request.chord)
