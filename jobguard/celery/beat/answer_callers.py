"""Tell the callers of a task that it gives no result, because a beat has given up its attempt of a run.

A worker notifies them, too, if it gets the message after the run has ended. But the message may be gone, for
example with its worker. So the transaction that gives up an attempt also writes a key for its callers. The
key stays until a leading beat has notified them, even if that is another beat.

Invariant: the scheduler never waits for the result backend. A thread does.
"""

import time
from collections.abc import Collection
from threading import Thread

from celery import Celery
from celery.app.task import Context
from celery.utils.log import get_logger

from jobguard.celery.beat.plan_and_publish import Leader
from jobguard.celery.task.saved_results import store_revoked
from jobguard.etcd.wire import KeyValue
from jobguard.jobs.times import DAY
from jobguard.runs.records.encoding import decode
from jobguard.runs.records.run import Unanswered

logger = get_logger("jobguard.beat")

_ROUND_S = 4.0
_AFTER_FAILURE_S = 30.0


class Callers:
    """Notifies callers during one term of leadership. The scheduler often calls `round`."""

    def __init__(self, app: Celery, leader: Leader) -> None:
        self._app, self._leader = app, leader
        self._seen: set[bytes] = set()
        self._thread: Thread | None = None
        self._next = 0.0
        self._trouble = ""

    def round(self) -> None:
        """Every few seconds, start a thread that notifies waiting callers."""
        if time.monotonic() < self._next or (self._thread is not None and self._thread.is_alive()):
            return
        self._next = time.monotonic() + _ROUND_S
        found = self._leader.client.prefix(self._leader.keys.prefix("unanswered")).kvs
        # The worker may be about to store an error that says more. So each key waits for one more round.
        due = [kv for kv in found if kv.key in self._seen]
        self._seen = {kv.key for kv in found}
        if due:
            self._thread = Thread(target=self._tell_all, args=(due,), name="jobguard-callers", daemon=True)
            self._thread.start()

    def _tell_all(self, due: Collection[KeyValue]) -> None:
        trouble = ""
        for kv in due:
            try:
                self._tell(self._leader.keys.parts(kv.key)[1], decode(kv.value, Unanswered))
                self._leader.client.delete(kv.key)
            except Exception as error:  # noqa: BLE001 - each result backend has errors of its own
                trouble = str(error)
                self._next = time.monotonic() + _AFTER_FAILURE_S
        if trouble and not self._trouble:
            logger.warning("jobguard: callers of runs without a result cannot be notified yet: %s", trouble)
        self._trouble = trouble

    def _tell(self, task_id: str, given_up: Unanswered) -> None:
        if self._leader.clock() - given_up.at > DAY:
            return  # the result backend was down for so long that nobody waits any more
        # A beat can also send tasks that only the workers know.
        task = self._app.tasks.get(given_up.task) or self._app.Task()
        store_revoked(task, Context(id=task_id, task=given_up.task), given_up.reason)
