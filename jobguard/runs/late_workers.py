"""Describe what the workers were doing when a run became late.

A person may look at a late run hours afterwards, when the workers are idle again. So its verdict keeps a
sentence such as "its queue was not empty, and celery@app1 was busy with import".
"""

from collections.abc import Collection, Mapping

from jobguard.runs.records.run import Open
from jobguard.runs.records.worker import Worker
from jobguard.runs.whereabouts import Workers

# The text names at most this many workers, and this many jobs of each.
_NAMED_MAX = 3
_MESSAGE = {
    Workers.RECEIVED: "a worker had its message, and ",
    Workers.QUEUED: "its queue was not empty, and ",
    Workers.GUARDED: "its message was gone, and ",
}


def what_workers_did(
    record: Open, message: Workers, listed: Collection[Worker], jobs: Mapping[str, Collection[str]]
) -> str:
    """Describe the workers that should have started a run. `jobs` are those that each worker is running."""
    # A worker that is shutting down has given up its queues.
    ours = [
        _what_it_did(worker, record.task, jobs.get(worker.worker, ()))
        for worker in listed
        if not record.queue
        or worker.queues is None
        or record.queue in (*worker.queues, *worker.last_queues)
        or worker.shutting_down
    ]
    more = [f"{len(ours) - _NAMED_MAX} more were connected"] if len(ours) > _NAMED_MAX else []
    none = f"no worker consumed queue {record.queue!r}" if listed else "no worker with jobguard was connected"
    return _MESSAGE.get(message, "") + ("; ".join(ours[:_NAMED_MAX] + more) or none)


def _what_it_did(worker: Worker, task: str, jobs: Collection[str]) -> str:
    if worker.shutting_down:
        return f"{worker.worker} was shutting down"
    if worker.queues is not None and not worker.knows(task):
        return f"{worker.worker} did not know the task"
    if worker.stall:
        return f"{worker.worker} had stalled"
    if worker.full:
        return f"{worker.worker} was busy" + (f" with {', '.join(sorted(jobs)[:_NAMED_MAX])}" if jobs else "")
    return f"{worker.worker} had not reported being busy"
