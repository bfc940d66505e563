"""What a scenario can do with a run, and how it is played in a `Place`: real processes or simulated ones."""

import json
import time
from collections.abc import Callable, Mapping
from dataclasses import dataclass, field, replace
from datetime import UTC, datetime
from pathlib import Path
from typing import Any, Protocol

from celery import Celery

from jobguard import Client, observe, schedules
from jobguard.celery.task.pool.shared_files import WorkerDirectory
from jobguard.operate.audited import Actor
from jobguard.operate.release_holders import release
from jobguard.runs.keys import Keys, Occurrence, task_id
from jobguard.runs.records.encoding import decode
from jobguard.runs.records.header import HEADER, header
from jobguard.runs.records.run import Active, Done, Open
from tests.celery.scenarios.app import CARELESS
from tests.harness.patience import PATIENCE_S
from tests.harness.stores import eventually

ANN = Actor(by="ann", via="test", reason="the scenario asks for it")
NEVER = datetime(2099, 1, 1, tzinfo=UTC)  # all runs are started by hand


class Place(Protocol):
    """One worker and one beat, with their broker and store."""

    client: Client
    app: Celery
    folder: Path  # for the notes of tasks and holds
    on_rabbitmq: bool

    def publish(self, task: str, **options: Any) -> None: ...
    def received(self, task_id: str) -> int: ...
    def directory_of(self, pid: int) -> WorkerDirectory: ...
    def kill(self, pid: int) -> None: ...
    def kill_beat(self) -> None: ...
    def suspend_beat(self) -> None: ...
    def resume_beat(self) -> None: ...
    def kill_worker(self) -> None: ...
    def start_worker(self) -> None: ...
    def stop_worker(self) -> None: ...
    def suspend_worker(self) -> None: ...
    def resume_worker(self) -> None: ...
    def cut_worker_off_from_store(self) -> None: ...
    def reconnect_worker(self) -> None: ...

    def together(self, strike: Callable[[], None]) -> None:
        """Do this once for all scenarios that are played here, as soon as each of them has come to it."""


@dataclass(frozen=True)
class Ending:
    """How a run ended: its verdict, how often a body began, and how often a worker received a message."""

    verdict: str
    starts: int
    deliveries: int
    answer: str  # what get() returned or raised; empty if it would still wait


@dataclass
class Play:
    """A scenario that is being played."""

    place: Place
    job: str
    occurrence: Occurrence
    moment: str  # at which the run is held
    halt: Path | None = None  # a file that exists while the run is held; its name ends with the process id

    @property
    def keys(self) -> Keys:
        return Keys(self.place.client.namespace)

    @property
    def id(self) -> str:
        return self.id_of(1)

    def id_of(self, attempt: int) -> str:
        return task_id(self.place.client.namespace, self.occurrence, attempt)

    def wait_until_held(self) -> None:
        def halts() -> Path | None:
            found = self.place.folder.glob(f"{self.job}, {self.moment}, *")
            return next((each for each in found if each != self.halt), None)

        self.halt = eventually(halts, PATIENCE_S, f"{self.job} is held {self.moment}")

    def active(self) -> Active | None:
        found = self.place.client.get(self.keys.active(self.occurrence))
        return decode(found.value, Active) if found else None

    def done(self) -> Done | None:
        found = self.place.client.get(self.keys.done(self.occurrence))
        return decode(found.value, Done) if found else None

    def claims(self) -> int:
        """Return how many messages of its first attempt have got their claim, or have been rejected."""
        return (self.place.folder / "claims").read_text().count(self.id)

    def answer(self) -> str:
        result = self.place.app.AsyncResult(self.id)
        if not result.ready():
            return ""
        try:
            return str(result.get(PATIENCE_S))
        except Exception as error:  # noqa: BLE001 - it is compared
            return type(error).__name__

    def ending(self) -> Ending:
        """Return what can be seen of the run at this moment."""
        done, starts = self.done(), self.place.folder / "starts"
        lines = starts.read_text().splitlines() if starts.exists() else []
        own = [self.job, f"{self.occurrence.nominal}"]
        return Ending(
            str(done.verdict) if done else "",
            sum(json.loads(line)[:2] == own for line in lines),
            sum(self.place.received(self.id_of(attempt)) for attempt in range(1, 5)),
            self.answer(),
        )


Step = Callable[[Play], None]


@dataclass(frozen=True)
class Scenario:
    name: str
    ends: Ending
    task: str = "work"  # one of app.py
    held: str = ""  # at which moment the run is held until the steps are over
    steps: tuple[Step, ...] = ()
    policy: Mapping[str, Any] = field(default_factory=dict)
    options: Mapping[str, Any] = field(default_factory=dict)
    on_rabbitmq: Mapping[str, Any] = field(default_factory=dict)  # what is different there in the ending

    def ending(self, *, on_rabbitmq: bool) -> Ending:
        return replace(self.ends, **self.on_rabbitmq) if on_rabbitmq else self.ends


def play(scenario: Scenario, place: Place) -> Play:
    """Play a scenario until the run has ended as it should, or fails to for a minute."""
    job = scenario.name
    if job == CARELESS:
        key = Keys(place.client.namespace).schedule(job)
        eventually(lambda: place.client.get(key), PATIENCE_S, "the beat installs its schedule")
    else:
        definition = schedules.Definition(
            task=scenario.task, at=NEVER, policy={**scenario.policy}, options={**scenario.options}
        )
        schedules.add(place.client, job, definition, actor=ANN)
    if scenario.held:
        (place.folder / f"{job}, {scenario.held}").touch()
    run = Play(place, job, schedules.trigger(place.client, job, actor=ANN), scenario.held)
    if scenario.held:
        run.wait_until_held()
    for step in scenario.steps:
        step(run)
    expected, give_up_at = scenario.ending(on_rabbitmq=place.on_rabbitmq), time.monotonic() + PATIENCE_S
    while run.ending() != expected and time.monotonic() < give_up_at:
        time.sleep(0.1)
    return run


# --- steps ----------------------------------------------------------------------------------------


def let_go(run: Play) -> None:
    assert run.halt is not None
    run.halt.unlink()


def kill_its_process(run: Play) -> None:
    assert run.halt is not None
    run.place.kill(int(run.halt.name.rpartition(" ")[2]))


def kill_the_process_of_its_next_delivery_too(run: Play) -> None:
    (run.place.folder / f"{run.job}, {run.moment}").touch()
    kill_its_process(run)
    run.wait_until_held()
    kill_its_process(run)


def deliver_it_again(run: Play) -> None:
    """Publish a copy of its message, and wait until a pool process has dealt with it."""
    before = run.claims()
    ours = header(run.place.client.namespace, run.occurrence, 1)
    task = schedules.get(run.place.client, run.job).task
    run.place.publish(task, task_id=run.id, headers={HEADER: ours})
    # A worker that has only received it may claim it after the next step, which would be another scenario.
    eventually(lambda: run.claims() > before, PATIENCE_S, f"{run.job} comes again")


def wait_for_its_answer(run: Play) -> None:
    eventually(run.answer, PATIENCE_S, f"{run.job} has a result")


def wait_a_minute(run: Play) -> None:
    time.sleep(60)


def start_another_run(run: Play) -> None:
    """Start another run of the job. The scenario is about that one."""
    run.occurrence = schedules.trigger(run.place.client, run.job, actor=ANN)


def next_run_is_due(run: Play) -> None:
    """Start another run of the job. The scenario is still about the first one."""
    schedules.trigger(run.place.client, run.job, actor=ANN)


def wait_for_its_end(run: Play) -> None:
    eventually(run.done, PATIENCE_S, f"{run.job} ends")


def release_it(run: Play) -> None:
    (lock,) = (each for each in observe.locks(run.place.client).items if each.name == run.job)
    release(run.place.client, lock.id, revision=lock.revision, actor=ANN)


def revoke_it(run: Play) -> None:
    run.place.app.control.revoke(run.id, terminate=True)


def outcome_is_left_to_its_worker(run: Play) -> None:
    active = run.active()
    assert active is not None
    directory = run.place.directory_of(active.pid)
    eventually(lambda: active.nonce in directory.unsent(), PATIENCE_S, f"{run.job} leaves its outcome")


def claim_ends(run: Play) -> None:
    eventually(lambda: run.active() is None, PATIENCE_S, f"the claim of {run.job} ends")


def loss_is_noted(run: Play) -> None:
    """Wait until the beat has decided what follows on a lost attempt, if the run was claimed at all."""

    def is_noted() -> bool:
        claimed = run.place.client.get(run.keys.attempt(run.occurrence, 1, 0))
        found = run.place.client.get(run.keys.open(run.occurrence))
        return claimed is None or found is None or decode(found.value, Open).n > 1

    eventually(is_noted, PATIENCE_S, f"the loss of {run.job} is noted")


def next_beat_leads(run: Play) -> None:
    """Wait until the new beat has sent another job. A wrong second copy of this run comes before that."""
    other = Scenario(f"after {run.job}", Ending("ran", 1, 1, "done"))
    assert play(other, run.place).ending() == other.ends


def _for_all(name: str) -> Step:
    """Return a step that concerns a whole process, and so each scenario that is played with it."""
    return lambda run: run.place.together(getattr(run.place, name))


kill_the_worker = _for_all("kill_worker")
start_another_worker = _for_all("start_worker")
kill_the_beat = _for_all("kill_beat")
suspend_the_beat = _for_all("suspend_beat")
resume_the_beat = _for_all("resume_beat")
stop_the_worker = _for_all("stop_worker")
suspend_the_worker = _for_all("suspend_worker")
resume_the_worker = _for_all("resume_worker")
cut_the_worker_off_from_the_store = _for_all("cut_worker_off_from_store")
reconnect_the_worker = _for_all("reconnect_worker")
