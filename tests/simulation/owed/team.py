"""What a team does to its job, and what happens to it. Each public method is an act of a script."""

import signal
import threading
import time
from collections.abc import Callable
from contextlib import suppress
from datetime import datetime, timedelta
from functools import partial
from itertools import count
from typing import Any

from jobguard import observe, schedules
from jobguard.client import Client
from jobguard.errors import JobguardError, OutcomeUnknown, Unavailable
from jobguard.operate.holds import KeptHold
from jobguard.operate.manual_runs import next_repeat
from jobguard.operate.release_holders import run_to_stop, stop_run
from jobguard.runs.keys import Occurrence
from jobguard_store.backup.restore import REVISIONS_SKIPPED
from tests.simulation.days.simulated import Stage
from tests.simulation.fleet import fleet, own_schedulers, store
from tests.simulation.fleet.backups import backup_of
from tests.simulation.fleet.processes import SimProcess
from tests.simulation.owed.application import Application
from tests.simulation.owed.idle_time import IdleTime
from tests.simulation.owed.ledger import AGAIN, Ask, Listed, Said, due_of, now, utc
from tests.simulation.owed.work import DEATH_S

_ANN = schedules.Actor(by="ann", via="cli", reason="the script says so")
# Within this time, leases expire, and the beat has asked the workers.
_LEASES_S = 45


class Team:
    """Create it in a simulated process. It starts the beat and the workers."""

    def __init__(self, stage: Stage, application: Application, idle: IdleTime) -> None:
        self._stage, self._code, self._idle = stage, application, idle
        self._script, self._ledger = application.script, application.ledger
        self._client, self._numbers = Client([store.URL]), count(1)
        # Two acts of one kind take turns.
        self._turns = {
            each: threading.Lock() for each in ("beat", "workers", "store", "pause", "hold", "edit")
        }
        if self._script.source == "run time":
            schedules.add(self._client, application.job, application.definition(), actor=_ANN)
        own_schedulers.Reads.table = application.entries()
        self._workers = [self._start("worker", fleet.start_worker) for _ in range(self._script.workers)]
        self._start_beat()

    # --- looking ---

    def look(self) -> None:
        if self._stage.store.is_down:
            return
        with suppress(Unavailable):
            status = observe.status(self._client)
            problems = (f"[{e.kind.value}] {e.text} {e.fix}" for e in status.attention if e.kind != "alone")
            self._ledger.looks.append(Said(now(), status.state, " ".join((status.summary, *problems))))

    def list_runs(self) -> None:
        runs = observe.runs(self._client, limit=100).items[::-1]
        self._ledger.listed = [Listed(due_of(each.nominal_time), each.shown_as, each.why) for each in runs]

    # --- mishaps ---

    def bug(self, seconds: int) -> None:
        """Let all calls fail for so long, with a new kind of error."""
        self._code.bugs.append((now() + seconds, type(f"Bug{len(self._code.bugs)}Error", (ValueError,), {})))

    def fail(self, calls: int) -> None:
        self._code.calls_to_fail = calls

    def slow(self, seconds: int) -> None:
        self._code.next_call_s = seconds

    def busy(self, seconds: int) -> None:
        """Send an ordinary task for each pool process."""
        app = self._code.app(guarded=False)
        for _ in range(2 * self._script.workers):
            app.send_task("ordinary", (seconds,))

    def no_work(self, seconds: int) -> None:
        with self._ledger.span("no work"):
            self._idle.sleep(seconds)

    def kill(self, seconds: int) -> None:
        """Kill one worker, and replace it after so long."""
        with self._turns["workers"], self._ledger.span("kill"):
            self._replace_worker(signal.SIGKILL, seconds)
            # The beat counts a worker as dead by its monotonic clock, so the calendar must not jump yet.
            if "subtasks" in self._script.shape:
                self._idle.real_time(DEATH_S)

    def no_beat(self, seconds: int) -> None:
        with self._turns["beat"], self._ledger.span("no beat"):
            self._beat.signal(signal.SIGTERM)
            self._idle.sleep(seconds)
            self._start_beat()
            self._idle.real_time(25)
            time.sleep(2)

    def no_store(self, seconds: int) -> None:
        with self._turns["store"], self._ledger.span("no store"):
            self._idle.real_time(seconds + _LEASES_S)
            self._stage.store.shut_down()
            time.sleep(seconds)
            self._stage.store.start_again()

    def restore(self, seconds: int) -> None:
        """Take a backup, and restore it after so long. Pauses and edits wait, so none is undone."""
        turns, cluster = self._turns, self._stage.store
        with turns["pause"], turns["hold"], turns["edit"], turns["store"], self._ledger.span("restore"):
            backup = backup_of(cluster.machine)
            self._idle.sleep(seconds)
            backup.compact_revision = backup.revision = backup.revision + REVISIONS_SKIPPED
            cluster.become(backup, cluster.cluster_id + 1)
            self._client = Client([store.URL])
            self._idle.real_time(_LEASES_S)

    # --- commands ---

    def repeat(self, periods_back: int) -> None:
        self._again(self._code.job, utc(self._code.latest_due() - periods_back * self._script.every))

    def paste(self, _: int) -> None:
        """Paste the command with which `status` advises a repeat."""
        with self._turns["store"]:
            self.look()
            if advice := AGAIN.search(self._ledger.looks[-1].text):
                try:
                    self._again(advice[1], datetime.fromisoformat(advice[2]))
                except JobguardError as error:
                    self._ledger.refused_advice.append(Said(now(), advice[0], str(error)))

    def backfill(self, periods: int) -> None:
        """Backfill the periods before the latest one."""
        end = self._code.latest_due() - 1
        window = self._code.job, utc(end - periods * self._script.every), utc(end)
        for each in schedules.backfill(self._client, *window, count=periods, actor=_ANN):
            self._ledger.asks.append(Ask(now(), "repeat", due_of(each.nominal)))

    def trigger(self, _: int) -> None:
        run = schedules.trigger(self._client, self._code.job, actor=_ANN)
        self._ledger.asks.append(Ask(now(), "trigger", due_of(run.nominal)))
        schedules.wait_for(self._client, run, timeout=30)
        self._ledger.waited.append(Ask(now(), "trigger", due_of(run.nominal)))

    def stop(self, _: int) -> None:
        run = run_to_stop(self._client, self._code.job)
        stop_run(self._client, run, actor=_ANN)
        self._ledger.asks.append(Ask(now(), "stop", due_of(run.nominal_time)))

    def pause(self, seconds: int) -> None:
        with self._turns["pause"]:
            schedules.pause(self._client, job := self._code.job, actor=_ANN)
            with self._ledger.span("pause"):
                self._idle.sleep(seconds)
                insist(partial(schedules.resume, self._client, job, actor=_ANN))

    def hold(self, seconds: int) -> None:
        with self._turns["hold"]:
            kept = KeptHold(self._client, _ANN, lasts=timedelta(hours=1), ttl_s=3600)
            with self._ledger.span("hold"):
                while not insist(kept.standstill).is_reached:
                    time.sleep(2)
                with self._ledger.span("migration"):
                    self._idle.sleep(seconds)
                insist(kept.end)

    # --- deploys and edits ---

    def move(self, seconds: int) -> None:
        """Move the crontab by so much, or else back."""
        with self._turns["edit"]:
            self._code.offset = 0 if self._code.offset else seconds
            self._change()

    def rename_task(self, _: int) -> None:
        with self._turns["edit"], self._ledger.span("rename task"):
            self._code.task += "2"
            self._change()
            with self._turns["workers"]:
                for _ in range(self._script.workers):
                    self._replace_worker(signal.SIGTERM, 3)

    def rename_job(self, _: int) -> None:
        if self._script.source != "run time":
            with self._turns["edit"], self._ledger.span("rename job"):
                self._code.job += "2"
                self._change()

    def _change(self) -> None:
        code = self._code
        own_schedulers.Reads.table = code.entries()
        if self._script.source == "run time":
            insist(partial(schedules.change, self._client, code.job, code.definition(), actor=_ANN))
            self._note_offset()
        elif self._script.source == "rows":
            with self._turns["beat"]:
                self._note_offset()
        else:
            self.no_beat(3)

    def _note_offset(self) -> None:
        if self._ledger.moves[-1][1] != self._code.offset:
            self._ledger.moves.append((now(), self._code.offset))

    def _again(self, job: str, planned: datetime) -> None:
        started = next_repeat(self._client, observe.run_id(Occurrence(job, planned)), actor=_ANN)
        self._ledger.asks.append(Ask(now(), "repeat", due_of(started.nominal)))

    def _start(self, role: str, start: Callable[..., SimProcess]) -> SimProcess:
        return start(self._stage.system, self._stage.host, f"{role}{next(self._numbers)}", self._code.app)

    def _start_beat(self) -> None:
        scheduler = "reads" if self._script.source == "rows" else "jobguard"
        self._beat = self._start("beat", own_schedulers.starter(scheduler))
        self._note_offset()

    def _replace_worker(self, number: int, seconds: int) -> None:
        with self._ledger.span("no worker"):
            worker = self._workers.pop(0)
            worker.signal(number)
            while worker.alive:
                time.sleep(1)
            self._idle.real_time(_LEASES_S)
            time.sleep(seconds)
            self._workers.append(self._start("worker", fleet.start_worker))
            time.sleep(2)


def insist(command: Callable[[], Any]) -> Any:
    """Repeat a command until the store is back."""
    for _ in range(100):
        with suppress(Unavailable, OutcomeUnknown):
            return command()
        time.sleep(2)
    raise AssertionError("the store has not come back")
