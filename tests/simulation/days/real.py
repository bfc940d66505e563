"""Play a day with real processes, with jobguard or without. Its jobs must be intervals of a few seconds."""

import json
import math
import time
from dataclasses import dataclass, field, replace

from celery import Celery

from jobguard.runs.records.encoding import decode
from jobguard.runs.records.run import Done
from tests.harness.beats import Beats
from tests.harness.workers import WorkerProcess, until
from tests.simulation.days.day import Job
from tests.simulation.days.events import START_S, happen
from tests.simulation.days.scenes import SCENES
from tests.simulation.days.seen import ORDINARY, Note, Seen, What

APP = "tests.simulation.days.real_app"


@dataclass
class Real:
    """One play. It has the parts of `Place` that a deploy and a restart of the store need."""

    scene: str
    stage: Beats
    guarded: bool
    workers: list[str] = field(default_factory=list)
    _processes: dict[str, WorkerProcess] = field(default_factory=dict)
    _notes: list[Note] = field(default_factory=list)
    _origin: float = 0.0
    _calls: int = 0

    def __post_init__(self) -> None:
        self._bench, self._day = self.stage.bench, SCENES[self.scene]

    def play(self) -> Seen:
        day, bench = self._day, self._bench
        self.start_worker()
        self._processes[self.workers[0]].wait_until_ready()
        period = math.lcm(*(job.every_s for job in day.project.jobs))
        self._origin = time.time() // period * period
        if time.time() > self._origin + period / 2:  # too little time for the beat to start
            self._origin += period
            time.sleep(max(self._origin - time.time(), 0.0))
        self._start_beat()
        until(lambda: any(each.what == What.STARTED for each in self._read()), "the first run starts")
        time.sleep(max(self._origin + day.event.at - time.time(), 0.0))
        happen(day, self)  # type: ignore[arg-type]
        time.sleep(max(self._origin + day.end - time.time(), day.settles_s))
        notes, now = self._read(), time.time()
        for task_id in {each.task_id for each in notes if each.what == What.PUBLISHED}:
            notes.append(Note(now, What.RESULT, task_id=task_id, text=bench.state(task_id)))
        for done in (decode(kv.value, Done) for kv in bench.client.prefix(bench.keys.prefix("done")).kvs):
            notes.append(
                Note(now, What.VERDICT, job=done.job, due=done.nominal.timestamp(), text=done.verdict)
            )
        return Seen(day, map(self._in_day, notes))

    def _read(self) -> list[Note]:
        lines = self._bench.journal_path.read_text().splitlines()
        return [*self._notes, *(Note(**json.loads(line)) for line in lines)]

    def _in_day(self, note: Note) -> Note:
        origin = self._origin
        due, expires = note.due and note.due - origin, note.expires and note.expires - origin
        return replace(note, at=note.at - origin, due=due, expires=expires)

    def _environment(self, name: str) -> dict[str, str]:
        return {"TEST_SCENE": self.scene, "TEST_NAME": name, "TEST_GUARDED": "1" * self.guarded}

    def _start_beat(self) -> None:
        self.stage.start(APP, TEST_ORIGIN=str(self._origin), **self._environment("beat"))

    # --- what events ask for ---

    def send(self, work_s: float) -> None:
        self._calls += 1
        with Celery("caller", broker=self._bench.broker, set_as_current=False) as app:
            sent = app.send_task(ORDINARY, (self._calls, work_s), queue=self._bench.namespace)
        self._notes.append(
            Note(time.time() - 1, What.PUBLISHED, "", sent.id, job=ORDINARY, number=self._calls)
        )

    def start_worker(self) -> None:
        project, name = self._day.project, f"worker{len(self._processes) + 1}"
        options = ("-P", project.pool, "-c", str(project.concurrency))
        self._processes[name] = self._bench.worker(*options, app=APP, ready=False, **self._environment(name))
        self.workers.append(name)

    def stop_worker(self, name: str) -> None:
        self.workers.remove(name)
        self._notes.append(Note(time.time(), What.STOPPING, name))
        self._processes[name].process.terminate()

    def restart_beats(self, jobs: tuple[Job, ...], *, rolling: bool) -> None:
        self.stage.beats[-1].stop()
        time.sleep(START_S / 3)  # the real start takes the rest
        self._start_beat()

    def stop_store(self, *, silent: bool) -> None:
        if self.guarded:
            self._bench.store.kill()

    def start_store(self) -> None:
        if self.guarded:
            self._bench.store.start()
