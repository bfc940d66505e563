"""Which version of the project's code each process runs, and how versions are rolled out and back."""

import signal
from collections.abc import Callable
from dataclasses import replace
from typing import TYPE_CHECKING, Any

import celery.beat
from celery import Celery

from jobguard.jobs.times import times_of
from jobguard.runs.records.encoding import decode
from jobguard.runs.records.schedule import Deploy, StoredSchedule
from tests.simulation.fleet.ledger import Broken, met_by
from tests.simulation.fleet.own_schedulers import Reads
from tests.simulation.fleet.processes import SimProcess
from tests.simulation.fleet.project import PlannedJob
from tests.simulation.fleet.records import KEYS, STAGING, records

if TYPE_CHECKING:
    from tests.simulation.fleet.world import World

WITHOUT_JOBGUARD = 0  # as the version of a worker
OF_STAGING = -1
_ROLL_OUT_S = 30.0
_READ_S = 3.0  # after so long, a leader has read a change of the table
_RESTARTED_S = 15.0  # so long after a deploy, no beat runs the former version
_REMEMBERED_S = 30.0  # so long a beat counts with a worker that has stopped, see docs/decisions/0051


class StockScheduler(celery.beat.Scheduler):  # type: ignore[misc]
    """Celery's own scheduler, which keeps no file."""

    def setup_schedule(self) -> None:
        self.merge_inplace(self.app.conf.beat_schedule)

    def tick(self, *args: Any, **kwargs: Any) -> float:
        """Let a millisecond pass, because Celery's beat turns without a pause shortly before each run."""
        return max(super().tick(*args, **kwargs), 0.001)


class Deploys:
    """Versions count from 1. Each has a schedule of its own. All have the same tasks.

    If the project's own scheduler reads a table, each deploy first writes its schedule there.
    """

    def __init__(self, world: World) -> None:
        self.world, self.random, self.kernel = world, world.kernel.random, world.kernel
        self.schedules: dict[int, list[PlannedJob]] = {1: world.project.planned}
        self._tables: list[tuple[float, set[str]]] = []  # since when the table has had which rows
        self._want(1)
        self.processes: dict[str, SimProcess] = {}  # the present one of each name
        self._versions: dict[str, int] = {}
        self._stock_beats: list[tuple[SimProcess, int]] = []
        self.of_staging: set[SimProcess] = set()  # workers that drop our messages
        self._unguarded: list[tuple[float, SimProcess]] = []  # workers without jobguard, and since when

    def make_app(self, name: str) -> Celery:
        """Load the code that is deployed for the process with this name."""
        version = self._versions.setdefault(name, self.wanted)
        guarded = version != WITHOUT_JOBGUARD
        if not guarded:
            self._unguarded.append((self.kernel.now, self.processes[name]))
            self.note_hidden_workers()
        if version == OF_STAGING:
            self.of_staging.add(self.processes[name])
        planned = self.schedules[version if version > 0 else self.wanted]
        namespace = STAGING if version == OF_STAGING else KEYS.namespace
        return self.world.project.make_app(planned, max(version, 0), guarded=guarded, namespace=namespace)

    def note_start(self, name: str, process: SimProcess) -> None:
        self.processes[name] = process

        def note_end() -> None:
            unguarded = any(each is process for _, each in self._unguarded)
            if unguarded and min(self.kernel.now, process.told_to_stop_at) < met_by(process):
                self.world.faults.overlook_unguarded_workers()

        if name.startswith("worker"):
            process.on_exit.append(note_end)

    def note_hidden_workers(self) -> None:
        """Note which workers without jobguard no beat can meet now.

        The store may have no quorum, or still list the worker before it. Or no beat leads, and the last
        leader has left before it met the worker.
        """
        store = self.world.store
        has_leader = bool(records(store.machine, "elections"))
        for process in (each for _, each in self._unguarded if each.alive):
            is_unmet = not has_leader and self.kernel.now < met_by(process)
            if is_unmet or not store.quorum or store.machine.keys.get(KEYS.worker(_node(process))):
                process.hidden_until = float("inf")
            elif process.hidden_until == float("inf"):
                process.hidden_until = self.kernel.now

    def had_unguarded_worker(self, begin: float, end: float) -> bool:
        """Whether a beat had to assume then that a worker without jobguard may have a message."""
        return any(
            since <= end and begin <= process.exited_at + _REMEMBERED_S for since, process in self._unguarded
        )

    def _deploy(self, name: str, version: int) -> None:
        if self._versions[name] != version:
            self._versions[name] = version
            self.processes[name].signal(signal.SIGTERM)  # its supervisor starts it again

    def _want(self, version: int) -> None:
        self.wanted = version
        if self.world.project.has_table:
            Reads.table = self.world.project.entries(self.schedules[version])
            self._tables.append((self.kernel.now, set(Reads.table)))

    def lacked_row(self, job: str, begin: float, end: float) -> bool:
        """Whether a scheduler that sends the job itself may have found no row for it in this time."""
        ends = [since for since, _ in self._tables[1:]] + [float("inf")]
        return self.world.project.is_sent_by_scheduler(job) and any(
            job not in rows and since <= end and begin <= until + _READ_S
            for (since, rows), until in zip(self._tables, ends, strict=True)
        )

    def _roll(self, version: int) -> None:
        """Deploy a version process by process, unless another one is wanted meanwhile."""
        self._want(version)
        for name in self.random.sample(list(self._versions), len(self._versions)):
            when = self.kernel.now + self.random.uniform(0, _ROLL_OUT_S)
            self.kernel.call_at(when, self._if_wanted(name, version))

    def _if_wanted(self, name: str, version: int) -> Callable[[], None]:
        return lambda: self._deploy(name, version) if version == self.wanted else None

    def finish(self) -> None:
        """End all roll-outs, and replace what runs an old version or no jobguard."""
        for beat, version in self._stock_beats:
            if version != self.wanted:
                beat.signal(signal.SIGKILL)
        for name in self._versions:
            self._deploy(name, self.wanted)
        if not self.world.project.has_table:
            self.kernel.call_at(self.kernel.now + _RESTARTED_S, self._say_it_again)

    def _say_it_again(self) -> None:
        """Repeat the last roll-back, unless the version in force has to stay out since then.

        A version does not if it came into force only afterwards, or if a restored store has forgotten that.
        """
        faults, record = self.world.faults, self.world.store.machine.keys.get(KEYS.deploy())
        in_force = decode(record.value, Deploy).version if record else 0
        rolls_back = [each for each in faults.operators.acts if each.kind == "install"]
        last = rolls_back[-1].result if rolls_back and rolls_back[-1].how == "done" else None
        if faults.backups.restored or last is None or in_force > last.over:
            faults.operators.install(self.wanted, lambda: None)

    # --- what happens ---

    def roll_out(self) -> None:
        """Deploy new code, in which some jobs have other times or arguments, or are gone, renamed or new."""
        version, project = max(self.schedules) + 1, self.world.project
        if project.has_table:
            self.schedules[version] = self._edited_rows()
            self._roll(version)
            return
        new = [project.another_job(1000 * version + number) for number in range(self.random.randrange(2))]
        for job in self.schedules[self.wanted]:
            if self.random.random() < 0.8:
                every_s = self.random.choice((job.every_s, 5, 10, 15, 30))
                new.append(self._changed(replace(job, every_s=every_s), version))
        self.schedules[version] = new or [project.another_job(1000 * version)]
        self._roll(version)

    def _edited_rows(self) -> list[PlannedJob]:
        """Return some of the first jobs. Only for these, beats of every version have the same policy."""
        project = self.world.project
        rows = self.random.sample(project.planned, self.random.choice((2, 3, 3)))
        rows = [replace(job, every_s=self.random.choice((job.every_s, 5, 10, 15, 30))) for job in rows]
        if project.sends_itself:  # it sends a row as it is then, so a run has no arguments of its own
            return rows
        return [project.edited(job) if self.random.random() < 0.5 else job for job in rows]

    def _changed(self, job: PlannedJob, version: int) -> PlannedJob:
        project, change = self.world.project, self.random.choice(("", "edit", "edit", "rename"))
        if change == "rename":
            job = replace(job, name=f"{job.name} v{version}")
            project.jobs[job.name] = job
        return project.edited(job) if change else job

    def roll_back(self) -> None:
        """Go back to an earlier version, as an operator does: first its schedule, then the processes."""
        version = self.random.choice(list(self.schedules))
        if self.world.project.has_table:
            self._roll(version)
        else:
            self.world.faults.operators.install(version, lambda: self._roll(version))

    def start_old_beat(self) -> None:
        """Let a beat come back with old code, as on a host that the roll-out has forgotten."""
        beats = [name for name in self._versions if name.startswith("beat")]
        self._deploy(self.random.choice(beats), self.random.choice(list(self.schedules)))

    def start_unguarded_worker(self) -> None:
        """Let a worker run without jobguard until its next deploy, as before a roll-out."""
        workers = [name for name in self._versions if name.startswith("worker")]
        self._deploy(self.random.choice(workers), WITHOUT_JOBGUARD)

    def start_worker_of_staging(self) -> None:
        """Let a worker use another namespace until its next deploy, although it shares our queue."""
        workers = [name for name in self._versions if name.startswith("worker")]
        self._deploy(self.random.choice(workers), OF_STAGING)

    def start_stock_beat(self) -> None:
        """Start a beat of the project with Celery's own scheduler. It ends when it finds jobguard's beat."""
        version = self.wanted

        def main() -> None:
            app = self.world.project.make_app(self.schedules[version], version)
            app.conf.beat_schedule = self.world.project.entries(self.schedules[version])
            app.set_current()
            celery.beat.Service(app, scheduler_cls=StockScheduler).start()

        name = f"stock-{len(self._stock_beats)}"
        process = self.world.system.start(self.random.choice(self.world.hosts), name, main)
        self._stock_beats.append((process, version))

    @property
    def stock_beats(self) -> list[SimProcess]:
        return [process for process, _ in self._stock_beats if process.alive]


def _node(worker: SimProcess) -> str:
    return f"{worker.name}@{worker.host.name}"


def check_schedule(world: World) -> None:
    """Check that the schedule of the wanted version is in force, and that no other beat sends it, too."""
    deploys = world.deploys
    if deploys.stock_beats:
        raise Broken(f"{deploys.stock_beats[0].name} still sends every job a second time")
    stored = [decode(each.value, StoredSchedule) for each in records(world.store.machine, "schedules")]
    found = {
        each.job: times_of(each.fingerprint).text.partition(",")[0]
        for each in stored
        if not each.made_at_run_time and each.job in world.project.jobs
    }
    wanted = {job.name: f"every {job.every_s} s" for job in deploys.schedules[deploys.wanted]}
    if found != wanted:
        raise Broken(f"version {deploys.wanted} is deployed, with {wanted}, and {found} is in force")
