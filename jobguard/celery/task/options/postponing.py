"""Publish a call again with a countdown, because it cannot have its key yet.

Unlike a retry, this does not count against the task's `max_retries`. The copies are spaced out, because
thousands that came due together would keep the pool busy. Each key has its own spacing, so one key's backlog
does not delay another key.

Invariant: a copy is due well before the broker would deliver it a second time.
"""

import hashlib
import math

import msgspec
from celery import Celery

from jobguard.celery.ask_broker import redelivery_s
from jobguard.celery.compat import Context, Task
from jobguard.celery.task.messages import resend
from jobguard.celery.task.pool.pool_process import PoolProcess
from jobguard.system.clock import boottime

POSTPONED = "jobguard_postponed"
"""The header of a call that a worker has sent again, because it could not have its key yet."""

_MET_OUTAGE = "jobguard_met_outage"
"""This header has the number of the retry that found the store unreachable. Later retries inherit it."""

# Postponed calls are due at least, and at most, this far apart.
_APART_MIN_S = 0.04
_APART_MAX_S = 1.0
# By default, this is well below the time after which brokers take an unacknowledged message back.
_POSTPONED_MAX_S = 900.0
# kombu does not set the visibility timeout of a predefined queue, so it may be the default of SQS.
_SQS_VISIBILITY_S = 30.0
_FILE = "postponed"


def postpone(
    process: PoolProcess, task: Task, request: Context, after_s: float, *, key: str | None, apart_s: float = 0
) -> bool:
    """Publish the call again, and return whether that succeeded.

    `key` is the key that was taken, or None if the store is unreachable. The next copy for that key will be
    due at least `apart_s` later.
    """
    again = resend.copy_of(task, request)
    marks = {POSTPONED: True, _MET_OUTAGE: request.retries or 0} if key is None else {POSTPONED: True}
    again.set(headers={**(again.options.get("headers") or {}), **marks})
    files = process.directory.files
    digest = hashlib.sha256((key or "").encode()).hexdigest()[:16]
    longest_s = _longest_s(task.app)
    now = boottime()
    due = max(now + min(after_s, longest_s), _next_times(files.read(_FILE), now).get(digest, 0.0))
    is_sent = resend.publish(again, round(due - now, 3), f"{task.name}[{request.id}]")
    apart_s = max(apart_s, min(max(4 * (boottime() - now), _APART_MIN_S), _APART_MAX_S))
    with files.locked(_FILE):
        times = _next_times(files.read(_FILE), now)
        following = max(due, times.pop(digest, 0.0)) + apart_s
        if following < now + longest_s:
            times[digest] = following
        files.write(_FILE, msgspec.json.encode(times))
    return is_sent


def has_met_outage(request: Context) -> bool:
    """Whether this call comes late, because the store was unreachable when it first arrived."""
    return getattr(request, _MET_OUTAGE, None) == (request.retries or 0)


def _next_times(stored: bytes | None, now: float) -> dict[str, float]:
    """Return the time for the next copy of each key, if that is in the future."""
    times = msgspec.json.decode(stored or b"{}", type=dict[str, float])
    return {digest: due for digest, due in times.items() if due > now}


def _longest_s(app: Celery) -> float:
    options = app.conf.broker_transport_options or {}
    if options.get("predefined_queues") and not options.get("visibility_timeout"):
        return _SQS_VISIBILITY_S / 2
    return min(_POSTPONED_MAX_S, (redelivery_s(app) or math.inf) / 2)
