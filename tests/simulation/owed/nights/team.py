"""The team's project, whose tasks write the ledger, and what the team does. Each public method is an act."""

import signal
import threading
import time
from collections import Counter
from collections.abc import Callable
from contextlib import suppress
from datetime import datetime, timedelta
from functools import partial
from itertools import count

from celery import Celery
from celery.schedules import crontab

import jobguard
from jobguard import observe, schedules
from jobguard.client import Client
from jobguard.errors import Unavailable
from jobguard.operate.followers import proceed
from jobguard.operate.holds import KeptHold
from jobguard.operate.manual_runs import next_repeat
from jobguard.runs.keys import Occurrence
from tests.simulation.days.simulated import Stage
from tests.simulation.fleet import fleet, own_schedulers, standard_library, store
from tests.simulation.fleet.processes import SimProcess
from tests.simulation.owed.idle_time import IdleTime
from tests.simulation.owed.ledger import AGAIN, Ask, Call, Ledger, Said, due_of, now, utc
from tests.simulation.owed.nights.script import Script, begin_of, night_of
from tests.simulation.owed.team import insist
from tests.simulation.owed.work import DEATH_S

_ANN = schedules.Actor(by="ann", via="cli", reason="the script says so")
_LEASES_S = 45
_WORK_S = 3


class Team:
    """Create it in a simulated process. `verdicts` has what `runs list` showed at each calm look."""

    def __init__(self, stage: Stage, script: Script, ledger: Ledger, idle: IdleTime) -> None:
        self._stage = stage
        self._script = script
        self._ledger = ledger
        self._idle = idle
        self._client = Client([store.URL])
        self._numbers = count(1)
        self._turns = {each: threading.Lock() for each in ("beats", "workers", "store", "pause", "hold")}
        self._to_fail = Counter[str]()
        self._next_call_s = Counter[str]()
        self.verdicts: list[tuple[Said, set[tuple[str, int]]]] = []
        own_schedulers.Reads.table = self._entries()
        self._workers = [self._start("worker", fleet.start_worker) for _ in range(2)]
        self._beats = [self._start_beat() for _ in range(2)]

    # --- the project ---

    def _entries(self) -> dict[str, dict[str, object]]:
        times = {job: utc(self._script.due(job, 0)) for job in self._script.leaders}
        return {
            job: {"task": "work", "args": [job, 0], "schedule": crontab(at.minute, at.hour)}
            for job, at in times.items()
        }

    def _app(self) -> Celery:
        settings = {
            "beat_schedule": self._entries(),
            "jobguard_jobs": {job: {"after": after} for job, after in self._script.leaders.items() if after},
            "jobguard_notify": ["mailto://relay.example?to=ops@example.org"],
            "result_expires": None,
        }
        return fleet.make_app(settings, self._add_task)

    def _add_task(self, app: Celery) -> None:
        @app.task(name="work", shared=False, lazy=False)
        def work(job: str, piece: int) -> None:
            planned = jobguard.parent_run().nominal_time
            call = Call(job, due_of(planned), planned.microsecond % 1000 > 0, piece, now())
            self._ledger.calls.append(call)
            standard_library.system.running.on_exit.append(partial(_end, call, "killed"))
            if job == self._script.with_subtasks and not piece:
                work.delay(job, 1)
                work.delay(job, 2)
                _end(call, "sent")
                return
            self._idle.sleep(self._next_call_s.pop(job, _WORK_S * (1 + piece)))
            if self._to_fail[job]:
                self._to_fail[job] -= 1
                _end(call, "failed")
                raise ValueError("it is broken")
            _end(call, "done")

    def _start(self, role: str, start: Callable[..., SimProcess]) -> SimProcess:
        return start(self._stage.system, self._stage.host, f"{role}{next(self._numbers)}", self._app)

    def _start_beat(self) -> SimProcess:
        return self._start("beat", own_schedulers.starter("reads" if self._script.has_rows else "jobguard"))

    # --- looking ---

    def _status(self) -> Said:
        status = observe.status(self._client)
        problems = (f"[{e.kind.value}] {e.headline} {e.text} {e.fix}" for e in status.attention)
        self._ledger.looks.append(said := Said(now(), status.state, " ".join(problems)))
        return said

    def look_calmly(self) -> None:
        runs = observe.runs(self._client, limit=200).items
        ended = {(run.job, night_of(due_of(run.nominal_time))) for run in runs if run.ended}
        self.verdicts.append((self._status(), ended))

    # --- mishaps ---

    def fail(self, job: str, calls: int) -> None:
        self._to_fail[job] = calls

    def slow(self, job: str, seconds: int) -> None:
        self._next_call_s[job] = seconds

    def fail_over(self, _job: str, _n: int) -> None:
        """Kill the older beat, which leads, and start another."""
        with self._turns["beats"]:
            self._idle.real_time(_LEASES_S)
            self._beats.pop(0).signal(signal.SIGKILL)
            self._beats.append(self._start_beat())
            time.sleep(25)

    def kill(self, _job: str, seconds: int) -> None:
        with self._turns["workers"], self._ledger.span("kill"):
            self._idle.real_time(DEATH_S + _LEASES_S)
            self._workers.pop(0).signal(signal.SIGKILL)
            time.sleep(seconds)
            self._workers.append(self._start("worker", fleet.start_worker))

    def no_store(self, _job: str, seconds: int) -> None:
        with self._turns["store"], self._ledger.span("no store"):
            self._idle.real_time(seconds + _LEASES_S)
            self._stage.store.shut_down()
            time.sleep(seconds)
            self._stage.store.start_again()

    # --- commands ---

    def repeat(self, job: str, nights_back: int) -> None:
        self._again(job, self._planned(job, nights_back))

    def paste(self, _job: str, _n: int) -> None:
        """Paste the command with which `status` advises a repeat."""
        with suppress(Unavailable):
            if advice := AGAIN.search(self._status().text):
                self._ledger.asks.append(Ask(now(), f"advice {advice[1]}", due_of(_time(advice[2]))))
                self._again(advice[1], _time(advice[2]))

    def backfill(self, job: str, nights: int) -> None:
        """Backfill the latest nights, but none from before the jobs existed."""
        window = job, utc(begin_of(max(night_of(now()) - nights + 1, 0))), utc(now() - 1)
        if runs := schedules.preview_backfill(self._client, *window).count:
            for run in schedules.backfill(self._client, *window, count=runs, actor=_ANN):
                self._ledger.asks.append(Ask(now(), f"repeat {job}", due_of(run.nominal)))

    def trigger(self, job: str, _n: int) -> None:
        schedules.trigger(self._client, job, actor=_ANN)

    def proceed(self, job: str, nights_back: int) -> None:
        planned = self._planned(job, nights_back)
        proceed(self._client, observe.run_id(Occurrence(job, planned)), actor=_ANN)
        self._ledger.asks.append(Ask(now(), f"proceed {job}", due_of(planned)))

    def pause(self, job: str, seconds: int) -> None:
        with self._turns["pause"], self._ledger.span(f"pause {job}"):
            schedules.pause(self._client, job, actor=_ANN)
            self._idle.sleep(seconds)
            insist(partial(schedules.resume, self._client, job, actor=_ANN))

    def hold(self, _job: str, seconds: int) -> None:
        with self._turns["hold"]:
            kept = KeptHold(self._client, _ANN, lasts=timedelta(hours=1), ttl_s=3600)
            with self._ledger.span("hold"):
                while not insist(kept.standstill).is_reached:
                    time.sleep(2)
                with self._ledger.span("migration"):
                    self._idle.sleep(seconds)
                insist(kept.end)

    def _planned(self, job: str, nights_back: int) -> datetime:
        return utc(self._script.due(job, night_of(now()) - nights_back))

    def _again(self, job: str, planned: datetime) -> None:
        started = next_repeat(self._client, observe.run_id(Occurrence(job, planned)), actor=_ANN)
        self._ledger.asks.append(Ask(now(), f"repeat {job}", due_of(started.nominal)))


def _time(stamp: str) -> datetime:
    return datetime.fromisoformat(stamp)


def _end(call: Call, how: str) -> None:
    if call.how == "running":
        call.ended = now()
        call.how = how
