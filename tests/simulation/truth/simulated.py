"""Play a history with real beats and workers in virtual time, while an operator watches `jobguard status`."""

import json
import logging
import signal
import time
from functools import partial
from math import inf
from types import SimpleNamespace
from typing import Any
from unittest import mock

from celery import Celery

from jobguard import observe, schedules
from jobguard.alarms import notify, webhook
from jobguard.client import Client
from jobguard.operate.acknowledge import acknowledge
from jobguard.operate.manual_runs import next_repeat
from tests.simulation.days import simulated
from tests.simulation.fleet import fleet, store
from tests.simulation.fleet.pool import TaskPool
from tests.simulation.fleet.processes import SimProcess
from tests.simulation.fleet.standard_library import EPOCH
from tests.simulation.truth.application import Application
from tests.simulation.truth.history import (
    DAILY,
    MORNING_S,
    NOON,
    VISIBILITY_S,
    Event,
    History,
    Kind,
    Project,
    Remedy,
)
from tests.simulation.truth.ledger import Ledger, PlainWorker
from tests.simulation.truth.seen import PEOPLE, RECOVERED, WEBHOOK, Alarm, Look, Seen

logger = logging.getLogger(__name__)

LOOK_S = 6.0
_OPERATOR = schedules.Actor(by="ann", via="cli", reason="status fails")


def _dawn(project: Project) -> float:
    """Return when the processes start. That is late to save CPU time, but a frequent job runs once."""
    every_s = project.jobs[0].every_s
    return NOON - 3 - (12 if every_s == DAILY else every_s)


class Simulated(simulated.Stage):
    def __init__(self, project: Project) -> None:
        super().__init__(project.broker, VISIBILITY_S)
        self.project, self.ledger, self.seen = project, Ledger(), Seen()
        self._application = Application(project, self.ledger, self.process_name)
        self._remedy, self._reacts_s, self._started = Remedy.NONE, inf, 0
        mailbox = SimpleNamespace(
            name="mailto", tags=(), has_incidents=False, url_digest="", deliver=self._on_message
        )
        mock.patch.object(notify, "services", return_value=[mailbox]).start()
        mock.patch.object(webhook, "call", self._on_webhook).start()
        self.kernel.run(_dawn(project))
        self._workers = [self._start_worker(queue) for queue in project.queues]
        self._beat = self._start_beat()
        self.system.start(self.host, "operator", self._watch)

    def finish(self, history: History) -> None:
        """Play the rest of a history of our project."""
        self._application.turns, self._remedy = history.turns, history.remedy
        self._reacts_s = history.reacts_s
        self.system.start(self.host, "event", partial(self._happen, history.event))
        self.play_until(history.end)
        if self.log.mistakes:
            raise RuntimeError(self.log.mistakes[0])

    # --- processes ---

    def _make_app(self, queue: str = "", *, guarded: bool = True) -> Celery:
        settings = {**self._application.settings(), **simulated.WEBHOOK}
        if self.project.notifies:
            settings["jobguard_notify"] = ["mailto://relay.example?to=ops@example.org"]
        app = fleet.make_app(settings, self._application.add_to, guarded=guarded)
        if queue:
            app.select_queues([queue])
        return app

    def _name(self, role: str) -> str:
        self._started += 1
        return f"{role}{self._started}"

    def _start_worker(self, queue: str, *, guarded: bool = True) -> SimProcess:
        pool = TaskPool if self.project.pool == "prefork" else self.project.pool
        make = partial(self._make_app, queue, guarded=guarded)
        return fleet.start_worker(
            self.system, self.host, self._name("worker" if guarded else "plain"), make, pool
        )

    def _start_beat(self) -> SimProcess:
        return fleet.start_beat(self.system, self.host, self._name("beat"), self._make_app)

    def _happen(self, event: Event) -> None:
        time.sleep(event.at - self.kernel.now)
        worker, queue = self._workers[-1], self.project.queues[-1]
        logger.info("--- %s", event.kind)
        match event.kind:
            case Kind.CALM:
                return
            case Kind.NEW_BEAT:
                self._start_beat()
                time.sleep(event.lasts_s)
                self._beat.signal(signal.SIGTERM)
                return
            case Kind.KILL:
                self.ledger.kills[worker.name] = self.kernel.now
                worker.signal(signal.SIGKILL)
            case Kind.DEAD_QUEUE:
                worker.signal(signal.SIGTERM)
            case Kind.PLAIN_WORKER:
                worker.signal(signal.SIGTERM)
                worker = self._start_worker(queue, guarded=False)
                ends = event.at + event.lasts_s
                self.ledger.plain_workers.append(PlainWorker(worker.name, queue, event.at, ends))
        if event.lasts_s < inf:
            time.sleep(event.lasts_s)
            worker.signal(signal.SIGTERM)
            self._start_worker(queue)

    # --- what the user sees and does ---

    def _watch(self) -> None:
        client, job, since = Client([store.URL]), self.project.jobs[0].name, inf
        time.sleep(MORNING_S - LOOK_S - self.kernel.now)
        while True:
            time.sleep(LOOK_S)
            status, now = observe.status(client), self.kernel.now
            problems = [each for each in status.attention if each.is_trouble]
            named = frozenset(name for each in problems for name in each.jobs)
            text = " ".join(f"[{each.state}] {each.text}" for each in status.attention) or status.summary
            self.seen.looks.append(Look(now, int(status.state != "well"), named, text))
            since = min(since, now) if job in named else inf
            if now - since >= self._reacts_s:
                self._try_remedy(client, job)

    def _try_remedy(self, client: Client, job: str) -> None:
        remedy, self._remedy = self._remedy, Remedy.NONE
        if remedy is Remedy.NONE:
            return
        (health,) = (each for each in observe.overview(client).health if each.job == job)
        if not health.run_id or not (run := observe.run(client, health.run_id)).ended:
            self._remedy = remedy  # the problem has just ended, or its run must end first
            return
        logger.info("--- jobguard %s %s", remedy, job)
        if remedy is Remedy.AGAIN:
            next_repeat(client, run.id, actor=_OPERATOR)
        else:
            acknowledge(client, job, actor=_OPERATOR)
            self.ledger.acknowledged[job, round(run.nominal_time.timestamp() - EPOCH)] = self.kernel.now

    def _on_webhook(self, _url: str, _method: str, body: bytes, *_: Any, **__: Any) -> None:
        event = json.loads(body)
        data = event["data"]
        self.seen.alarms.append(Alarm(self.kernel.now, WEBHOOK, data["job"], event["type"], data["why"]))

    def _on_message(self, message: Any) -> None:
        if message.kind != "info":  # which only confirms an acknowledgement
            event = RECOVERED if message.kind == "success" else ""
            self.seen.alarms.append(
                Alarm(
                    self.kernel.now,
                    PEOPLE,
                    self.project.jobs[0].name,
                    event,
                    f"{message.title}. {message.body.splitlines()[0]}",
                )
            )
