"""Find out which workers may have run a message, and whether one of them still has it.

A beat may send a message again only if every worker that can have taken the first one guards its tasks. A
worker without jobguard would run both. The beat should not send it again while a worker still has the first.

Invariant: the scheduler never waits for the workers, which take a second to answer. A thread asks them, and
the scheduler sees the last answer.
"""

import time
from collections import Counter
from collections.abc import Collection, Mapping, Sequence
from dataclasses import dataclass
from threading import Thread

import msgspec
from celery import Celery
from celery.utils.log import get_logger
from kombu.exceptions import ContentDisallowed

from jobguard.celery.ask_workers import (
    Route,
    WorkerNode,
    ask,
    can_be_asked,
    find_workers,
    holds_messages,
    route_of,
)
from jobguard.celery.beat.entries import Job
from jobguard.celery.worker.remote_control import RECEIVED
from jobguard.client import Client
from jobguard.etcd.txn import put_op
from jobguard.runs.keys import Keys, Occurrence, task_id
from jobguard.runs.records.encoding import decode, decode_known, encode
from jobguard.runs.records.run import Open
from jobguard.runs.records.worker import UnguardedWorkers, Worker
from jobguard.runs.recovery import Workers
from jobguard.runs.transaction_parts import Fence

logger = get_logger("jobguard.beat")

_FRESH_S = 10.0
_GAP_S = 2.0
"""The shortest time between two questions."""
_GONE_S = 30.0
"""A worker that stopped answering within this time may have taken a message along."""
BACKLOG = 50
"""If more runs wait for a queue that is not empty, its workers are busy. Copies would slow them down."""

AttemptKey = tuple[Occurrence, int]  # a run, and the number of its attempt


@dataclass(frozen=True, slots=True)
class FleetAnswer:
    """Sums up what all workers on the broker have answered."""

    at: float = float("-inf")
    state: Workers = Workers.UNKNOWN  # or NONE, or UNASKED
    unguarded: tuple[WorkerNode, ...] = ()  # with those that stopped answering a moment ago
    unclear: tuple[WorkerNode, ...] = ()  # have yet to say whether they guard their tasks


class Fleet:
    """Asks the workers on the broker which messages they have, and keeps their answers for ten seconds."""

    def __init__(self, app: Celery, client: Client, keys: Keys) -> None:
        self._app = app
        self._client = client
        self._keys = keys
        self._asking: Thread | None = None
        self._answer = FleetAnswer()
        self._attempts: dict[AttemptKey, tuple[float, Workers]] = {}  # when we asked, and what is known
        self._routes: dict[str, tuple[Job, Route]] = {}
        self._listed: dict[str, Worker | None] = {}  # all workers that the store has listed so far
        self._nodes: dict[str, WorkerNode] = {}  # what each guarded worker answered last
        self._unguarded: dict[str, tuple[float, WorkerNode]] = {}  # when each unguarded worker answered last
        self._unclear: dict[str, tuple[float, WorkerNode]] = {}  # when each unclear worker was first asked
        self._in_touch_since = float("inf")  # the first question since the broker last failed
        self._named: frozenset[str] = frozenset()
        self._warned: set[str] = set()
        self._fence: Fence | None = None  # of the present term
        self._recorded: tuple[Fence | None, UnguardedWorkers] | None = None  # in which term, and what

    def begin_term(self, fence: Fence) -> None:
        """Forget the last answer, because another beat may have led since, and has met other workers."""
        self._fence, self._answer = fence, FleetAnswer()

    def state_for(self, record: Open, job: Job | None) -> Workers:
        """Return what is known of the workers that may have the message of the run's present attempt."""
        answer, now = self._answer, time.monotonic()
        if now - answer.at >= _FRESH_S:
            return Workers.UNKNOWN
        at, state = self._attempts.get((record.occurrence, record.n), (float("-inf"), Workers.UNASKED))
        if answer.state is not Workers.UNASKED or now - at >= _FRESH_S:
            state = answer.state
        if state is Workers.RECEIVED:
            return state
        if self.who_may_have_run(record, job):
            # Once the run has a note about them, only the question to the guarded workers is open.
            return state if record.unguarded and state is Workers.UNASKED else Workers.MIXED
        if answer.unclear and any(node.may_run(self._route(record.task, job)) for node in answer.unclear):
            return Workers.UNKNOWN
        return state

    def who_may_have_run(self, record: Open, job: Job | None) -> tuple[str, ...]:
        """Return the names of unguarded workers that know the run's task and take messages from its queue."""
        unguarded = self._answer.unguarded
        if not unguarded:
            return ()
        route = self._route(record.task, job)
        return tuple(node.name for node in unguarded if node.may_run(route))

    def ask_about(self, jobs: Mapping[str, Job], due: Sequence[Open]) -> None:
        """Start a thread that asks the workers whether they have the messages of the runs in `due`."""
        answer, age = self._answer, time.monotonic() - self._answer.at
        if age < (_GAP_S if due else _FRESH_S) or (self._asking is not None and self._asking.is_alive()):
            return
        # Without `due`, the thread asks only which workers there are. A worker without jobguard may have
        # taken a message that seems lost, so the beat must know when that worker has stopped.
        if due or answer.state is Workers.UNKNOWN or answer.unguarded or answer.unclear:
            asked = dict(jobs), list(due), self._fence
            self._asking = Thread(target=self._ask, args=asked, name="jobguard-workers", daemon=True)
            self._asking.start()

    def _route(self, task: str, job: Job | None) -> Route:
        if job is None:
            return Route(task, None)
        known = self._routes.get(job.name)
        if known is None or known[0] is not job:
            known = self._routes[job.name] = job, route_of(self._app, job.task, job.options)
        return known[1]

    # --- in the thread ---

    def _ask(self, jobs: Mapping[str, Job], due: Sequence[Open], fence: Fence | None) -> None:
        answer = None
        try:
            routes = {self._route(job.task, job) for job in jobs.values()}
            attempts = {(each.occurrence, each.n): self._route(each.task, jobs.get(each.job)) for each in due}
            answer = self._ask_everyone(routes | set(attempts.values()), attempts, fence)
        except ContentDisallowed as error:
            self._warn_once(
                f"the workers cannot be asked, because one of them answers in a form that this app refuses: "
                f"{error}. So no run is sent again or ends as late. If that worker is another project's, set "
                "control_exchange to another name in one of the two projects"
            )
        except Exception as error:  # noqa: BLE001 - each transport has errors of its own
            logger.warning("jobguard: the workers could not be asked: %s", error)
            self._in_touch_since = float("inf")
        if fence == self._fence:  # or else another term has begun since
            self._answer = answer or FleetAnswer(time.monotonic())

    def _ask_everyone(
        self, routes: Collection[Route], attempts: Mapping[AttemptKey, Route], fence: Fence | None
    ) -> FleetAnswer:
        if not can_be_asked(self._app):
            self._warn_once(
                "this broker cannot broadcast to workers. So a message that is lost is not sent "
                "again, and its run ends as late: use Redis or RabbitMQ where that matters"
            )
            return FleetAnswer(time.monotonic(), Workers.NONE)
        listed, asked = self._list_guarded_workers(), time.monotonic()
        if self._recorded is None or self._recorded[0] != fence:
            self._recorded = fence, self._recall_unguarded()
        nodes = find_workers(self._app, listed.keys(), routes)
        guarded = {
            node.name: node
            for node in nodes
            if node.guards and (node.name in listed or any(node.may_run(route) for route in routes))
        }
        self._nodes |= guarded
        if attempts and guarded:
            self._find_messages(attempts, guarded.keys(), listed.keys() - guarded.keys())
        self._note_unguarded(nodes, routes, asked)
        unguarded = tuple(node for _, node in self._unguarded.values())
        self._warn_of_unguarded(unguarded, routes)
        self._record_unguarded(unguarded, fence)
        for route in routes:
            for node in nodes:
                if node.throws_away(route):
                    self._warn_of_thrown_away(node, route)
        unclear = tuple(node for _, node in self._unclear.values())
        state = Workers.UNASKED if guarded else Workers.NONE
        return FleetAnswer(time.monotonic(), state, unguarded, unclear)

    def _note_unguarded(self, nodes: Collection[WorkerNode], routes: Collection[Route], asked: float) -> None:
        """Note which workers take our messages and do not guard their tasks, or have yet to say so.

        A worker may stop or freeze after it has named its queues, and before it names its tasks. It is
        unclear until it answers. It may be an old worker that has one of our messages, which must not run
        twice. So it counts as unguarded if it stays silent, or if another process answers under its name.
        """
        for node in nodes:
            if node.guards or not any(node.takes(route) for route in routes):
                continue
            if node.tasks is None:
                if node.name in self._listed or node.name in self._nodes:
                    continue  # it has guarded its tasks before
                if node.name not in self._unguarded:
                    self._unclear.setdefault(node.name, (asked, node))
                    continue
                node = self._unguarded[node.name][1]
            self._unguarded[node.name] = time.monotonic(), node
        guarding = [node.name for node in nodes if node.guards and node.name in self._unclear]
        stats, now = ask(self._app, "stats", guarding), time.monotonic()
        for name, (since, node) in tuple(self._unclear.items()):
            if name in stats and now - stats[name]["uptime"] - 0.5 <= since:  # Celery rounds it to seconds
                del self._unclear[name]
            elif name in stats or name in self._unguarded or now - since >= _GONE_S:
                del self._unclear[name]
                self._unguarded.setdefault(name, (now, node))
        # A worker cannot answer while the broker is down, and connects again some time later.
        self._in_touch_since = min(self._in_touch_since, asked)
        self._unguarded = {
            name: (met, node)
            for name, (met, node) in self._unguarded.items()
            if now - max(met, self._in_touch_since) < _GONE_S
        }

    def _recall_unguarded(self) -> UnguardedWorkers:
        """Remember the unguarded workers of the last leading beat, as if this beat had just met them."""
        kv, now = self._client.get(self._keys.unguarded()), time.monotonic()
        recorded = next(decode_known([kv.value] if kv else [], UnguardedWorkers), UnguardedWorkers())
        for name, queues in recorded.queues.items():
            _, node = self._unguarded.get(name, (now, WorkerNode(name, frozenset(queues))))
            self._unguarded[name] = now, node
        self._named |= recorded.queues.keys()  # that beat has warned of them
        return recorded

    def _record_unguarded(self, unguarded: Collection[WorkerNode], fence: Fence | None) -> None:
        """Record the unguarded workers for the beat that leads next."""
        queues = {node.name: tuple(sorted(node.queues)) for node in unguarded if node.name in self._named}
        now = UnguardedWorkers(queues=queues)
        if fence is not None and self._recorded != (fence, now):
            self._client.txn_until_known([fence.holds()], [put_op(self._keys.unguarded(), encode(now))])
            self._recorded = fence, now

    def _list_guarded_workers(self) -> dict[str, Worker | None]:
        listed: dict[str, Worker | None] = {}
        for kv in self._client.prefix(self._keys.prefix("workers")).kvs:
            try:
                worker = decode(kv.value, Worker)
            except msgspec.DecodeError:
                worker = None  # written by newer code: all we know is that the worker guards
            listed[self._keys.parts(kv.key)[1]] = worker
        self._listed |= listed  # leases expire while the store is unreachable
        return listed

    def _find_messages(
        self, attempts: Mapping[AttemptKey, Route], guarded: Collection[str], silent: Collection[str]
    ) -> None:
        """Note for each attempt whether a worker has its message. A worker that is `silent` may have it."""
        asked = [
            node for node in guarded if (worker := self._listed.get(node)) and RECEIVED in worker.answers
        ]
        wanted = set(attempts.values())
        ids = {attempt: task_id(self._keys.namespace, *attempt) for attempt in attempts}
        tasks = sorted({route.task for route in wanted})
        answers = ask(self._app, RECEIVED, asked, ids=list(ids.values()), tasks=tasks)
        received = {each for answer in answers.values() for each in answer["received"]}
        limited = {each for answer in answers.values() for each in answer["limited"]}
        waiting = Counter(route.queue for route in attempts.values())
        slow = {route for route in wanted if route.task in limited or waiting[route.queue] > BACKLOG}
        filled = {
            queue for queue in {each.queue for each in slow} if queue and holds_messages(self._app, queue)
        }
        behind = {route for route in slow if route.queue in filled}
        unheard = [self._nodes.get(name) for name in {*silent, *asked} - answers.keys()]
        now = time.monotonic()
        self._attempts = {key: known for key, known in self._attempts.items() if now - known[0] < _FRESH_S}
        for attempt, route in attempts.items():
            state = Workers.GUARDED
            if ids[attempt] in received:
                state = Workers.RECEIVED
            elif route in behind or any(node is None or node.takes(route) for node in unheard):
                state = Workers.PERHAPS
            self._attempts[attempt] = now, state
        for name, answer in answers.items():
            lacking = set(answer["unknown"])
            for route in wanted:
                if route.task in lacking and route.queue in self._nodes[name].queues:
                    self._warn_of_thrown_away(self._nodes[name], route)

    # --- warnings ---

    def _warn_of_unguarded(self, unguarded: Collection[WorkerNode], routes: Collection[Route]) -> None:
        ours = [route for route in routes if not route.task.startswith("celery.")]  # every worker knows those
        nodes = {node.name: node for node in unguarded if any(node.may_run(route) for route in ours)}
        named = frozenset(nodes)
        for name in sorted(named - self._named):
            if nodes[name].tasks is None:
                logger.warning(
                    "jobguard: worker %s stopped before it said whether it guards its tasks. So the runs "
                    "that it may have taken are not sent again",
                    name,
                )
                continue
            logger.warning(
                "jobguard: worker %s answers but does not guard its tasks: call jobguard.install(app) there. "
                "Until then a run that it takes ends as unclaimed, and no message is sent again.",
                name,
            )
        if self._named and not named:
            logger.info("jobguard: no unguarded worker answers any more")
        self._named = named

    def _warn_of_thrown_away(self, node: WorkerNode, route: Route) -> None:
        self._warn_once(
            f"worker {node.name} takes messages from queue {route.queue} and does not know task "
            f"{route.task}. It discards them, and they are sent again. Deploy the task there, or give "
            "each project queues of its own"
        )

    def _warn_once(self, text: str) -> None:
        if text not in self._warned:
            self._warned.add(text)
            logger.warning("jobguard: %s", text)
