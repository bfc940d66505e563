"""Real beats and a worker in virtual time, and what an operator sees of them."""

import logging
import signal
import socket
import tempfile
from collections import Counter, deque
from collections.abc import Callable
from datetime import UTC, datetime
from functools import partial
from pathlib import Path
from types import SimpleNamespace
from typing import Any
from unittest import mock

from celery import Celery

import jobguard
from jobguard import observe
from jobguard.alarms import notify
from jobguard.celery.beat.report import heartbeat
from jobguard.cli import health
from jobguard.client import Client
from jobguard.observe.facts.locks import contender
from jobguard.observe.problems import Kind
from tests.simulation.beat_faults import outside
from tests.simulation.beat_faults.table import JOBS, Call, How
from tests.simulation.days import simulated
from tests.simulation.fleet import broker, fleet, own_schedulers, store
from tests.simulation.fleet.kernel import Host
from tests.simulation.fleet.processes import SimProcess
from tests.simulation.fleet.records import KEYS, records

logger = logging.getLogger(__name__)

LATELY_S = 1.5 * outside.EVERY_S
_HEARTBEAT_S = 10.0  # instead of a minute, so that a short wait shows that it is silent
_SCHEDULERS = {Call.SCHEDULER: outside.Scheduler, Call.SENDING: outside.SendingScheduler}


class Stage(simulated.Stage):
    """Each beat has a host of its own, named by a letter. The first one leads, and each job has run."""

    def __init__(self) -> None:
        super().__init__(broker.RABBITMQ, visibility_s=3600.0)
        self.log.lines = deque()
        self.hosts: dict[str, Host] = {}
        self.beats: dict[str, SimProcess] = {}
        self._leaders = ""  # a letter for each term so far
        self.alarms: list[Any] = []  # the messages to people
        self.starts = Counter[tuple[str, datetime]]()  # of bodies, by job and planned time
        self._last: dict[str, float] = {}  # when each job ran, and the heartbeat was called
        self._term = 0
        self.store.on_changes = lambda _: self._note_leader()
        outside.install()
        mailbox = SimpleNamespace(
            name="mailto", tags=(), has_incidents=False, url_digest="", deliver=self.alarms.append
        )
        mock.patch.object(notify, "services", return_value=[mailbox]).start()
        mock.patch.object(heartbeat, "call", side_effect=lambda _: self._note("heartbeat")).start()
        mock.patch.object(heartbeat, "HEARTBEAT_S", _HEARTBEAT_S).start()
        mock.patch.object(tempfile, "gettempdir", _folder_of_host).start()

    def start(self, beats: str, call: Call | None = None, **settings: Any) -> None:
        """Start a project that makes this call."""
        table = {job: {"task": "work", "schedule": outside.EVERY_S} for job in sorted(JOBS)}
        own_schedulers.Reads.table = table
        kept = outside.django_scheduler(table) if call is Call.DATABASE else _SCHEDULERS.get(call)

        def make() -> Celery:
            own = {"sync": {"task": "work", "schedule": outside.Calendar()}} if call is Call.SCHEDULE else {}
            ours = {
                "beat_schedule": table | own,
                "jobguard_heartbeat": "https://heartbeat.example/",
                "jobguard_notify": ["mailto://relay.example?to=ops@example.org"],
                "jobguard_username": "jobguard",
                "jobguard_password": "secret",
            }
            return fleet.make_app(ours | settings, self._add_task)

        fleet.start_worker(self.system, self.host, "worker", make)
        start = partial(own_schedulers.start_beat, scheduler=kept) if kept else fleet.start_beat
        self._start_beat = partial(start, self.system, make=make)
        for name in beats:
            self.start_beat(name)
        self.wait(outside.EVERY_S)

    def start_beat(self, name: str) -> None:
        self.hosts[name] = Host(name)
        self.beats[name] = self._start_beat(self.hosts[name], f"beat-{name}")
        self.wait(3)

    def _add_task(self, app: Celery) -> None:
        @app.task(name="work", shared=False)
        def work() -> None:
            run = jobguard.current()
            assert run
            self.starts[run.job, run.nominal_time] += 1
            self._note(run.job)

    def _note(self, what: str) -> None:
        self._last[what] = self.kernel.now

    def _note_leader(self) -> None:
        first = next(iter(self._candidates()), None)
        if first and first[0] != self._term:
            self._term, self._leaders = first[0], self._leaders + first[1]

    def _candidates(self) -> list[tuple[int, str]]:
        found = records(self.store.machine, "elections")
        ours = (each for each in found if each.key.startswith(KEYS.prefix("elections", "beat")))
        return sorted((each.create_revision, contender(each).host) for each in ours)

    # --- what happens ---

    def wait(self, seconds: float) -> None:
        self.play_until(self.kernel.now + seconds)

    def fail(self, call: Call, how: How, hosts: str) -> None:
        logger.info("--- %s %s for %s", call, how, hosts)
        outside.faults.update({(call, host): how for host in hosts})

    def kill(self, beat: str) -> None:
        self.beats.pop(beat).signal(signal.SIGKILL)
        del self.hosts[beat]

    def put(self, key: bytes, value: bytes) -> None:
        self._command(self.host, lambda client: client.put(key, value))

    def repair(self) -> None:
        logger.info("--- repaired")
        assert all(outside.met[call] for call, _ in outside.faults), "no beat has made the call"
        outside.faults.clear()

    # --- what an operator sees ---

    def candidates(self) -> str:
        """Return the beats that stand for election, the leader first."""
        return "".join(host for _, host in self._candidates())

    def terms(self) -> str:
        """Return the beats that have led so far, in order, and a dash if none leads now."""
        return self._leaders + ("" if self.candidates() else "-")

    def now(self) -> datetime:
        return datetime.now(UTC)

    def lately(self) -> set[str]:
        """Return the jobs that have just run, and "heartbeat" if that was just called."""
        return {what for what, at in self._last.items() if at > self.kernel.now - LATELY_S}

    def logged(self, beat: str, text: str) -> int:
        return sum(f" beat-{beat} " in line and text in line for line in self.log.lines)

    def problems(self) -> dict[Kind, observe.Trouble]:
        """Return the problems for which `jobguard status` fails, on a host without a fault."""
        status = self._command(self.host, observe.status)
        logger.info("--- status: %s %s", status.summary, [each.text for each in status.attention])
        found = {each.kind: each for each in status.attention if each.is_trouble}
        assert (status.state == "well") == (not found)
        return found

    def advice(self) -> dict[Kind, observe.Trouble]:
        attention = self._command(self.host, observe.status).attention
        return {each.kind: each for each in attention if not each.is_trouble}

    def health(self, beat: str) -> health.Health:
        found = self._command(self.hosts[beat], health._health_of_local_beats)
        logger.info("--- health of %s: %s", beat, found.summary)
        return found

    def _command[T](self, host: Host, command: Callable[[Client], T]) -> T:
        answers: list[T] = []
        client = partial(Client, [store.URL], username="jobguard", password="secret")
        process = self.system.start(host, "operator", lambda: answers.append(command(client())))
        while process.alive:
            self.wait(0.1)
        return answers[0]


def _folder_of_host() -> str:
    folder = Path(str(tempfile.tempdir), socket.gethostname())
    folder.mkdir(exist_ok=True)
    return str(folder)
