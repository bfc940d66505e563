"""Play a script with real schedulers and clients in virtual time. Install the simulated library first."""

import threading
import time
import traceback
from collections import Counter, deque
from collections.abc import Callable, Sequence
from contextlib import suppress
from importlib import import_module
from math import inf
from types import SimpleNamespace
from typing import Any
from unittest import mock

from jobguard.alarms import notify
from jobguard.alarms.sender import WEB, senders
from jobguard.client import Client
from jobguard.errors import JobguardError
from jobguard.observe.health.jobs import open_run_problems
from jobguard.observe.health.store_health import Cluster, cluster
from jobguard.settings import Settings
from tests.simulation.days.simulated import Stage
from tests.simulation.fleet import store
from tests.simulation.fleet.histories import Told
from tests.simulation.fleet.partings import part
from tests.simulation.owed.hosts.application import Application
from tests.simulation.owed.hosts.judge import Judge
from tests.simulation.owed.hosts.script import PERIOD, REPORT_AT, Script
from tests.simulation.owed.hosts.team import Team
from tests.simulation.owed.idle_time import IdleTime
from tests.simulation.owed.ledger import Ledger, Said, now, utc

_LOOK_S = 7


def live(script_of: Callable[[int], Script], seeds: Sequence[int], _: object, whole_log: bool) -> list[Told]:
    """Play and judge the scripts of some seeds, each in a fork. Tell of the one that this process has."""
    (seed,) = part(seeds, 1)
    play, told = Play(script_of(seed)), Told(seed)
    if whole_log:
        play.log.lines = deque()
    try:
        play.run()
        judge = Judge(play.script, play.ledger, play.team.dues, play.team.reminder_verdicts)
        told.failure = "".join(f"{each}\n" for each in judge.breaks())
        told.named = {each.name: 1 for each in judge.excuses}
    except Exception:  # noqa: BLE001 - any error is told
        told.failure = traceback.format_exc()
    told.verdicts = dict(Counter(each.shown_as for each in play.ledger.listed))
    told.alarms = sum(mail.kind == "failure" for mail in play.ledger.mails)
    told.log = [*play.log.lines, "--- the ledger", *play.ledger.story()] if whole_log else []
    return [told]


class Play(Stage):
    def __init__(self, script: Script) -> None:
        super().__init__("redis", 3600.0)
        self.script, self.ledger, self._idle = script, Ledger(), IdleTime()
        self._code = Application(self, script, self.ledger)
        mailbox = SimpleNamespace(
            name="mailto", tags=(), has_incidents=False, url_digest="", deliver=self._on_mail
        )
        mock.patch.object(notify, "services", return_value=[mailbox]).start()
        # The members' health is expensive, and changes only with a restore.
        self._members: dict[int, Cluster] = {}
        mock.patch.object(import_module("jobguard.observe.views.overview"), "cluster", self._cluster).start()
        if script.is_rare:
            mock.patch.object(open_run_problems, "BUSY_WORKERS_S", PERIOD / 10).start()

    def _cluster(self, client: Client) -> Cluster:
        if self.store.cluster_id not in self._members:
            self._members[self.store.cluster_id] = cluster(client)
        return self._members[self.store.cluster_id]

    def _on_mail(self, message: Any) -> None:
        body = message.body.partition("To run commands")[0]
        self.ledger.mails.append(Said(now(), message.kind, f"{message.title}\n{body}"))

    def _send_alarms(self) -> None:
        """Start the sender of alarms, as the web UI does."""
        settings = Settings(notify=("mailto://relay.example",), daily_report=utc(REPORT_AT).time())
        (sender,) = senders(settings, WEB, Client([store.URL]))
        sender.start()

    def run(self) -> None:
        team = self.system.start(self.host, "team", self._live)
        while team.alive:
            self.play_until(self.kernel.now + 1)
            if self._code.at_work:
                self._idle.real_time()
            # Stop at each minute, because a process with old times may be due then.
            elif self._idle.skip(min(now() // 60 * 60 + 60, self._next_reminder())):
                for scheduler in self._code.schedulers:
                    scheduler.wakeup()
        if mistakes := [each for each in self.log.mistakes if "failed; trying again" not in each]:
            raise RuntimeError(mistakes[0])

    def _next_reminder(self) -> float:
        due = self.script.reminder
        return due if due and now() < due + 1 else inf

    def _live(self) -> None:
        self.team = Team(self, self.script, self._code, self.ledger, self._idle)
        self._code.start_servers()
        self._send_alarms()
        for each in (self._watch, self._cron):
            threading.Thread(target=each, daemon=True).start()
        acts = []
        for at, act, argument in self.script.steps:
            time.sleep(0.5)
            self._idle.sleep(at + 60 * self._code.minute - now())
            acts.append(threading.Thread(target=self._act, args=(act, argument)))
            acts[-1].start()
        for each in acts:
            each.join()
        self._idle.sleep((60 * self._code.minute - now()) % PERIOD + 200)
        self._idle.sleep(REPORT_AT - now())
        # The report takes a round of the sender, and one of its outbox.
        time.sleep(11)
        if (since_due := (now() - 60 * self._code.minute) % PERIOD) < 200:
            self._idle.sleep(200 - since_due)
        self.team.list_runs()
        self.ledger.end = now()

    def _cron(self) -> None:
        while True:
            time.sleep(1 - now() % 1 + 0.01)
            if now() >= 0 and int(now()) % PERIOD == 60 * self._code.minute:
                self.team.dues.append(int(now()))
                for _ in range(self.script.hosts if self.script.starter == "cron" else 0):
                    self._code.start_line()

    def _watch(self) -> None:
        while True:
            time.sleep(_LOOK_S)
            self.team.look()

    def _act(self, act: str, argument: int) -> None:
        # A command may refuse, for example if there is no such run. The team then gives up.
        with suppress(JobguardError):
            getattr(self.team, act)(argument)
