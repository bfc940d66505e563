"""Check the model: play twelve minutes with it, and with real beats and workers in virtual time.

Both must leave the same verdicts, and send the same messages at about the same times.
"""

import signal
import time
from functools import partial
from typing import Any

from celery import Celery

import jobguard
from jobguard.runs.records.encoding import decode
from jobguard.runs.records.run import Attempt, Done
from tests.simulation.days.simulated import Stage
from tests.simulation.fleet import broker, fleet, histories
from tests.simulation.fleet.kernel import Host
from tests.simulation.fleet.records import records
from tests.simulation.truth.week import project
from tests.simulation.truth.week.ledger import Ledger
from tests.simulation.truth.week.model import Model
from tests.simulation.truth.week.project import DAWN_S
from tests.simulation.truth.week.team import MAIN, MINUTE, RETRY_S, SLOW, Act, Fate, Job, Run, Step, Week

_JOBS = (Job("poll", MINUTE), Job("push", 2 * MINUTE, queue=SLOW, time_limit=900))
SCENE = Week(
    jobs=_JOBS,
    end=12 * MINUTE - 10,
    runs={Run(job.name, due): Fate(1.0) for job in _JOBS for due in job.times(0, 12 * MINUTE)}
    | {
        Run("poll", 60): Fate(1.0, "RuntimeError: no route"),
        Run("push", 0): Fate(1.0, "RuntimeError: try again", retries=1),
        Run("push", 240): Fate(50.0, is_long=True),
    },
    steps=[
        Step(170, Act.FILL_QUEUE, MAIN),
        Step(255, Act.KILL_WORKER, SLOW),
        Step(285, Act.START_WORKER, SLOW),
        Step(325, Act.FREE_QUEUE, MAIN),
        Step(450, Act.STOP_BEAT),
        Step(620, Act.START_BEAT),
    ],
)


class _Fleet(Stage):
    def __init__(self) -> None:
        super().__init__(broker.REDIS, 3600.0)
        self.ledger, self._processes = Ledger(), dict[str, Any]()

    def play(self) -> None:
        project.begin_on_monday(self.ledger)
        self.system.start(self.host, "team", self._live)
        self.play_until(SCENE.end - DAWN_S)

    def _live(self) -> None:
        caller = self._app(guarded=False)
        starts = [Step(DAWN_S, Act.START_WORKER, queue) for queue in (MAIN, SLOW)]
        for at, act, of, _ in (*starts, Step(DAWN_S, Act.START_BEAT), *SCENE.steps):
            time.sleep(at - project.now())
            match act:
                case Act.START_WORKER:
                    host = Host(f"app-{at:g}")
                    self._processes[of] = fleet.start_worker(self.system, host, of, partial(self._app, of))
                case Act.START_BEAT:
                    self._processes[of] = fleet.start_beat(self.system, self.host, "beat", self._app)
                case Act.STOP_BEAT | Act.KILL_WORKER:
                    self._processes[of].signal(signal.SIGTERM if act is Act.STOP_BEAT else signal.SIGKILL)
                case Act.FILL_QUEUE:
                    ((_, until),) = SCENE.periods(Act.FILL_QUEUE, Act.FREE_QUEUE)
                    for _ in range(2):
                        caller.send_task("ordinary", (until - at,), queue=of)

    def _app(self, queue: str = "", *, guarded: bool = True) -> Celery:
        app = fleet.make_app(project.settings(SCENE.jobs), _add_tasks, guarded=guarded)
        if queue:
            app.select_queues([queue])
        return app


def _add_tasks(app: Celery) -> None:
    def ordinary(seconds: float) -> None:
        time.sleep(seconds)

    def scheduled(task: Any) -> None:
        run = jobguard.current()
        fate = SCENE.runs[Run(run.job, round(project.seconds(run.nominal_time)))]
        time.sleep(fate.work_s)
        error = RuntimeError(fate.error.partition(": ")[2])
        if task.request.retries < fate.retries:
            raise task.retry(exc=error, countdown=RETRY_S)
        if fate.error and not fate.retries:
            raise error

    app.task(name="ordinary", shared=False)(ordinary)
    project.add_tasks(app, SCENE.jobs, scheduled)


def play(*, real: bool) -> dict[str, Any]:
    """Return the scene's verdicts, the attempts that ended without one, and the messages."""
    if real:
        histories.prepare()
    place = _Fleet() if real else Model(SCENE)
    place.play()
    ended = (decode(each.value, Done) for each in records(place.store.machine, "done"))
    attempts = [decode(each.value, Attempt) for each in records(place.store.machine, "attempts")]
    return {
        "unfinished": [(each.outcome, each.error) for each in attempts if each.outcome],
        "limits": sorted({(each.time_limit_s, each.own_time_limit_s) for each in attempts}),
        "verdicts": [
            (each.job, project.seconds(each.nominal), each.verdict, each.count, each.read_reason()[0].name)
            for each in ended
        ],
        "messages": [(round(each.at), each.title) for each in place.ledger.mails],
    }
