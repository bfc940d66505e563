"""The team's project: one job, whose tasks write the ledger."""

from collections.abc import Callable, Iterator
from contextlib import contextmanager, suppress
from datetime import datetime, timedelta
from typing import Any

from celery import Celery
from celery.schedules import crontab, schedstate

import jobguard
from jobguard import schedules
from tests.simulation.fleet import fleet, standard_library
from tests.simulation.owed.ledger import Call, Ledger, due_of, now, utc
from tests.simulation.owed.script import DAY, FIRST_DUE, Script

RETRY_S = 20


class Application:
    """The team changes the job's name, its task's name and its `offset`, and plants the mishaps."""

    def __init__(self, script: Script, ledger: Ledger, sleep: Callable[[float], None]) -> None:
        self.script, self.ledger, self._sleep = script, ledger, sleep
        self.job, self.task, self.offset = "export", "shop.export", 0
        self.bugs: list[tuple[float, type[Exception]]] = []
        self.next_call_s = self.calls_to_fail = 0
        last = max((step.at + max(step.n, 0) for step in script.steps), default=FIRST_DUE)
        # A frequent job's report comes soon after the last act, and a daily job's on each morning.
        self.report_at = 15 * 3600 if script.every == DAY else (last + script.work_s) // 120 * 120 + 300

    def app(self, *, guarded: bool = True) -> Celery:
        settings = {
            "beat_schedule": self.entries(),
            "jobguard_jobs": {"*": self.script.policy},
            "jobguard_notify": ["mailto://relay.example?to=ops@example.org"],
            "jobguard_daily_report": f"{utc(self.report_at):%H:%M}",
            "result_expires": None,
        }
        return fleet.make_app(settings, self._add_tasks, guarded=guarded)

    def entries(self) -> dict[str, Any]:
        ledger = self.ledger

        class IfThereIsWork(crontab):  # type: ignore[misc]
            def is_due(self, last_run_at: datetime) -> schedstate:
                is_due = self.now().timestamp() % 120 < 1 and self.now() > last_run_at
                has_work = not ledger.meets(now(), now(), "no work")
                return schedstate(is_due and has_work, 120 - self.now().timestamp() % 120)

        times = (IfThereIsWork if self.script.source == "class" else crontab)(*self._cron().split()[:2])
        # An interval in the code has no offset. To move it, the team makes it a crontab.
        if self.script.is_interval and not self.offset:
            times = timedelta(seconds=self.script.every)
        entry = {"task": self.task, "schedule": times, "options": self._options()}
        yearly = {"task": "ordinary", "args": [0], "schedule": crontab(0, 0, "*", 1, 1)}
        return {"yearly": yearly} | ({} if self.script.source == "run time" else {self.job: entry})

    def definition(self) -> schedules.Definition:
        policy, options = self.script.policy, self._options()
        times: dict[str, Any] = {"cron": self._cron()}
        if self.script.is_interval:
            times = {"every_seconds": self.script.every, "offset_seconds": self.offset % self.script.every}
        return schedules.Definition(task=self.task, policy=policy, options=options, **times)

    def latest_due(self) -> int:
        return int(now()) - (int(now()) - FIRST_DUE - self.offset) % self.script.every

    def _cron(self) -> str:
        if self.script.every == DAY:
            return f"{utc(FIRST_DUE + self.offset):%-M %-H} * * *"
        return f"{self.offset // 60 % 2}-59/2 * * * *"

    def _options(self) -> dict[str, int]:
        return {"expires": self.script.expires} if self.script.expires else {}

    def _add_tasks(self, app: Celery) -> None:
        shape = self.script.shape
        lock = {"jobguard": {"lock": ["piece"]}} if shape == "locked subtasks" else {}

        @app.task(name="ordinary", shared=False, lazy=False)
        def ordinary(seconds: float) -> None:
            with self.ledger.span("busy"):
                span = self.ledger.spans[-1]
                _at_exit(lambda: setattr(span, "until", min(span.until, now())))
                self._sleep(seconds)

        @app.task(name="part", shared=False, lazy=False, **lock)
        def part(piece: int) -> None:
            with self._noted(piece):
                self._work(self.script.work_s * piece / 2, may_fail=piece == 2)

        @app.task(name=self.task, bind=True, shared=False, lazy=False)
        def export(task: Any) -> None:
            with self._noted(0) as call:
                with suppress(jobguard.Unavailable):
                    since = jobguard.current().last_success
                    call.last_success = since and due_of(since)
                if "subtasks" in shape:
                    part.delay(1)
                    part.delay(2)
                    call.how = "sent"
                    return
                try:
                    self._work(self.script.work_s, may_fail=True)
                except ValueError as error:
                    if shape == "retries" and task.request.retries < 1:
                        call.how = "retry"
                        raise task.retry(exc=error, countdown=RETRY_S) from None
                    raise

    def _work(self, seconds: float, *, may_fail: bool) -> None:
        seconds, self.next_call_s = max(seconds, self.next_call_s), 0
        bug = next((error for until, error in self.bugs if now() < until and may_fail), None)
        if self.calls_to_fail and may_fail:
            bug, self.calls_to_fail = ValueError, self.calls_to_fail - 1
        self._sleep(1 if bug else seconds)
        if bug:
            raise bug("it is broken")

    @contextmanager
    def _noted(self, piece: int) -> Iterator[Call]:
        def end(how: str) -> None:
            call.ended, call.how = min(call.ended, now()), how if call.how == "running" else call.how

        run = jobguard.parent_run()
        call = Call(run.job, due_of(run.nominal_time), run.nominal_time.microsecond % 1000 > 0, piece, now())
        self.ledger.calls.append(call)
        _at_exit(lambda: end("killed"))
        try:
            yield call
        except BaseException as error:
            end("failed" if isinstance(error, ValueError) else "stopped")
            raise
        end("done")


def _at_exit(call: Callable[[], None]) -> None:
    standard_library.system.running.on_exit.append(call)
