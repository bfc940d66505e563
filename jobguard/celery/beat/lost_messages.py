"""Gather the facts about messages that no worker has claimed, from which `runs.recovery` decides.

The broker says how long a queue is. Remote control says which workers there are, whether they guard their
tasks, and which messages they hold. A worker that cannot be asked writes the last into the store instead.

Invariant: the loop never waits for the workers, which take a second to answer. The loop uses `LostMessages`,
and a thread uses `_Asker`. They share only the thread's last `_Answer`, which is frozen, and `_Routes`.
"""

import logging
import time
from collections.abc import Collection, Mapping, Sequence, Set
from dataclasses import dataclass, field, replace
from datetime import datetime
from threading import Thread

from celery import Celery
from celery.utils.log import get_logger

from jobguard.celery.ask_workers import (
    SAY_ALL_GUARDED,
    UNSEEN_WORKERS,
    TaskRoute,
    WorkerNode,
    ask,
    broker_kind,
    find_workers,
    queue_lengths,
    route_of,
    urgency,
    why_no_remote_control,
)
from jobguard.celery.beat.job import Job
from jobguard.celery.worker.remote_control import RECEIVED
from jobguard.celery.worker.worker_entry import HELD_S
from jobguard.client import Client
from jobguard.errors import JobguardError
from jobguard.etcd.txn import put_op
from jobguard.runs.keys import Keys, Occurrence, task_id
from jobguard.runs.records.encoding import encode, first_readable
from jobguard.runs.records.run import Open
from jobguard.runs.records.worker import Deliveries, UnguardedWorkers, Worker, has_digest, task_digests
from jobguard.runs.recovery import Look, Trail, Workers, follow, whereabouts
from jobguard.runs.transaction_parts import Fence

logger = get_logger("jobguard.beat")

_FRESH_S = 10.0
_GAP_S = 2.0  # the shortest time between two questions
_GONE_S = 30.0  # a worker that stopped answering within this time may have taken a message along
_LASTING_S = 30.0
"""If questions have failed for so long, runs no longer wait for an answer."""
_TRAIL_S = 120.0  # for how long the beat remembers a message that it no longer looks for
SQS_LAG_S = 60.0
"""A new message may be missing from the length of an SQS queue for so long."""

_CopyKey = tuple[Occurrence, int, int, datetime | None]  # run, attempt, retry, and when a beat last sent it


@dataclass(frozen=True, slots=True)
class _Answer:
    """Sums up what all workers on the broker have answered."""

    at: float = float("-inf")
    state: Workers = Workers.UNKNOWN  # or NONE, or UNASKED
    blind: bool = False  # some workers cannot be asked
    a_worker_stops: bool = False
    unguarded: tuple[WorkerNode, ...] = ()  # with those that stopped answering a moment ago
    unclear: tuple[WorkerNode, ...] = ()  # have yet to say whether they guard their tasks
    failed: bool = False  # at the broker
    trails: Mapping[_CopyKey, Trail] = field(default_factory=dict)  # where each message has been seen
    fence: Fence | None = None  # of the term in which the workers were asked


def _workers_for(record: Open, answer: _Answer, now: float, *, unguarded: bool, unclear: bool) -> Workers:
    """Return what an answer says of a run's message. The flags say whether such workers could run it."""
    if now - answer.at >= _FRESH_S or answer.state is Workers.UNKNOWN:
        return Workers.UNKNOWN
    state: Workers = answer.state
    if state is Workers.UNASKED:
        trail = answer.trails.get(_copy_key(record))
        found = whereabouts(trail) if trail and now - trail.last.at < _FRESH_S else None
        # Without remote control, only the message's trail shows whether an unguarded worker may have it.
        state = found or (Workers.UNKNOWN if answer.blind else Workers.UNASKED)
    if state is Workers.RECEIVED:
        return state
    if unguarded:
        # Once the run has a note about them, only the question to the guarded workers is open.
        return state if record.unguarded and state is Workers.UNASKED else Workers.MIXED
    return Workers.UNKNOWN if unclear else state


class LostMessages:
    """Has the workers asked which messages they have, and keeps their answers for ten seconds."""

    def __init__(self, app: Celery, client: Client, keys: Keys, *, all_guarded: bool = False) -> None:
        self._routes = _Routes(app)
        self._asker = _Asker(app, client, keys, self._routes, all_guarded=all_guarded)
        self._asking: Thread | None = None
        self._answer = self._collected = self._asker.answer  # the one that counts, and the last one seen
        self._unanswered_since = float("inf")  # the first question since the last answer
        self._fence: Fence | None = None  # of the present term

    def begin_term(self, fence: Fence) -> None:
        """Forget the last answer, because another beat may have led since, and has met other workers."""
        self._answer = _Answer(trails=self._latest().trails)
        self._fence, self._unanswered_since = fence, float("inf")

    @property
    def a_worker_stops(self) -> bool:
        return self._latest().a_worker_stops

    def state_for(self, record: Open, job: Job | None) -> Workers:
        """Return what is known of the workers that may have the message of the run's present attempt."""
        answer, now = self._latest(), time.monotonic()
        unguarded = bool(self._may_run(answer.unguarded, record, job))
        if now - self._unanswered_since >= _LASTING_S and (self._is_asking() or now - answer.at < _LASTING_S):
            return Workers.MIXED if unguarded else Workers.NONE  # the run waits no longer for an answer
        unclear = bool(self._may_run(answer.unclear, record, job))
        return _workers_for(record, answer, now, unguarded=unguarded, unclear=unclear)

    def is_held_up(self, record: Open) -> bool:
        """Return whether a run's message was last seen in a worker, or in a queue that workers have read."""
        trail = self._latest().trails.get(_copy_key(record))
        return bool(trail and (trail.last.held or (trail.last.length and any(trail.last.taken.values()))))

    def who_may_have_run(self, record: Open, job: Job | None) -> tuple[str, ...]:
        """Return the names of unguarded workers that know the run's task and take messages from its queue."""
        return self._may_run(self._latest().unguarded, record, job)

    def ask_about(self, jobs: Mapping[str, Job], due: Sequence[Open]) -> None:
        """Start a thread that asks the workers whether they have the messages of the runs in `due`."""
        if self._is_asking():
            return
        answer = self._latest()
        if (age := time.monotonic() - answer.at) < (_GAP_S if due else _FRESH_S):
            return
        # Without `due`, the thread asks only which workers there are. A worker without jobguard may have
        # taken a message that seems lost, so the beat must know when that worker has stopped.
        if due or answer.state is Workers.UNKNOWN or answer.unguarded or answer.unclear:
            asked = dict(jobs), list(due), self._fence, answer
            if not answer.failed or age >= _LASTING_S:
                self._unanswered_since = time.monotonic()
            self._asking = Thread(target=self._asker.ask, args=asked, name="jobguard-workers", daemon=True)
            self._asking.start()

    def _is_asking(self) -> bool:
        return self._asking is not None and self._asking.is_alive()

    def _latest(self) -> _Answer:
        """Collect the thread's answer if it is new, and return the one that counts."""
        if (new := self._asker.answer) is not self._collected:
            self._collected, is_of_this_term = new, new.fence == self._fence
            self._answer = new if is_of_this_term else replace(self._answer, trails=new.trails)
            if is_of_this_term and not new.failed:
                self._unanswered_since = float("inf")
        return self._answer

    def _may_run(self, nodes: Sequence[WorkerNode], record: Open, job: Job | None) -> tuple[str, ...]:
        return tuple(node.name for node in nodes if node.may_run(self._routes.of_run(record, job)))


class _Routes:
    """Caches the route of each job. Both threads may write, because each entry names the job it is for."""

    def __init__(self, app: Celery) -> None:
        self._app = app
        self._known: dict[str, tuple[Job, TaskRoute]] = {}

    def of_job(self, job: Job) -> TaskRoute:
        known = self._known.get(job.name)
        if known is None or known[0] is not job:
            known = self._known[job.name] = job, route_of(self._app, job.task, job.options)
        return known[1]

    def of_run(self, record: Open, job: Job | None) -> TaskRoute:
        """Return where a run's message went. A router, a retry or a replacement may choose another queue."""
        route = self.of_job(job) if job else TaskRoute(record.task, None)
        is_elsewhere = record.queue not in ("", route.queue)
        return replace(route, queue=record.queue, key=record.queue) if is_elsewhere else route


class _Asker:
    """Asks the broker and the workers, in one thread at a time. The loop reads only `answer`."""

    def __init__(self, app: Celery, client: Client, keys: Keys, routes: _Routes, all_guarded: bool) -> None:
        self._app, self._client, self._keys = app, client, keys
        self._routes, self._all_guarded = routes, all_guarded
        self.answer = _Answer()
        self._trails: Mapping[_CopyKey, Trail] = {}  # replaced as a whole, because answers refer to it
        self._refused_since: float | None = None  # since when the broker refuses remote control
        self._listed: dict[str, Worker | None] = {}  # all workers that the store has listed so far
        self._nodes: dict[str, WorkerNode] = {}  # what each guarded worker answered last
        self._unguarded = _UnguardedNodes(app, client, keys)
        self._said: set[str] = set()  # in the log

    def ask(self, jobs: Mapping[str, Job], due: Sequence[Open], fence: Fence | None, before: _Answer) -> None:
        """Look for the messages of the runs in `due`, and replace `answer`, even after an error."""
        try:
            routes = {self._routes.of_job(job) for job in jobs.values()}
            messages = [(each, self._routes.of_run(each, jobs.get(each.job))) for each in due]
            answer = self._ask_everyone(routes | {route for _, route in messages}, messages, fence)
        except Exception as error:  # noqa: BLE001 - each transport has errors of its own
            if not before.failed and self._refused_since is None:
                logger.warning("jobguard: the workers could not be asked: %s", error)
            self._unguarded.lose_touch()
            failed = not isinstance(error, JobguardError)
            answer = _Answer(time.monotonic(), unguarded=before.unguarded, failed=failed)
        self.answer = replace(answer, trails=self._trails, fence=fence)

    def _ask_everyone(
        self, routes: Collection[TaskRoute], messages: Sequence[tuple[Open, TaskRoute]], fence: Fence | None
    ) -> _Answer:
        listed, asked = self._list_guarded_workers(), time.monotonic()
        self._unguarded.recall(fence)
        nodes, can_ask = self._find_workers(listed.keys(), routes)
        guarded = {
            node.name: node
            for node in nodes
            if node.guards and (node.name in listed or any(node.may_run(route) for route in routes))
        }
        self._nodes |= guarded
        blind = not can_ask or any(each and each.is_unaskable for each in listed.values())
        # If no worker answers, one without jobguard may be too busy to.
        state = Workers.UNASKED if guarded or blind or self._all_guarded else Workers.NONE
        if messages and state is Workers.UNASKED:
            self._look_for(messages, listed, guarded.keys(), can_ask=can_ask)
        self._unguarded.note(nodes, routes, asked, guarded_before=self._listed.keys() | self._nodes.keys())
        self._unguarded.report(routes, fence)
        for route in routes:
            for node in nodes:
                if node.throws_away(route):
                    self._warn_of_thrown_away(node, route)
        unguarded, unclear = self._unguarded.nodes, self._unguarded.unclear
        stops = any(each and each.shutting_down for each in listed.values())
        return _Answer(time.monotonic(), state, blind, stops, unguarded, unclear)

    def _find_workers(
        self, listed: Collection[str], routes: Collection[TaskRoute]
    ) -> tuple[list[WorkerNode], bool]:
        """Return the workers that answer, and whether there is remote control."""
        if why := why_no_remote_control(self._app):
            self._say_once(logging.INFO, self._without_remote_control(why))
            return [], False
        try:
            nodes = find_workers(self._app, listed, routes)
        except Exception as error:
            if not (why := why_no_remote_control(self._app, error)):
                raise
            if self._refused_since is None:
                self._refused_since = time.monotonic()
                logger.warning("jobguard: %s", self._without_remote_control(why))
            if time.monotonic() - self._refused_since < _LASTING_S:
                raise
            return [], False
        self._refused_since = None
        return nodes, True

    def _without_remote_control(self, why: str) -> str:
        text = f"there is no remote control, because {why}"
        return text if self._all_guarded else f"{text}. {UNSEEN_WORKERS}: {SAY_ALL_GUARDED}"

    def _list_guarded_workers(self) -> dict[str, Worker | None]:
        """Map each worker's name to its record. If that cannot be read, the worker still guards."""
        kvs = self._client.prefix(self._keys.prefix("workers")).kvs
        listed = {self._keys.parts(kv.key)[1]: first_readable([kv], Worker) for kv in kvs}
        self._listed |= listed  # leases expire while the store is unreachable
        return listed

    def _look_for(
        self,
        messages: Sequence[tuple[Open, TaskRoute]],
        listed: Mapping[str, Worker | None],
        answering: Collection[str],
        *,
        can_ask: bool,
    ) -> None:
        """Add a look to the trail of each message."""
        ids = [each.task_id or task_id(self._keys.namespace, each.occurrence, each.n) for each, _ in messages]
        routes = {route for _, route in messages}
        # The broker first. Otherwise a message could move from its queue to a worker that has answered.
        lengths = queue_lengths(self._app, {route.queue for route in routes})
        # A worker that is shutting down counts as holding nothing, even if it still answers, as with gevent.
        stopping = {name for name, each in listed.items() if each and each.shutting_down}
        staying = {name: each for name, each in listed.items() if name not in stopping}
        unaskable = {name for name, each in staying.items() if each and each.is_unaskable}
        able = {name for name in answering if (each := self._listed.get(name)) and RECEIVED in each.answers}
        answers = self._ask_for_deliveries(sorted(able - stopping), ids, routes)
        deliveries = {
            name: each.deliveries for name, each in staying.items() if each and each.deliveries
        } | answers
        silent = (staying.keys() - answering - unaskable) | (able - stopping - answers.keys())
        now, on_sqs, looks = time.monotonic(), broker_kind(self._app) == "sqs", {}
        for route in routes:
            # Where one worker has remote control off, its neighbours without jobguard may have it off, too.
            all_answer = can_ask and not any(self._may_hold(name, route) for name in unaskable)
            looks[route] = Look(
                at=now,
                length=lengths[route.queue],
                taken=self._taken(route, deliveries),
                silent=any(self._may_hold(name, route) for name in silent),
                sees_all=all_answer or self._all_guarded,
                length_lag_s=SQS_LAG_S if on_sqs else 0.0,
                # A worker needs a moment to note what it holds, or to requeue it when it shuts down.
                held_lag_s=0.0 if all_answer and not stopping else 2 * HELD_S,
            )
        held = b"".join(each.held for each in deliveries.values())
        trails = {key: trail for key, trail in self._trails.items() if now - trail.last.at < _TRAIL_S}
        for (record, route), id in zip(messages, ids, strict=True):
            key = _copy_key(record)
            trails[key] = follow(trails.get(key), replace(looks[route], held=has_digest(held, id)))
        self._trails = trails

    def _ask_for_deliveries(
        self, nodes: list[str], ids: list[str], routes: Collection[TaskRoute]
    ) -> dict[str, Deliveries]:
        answers = ask(self._app, RECEIVED, nodes, ids=ids, tasks=sorted({route.task for route in routes}))
        for name, answer in answers.items():
            for route in routes:
                if route.task in answer["unknown"] and route.queue in self._nodes[name].queues:
                    self._warn_of_thrown_away(self._nodes[name], route)
        return {
            name: Deliveries(held=task_digests(answer["received"]), taken=answer.get("taken", ()))
            for name, answer in answers.items()
        }

    def _taken(self, route: TaskRoute, deliveries: Mapping[str, Deliveries]) -> dict[str, int]:
        if route.queue is None:
            return {}
        rank = urgency(self._app, route.queue)
        ours = rank(route.priority)
        return {
            name: sum(
                count for key, priority, count in each.taken if key == route.key and rank(priority) <= ours
            )
            for name, each in deliveries.items()
        }

    def _may_hold(self, name: str, route: TaskRoute) -> bool:
        if name in self._nodes:
            return self._nodes[name].takes(route)
        worker = self._listed.get(name)
        return not (worker and worker.queues) or WorkerNode(name, frozenset(worker.queues)).takes(route)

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
        self._app, self._client, self._keys = app, client, keys
        self._met: dict[str, tuple[float, WorkerNode]] = {}  # when each unguarded worker answered last
        self._unclear: dict[str, tuple[float, WorkerNode]] = {}  # when each unclear worker was first asked
        self._in_touch_since = float("inf")  # the first question since the broker last failed
        self._named: frozenset[str] = frozenset()  # those that a warning has named
        self._recorded: tuple[Fence | None, UnguardedWorkers] | None = None  # in which term, and what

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
        stats, now = ask(self._app, "stats", guarding), time.monotonic()
        for name, (since, node) in tuple(self._unclear.items()):
            if name in stats and now - stats[name]["uptime"] - 0.5 <= since:  # Celery rounds it to seconds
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
        kv, now = self._client.get(self._keys.unguarded()), time.monotonic()
        recorded = first_readable([kv], UnguardedWorkers) or UnguardedWorkers()
        for name, queues in recorded.queues.items():
            _, node = self._met.get(name, (now, WorkerNode(name, frozenset(queues))))
            self._met[name] = now, node
        self._named |= recorded.queues.keys()  # that beat has warned of them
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
        ours = [route for route in routes if not route.task.startswith("celery.")]  # every worker knows those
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
                "jobguard: worker %s answers but does not guard its tasks: call jobguard.install(app) there. "
                "Until then a run that it takes ends as unclaimed, and no message is sent again.",
                name,
            )
        if self._named and not named:
            logger.info("jobguard: no unguarded worker answers any more")
        self._named = named


def _copy_key(record: Open) -> _CopyKey:
    return record.occurrence, record.n, record.r, record.published_at
