"""Operators who change the schedule and its runs, each in a process of its own, as the commands do."""

import logging
from collections.abc import Callable, Iterator
from dataclasses import dataclass, replace
from datetime import timedelta
from typing import TYPE_CHECKING, Any

from jobguard import observe, schedules
from jobguard.client import Client
from jobguard.errors import ConfigurationError, JobguardError
from jobguard.live_config.storage import config_key
from jobguard.operate.audited import store_time
from jobguard.operate.config import put_config
from jobguard.operate.release_holders import HolderChanged, Then, release
from jobguard.runs.keys import Occurrence
from jobguard.runs.records.encoding import decode
from jobguard.runs.records.run import Done
from jobguard.runs.records.schedule import RUN_TIME, Cursor, StoredSchedule
from tests.simulation.fleet import store
from tests.simulation.fleet.ledger import Broken
from tests.simulation.fleet.project import PlannedJob
from tests.simulation.fleet.records import KEYS, records
from tests.simulation.fleet.standard_library import EPOCH

if TYPE_CHECKING:
    from tests.simulation.fleet.world import World

logger = logging.getLogger(__name__)

_REFUSALS = (
    observe.NotFound,
    ConfigurationError,
    HolderChanged,
    schedules.NotConfirmed,
    schedules.OlderSchedule,
    schedules.ScheduleChanged,
    schedules.ScheduleExists,
)

_JOBS_MAX = 25  # with many more, the four pool processes fall behind although nothing is in trouble
_STOPS_WITHIN_S = 20.0  # a body that an operator has released


@dataclass(eq=False)
class Act:
    """What an operator did, and when. `how` stays "unknown" if it may have taken effect or not."""

    kind: str
    began: float
    ended: float = float("inf")
    how: str = "unknown"  # or done, refused, or undone by a restore
    job: str = ""
    result: Any = None

    def __str__(self) -> str:
        return f"{self.kind} {self.job} by an operator at {self.began:.3f}: {self.how}, {self.result}"


class Operators:
    def __init__(self, world: World) -> None:
        self.world, self.random = world, world.kernel.random
        self.acts: list[Act] = []

    def _begin(self, do: Callable[[Client, Act], Any]) -> None:
        kernel, system = self.world.kernel, self.world.system
        act = Act(do.__name__.strip("_"), kernel.now)
        self.acts.append(act)

        def main() -> None:
            try:
                act.result = do(Client([store.URL]), act)
                if act.how != "undone":  # its answer may come from a store that has been replaced since
                    act.how = "done"
            except _REFUSALS as refusal:
                act.how, act.result = "refused", refusal
            except JobguardError as error:
                act.result = repr(error)
            act.ended = kernel.now
            logger.info("--- %s", act)

        system.start(self.random.choice(self.world.hosts), f"operator-{len(self.acts)}", main)

    def _actor(self) -> schedules.Actor:
        return schedules.Actor(by="ann", via="cli", reason="the seed says so")

    def _job(self, client: Client, act: Act, source: str = "") -> str:
        found = [each.job for each in schedules.list(client).items if source in ("", each.source)]
        found = [each for each in found if each in self.world.project.jobs]
        if not found:
            raise observe.NotFound("there is no such job")
        act.job = self.random.choice(found)
        return act.job

    def forget_since(self, taken: float) -> None:
        """Expect nothing of what was done since a backup was taken, because that is restored."""
        for act in self.acts:
            if act.ended > taken:
                act.how = "undone"

    # --- what they do ---

    def pause(self) -> None:
        def pause(client: Client, act: Act) -> object:
            until = self.random.choice((None, 5, 20))
            end = until and store_time(client) + timedelta(seconds=until)
            return schedules.pause(client, self._job(client, act), actor=self._actor(), until=end)

        self._begin(pause)

    def resume(self) -> None:
        def resume(client: Client, act: Act) -> object:
            return schedules.resume(client, self._job(client, act), actor=self._actor())

        self._begin(resume)

    def trigger(self) -> None:
        def trigger(client: Client, act: Act) -> object:
            return schedules.trigger(client, self._job(client, act), actor=self._actor())

        self._begin(trigger)

    def backfill(self) -> None:
        def backfill(client: Client, act: Act) -> object:
            job, end = self._job(client, act), store_time(client)
            start = end - timedelta(seconds=2 * self.world.project.jobs[job].every_s)
            count = schedules.preview_backfill(client, job, start, end).count
            return schedules.backfill(client, job, start, end, count=count, actor=self._actor())

        self._begin(backfill)

    def release(self) -> None:
        """Take a run from its worker. It then ends, or runs again."""

        def release_run(client: Client, act: Act) -> object:
            held = [each for each in observe.locks(client).items if each.kind == "run"]
            if not held:
                raise observe.NotFound("no run is going on")
            lock, then = self.random.choice(held), self.random.choice(list(Then))
            act.job = lock.name
            assert lock.nominal_time is not None
            occurrence = Occurrence(lock.name, lock.nominal_time)
            self.world.ledger.released.add(lock.fencing_token)
            if then is Then.RERUN:
                self.world.ledger.rerun.add(occurrence)
            release(client, lock.id, revision=lock.revision, actor=self._actor(), then=then)
            return occurrence, lock.attempt, then

        self._begin(release_run)

    def add_schedule(self) -> None:
        if len(records(self.world.store.machine, "schedules")) >= _JOBS_MAX:
            return
        job = self.world.project.another_job(100 + len(self.acts))

        def add(client: Client, act: Act) -> object:
            act.job = job.name
            return schedules.add(client, job.name, _definition(job), actor=self._actor())

        self._begin(add)

    def change_schedule(self) -> None:
        def change(client: Client, act: Act) -> object:
            project, every_s = self.world.project, self.random.choice((5, 10, 15, 30))
            job = project.edited(replace(project.jobs[self._job(client, act, RUN_TIME)], every_s=every_s))
            return schedules.change(client, job.name, _definition(job), actor=self._actor())

        self._begin(change)

    def remove_schedule(self) -> None:
        def remove(client: Client, act: Act) -> object:
            return schedules.remove(client, self._job(client, act, RUN_TIME), actor=self._actor())

        self._begin(remove)

    def install(self, version: int, then: Callable[[], None]) -> None:
        """Put the schedule of this version of the code in force, and begin to deploy it."""

        def install(client: Client, act: Act) -> object:
            deploy = schedules.install(client, version, actor=self._actor(), force=True)
            then()
            return deploy

        self._begin(install)

    def set_config(self) -> None:
        def configure(client: Client, act: Act) -> object:
            return put_config(client, "colour", len(self.acts), actor=self._actor())

        self._begin(configure)


def _definition(job: PlannedJob) -> schedules.Definition:
    of_code = ("on_suspect", "no_quorum", "subtasks", "subtasks_timeout")  # workers know no others
    policy = {name: value for name, value in job.policy.items() if name not in of_code}
    kwargs = {"edition": job.edition}
    return schedules.Definition(
        task=job.task, every_seconds=job.every_s, kwargs=kwargs, policy=policy, options=job.options
    )


# --- what they were promised ----------------------------------------------------------------------


def check_acts(world: World) -> None:
    """Check some time after the trouble what came of the operators' acts."""
    acts = world.faults.operators.acts
    for act in acts:
        if act.how == "done" and (text := "; ".join(_broken_promises(world, act, acts))):
            raise Broken(f"{text}: {act}")
    _check_no_job_is_silent(world)


def _broken_promises(world: World, act: Act, acts: list[Act]) -> Iterator[str]:
    match act.kind:
        case "trigger" | "backfill":
            for each in act.result if act.kind == "backfill" else [act.result]:
                if not any(_value(world, key(each)) for key in (KEYS.open, KEYS.done)):
                    yield f"nothing came of {each}"
        case "release_run":
            occurrence, attempt, then = act.result
            value = _value(world, KEYS.done(occurrence))
            done = decode(value, Done) if value else None
            if then is Then.END and (done is None or done.verdict != "released"):
                yield f"it was to end, and did not: {done}"
            if then is Then.RERUN and done is not None and done.n <= attempt:
                yield f"it was to run again, and did not: {done}"
            for body in world.ledger.bodies:
                run, ended = body.run, body.ended or 0.0
                same = Occurrence(run.job, run.nominal_time) == occurrence and run.attempt == attempt
                may_go_on = body.may_go_on(ended) or EPOCH + ended < body.alone_until  # if it was cut off
                if same and not may_go_on and ended > act.ended + _STOPS_WITHIN_S:
                    yield f"{body} went on until {body.ended:.3f}"
        case "configure" if all(
            each is act or each.ended < act.began for each in acts if each.kind == act.kind
        ):
            value = _value(world, config_key(KEYS, "colour")) or b""
            if value.decode() != act.result.texts["colour"]:
                yield f"the value is {value!r}"
        case "pause" | "remove":
            begin, end = act.ended + world.faults.clocks_ahead_s, _end_of_pause(act, acts)
            for body in world.ledger.bodies:
                due = body.run.nominal_time.timestamp() - EPOCH
                # Those that are started by hand are due at a time with microseconds.
                if body.run.job == act.job and due.is_integer() and begin < due < end:
                    yield f"{body} was due after that"


def _end_of_pause(act: Act, acts: list[Act]) -> float:
    """Return until when no run may be due that starts."""
    ending = ("resume", "pause") if act.kind == "pause" else ("resume",)
    # If two operators act at the same time, either act may come last. A refused act may name no job.
    others = [each for each in acts if each is not act and each.job in ("", act.job)]
    later = [each.began for each in others if each.kind in ending and each.ended > act.began]
    if act.kind == "pause" and act.result.until:
        later.append(act.result.until.timestamp() - EPOCH - 2)  # a clock offset is known to a second
    return min(later, default=float("inf"))


def _check_no_job_is_silent(world: World) -> None:
    for record in records(world.store.machine, "schedules"):
        schedule = decode(record.value, StoredSchedule)
        if schedule.job in world.project.jobs:
            value = _value(world, KEYS.cursor(schedule.job))
            planned = decode(value, Cursor).nominal.timestamp() - EPOCH if value else 0.0
            if world.kernel.now - planned > 40:
                raise Broken(f"{schedule.job} has not been planned since {planned:.3f}: {schedule}")


def _value(world: World, key: bytes) -> bytes | None:
    record = world.store.machine.keys.get(key)
    return record and record.value
