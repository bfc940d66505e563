"""Know which subtasks this worker has received and which it is running, in case it dies.

The leading beat then gives up those that were running, and waits for the broker to deliver the others again.

Invariant: Celery's event loop only appends to two queues. All else belongs to the thread that reports.
"""

from collections import defaultdict, deque
from collections.abc import Iterator
from weakref import ref

from celery.worker import state as worker_state

from jobguard.celery.ask_broker import redelivery_s
from jobguard.celery.compat import Request
from jobguard.runs.records.subtasks import Holding, Origin, Subtask

# The reference is weak, because Celery drops a request when it has ended, or has gone back to the broker.
_Held = tuple[ref[Request], Subtask]


class HeldSubtasks:
    def __init__(self, worker: str) -> None:
        self._worker = worker
        self._just_received: deque[_Held] = deque()
        self._just_started: deque[_Held] = deque()
        self._unstarted: dict[Origin, deque[ref[Request]]] = defaultdict(deque)
        self._running: list[_Held] = []
        self._acks_late: dict[Origin, set[str]] = defaultdict(set)
        self._reported: dict[Origin, Holding] = {}
        self._redelivery_s: float | None = None
        self._has_stopped = False

    def received(self, request: Request, subtask: Subtask) -> None:
        self._just_received.append((ref(request), subtask))

    def started(self, request: Request, subtask: Subtask) -> None:
        self._just_started.append((ref(request), subtask))

    def give_back(self) -> None:
        """Note that the worker has stopped, and has returned its unstarted messages to the broker."""
        self._has_stopped = True

    def changes(self) -> Iterator[tuple[Origin, Holding | None]]:
        """Yield each run whose subtasks on this worker have changed since the last call, with what it holds
        now.
        """
        before = self._reported
        self._reported = self._holdings()
        for origin in before | self._reported:
            if before.get(origin) != self._reported.get(origin):
                yield origin, self._reported.get(origin)

    def _holdings(self) -> dict[Origin, Holding]:
        for weak, subtask in taken(self._just_received):
            if request := weak():
                self._add(request, weak, subtask.origin)
        self._running = [
            entry for entry in (*self._running, *taken(self._just_started)) if _is_running(entry[0])
        ]
        running: dict[Origin, list[Subtask]] = defaultdict(list)
        for _, subtask in self._running:
            running[subtask.origin].append(subtask)
        for origin, unstarted in list(self._unstarted.items()):
            # It is enough to find one unstarted request. A worker may hold a million, if they have an ETA.
            while unstarted and (self._has_stopped or not _is_unstarted(unstarted[0])):
                unstarted.popleft()
            if not unstarted and origin not in running:
                del self._unstarted[origin]
                self._acks_late.pop(origin, None)
        return {
            origin: Holding(
                worker=self._worker,
                running=tuple((subtask.sender, subtask.number) for subtask in running.get(origin, ())),
                task_ids=tuple(subtask.task_id for subtask in running.get(origin, ())),
                acks_late=tuple(sorted(self._acks_late.get(origin, ()))),
                redelivery_s=self._redelivery_s or 0.0,
            )
            for origin in (*self._unstarted, *running)
        }

    def _add(self, request: Request, weak: ref[Request], origin: Origin) -> None:
        self._unstarted[origin].append(weak)
        if request.task.acks_late:
            self._acks_late[origin].add(request.task.name)
        if self._redelivery_s is None:
            self._redelivery_s = redelivery_s(request.task.app)


def taken[T](queue: deque[T]) -> list[T]:
    """Empty a queue to which another thread appends."""
    return [queue.popleft() for _ in range(len(queue))]


def _is_running(weak: ref[Request]) -> bool:
    return (request := weak()) is not None and request in worker_state.active_requests


def _is_unstarted(weak: ref[Request]) -> bool:
    return (request := weak()) is not None and request.time_start is None and not request.acknowledged
