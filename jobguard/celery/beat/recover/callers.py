"""Give an error to those who wait for the result of an attempt that a beat has given up."""

from celery import Celery
from celery.app.task import Context
from celery.utils.log import get_logger

from jobguard.celery.beat.leader_store import LeaderStore
from jobguard.celery.task.messages.saved_results import store_revoked
from jobguard.jobs.times import DAY
from jobguard.runs.records.encoding import decode
from jobguard.runs.records.run import Unanswered

logger = get_logger("jobguard.beat")

# This is the time between two rounds of `CallerNotifier`.
CALLERS_S = 4.0
_CALLERS_AFTER_FAILURE_S = 30.0


class CallerNotifier:
    """Notifies the callers of a task that it gives no result, because a beat has given up its attempt.

    A worker notifies them, too, if it gets the message after the run has ended. But the message may be gone,
    for example with its worker. So the transaction that gives up an attempt also writes a key for its
    callers. The key stays until a leading beat has notified them, even if that is another beat.
    """

    def __init__(self, app: Celery) -> None:
        self._app = app
        self._seen: set[bytes] = set()
        self._error = ""

    def round(self, store: LeaderStore) -> float:
        """Notify the waiting callers, and return the seconds until the next round."""
        notices = store.client.prefix(store.keys.prefix("unanswered")).kvs
        # The worker may be about to store an error that says more. So each key waits for one more round.
        due = [kv for kv in notices if kv.key in self._seen]
        self._seen = {kv.key for kv in notices}
        error = ""
        for kv in due:
            try:
                given_up = decode(kv.value, Unanswered)
                # After a day, no caller waits any more.
                if store.clock() - given_up.at <= DAY:
                    self._notify(store.keys.parts(kv.key)[1], given_up)
                store.client.delete(kv.key)
            except Exception as failure:  # noqa: BLE001 - each result backend has errors of its own
                error = str(failure)
        if error and not self._error:
            logger.warning("jobguard: callers of runs without a result cannot be notified yet: %s", error)
        self._error = error
        return _CALLERS_AFTER_FAILURE_S if error else CALLERS_S

    def _notify(self, task_id: str, given_up: Unanswered) -> None:
        # A beat can also send tasks that only the workers know.
        task = self._app.tasks.get(given_up.task) or self._app.Task()
        store_revoked(task, Context(id=task_id, task=given_up.task), given_up.reason)
