"""The tasks of the simulated project. They do what tasks of real projects do.

Each task has habits. A body works for a while, and then ends by one of its task's habits.
"""

import math
import time
from collections import defaultdict
from collections.abc import Callable, Iterator
from dataclasses import dataclass
from random import Random
from typing import Any
from uuid import UUID

from celery import Celery, Task, chain
from celery.exceptions import Ignore, Reject

import jobguard
from jobguard.body.current import HandedOver
from jobguard.celery.install import STEPS
from jobguard.celery.task.stopping import RunAborted
from jobguard.errors import LockLost, NotGuarded
from jobguard.runs.keys import Occurrence
from jobguard.runs.records.encoding import decode
from jobguard.runs.records.header import HEADER, read_header
from jobguard.runs.records.run import Active, Open
from tests.simulation.fleet import standard_library, store
from tests.simulation.fleet.broker import Transport
from tests.simulation.fleet.checkpoints import Checkpoints
from tests.simulation.fleet.ledger import Body, Broken, Ledger, Work
from tests.simulation.fleet.limits import Holder, Limit, Limits
from tests.simulation.fleet.records import KEYS

CUSTOMERS = ("ann", "bob")
NOTE = "note"  # a plain task, as for the body of a chord
LINK = "link"  # a plain task, which is only called as a link
BAD_PART = "bad part"  # a plain task that fails
SLOW_PART = "slow part"  # a plain task that works for a while, and then sends another task
RETRIES_MAX = 3
STEPS_OF_RUN = 6


@dataclass(frozen=True, slots=True)
class PlannedTask:
    name: str
    habits: tuple[str, ...]
    options: dict[str, Any]  # of `app.task`

    @property
    def limit(self) -> Limit | None:
        option = self.options.get("jobguard")
        return option and Limit(option.get("at_most", 1), option.get("window", 0.0))

    @property
    def acks_late(self) -> bool:
        return bool(self.options["acks_late"])

    @property
    def gives_results(self) -> bool:
        """Whether Celery alone would give each caller a result."""
        return not {"ignores", "rejects", "hands back"} & set(self.habits)


class HeadersOfItsOwn(Task):  # type: ignore[misc]
    """A task that replaces the headers of its messages, as some libraries do."""

    def apply_async(self, *args: Any, **options: Any) -> Any:
        return super().apply_async(*args, **{**options, "headers": {"colour": "blue"}})


def _is_of_a_run(task_id: str) -> bool:
    """Celery draws the ids of all other calls."""
    return UUID(task_id).version == 5


def some_task(random: Random, number: int) -> PlannedTask:
    habits = random.sample(list(_HABITS)[2:], random.choice((0, 1, 1, 2)))
    options: dict[str, Any] = {"acks_late": random.random() < 0.5}
    if random.random() < 0.2:
        options["reject_on_worker_lost"] = True
    if random.random() < 0.2:
        options |= {"autoretry_for": (ValueError,), "max_retries": 2, "default_retry_delay": 1}
    if random.random() < 0.2:
        options["base"] = HeadersOfItsOwn
    if random.random() < 0.3:
        options["soft_time_limit"] = random.choice((2, 3))
    if random.random() < 0.3:
        options["time_limit"] = random.choice((3, 8))
    if random.random() < 0.4:
        options["jobguard"] = _some_limit(random)
    return PlannedTask(
        f"task{number}-{'-'.join(habits) or 'works'}".replace(" ", "_"), tuple(habits), options
    )


def _some_limit(random: Random) -> dict[str, Any]:
    names = random.choice(([], ["customer"]))
    kind: dict[str, Any] = random.choice(
        ({"lock": names}, {"once": names, "window": 15}, {"limit": names, "at_most": 2})
    )
    return kind | {"wait": random.choice((0, 0, 3, 20)), "on_skip": random.choice(("return", "raise"))}


def _by_broker(request: Any) -> bool:
    """Whether the broker may have delivered a message twice, or kombu has published it twice."""
    return request.delivery_info.get("redelivered") or Transport.broker.answers_lost > 0


def _alone_until(run: jobguard.Run) -> float:
    keys, occurrence = store.Connection.network.store.machine.keys, Occurrence(run.job, run.nominal_time)
    opened, claim = keys.get(KEYS.open(occurrence)), keys.get(KEYS.running(occurrence))
    if not (opened and claim and decode(claim.value, Active).spared_s):
        return 0.0
    record = decode(opened.value, Open)
    period_s = math.inf if record.overlap == "allow" else record.period_s
    return run.nominal_time.timestamp() + period_s if record.lost >= record.reruns else 0.0


class Tasks:
    """Adds the planned tasks to an app, and lives their bodies."""

    def __init__(
        self,
        random: Random,
        ledger: Ledger,
        planned: list[PlannedTask],
        policy_of: Callable[[str], dict[str, Any]],
    ) -> None:
        self.random, self.ledger, self.planned, self.policy_of = random, ledger, planned, policy_of
        self.limits = Limits(ledger.released)
        self.checkpoints = Checkpoints()
        self.endings: dict[str, list[str]] = defaultdict(list)  # how the bodies of a task id ended
        self.ended_at: dict[str, float] = {}  # the last of them
        self.calm = False  # bodies are short and return, so that the fleet can settle

    def add_to(self, app: Celery) -> None:
        def note(*_: Any) -> str:
            return NOTE

        def slow_part(task: Any) -> None:
            self._slow_part(task)

        app.task(self._fails, name=BAD_PART, shared=False, acks_late=True)
        app.task(slow_part, name=SLOW_PART, shared=False, bind=True)
        for name in (NOTE, LINK):
            app.task(note, name=name, shared=False)
        for planned in self.planned:
            self._add(app, planned)

    def _add(self, app: Celery, planned: PlannedTask) -> None:
        @app.task(name=planned.name, bind=True, shared=False, **planned.options)
        def run(task: Any, customer: str = CUSTOMERS[0], number: int = 0, edition: int = 0) -> Any:
            return self._run(planned, task)

    def _run(self, planned: PlannedTask, task: Any) -> Any:
        system = standard_library.system
        assert system is not None
        try:
            works = list(self._begin(planned, task))
        except Exception as error:
            Broken.noted.append(repr(error))
            raise
        how, told_to_stop = "stopped", False
        try:
            bodies = [work for work in works if isinstance(work, Body)]
            if bodies and "resumes" in planned.habits:
                self._work_in_steps(bodies[0])
            else:
                told_to_stop = self._work(planned)
            for body in bodies:
                self._ask_whether_held(body)
            habit = "returns" if self.calm else self.random.choice(("returns", *planned.habits))
            how = _HABITS[habit](self, task) or "returned"
            return task.request.id
        except Reject as reject:
            how = "handed back" if reject.requeue else "rejected"
            raise
        except HandedOver:
            how = "handed over"
            raise
        except Exception as error:
            how = type(error).__name__
            raise
        finally:
            if told_to_stop:
                how = "stopped"  # it does not count, however the body ends
            self.endings[task.request.id].append(how)
            self.ended_at[task.request.id] = system.kernel.now
            for work in works:
                work.end(how, system.kernel.now)

    def _begin(self, planned: PlannedTask, task: Any) -> Iterator[Work]:
        """Look into the rules for the run and for the key that this body has, if it has them."""
        system = standard_library.system
        assert system is not None
        assert system.running is not None
        continues, token = False, 0
        guarded = task.app.steps["worker"] >= STEPS
        if header := read_header(getattr(task.request, HEADER, None)):
            start = header.occurrence, header.n, int(task.request.retries)
            worker, repeated = system.running.parent or system.running, _by_broker(task.request)
            self.ledger.receive(start, worker, task.request.published_at, guarded=guarded, repeated=repeated)
        elif guarded and _is_of_a_run(task.request.id) and not self.ledger.ran_unguarded:
            raise Broken(f"a call of the run {task.request.id} has lost jobguard's header")
        try:
            run = jobguard.current()
        except NotGuarded:
            pass
        else:
            policy, token = self.policy_of(run.job), run.fencing_token
            continues = policy.get("on_suspect") == "continue"
            body = Body(system.running, system.kernel.now, run, int(task.request.retries), continues)
            body.edition = task.request.kwargs.get("edition")
            if token:
                body.alone_until = 0.0 if "resumes" in planned.habits else _alone_until(run)
                self.ledger.begin(body, may_overlap=policy.get("overlap") == "allow")
                yield body
            else:
                allowed = policy.get("no_quorum") == "run-unguarded" and planned.limit is None
                sent, offline = task.request.published_at, header is not None and header.without_store
                self.ledger.begin_without_store(body, sent, allowed=allowed, sent_without_store=offline)
        if planned.limit is not None and guarded and task.app.conf.jobguard_namespace == KEYS.namespace:
            key, of_run = jobguard.held(), header.occurrence if header and token else None
            holder = Holder(system.running, system.kernel.now, key, task.request.id, continues, token, of_run)
            self.limits.begin(holder, planned.limit)
            yield holder

    def _work(self, planned: PlannedTask) -> bool:
        """Work for a while. Return whether jobguard told the body to stop, and the body went on."""
        while "hangs" in planned.habits and not self.calm:
            time.sleep(1.0)
        long, told_to_stop = "works long" in planned.habits and not self.calm, False
        for _ in range(self.random.randrange(1, 4)):
            try:
                if self.calm:
                    time.sleep(self.random.uniform(0, 0.6))
                else:
                    time.sleep(self.random.uniform(0, 15) if long else self.random.expovariate(1.0))
            except BaseException as error:
                if "swallows" not in planned.habits:
                    raise
                told_to_stop |= isinstance(error, RunAborted)
        return told_to_stop

    def _work_in_steps(self, body: Body) -> None:
        """Work from the last checkpoint on, and store one after each step."""
        last = body.run.last_checkpoint
        self.checkpoints.resume(body, last)
        for step in range(last[0] + 1 if last else 1, STEPS_OF_RUN + 1):
            time.sleep(self.random.uniform(0, 0.1 if self.calm else 2))
            body.run.checkpoint([step, int(body.run.fencing_token)], done=step, total=STEPS_OF_RUN)
            self.checkpoints.stored(body, step)

    def _ask_whether_held(self, body: Body) -> None:
        """Ask `check()`. It may pass only while the claim holds, or nothing takes a spared body's place."""
        assert standard_library.system is not None
        run, now = body.run, standard_library.EPOCH + standard_library.system.kernel.now
        try:
            run.check()
        except LockLost:
            body.was_warned = True
            return
        cluster = store.Connection.network.store
        keys, occurrence = cluster.machine.keys, Occurrence(run.job, run.nominal_time)
        claim, opened, last = (keys.get(key(occurrence)) for key in (KEYS.active, KEYS.open, KEYS.running))
        same = claim is not None and claim.create_revision == run.fencing_token
        same |= now < body.alone_until
        if opened and last and decode(last.value, Active).spared_s:
            same |= decode(opened.value, Open).n == run.attempt
        if (
            not same
            and run.cluster_id == cluster.cluster_id
            and run.fencing_token not in self.ledger.released
        ):
            raise Broken(f"check() passes for {run}, and its claim is gone")

    # --- habits ---

    def _fails(self, _task: Any) -> None:
        raise ValueError("it failed")

    def _retries(self, task: Any) -> str:
        """Ask for a retry: a plain one, with other arguments or headers, or one that lets the body go on."""
        if task.request.retries >= RETRIES_MAX:
            return ""
        how = self.random.choice(
            ({}, {"kwargs": {"number": 1}}, {"headers": {"colour": "red"}}, {"throw": False})
        )
        task.retry(countdown=self.random.choice((0, 1, 4)), max_retries=RETRIES_MAX, **how)
        return "asked for a retry"

    def _rejects(self, _task: Any) -> None:
        raise Reject("no", requeue=False)

    def _hands_back(self, _task: Any) -> None:
        raise Reject("not now", requeue=True)

    def _ignores(self, _task: Any) -> None:
        raise Ignore

    def _is_replaced(self, task: Any) -> None:
        if task.request.retries < RETRIES_MAX:
            name = self.random.choice([each.name for each in self.planned])
            again, note = task.app.signature(name, immutable=True), task.app.signature(NOTE)
            task.replace(again if self.random.random() < 0.7 else chain(note, note))

    def _sends_subtasks(self, task: Any) -> None:
        header = read_header(getattr(task.request, HEADER, None))
        if header and self.policy_of(header.job).get("subtasks") == "wait":
            fails = not self.calm and self.random.random() < 0.3
            task.app.send_task(*((BAD_PART, (None,)) if fails else (SLOW_PART,)))
        elif header:
            task.app.send_task(BAD_PART, (None,))

    def _slow_part(self, task: Any) -> None:
        assert standard_library.system is not None
        time.sleep(self.random.uniform(0, 1 if self.calm else 6))
        task.app.send_task(NOTE)
        self.ended_at.setdefault(task.request.id, standard_library.system.kernel.now)

    def _only_works(self, _task: Any) -> None: ...


_HABITS: dict[str, Callable[[Tasks, Any], Any]] = {
    "returns": Tasks._sends_subtasks,
    "hangs": Tasks._only_works,  # only if a temper asks for it, because it leaves no process for other work
    "fails": Tasks._fails,
    "retries": Tasks._retries,
    "rejects": Tasks._rejects,
    "hands back": Tasks._hands_back,
    "ignores": Tasks._ignores,
    "is replaced": Tasks._is_replaced,
    "works long": Tasks._only_works,
    "swallows": Tasks._only_works,
    "resumes": Tasks._only_works,
}
