"""Play a script with real beats and workers in virtual time. Install the simulated library first."""

import logging
import threading
import time
import traceback
from collections import Counter, deque
from collections.abc import Callable, Sequence
from contextlib import suppress
from types import SimpleNamespace
from typing import Any
from unittest import mock

from jobguard.alarms import notify
from jobguard.errors import JobguardError
from jobguard.runs.records.encoding import decode
from jobguard.runs.records.run import Open
from tests.simulation.days.simulated import Stage
from tests.simulation.fleet.histories import Told
from tests.simulation.fleet.partings import part
from tests.simulation.fleet.records import records
from tests.simulation.fleet.standard_library import EPOCH
from tests.simulation.owed.idle_time import IdleTime
from tests.simulation.owed.ledger import ZERO, Ledger, Said, now
from tests.simulation.owed.nights.judge import judge
from tests.simulation.owed.nights.script import Script, Step, begin_of, night_of
from tests.simulation.owed.nights.team import Team

logger = logging.getLogger(__name__)

# This long after a night has begun, all that can end has ended, and all alarms are due.
_CALM_S = 2 * 3600
_STEP_S = 20
_ALARM_S = 20


def live(script_of: Callable[[int], Script], seeds: Sequence[int], _: object, whole_log: bool) -> list[Told]:
    """Play and judge the scripts of some seeds, each in a fork. Tell of the one that this process has."""
    (seed,) = part(seeds, 1)
    play = Play(script_of(seed))
    told = Told(seed)
    if whole_log:
        play.log.lines = deque()
    try:
        play.run()
        told.failure = "".join(f"{each}\n" for each in judge(play.script, play.ledger, play.team.verdicts))
    except Exception:  # noqa: BLE001 - any error is told
        told.failure = traceback.format_exc()
    told.verdicts = dict(Counter(each.how for each in play.ledger.calls))
    told.alarms = sum(each.kind == "failure" for each in play.ledger.mails)
    told.log = [*play.log.lines, "--- the ledger", *play.ledger.story()] if whole_log else []
    return [told]


class Play(Stage):
    team: Team

    def __init__(self, script: Script) -> None:
        super().__init__("redis", 3600.0)
        self.script = script
        self.ledger = Ledger()
        self._idle = IdleTime()
        mailbox = SimpleNamespace(
            name="mailto", tags=(), has_incidents=False, url_digest="", deliver=self._on_mail
        )
        mock.patch.object(notify, "services", return_value=[mailbox]).start()

    def run(self) -> None:
        self.kernel.run(ZERO - EPOCH + begin_of(0) - 6)
        team = self.system.start(self.host, "team", self._live)
        while team.alive:
            had_work = self._has_work()
            self.play_until(self.kernel.now + 1)
            if had_work and not self._has_work():
                self._idle.real_time()
            self._idle.skip(self._next_event())
        if self.log.mistakes:
            raise RuntimeError(self.log.mistakes[0])

    def _next_event(self) -> float:
        # An alarm needs some rounds, and waits for a beat that has just taken over.
        if any(call.how == "failed" and now() < call.ended + _ALARM_S for call in self.ledger.calls):
            return now()
        if self._has_work() or self.ledger.meets(now() - 1, now(), "hold"):
            return now() + _STEP_S
        night = night_of(now())
        times = (self.script.due(job, each) for job in self.script.leaders for each in (night, night + 1))
        return min(due for due in times if due > now())

    def _has_work(self) -> bool:
        return any(not decode(kv.value, Open).awaits for kv in records(self.store.machine, "open"))

    def _live(self) -> None:
        self.team = Team(self, self.script, self.ledger, self._idle)
        for step in self.script.steps:
            threading.Thread(target=self._act, args=(step,), daemon=True).start()
        for night in range(self.script.nights):
            self._idle.sleep(begin_of(night) + _CALM_S - now())
            self._idle.real_time(20)
            time.sleep(20)
            self.team.look_calmly()

    def _act(self, step: Step) -> None:
        self._idle.sleep(begin_of(step.night) + step.at - now())
        logger.info("--- %s", step)
        # A command may refuse, for example if there is no such run. The team then gives up.
        with suppress(JobguardError):
            getattr(self.team, step.act)(step.job, step.n)

    def _on_mail(self, message: Any) -> None:
        body = message.body.partition("To run commands")[0]
        self.ledger.mails.append(Said(now(), message.kind, f"{message.title}\n{body}"))
