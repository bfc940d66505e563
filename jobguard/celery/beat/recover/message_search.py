"""Look for messages that no worker has claimed, and for the workers that may have taken them.

The broker says how long a queue is. Remote control says which workers there are, whether they guard their
tasks, and which messages they hold. A worker that cannot be asked lists its messages in the store instead.

All this runs in the `Probe` of lost_messages.py, one search at a time.
"""

import logging
import time
from collections.abc import Collection, Iterable, Mapping, Sequence, Set
from dataclasses import dataclass, field, replace
from datetime import datetime
from itertools import product

from celery import Celery
from celery.utils.log import get_logger

from jobguard.celery.ask_broker import queue_lengths, urgency
from jobguard.celery.ask_workers import (
    SAY_ALL_GUARDED,
    UNSEEN_WORKERS,
    Question,
    TaskRoute,
    WorkerNode,
    ask,
    find_workers,
    why_no_remote_control,
)
from jobguard.celery.beat.schedule.job import ScheduledJob
from jobguard.celery.beat.send.routes import Routes
from jobguard.celery.broker_link import broker_kind
from jobguard.celery.worker.remote_control import RECEIVED
from jobguard.celery.worker.worker_entry import HELD_S
from jobguard.client import Client
from jobguard.errors import JobguardError
from jobguard.etcd.txn import put_op
from jobguard.runs.keys import Keys, Occurrence, task_id
from jobguard.runs.records.encoding import encode, first_readable
from jobguard.runs.records.run import Open
from jobguard.runs.records.worker import (
    Deliveries,
    UnguardedWorkers,
    Worker,
    by_name,
    has_digest,
    task_digests,
)
from jobguard.runs.transaction_parts import Fence
from jobguard.runs.whereabouts import MessageSearchResult, Trail, Workers, follow

logger = get_logger("jobguard.beat")

# A worker that stopped answering within this time may have taken a message with it.
_GONE_S = 30.0
UNANSWERED_MAX_S = 30.0
"""If questions have failed for this long, runs no longer wait for an answer."""
# The beat remembers a message for this long after it last looked for it.
_TRAIL_S = 120.0
SQS_LAG_S = 60.0
"""A new message may be missing from the length of an SQS queue for this long."""


# A copy of a message is known by its run, its attempt, its retry, and when a beat last sent it.
_CopyKey = tuple[Occurrence, int, int, datetime | None]


@dataclass(frozen=True, slots=True)
class Findings:
    """Sums up what all workers on the broker have answered.

    `state` is UNKNOWN, NONE or UNASKED. `blind` says that some workers cannot be asked, and `failed` that the
    broker has failed. `unguarded` includes the workers that stopped answering a moment ago. `unclear` workers
    have yet to say whether they guard their tasks. `trails` says where each message has been seen. `fence` is
    that of the term in which the search began. `joined_at` is when the latest guarded worker has connected.
    """

    at: float = float("-inf")
    state: Workers = Workers.UNKNOWN
    blind: bool = False
    a_worker_stops: bool = False
    unguarded: tuple[WorkerNode, ...] = ()
    unclear: tuple[WorkerNode, ...] = ()
    failed: bool = False
    trails: Mapping[_CopyKey, Trail] = field(default_factory=dict)
    fence: Fence | None = None
    joined_at: datetime | None = None

    def trail_of(self, record: Open) -> Trail | None:
        return self.trails.get(_copy_key(record))


@dataclass(frozen=True, slots=True)
class _Census:
    """Sorts the guarded workers by how the beat learns which messages they hold.

    Workers that are `stopping` count as holding nothing, even if they still answer, as they do with gevent.
    `unaskable` workers have no remote control. Those `to_ask` have answered in this search, and can say what
    they hold. `absent` ones could have answered, and have not. `stored` is what workers have listed in the
    store. `everyone` has all that are listed or have answered.
    """

    stopping: Set[str]
    unaskable: Set[str]
    to_ask: Set[str]
    absent: Set[str]
    stored: Mapping[str, Deliveries]
    everyone: Set[str]

    @classmethod
    def of(cls, listed: Mapping[str, Worker | None], answering: Set[str], able: Set[str]) -> _Census:
        """Sort the workers that are `listed` in the store. Those that are `able` can say which messages they
        hold.
        """
        stopping = {name for name, worker in listed.items() if worker and worker.shutting_down}
        staying = {name: worker for name, worker in listed.items() if name not in stopping}
        unaskable = {name for name, worker in staying.items() if worker and worker.is_unaskable}
        return cls(
            stopping,
            unaskable,
            to_ask=(answering & able) - stopping,
            absent=staying.keys() - answering - unaskable,
            stored={
                name: worker.deliveries for name, worker in staying.items() if worker and worker.deliveries
            },
            everyone=listed.keys() | answering,
        )


class MessageSearch:
    """Asks the broker and the workers, and remembers from one search to the next what they have said."""

    def __init__(self, app: Celery, client: Client, keys: Keys, all_guarded: bool) -> None:
        self._app = app
        self._client = client
        self._keys = keys
        self._routes = Routes(app)
        self._which_queues = Question(app, "active_queues")
        self._all_guarded = all_guarded
        # The trails are replaced and never changed, because `Findings` refer to them.
        self._trails: Mapping[_CopyKey, Trail] = {}
        # This is set while the broker refuses remote control. `_listed` has all workers that the store has
        # ever listed, and `_nodes` the last answer of each guarded worker.
        self._refused_since: float | None = None
        self._listed: dict[str, Worker | None] = {}
        self._nodes: dict[str, WorkerNode] = {}
        self._unguarded = _UnguardedNodes(app, client, keys)
        self._said: set[str] = set()

    def run(
        self, jobs: Mapping[str, ScheduledJob], due: Sequence[Open], fence: Fence | None, before: Findings
    ) -> Findings:
        """Look for the messages of the runs in `due`. Never raises."""
        try:
            routes = {self._routes.of_job(job) for job in jobs.values()}
            messages = [(record, self._routes.of_run(record, jobs.get(record.job))) for record in due]
            answer = self._ask_everyone(routes | {route for _, route in messages}, messages, fence)
        except Exception as error:  # noqa: BLE001 - each transport has errors of its own
            if not before.failed and self._refused_since is None:
                logger.warning("jobguard: the workers could not be asked: %s", error)
            self._unguarded.lose_touch()
            failed = not isinstance(error, JobguardError)
            answer = Findings(time.monotonic(), unguarded=before.unguarded, failed=failed)
        return replace(answer, trails=self._trails, fence=fence)

    def _ask_everyone(
        self, routes: Collection[TaskRoute], messages: Sequence[tuple[Open, TaskRoute]], fence: Fence | None
    ) -> Findings:
        listed = self._list_guarded_workers()
        asked = time.monotonic()
        self._unguarded.recall(fence)
        nodes, can_ask = self._find_workers(listed.keys(), routes)
        guarded = _our_guarded(nodes, listed.keys(), routes)
        self._nodes |= guarded
        entries = [worker for worker in listed.values() if worker]
        blind = not can_ask or any(worker.is_unaskable for worker in entries)
        # If no worker answers, a worker without jobguard may still be there, and too busy to answer.
        state = Workers.UNASKED if guarded or blind or self._all_guarded else Workers.NONE
        census = _Census.of(listed, guarded.keys(), self._able_to_list_messages())
        # A busy worker with the pool `solo` does not answer, but still lists its messages in the store.
        if messages and (state is Workers.UNASKED or census.stored):
            self._look_for(messages, census, can_ask=can_ask and state is Workers.UNASKED)
        self._unguarded.note(nodes, routes, asked, guarded_before=self._listed.keys() | self._nodes.keys())
        self._unguarded.report(routes, fence)
        for route, node in product(routes, nodes):
            if node.throws_away(route):
                self._warn_of_thrown_away(node, route)
        unguarded = self._unguarded.nodes
        unclear = self._unguarded.unclear
        stops = any(worker.shutting_down for worker in entries)
        joined_at = max((worker.since for worker in entries), default=None)
        return Findings(time.monotonic(), state, blind, stops, unguarded, unclear, joined_at=joined_at)

    def _able_to_list_messages(self) -> set[str]:
        """Return the workers that can be asked which messages they hold."""
        return {name for name, worker in self._listed.items() if worker and RECEIVED in worker.answers}

    def _find_workers(
        self, listed: Collection[str], routes: Collection[TaskRoute]
    ) -> tuple[list[WorkerNode], bool]:
        """Return the workers that answer, and whether there is remote control."""
        if why := why_no_remote_control(self._app):
            self._say_once(logging.INFO, self._without_remote_control(why))
            return [], False
        try:
            nodes = find_workers(self._which_queues, listed, routes)
        except Exception as error:
            if not (why := why_no_remote_control(self._app, error)):
                raise
            if self._refused_since is None:
                self._refused_since = time.monotonic()
                logger.warning("jobguard: %s", self._without_remote_control(why))
            if time.monotonic() - self._refused_since < UNANSWERED_MAX_S:
                raise
            return [], False
        self._refused_since = None
        return nodes, True

    def _without_remote_control(self, why: str) -> str:
        text = f"there is no remote control, because {why}"
        return text if self._all_guarded else f"{text}. {UNSEEN_WORKERS}: {SAY_ALL_GUARDED}"

    def _list_guarded_workers(self) -> dict[str, Worker | None]:
        """Map each worker's name to its record. If that is unreadable it is None, but the worker guards."""
        kvs = self._client.prefix(self._keys.prefix("workers")).kvs
        entries = {self._keys.parts(kv.key)[1]: first_readable([kv], Worker) for kv in kvs}
        unreadable = {name: None for name, worker in entries.items() if worker is None}
        listed: dict[str, Worker | None] = {**by_name(filter(None, entries.values())), **unreadable}
        # Keep the earlier workers, because their entries expire while the store is unreachable.
        self._listed |= listed
        return listed

    def _look_for(
        self, messages: Sequence[tuple[Open, TaskRoute]], census: _Census, *, can_ask: bool
    ) -> None:
        """Add a look to the trail of each message."""
        ids = [run.task_id or task_id(self._keys.namespace, run.occurrence, run.n) for run, _ in messages]
        routes = {route for _, route in messages}
        # Ask the broker first. Otherwise a message could move unseen from its queue to a worker that has
        # already answered.
        lengths = queue_lengths(self._app, {route.queue for route in routes})
        answers = self._ask_for_deliveries(sorted(census.to_ask), ids, routes)
        deliveries = {**census.stored, **answers}
        silent = census.absent | (census.to_ask - answers.keys())
        now = time.monotonic()
        length_lag_s = SQS_LAG_S if broker_kind(self._app) == "sqs" else 0.0
        looks = {}
        for route in routes:
            counted = MessageSearchResult(
                at=now,
                length=lengths[route.queue],
                length_lag_s=length_lag_s,
                taken=self._taken(route, deliveries),
            )
            looks[route] = self._with_doubts(counted, route, census, silent, can_ask=can_ask)
        held = b"".join(of_worker.held for of_worker in deliveries.values())
        trails = {key: trail for key, trail in self._trails.items() if now - trail.last.at < _TRAIL_S}
        for (record, route), id in zip(messages, ids, strict=True):
            key = _copy_key(record)
            trails[key] = follow(trails.get(key), replace(looks[route], held=has_digest(held, id)))
        self._trails = trails

    def _with_doubts(
        self, look: MessageSearchResult, route: TaskRoute, census: _Census, silent: Set[str], *, can_ask: bool
    ) -> MessageSearchResult:
        """Add to a look where a message on this route could be, although the look has not seen it."""
        silent_here = [name for name in silent if self._may_hold(name, route)]
        entries = filter(None, map(self._listed.get, silent_here))
        # If one worker on this route has remote control off, workers without jobguard may have it off, too.
        all_answer = can_ask and not any(self._may_hold(name, route) for name in census.unaskable)
        return replace(
            look,
            silent=bool(silent_here),
            busy=any(worker.full for worker in entries),
            sees_all=all_answer or self._all_guarded,
            is_served=self._all_guarded or any(self._consumes(name, route) for name in census.everyone),
            # A worker needs a moment to note what it holds, or to requeue it when it shuts down.
            held_lag_s=0.0 if all_answer and not census.stopping else 2 * HELD_S,
        )

    def _ask_for_deliveries(
        self, nodes: list[str], ids: list[str], routes: Collection[TaskRoute]
    ) -> dict[str, Deliveries]:
        answers = ask(self._app, RECEIVED, nodes, ids=ids, tasks=sorted({route.task for route in routes}))
        for name, answer in answers.items():
            for route in routes:
                if route.task in answer["unknown"] and route.queue in self._nodes[name].queues:
                    self._warn_of_thrown_away(self._nodes[name], route)
        return {
            name: Deliveries(held=task_digests(answer["received"]), taken=answer["taken"])
            for name, answer in answers.items()
        }

    def _taken(self, route: TaskRoute, deliveries: Mapping[str, Deliveries]) -> dict[str, int]:
        if route.queue is None:
            return {}
        rank = urgency(self._app, route.queue)
        ours = rank(route.priority)
        return {
            name: sum(
                count
                for key, priority, count in of_worker.taken
                if key == route.key and rank(priority) <= ours
            )
            for name, of_worker in deliveries.items()
        }

    def _may_hold(self, name: str, route: TaskRoute) -> bool:
        if name in self._nodes:
            return self._nodes[name].takes(route)
        worker = self._listed.get(name)
        return not (worker and worker.queues) or WorkerNode(name, frozenset(worker.queues)).takes(route)

    def _consumes(self, name: str, route: TaskRoute) -> bool:
        """Whether a guarded worker reads the route's queue, or did before it began to shut down."""
        worker = self._listed.get(name)
        if name in self._nodes or worker is None or worker.queues is None:
            return self._may_hold(name, route)
        return WorkerNode(name, frozenset((*worker.queues, *worker.last_queues))).takes(route)

    def _warn_of_thrown_away(self, node: WorkerNode, route: TaskRoute) -> None:
        self._say_once(
            logging.WARNING,
            f"worker {node.name} takes messages from queue {route.queue} and does not know task "
            f"{route.task}. It discards them, and they are sent again. Deploy the task there, or give "
            "each project queues of its own",
        )

    def _say_once(self, level: int, text: str) -> None:
        if text not in self._said:
            self._said.add(text)
            logger.log(level, "jobguard: %s", text)


class _UnguardedNodes:
    """Remembers the workers that take our messages without guarding them. Only the asking thread uses it."""

    def __init__(self, app: Celery, client: Client, keys: Keys) -> None:
        self._app = app
        self._client = client
        self._keys = keys
        # These say when each unguarded worker last answered, and when each unclear worker was first asked.
        self._met: dict[str, tuple[float, WorkerNode]] = {}
        self._unclear: dict[str, tuple[float, WorkerNode]] = {}
        # This is the time of the first question since the broker last failed.
        self._in_touch_since = float("inf")
        # A warning has named these workers.
        self._named: frozenset[str] = frozenset()
        # This is what the store has, with the term in which it was read or written.
        self._recorded: tuple[Fence | None, UnguardedWorkers] | None = None

    @property
    def nodes(self) -> tuple[WorkerNode, ...]:
        return tuple(node for _, node in self._met.values())

    @property
    def unclear(self) -> tuple[WorkerNode, ...]:
        return tuple(node for _, node in self._unclear.values())

    def lose_touch(self) -> None:
        """Note that the broker has failed, so that the workers' silence proves nothing."""
        self._in_touch_since = float("inf")

    def note(
        self,
        nodes: Collection[WorkerNode],
        routes: Collection[TaskRoute],
        asked: float,
        guarded_before: Set[str],
    ) -> None:
        """Note which workers take our messages and do not guard their tasks, or have yet to say so.

        A worker may stop or freeze after it has named its queues, and before it names its tasks. It is
        unclear until it answers. It may be an old worker that has one of our messages, which must not run
        twice. So it counts as unguarded if it stays silent, or if another process answers under its name.
        """
        for node in nodes:
            if node.guards or not any(node.takes(route) for route in routes):
                continue
            if node.tasks is None:
                if node.name in guarded_before:
                    continue
                if node.name not in self._met:
                    self._unclear.setdefault(node.name, (asked, node))
                    continue
                node = self._met[node.name][1]
            self._met[node.name] = time.monotonic(), node
        guarding = [node.name for node in nodes if node.guards and node.name in self._unclear]
        stats = ask(self._app, "stats", guarding)
        now = time.monotonic()
        for name, (since, node) in tuple(self._unclear.items()):
            # The process that answers is the one that was first asked. Celery rounds its uptime to seconds.
            if name in stats and now - stats[name]["uptime"] - 0.5 <= since:
                del self._unclear[name]
            elif name in stats or name in self._met or now - since >= _GONE_S:
                del self._unclear[name]
                self._met.setdefault(name, (now, node))
        # A worker cannot answer while the broker is down, and connects again some time later.
        self._in_touch_since = min(self._in_touch_since, asked)
        self._met = {
            name: (met, node)
            for name, (met, node) in self._met.items()
            if now - max(met, self._in_touch_since) < _GONE_S
        }

    def recall(self, fence: Fence | None) -> None:
        """In a new term, take over the unguarded workers of the last leader, as if they had just answered."""
        if self._recorded is not None and self._recorded[0] == fence:
            return
        kv = self._client.get(self._keys.unguarded())
        now = time.monotonic()
        recorded = first_readable([kv], UnguardedWorkers) or UnguardedWorkers()
        for name, queues in recorded.queues.items():
            _, node = self._met.get(name, (now, WorkerNode(name, frozenset(queues))))
            self._met[name] = now, node
        # The last leader has warned of these workers already.
        self._named |= recorded.queues.keys()
        self._recorded = fence, recorded

    def report(self, routes: Collection[TaskRoute], fence: Fence | None) -> None:
        """Warn of new unguarded workers, and record all of them for the beat that leads next."""
        self._warn(routes)
        queues = {node.name: tuple(sorted(node.queues)) for node in self.nodes if node.name in self._named}
        now = UnguardedWorkers(queues=queues)
        if fence is not None and self._recorded != (fence, now):
            self._client.txn_until_known([fence.holds()], [put_op(self._keys.unguarded(), encode(now))])
            self._recorded = fence, now

    def _warn(self, routes: Collection[TaskRoute]) -> None:
        # Every worker knows Celery's own tasks, so they prove nothing.
        ours = [route for route in routes if not route.task.startswith("celery.")]
        nodes = {node.name: node for node in self.nodes if any(node.may_run(route) for route in ours)}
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
                "jobguard: worker %s answers but does not guard its tasks: set JOBGUARD_ENABLED=1 there. "
                "Until then a run that it takes ends as unclaimed, and no message is sent again.",
                name,
            )
        if self._named and not named:
            logger.info("jobguard: no unguarded worker answers any more")
        self._named = named


def _our_guarded(
    nodes: Iterable[WorkerNode], listed: Collection[str], routes: Collection[TaskRoute]
) -> dict[str, WorkerNode]:
    """Return the guarded workers by name, without those of other projects on the same broker."""
    return {
        node.name: node
        for node in nodes
        if node.guards and (node.name in listed or any(node.may_run(route) for route in routes))
    }


def _copy_key(record: Open) -> _CopyKey:
    return record.occurrence, record.n, record.r, record.published_at
