"""What a team does to its job, and what happens to it. Each public method with an argument is an act."""

import threading
import time
from datetime import datetime

from jobguard import observe, schedules
from jobguard.client import Client
from jobguard.errors import JobguardError
from jobguard.observe.health.attention import job_concerns
from jobguard.observe.health.jobs.check import HealthCheck
from jobguard.operate.manual_runs import next_repeat
from jobguard.operate.release_holders import run_to_stop, stop_run
from jobguard.runs.keys import Occurrence
from jobguard_store.backup.restore import REVISIONS_SKIPPED
from tests.simulation.days.simulated import Stage
from tests.simulation.fleet import store
from tests.simulation.fleet.backups import backup_of
from tests.simulation.owed.hosts.application import JOB, Application
from tests.simulation.owed.hosts.reminder import reminders_client
from tests.simulation.owed.hosts.script import Script
from tests.simulation.owed.idle_time import IdleTime
from tests.simulation.owed.ledger import AGAIN, Ask, Ledger, Listed, Said, due_of, now, utc

_ANN = schedules.Actor(by="ann", via="cli", reason="the script says so")
_LEASES_S = 35


class Team:
    def __init__(
        self, stage: Stage, script: Script, code: Application, ledger: Ledger, idle: IdleTime
    ) -> None:
        self._stage, self._code, self._ledger, self._idle = stage, code, ledger, idle
        self._is_cron, self._client = script.starter == "cron", Client([store.URL])
        self._health = HealthCheck(self._client)
        # Two acts of one kind take turns. Commands wait for a hang's end, and no restore undoes a pause.
        self._deploys, self._store, self._pauses = threading.Lock(), threading.Lock(), threading.Lock()
        self.dues: list[int] = []
        self.reminder_verdicts: list[str] = []

    def look(self) -> None:
        """Note the job's problems, as `status` and the sender of alarms see them."""
        with self._store:
            concerns = job_concerns(self._health.look().items)
        found = [f"[{e.kind.value}] {e.text} {e.fix}" for e in concerns if e.needs_attention]
        self._ledger.looks.append(Said(now(), "trouble" if found else "well", " ".join(found)))

    def list_runs(self) -> None:
        runs = observe.runs(self._client, limit=100).items[::-1]
        self._ledger.listed = [Listed(due_of(each.nominal_time), each.shown_as, each.why) for each in runs]
        self.reminder_verdicts = [run.verdict for run in observe.runs(reminders_client()).items]

    def deploy(self, seconds: int) -> None:
        """Stop all servers, and start new ones after so long."""
        with self._deploys, self._ledger.span("down" if self._code.servers else "deploy"):
            while self._code.servers:
                self._code.servers.popitem()[1].set()
            self._idle.sleep(seconds)
            self._code.start_servers()

    def restart(self, seconds: int) -> None:
        """Shut all servers down without waiting for their job, and start new ones after so long."""
        with self._deploys, self._ledger.span("down" if self._code.servers else "deploy"):
            self._idle.real_time(seconds + _LEASES_S)
            self._code.hasty.update(self._code.servers)
            while self._code.servers:
                self._code.servers.popitem()[1].set()
            time.sleep(seconds)
            self._code.start_servers()

    def roll(self, seconds: int) -> None:
        """Start new servers, and stop the old ones after so long."""
        with self._deploys:
            self._roll(seconds)

    def edit(self, seconds: int) -> None:
        """Deploy other times. For a changed cron line, the manual says to remove the job."""
        with self._deploys:
            if self._is_cron:
                with self._pauses, self._store, self._ledger.span("removed"):
                    schedules.remove(self._client, JOB, actor=_ANN)
            self._code.minute = (self._code.minute + 3) % 10
            self._ledger.moves.append((now(), 60 * self._code.minute))
            self._roll(seconds)

    def _roll(self, seconds: int) -> None:
        with self._ledger.span("deploy"):
            old, self._code.servers = self._code.servers, {}
            self._code.start_servers()
            self._idle.sleep(seconds)
            for stop in old.values():
                stop.set()

    def kill(self, seconds: int) -> None:
        """Kill the process that is at work, and replace a server after so long."""
        if process := next(iter(self._code.at_work), None):
            self._idle.real_time(seconds + _LEASES_S)
            self._code.kill(process)
            with self._ledger.span("kill" if self._code.servers else "down"):
                time.sleep(seconds)
                self._code.start_servers()

    def hang(self, seconds: int) -> None:
        """Let the store answer no host, while its leases run out."""
        with self._store:
            with self._ledger.span("hang"):
                self._idle.real_time(seconds + _LEASES_S)
                self._code.host.reaches_store = False
                time.sleep(seconds)
                self._code.host.reaches_store = True
            # A real store would now answer the requests that wait. Here, they first have to time out.
            time.sleep(6)

    def restore(self, seconds: int) -> None:
        """Take a backup, and restore it after so long."""
        with self._pauses, self._ledger.span("restore"):
            cluster = self._stage.store
            backup = backup_of(cluster.machine)
            self._idle.sleep(seconds)
            backup.compact_revision = backup.revision = backup.revision + REVISIONS_SKIPPED
            with self._store:
                cluster.become(backup, cluster.cluster_id + 1)
                self._client = Client([store.URL])
                self._health = HealthCheck(self._client)
            self._idle.real_time(_LEASES_S)

    def fail(self, pieces: int) -> None:
        self._code.pieces_to_fail = pieces

    def pause(self, seconds: int) -> None:
        with self._pauses, self._ledger.span("pause"):
            schedules.pause(self._client, JOB, actor=_ANN)
            self._idle.sleep(seconds)
            schedules.resume(self._client, JOB, actor=_ANN)

    def late_call(self, _: int) -> None:
        """Call the line once more, as a host does that has just booted."""
        if self._is_cron:
            self._code.start_line()

    def repeat(self, runs_back: int) -> None:
        if self._is_cron:
            self._ledger.asks.append(Ask(now(), "again", 0))
            self._code.start_line(again=True)
        else:
            self._again(utc(self.dues[-1 - runs_back :][0]))

    def paste(self, _: int) -> None:
        """Paste the command with which an alarm advises a repeat."""
        self.look()
        status = self._ledger.looks[-1]
        # A person reads the mail, which may be older than the status.
        alarms = [mail.text for mail in self._ledger.mails[-1:] if mail.kind == "failure"]
        if status.kind == "trouble" and (advice := AGAIN.search(" ".join([*alarms, status.text]))):
            try:
                self._again(datetime.fromisoformat(advice[2]))
            except JobguardError as error:
                self._ledger.refused_advice.append(Said(now(), advice[0], str(error)))

    def stopped_repeat(self, _: int) -> None:
        self.repeat(0)
        time.sleep(7)
        with self._store:
            run = run_to_stop(self._client, JOB)
            stop_run(self._client, run, actor=_ANN)
        self._ledger.asks.append(Ask(now(), "stop", due_of(run.nominal_time)))

    def _again(self, planned: datetime) -> None:
        with self._store:
            next_repeat(self._client, observe.run_id(Occurrence(JOB, planned)), actor=_ANN)
        self._ledger.asks.append(Ask(now(), "repeat", due_of(planned)))
