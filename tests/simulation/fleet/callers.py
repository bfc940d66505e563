"""Client processes that call tasks and wait for the results, and what they are promised.

Celery alone loses the result of a task if its worker is killed, or if the broker loses its message. So does
jobguard for calls that no schedule made. In all other cases every caller has an answer in the end.
"""

import pickle
import time
from collections import defaultdict
from collections.abc import Iterator
from dataclasses import dataclass
from itertools import pairwise
from typing import TYPE_CHECKING, Any, NamedTuple

from celery import Celery, chain, chord, group
from celery.canvas import Signature
from celery.exceptions import TimeoutError as NoAnswer
from celery.result import GroupResult
from celery.states import READY_STATES, RETRY, SUCCESS
from kombu.exceptions import OperationalError

from jobguard.runs.keys import Occurrence
from jobguard.runs.records.encoding import decode
from jobguard.runs.records.header import HEADER, read_header
from jobguard.runs.records.run import Done, Verdict
from tests.simulation.fleet.broker import Held
from tests.simulation.fleet.kernel import Host
from tests.simulation.fleet.ledger import Broken
from tests.simulation.fleet.processes import SimProcess
from tests.simulation.fleet.records import KEYS, records
from tests.simulation.fleet.standard_library import EPOCH
from tests.simulation.fleet.tasks import CUSTOMERS, LINK, NOTE

if TYPE_CHECKING:
    from tests.simulation.fleet.world import World

_PATIENCE_S = 20.0
_SETTLED_S = 45.0  # a message that comes late has come by then, and its task has ended
_STORED_S = 30.0  # from the end of a body until Celery has called the links and stored the result
_SAME_MOMENT_S = 0.05
_GIVEN_UP = (Verdict.LATE, Verdict.EXPIRED, Verdict.LOST)
_NO_RESULT = {"rejected", "Ignore"}  # bodies that end like this have none, in plain Celery, too


@dataclass(eq=False)
class Call:
    """A call by a simulated client, and the answer that the client got."""

    what: str
    gives: list[str]  # the tasks whose results are the answer
    parts: list[str]  # all tasks, as far as the client knows them
    answer: str = ""

    def __str__(self) -> str:
        return f"{self.what} [{', '.join(self.gives)}]"


class Stored(NamedTuple):
    """A state of a task, as a process has stored it."""

    by: SimProcess | None
    is_result: bool
    at: float


class Linked(NamedTuple):
    """A call of a task's link."""

    by: SimProcess | None
    at: float


class Callers:
    def __init__(self, world: World, until: float) -> None:
        self.world, self.random, self.until = world, world.kernel.random, until
        self.calls: list[Call] = []
        self.messages: dict[str, dict[str, Any]] = {}  # the headers of the last message, by task id
        self.received: dict[str, list[SimProcess]] = defaultdict(list)  # by which workers, by task id
        self.received_at: dict[str, float] = {}  # the last time
        self.on_its_way: dict[str, None] = {}  # tasks whose last message no worker has, also if it was lost
        self.store_known: dict[
            str, float
        ] = {}  # until when the first sender of a task had heard of the store
        # By task id: who has called its links, by their ids, and the states that were stored.
        self.links: dict[str, dict[str, Linked]] = defaultdict(dict)
        self.stored: dict[str, list[Stored]] = defaultdict(list)
        world.broker.on_publish = self._note_message
        world.broker.on_deliver = self._note_delivery
        world.broker.on_drop = lambda message: self.on_its_way.setdefault(message["headers"]["id"])
        world.broker.on_result = self._note_result

    def _note_message(self, message: dict[str, Any]) -> None:
        headers = message["headers"]
        if "task" in headers:
            header, sender = read_header(headers.get(HEADER)), self.world.system.running
            if header and header.without_store and headers["id"] not in self.messages:
                self.world.history.check_sent_without_store(header.occurrence)
            if header and sender and sender.name.startswith("beat"):
                self.world.ledger.note_beat(header.occurrence, sender, without_store=header.without_store)
            self.messages[headers["id"]] = headers
            self.world.subtasks.note_message(headers)
            self.on_its_way[headers["id"]] = None
        if headers.get("task") == LINK:
            linked = Linked(self.world.system.running, self.world.kernel.now)
            self.links[headers["parent_id"]][headers["id"]] = linked

    def _note_delivery(self, held: Held) -> None:
        if "task" in held.payload["headers"]:
            task_id = held.payload["headers"]["id"]
            self.received[task_id].append(held.owner)
            self.received_at[task_id] = self.world.kernel.now
            self.on_its_way.pop(task_id, None)

    def _note_result(self, task_id: str) -> None:
        stored = Stored(self.world.system.running, self._has_result(task_id), self.world.kernel.now)
        self.stored[task_id].append(stored)
        self.world.project.tasks.limits.note_state(stored.by, task_id)

    # --- a client ---

    def start(self, host: Host) -> None:
        """Keep a client running on this host."""
        project = self.world.project
        client = self.world.system.start(
            host, f"client-{host.name}", lambda: self._live(project.make_app(project.planned, 1))
        )
        client.on_exit.append(lambda: self.start(host))

    def _live(self, app: Celery) -> None:
        """Call one thing after the other, and wait for each."""
        app.set_current()
        while self.world.kernel.now < self.until:
            time.sleep(self.random.expovariate(1 / 6))
            work = self._some_work(app)
            try:
                result = work.apply_async()
            except OperationalError:
                continue
            call = Call(str(work), list(_given_by(result)), list(_parts_of(result)))
            self.calls.append(call)
            try:
                call.answer = repr(result.get(timeout=_PATIENCE_S))
            except NoAnswer:
                continue
            except Exception as error:  # noqa: BLE001 - any error is an answer
                call.answer = repr(error)
        time.sleep(float("inf"))

    def _some_work(self, app: Celery) -> Signature:
        names = [each.name for each in self.world.project.tasks.planned if each.gives_results] or [NOTE]

        def one() -> Signature:
            name = self.random.choice(names)
            kwargs = {} if name == NOTE else {"customer": self.random.choice(CUSTOMERS)}
            return app.signature(name, kwargs=kwargs, immutable=True)

        match self.random.randrange(5):
            case 0:
                return chain(one(), one())
            case 1:
                return group(one(), one())
            case 2:
                return chord([one(), one()], app.signature(NOTE))
            case _:
                return one().set(link=app.signature(LINK, immutable=True))

    # --- what they are promised ---

    def check(self) -> None:
        for call in self.calls:
            answered = call.answer or all(self._has_result(each) for each in call.gives)
            tasks = self._with_successors(call.parts)
            if not answered and not any(
                self._is_excused(each) or self._confused_celery(each) for each in tasks
            ):
                raise Broken(f"whoever called {call} waits for ever")
        ended = {each.occurrence: each for each in self._verdicts()}
        for task_id, headers in self.messages.items():
            header = read_header(headers.get(HEADER))
            done = ended.get(header.occurrence) if header else None
            # After a restore, its message may go round for a day, and the store may not know the attempt. Or
            # another beat sent it without the store.
            if header and done and done.verdict is not Verdict.MISSED and header.n <= done.n:
                # Workers without jobguard tell no beat which results they have stored.
                excused = done.verdict is Verdict.UNCLAIMED or self._is_excused(task_id)
                excused |= self._is_refused_copy(task_id, header.occurrence)
                # If only the waiting for subtasks was given up, the task itself had ended as in plain Celery.
                given_up = _was_given_up(done, header.n) and not (header.n == done.n and self._waited(done))
                given_up &= not self.world.project.is_sent_by_scheduler(done.job)  # its results are its own
                answered = self._has_result(task_id) or self._old_worker_overwrote(task_id, done)
                if not answered and (given_up or not excused):
                    raise Broken(f"whoever waits for {task_id} waits for ever: {done}")
                self._check_links(task_id, done)

    def _is_refused_copy(self, task_id: str, occurrence: Occurrence) -> bool:
        """Whether two beats have had the project's scheduler send a run, which gave each copy its own id."""
        return (
            self.world.project.is_sent_by_scheduler(occurrence.job)
            and self.world.ledger.may_be_sent_twice(occurrence)
            and not self.world.project.tasks.endings[task_id]
        )

    def _old_worker_overwrote(self, task_id: str, done: Done) -> bool:
        """Whether a worker without jobguard stored "RETRY" only after that retry had got its result."""
        asked = (done.occurrence, done.n, done.r - 1) in self.world.ledger.ran_on_old_worker
        was_answered = any(each.is_result for each in self.stored[task_id])
        return asked and was_answered and self.world.broker.state_of(task_id) == RETRY

    def _waited(self, done: Done) -> bool:
        run = self.world.history.runs.get(done.occurrence)
        return bool(run and run.open and run.open.waiting and not run.open.waiting.workflow)

    def _check_links(self, task_id: str, done: Done) -> None:
        called, endings = self.links[task_id], self.world.project.tasks.endings[task_id]
        # A body that asked for a retry and returned all the same has called them, too. A worker without
        # jobguard runs each copy of a message.
        unguarded = any(occurrence == done.occurrence for occurrence, _, _ in self.world.ledger.ran_unguarded)
        if "asked for a retry" in endings or unguarded:
            return
        linked = any(done.job == job.name for jobs in self.world.deploys.schedules.values() for job in jobs)
        # A worker without the broker goes on trying to call them, while the message is delivered again.
        cut_off = self.world.faults.seen["cut_off_from_broker"] > 0 and len(self.received[task_id]) > 1
        # While the result backend is away, no delivery knows that another one has called them.
        repeated = len(self.received[task_id]) - 1 if self.world.faults.seen["lose_results"] else 0
        # After a restore, an operator may have started the same run again.
        bodies = [each.run for each in self.world.ledger.bodies if each.run.job == done.job]
        clusters = {each.cluster_id for each in bodies if each.nominal_time == done.nominal}
        # Celery calls the links before it stores the result. If the process dies in between, they are called
        # again.
        stored = [each.by for each in self.stored[task_id]]
        died = [by for by, _ in called.values() if by and not by.alive and by not in stored]
        # After a death, two copies of the message may come together. Each finds no result, and calls them.
        others = [each for each in called.values() if each.by and each.by.pid != done.pid]
        together = sum(
            one.by is not other.by and other.at < one.at + _SAME_MOMENT_S for one, other in pairwise(others)
        )
        missing = not called and linked and self.world.broker.state_of(task_id) == SUCCESS
        if missing or len(called) > max(len(clusters), 1) + cut_off + repeated + len(died) + together:
            raise Broken(f"the links of {task_id} were called {len(called)} times: {done}")

    def _has_result(self, task_id: str) -> bool:
        return self.world.broker.state_of(task_id) in READY_STATES

    def _is_excused(self, task_id: str) -> bool:
        """Whether Celery itself gives this task no result, or cannot."""
        received, tasks = self.received[task_id], self.world.project.tasks
        lost = task_id in self.on_its_way and task_id not in self._queued()
        ended_at = tasks.ended_at.get(task_id, 0.0)
        if ended_at < self.received_at.get(task_id, 0.0):
            ended_at = float("inf")  # the last delivery has come to no end
        killed = any(each.exit_status and each.exited_at < ended_at + _STORED_S for each in received)
        endings = set(tasks.endings[task_id])
        acks_late = any(
            each.acks_late
            for each in tasks.planned
            if each.name == self.messages.get(task_id, {}).get("task")
        )
        gone = "handed back" in endings and not acks_late  # the broker has no copy that could come again
        dropped = not self.world.deploys.of_staging.isdisjoint(received[-1:])
        return (
            dropped
            or lost
            or killed
            or gone
            or self._comes_again(task_id)
            or not _NO_RESULT.isdisjoint(endings)
        )

    def _confused_celery(self, task_id: str) -> bool:
        """Whether Celery may have kept "RETRY" as the end of a call, or miscounted the calls of its chord.

        It does so if two processes store results, as after a retry that ends at once, or a time limit at the
        end of the body. And it does so if a process dies right after it has stored the result, or while it
        goes on trying to call what follows. A body that asks for a retry and returns counts in its chord, and
        so does that retry.
        """
        tries_s = 10 if self.world.faults.seen["cut_off_from_broker"] else 1
        stored = self.stored[task_id]
        first = next((position for position, each in enumerate(stored) if each.is_result), len(stored))
        # A process that stands still gets no further, so it may die at that point much later.
        died = any(
            each.by and each.by.exited_at < max(each.at, each.by.stopped_until) + tries_s
            for each in stored[first:]
        )
        in_group = self.messages.get(task_id, {}).get("group") and first < len(stored)
        twice = bool(in_group) and "asked for a retry" in self.world.project.tasks.endings[task_id]
        return died or twice or len({each.by for each in stored[first:]}) > 1

    def _comes_again(self, task_id: str) -> bool:
        """Whether Redis delivers this message again once its visibility timeout is over."""
        held = [
            each for each in self.world.broker.held.values() if each.payload["headers"].get("id") == task_id
        ]
        return any(each.channel.closed or not each.owner.alive for each in held)

    def has_lost(self, occurrence: Occurrence) -> bool:
        """Whether the broker has lost the last message of a run, or a worker has died that had it."""
        for task_id, headers in self.messages.items():
            header = read_header(headers.get(HEADER))
            if header and header.occurrence == occurrence:
                died = any(not each.alive for each in self.received[task_id][-1:])
                if died or task_id in self.on_its_way:
                    return True
        return False

    def is_gone(self, task_id: str) -> bool:
        """Whether a task's last message is in no queue, and no worker that seems alive has received it."""
        died = any(not each.alive or self._looks_dead(each) for each in self.received[task_id][-1:])
        return (died or task_id in self.on_its_way) and task_id not in self._queued()

    def _looks_dead(self, worker: SimProcess) -> bool:
        """Whether a worker "is cut off from the broker and the store" (docs/runs.md), and has lost its lease.

        Until the lease expires, the store lists the worker, so a beat must expect it to have the message.
        """
        is_cut_off = not (worker.host.reaches_store or worker.host.reaches_broker)
        entry = KEYS.worker(f"{worker.name}@{worker.host.name}")
        return is_cut_off and not self.world.store.machine.keys.get(entry)

    def _queued(self) -> list[str]:
        payloads = [pickle.loads(each) for queue in self.world.broker.queues.values() for each in queue]
        return [each["headers"].get("id") for each in payloads]

    def _with_successors(self, parts: list[str]) -> list[str]:
        """Return also the tasks that these have sent, such as the next of a chain."""
        roots = {"id", "root_id", "parent_id"}
        found = [
            task_id
            for task_id, each in self.messages.items()
            if {each.get(key) for key in roots} & set(parts)
        ]
        return [*parts, *found]

    def _verdicts(self) -> Iterator[Done]:
        now = self.world.kernel.now
        for record in records(self.world.store.machine, "done"):
            done = decode(record.value, Done)
            if done.finished.timestamp() < EPOCH + now - _SETTLED_S:
                yield done


def _was_given_up(done: Done, n: int) -> bool:
    """Whether a beat or an operator has given up this attempt of a run, so that a beat tells its callers."""
    ended_by_worker = done.token or done.worker
    return (
        n < done.n or (done.verdict in _GIVEN_UP and not ended_by_worker) or done.verdict is Verdict.RELEASED
    )


def _given_by(result: Any) -> Iterator[str]:
    if isinstance(result, GroupResult):
        for each in result.results:
            yield from _given_by(each)
    else:
        yield result.id


def _parts_of(result: Any) -> Iterator[str]:
    yield from _given_by(result)
    if result.parent is not None:
        yield from _parts_of(result.parent)
