"""List the workers and what each is running, and find out which of them can start a run.

The report's message went to the queue "reports", and the run is late. `route` compares that with the workers,
and may find that none consumes this queue, that none knows the task, or that all are busy.

The leading beat notes the queue when it publishes a run. Each worker lists its queues and tasks in its entry.
A record may lack them, or be unreadable, so each of these facts may be unknown.
"""

from collections.abc import Collection, Mapping
from datetime import datetime
from typing import Literal

import msgspec

from jobguard.client import Client
from jobguard.observe.facts.locks import Lock, as_shown, held_locks
from jobguard.observe.paging import Page
from jobguard.observe.reader import Reader
from jobguard.observe.wording import named
from jobguard.runs.records.encoding import readable
from jobguard.runs.records.worker import Worker
from jobguard.system.struct_types import build_decoders


class WorkerAtWork(msgspec.Struct, frozen=True, kw_only=True):
    """A Celery worker that guards its tasks, and the runs and locks that its tasks hold.

    - `since` is when it last connected to the store.
    - `concurrency` is how many tasks it runs at a time, or 0 if that is not known.
    - `escaping` names tasks that were seen to run past the guard there.
    - `queues` is null if it is not known which the worker consumes.
    - `shutting_down`: it takes no more messages, and finishes its running tasks.
    - `full`: its pool has had no room for ten seconds. The tasks that fill it may be unguarded, and then are
      not in `holds`.
    - `stall` says why it starts no run although it is not busy, and is empty otherwise.
    - `stopped_but_running` counts the runs that were stopped, but whose tasks its pool cannot interrupt.
    """

    worker: str
    host: str
    pid: int
    since: datetime
    version: str = ""
    pool: str = ""
    concurrency: int = 0
    escaping: list[str] = []
    holds: list[Lock] = []
    queues: list[str] | None = None
    shutting_down: bool = False
    full: bool = False
    stall: str = ""
    stopped_but_running: int = 0


def workers(client: Client, *, arguments: bool = True, stale: bool = False) -> Page[WorkerAtWork]:
    """Return all workers that guard their tasks, sorted by name. A dead one stays until its lease ends.

    `arguments` says whether the caller may see the task arguments in the names of locks.
    """
    reader = Reader(client, stale)
    snapshot = reader.read_parts("workers", "locks", "active")
    entries, contended, active = snapshot.ranges
    held: dict[str, list[Lock]] = {}
    for lock in as_shown(held_locks(reader.keys, contended, active), arguments=arguments):
        held.setdefault(lock.worker, []).append(lock)
    items = [
        msgspec.structs.replace(
            msgspec.convert(entry, WorkerAtWork, from_attributes=True),
            holds=held.get(entry.worker, []),
            stopped_but_running=len(entry.unstopped),
        )
        for entry in readable(entries, Worker)
    ]
    return reader.page(items, snapshot.revision)


# --- which of them can start a run ----------------------------------------------------------------

Obstacle = Literal["no worker", "no consumer", "unknown task", "stalled", ""]


class Route(msgspec.Struct, frozen=True, kw_only=True):
    """Where the message of a run went, and which workers can start it. Only workers with jobguard count.

    - `queue` is empty if it is not known.
    - `consumers` take messages from that queue.
    - `knowing` are all workers that know the task, whatever their queues.
    - `busy` are those of them that have had no room for ten seconds.
    - `silent` are workers whose queues and tasks are unknown, as when their entries cannot be read.
    - `finishing` workers have consumed the queue, and are shutting down.
    - `stalled` workers should start the run, and have reported that they cannot.
    - `problem` is empty unless it is certain.
    - `text` says all this in a sentence.
    """

    task: str
    queue: str = ""
    consumers: list[str] = []
    knowing: list[str] = []
    busy: list[str] = []
    silent: list[str] = []
    finishing: list[str] = []
    stalled: list[str] = []
    problem: Obstacle = ""
    text: str = ""

    @property
    def awaits_successor(self) -> bool:
        """Whether the queue's only workers are finishing their tasks.

        Many platforms start the new worker only after that. It may also know tasks that the old one does not.
        """
        return bool(self.finishing) and not self.consumers

    @property
    def is_served(self) -> bool:
        """Whether a run only has to wait for its turn. If the queue is unknown, a busy worker may have it."""
        if self.problem == "stalled":
            return False
        if self.awaits_successor:
            return True
        return not {*self.consumers}.isdisjoint(self.knowing) if self.queue else bool(self.busy)


def route(task: str, queue: str, workers: Collection[Worker]) -> Route:
    """Find out which of the `workers` can start a task whose message went to `queue`."""
    stalls = {worker.worker: worker.stall for worker in workers if _has_stalled(worker, task, queue)}
    unexplained = Route(
        task=task,
        queue=queue,
        consumers=sorted({worker.worker for worker in workers if queue in (worker.queues or ())}),
        knowing=sorted({worker.worker for worker in workers if worker.knows(task)}),
        busy=sorted({worker.worker for worker in workers if worker.full and worker.knows(task)}),
        silent=sorted({worker.worker for worker in workers if worker.queues is None}),
        finishing=sorted({worker.worker for worker in workers if _is_finishing(worker, task, queue)}),
        stalled=sorted(stalls),
    )
    problem, text = _explained(unexplained, len(workers), stalls)
    return msgspec.structs.replace(unexplained, problem=problem, text=text)


def _is_finishing(worker: Worker, task: str, queue: str) -> bool:
    return worker.shutting_down and (queue in worker.last_queues if queue else worker.knows(task))


def _has_stalled(worker: Worker, task: str, queue: str) -> bool:
    is_on_route = not queue or queue in (*(worker.queues or ()), *worker.last_queues)
    return bool(worker.stall) and is_on_route and worker.knows(task)


def is_unknown(client: Client, task: str) -> bool:
    """Whether workers are connected, and it is certain that none of them knows the task."""
    return route(task, "", Reader(client).records("workers", Worker)).problem == "unknown task"


def _explained(way: Route, workers: int, stalls: Mapping[str, str]) -> tuple[Obstacle, str]:
    queue = f"queue {way.queue!r}" if way.queue else "its queue"
    task = f"task {way.task!r}"
    if not workers:
        return "no worker", f"No worker with jobguard is connected to consume {queue}."
    # If a healthy worker is full, the run may only be waiting for its turn there.
    really_busy = {*way.busy}.intersection(way.consumers if way.queue else way.busy) - stalls.keys()
    if stalls and not really_busy:
        first, *others = way.stalled
        also = f" (also stalled: {named(others)})" if others else ""
        return "stalled", f"The worker {first} {stalls[first]}{also}."
    if able := sorted({*way.consumers} & {*way.knowing}):
        return "", f"The {queue} is consumed by {named(able)}, which may be busy."
    if way.awaits_successor:
        are = "are" if len(way.finishing) > 1 else "is"
        return "", f"The run waits for a new worker, while {named(way.finishing)} {are} shutting down."
    if way.silent:
        why = f"the store has no readable report of {named(way.silent)}"
        return "", f"It is unknown whether a worker consumes {queue} and knows {task}: {why}."
    if not way.knowing:
        return "unknown task", f"No worker knows {task}."
    if not way.queue:
        busy = f" The pool of {named(way.busy)} is busy." if way.busy else ""
        return "", f"The {task} is known to {named(way.knowing)}, but its queue was not recorded.{busy}"
    if not way.consumers:
        return "no consumer", f"No worker consumes {queue}."
    return "unknown task", f"The {task} is unknown to each worker of {queue}: {named(way.consumers)}."


build_decoders(WorkerAtWork)
