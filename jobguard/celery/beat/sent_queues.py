"""Note to which queue each job's message went, so that operators can see why no worker starts a run.

Routers and hooks may choose the queue at the last moment. So this listens to what Celery has really sent.
"""

from typing import Any

from celery.signals import after_task_publish

from jobguard.runs.records.header import HEADER


class SentQueues:
    def __init__(self) -> None:
        self.by_job: dict[str, str] = {}  # empty for a message whose queue only the broker knows
        self.count = 0  # of all messages of runs that the broker has taken
        after_task_publish.connect(self._note)  # a weak reference, which ends with this object

    def _note(self, headers: dict[str, Any], exchange: Any = None, routing_key: Any = None, **_: Any) -> None:
        if job := (headers.get(HEADER) or {}).get("job"):
            self.count += 1
            # Only the default exchange delivers by the queue's name. Celery uses it for direct queues.
            self.by_job[job] = "" if exchange else str(routing_key or "")
