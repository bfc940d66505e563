"""The job, and the processes that start it. Each piece of its work is a `Call` in the ledger."""

import os
import signal
import threading
import time
from contextlib import suppress
from datetime import UTC
from functools import partial
from typing import Any

from apscheduler.schedulers.background import BackgroundScheduler
from apscheduler.triggers.cron import CronTrigger
from apscheduler.triggers.interval import IntervalTrigger

import jobguard
from jobguard.apscheduler import OnceExecutor
from jobguard.body.current import HandedOver
from jobguard.client import Client
from jobguard.errors import JobguardError
from tests.simulation.days.simulated import Stage
from tests.simulation.fleet import store
from tests.simulation.fleet.kernel import Host
from tests.simulation.fleet.processes import SimProcess
from tests.simulation.owed.hosts.reminder import add_reminder, serve_reminders
from tests.simulation.owed.hosts.script import PIECE_S, PIECES, Script
from tests.simulation.owed.ledger import Call, Ledger, Span, due_of, now, utc

JOB = "digest"


class Bug(Exception):
    """The job fails, because the script says so."""


class Application:
    """`minute` is when the newest code runs the job, within each ten minutes."""

    def __init__(self, stage: Stage, script: Script, ledger: Ledger) -> None:
        self._stage, self._script, self._ledger = stage, script, ledger
        self.host, self.minute, self.pieces_to_fail = Host("web"), 0, 0
        self.schedulers: list[Any] = []
        self.servers: dict[SimProcess, threading.Event] = {}
        # These servers end right after `shutdown`, without waiting for their job, as uvicorn does.
        self.hasty: set[SimProcess] = set()
        self._shutting_down: set[SimProcess] = set()
        self.at_work: dict[SimProcess, list[Call]] = {}

    def start_servers(self) -> None:
        while self._script.starter == "apscheduler" and len(self.servers) < self._script.hosts:
            stop = threading.Event()
            self.servers[self._stage.system.start(self.host, "server", partial(self._serve, stop))] = stop

    def start_line(self, *, again: bool = False) -> None:
        self._stage.system.start(self.host, "line", partial(self._call, again=again))

    def kill(self, process: SimProcess) -> None:
        self._ledger.spans.append(Span("server ends", now(), now()))
        process.signal(signal.SIGKILL)
        self._note_death(process)

    def _note_death(self, process: SimProcess) -> None:
        if process in self._shutting_down:
            self._ledger.spans.append(Span("shutdown", now(), now()))
        self.servers.pop(process, None)
        for call in self.at_work.pop(process, ()):
            call.ended, call.how = now(), "killed"

    def _serve(self, stop: threading.Event) -> None:
        scheduler = BackgroundScheduler(timezone=UTC)
        scheduler.add_executor(OnceExecutor(Client([store.URL]), ttl=15, stand_by=self._script.stand_by))
        scheduler.add_job(self._work, self._trigger(), id=JOB, misfire_grace_time=self._script.grace)
        if self._script.reminder:
            serve_reminders(scheduler)
            if self._script.adds_again or now() < 0:
                add_reminder(scheduler, self._script.reminder)
        scheduler.start()
        self.schedulers.append(scheduler)
        stop.wait()
        self._ledger.spans.append(Span("server ends", now(), now()))
        self.schedulers.remove(scheduler)
        process = self._stage.system.running
        self._shutting_down.add(process)
        scheduler.shutdown(wait=process not in self.hasty)
        if process in self.hasty:
            self._note_death(process)
            os.kill(os.getpid(), signal.SIGKILL)

    def _trigger(self) -> Any:
        if self._script.trigger == "cron":
            return CronTrigger(minute=f"{self.minute}-59/10", timezone=UTC)
        # Without a start, an interval counts from 1970.
        start = utc(60 * self.minute) if self.minute else None
        return IntervalTrigger(minutes=10, start_date=start, timezone=UTC)

    def _call(self, *, again: bool) -> None:
        # The line exits with an error.
        with suppress(Bug, JobguardError), Client([store.URL]) as client:
            times = f"{self.minute}-59/10 * * * *"
            job = client.once(JOB, cron=times, zone="UTC", stand_by=self._script.stand_by)
            job.again = again
            job(self._work)()

    def _work(self) -> None:
        run, process = jobguard.current(), self._stage.system.running
        first = (run.last_checkpoint or 0) if self._script.resumable else 0
        for piece in range(first, PIECES):
            call = Call(JOB, due_of(run.nominal_time), bool(run.nominal_time.microsecond), piece, now())
            self._ledger.calls.append(call)
            self.at_work.setdefault(process, []).append(call)
            try:
                self._do(call)
            finally:
                self._note_end(process, call)
        self._ledger.spans.append(Span(f"return of {due_of(run.nominal_time):.0f}", now(), now()))

    def _note_end(self, process: SimProcess, call: Call) -> None:
        if others := [other for other in self.at_work.pop(process, ()) if other is not call]:
            self.at_work[process] = others

    def _do(self, call: Call) -> None:
        time.sleep(PIECE_S)
        call.ended, call.how = now(), "failed"
        if self.pieces_to_fail:
            self.pieces_to_fail -= 1
            raise Bug
        call.how = "unsaved"
        try:
            if self._script.resumable:
                jobguard.current().checkpoint(call.piece + 1)
        except HandedOver:
            call.how = "done"
            raise
        call.how = "done"
