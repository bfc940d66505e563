"""One process's start of one run of an APScheduler job: a `Once` whose planned time the trigger has chosen.

The store cannot compute a trigger's times. So the job's record names only the next one, which is enough to
show it and to notice that it is late.
"""

import logging
from dataclasses import dataclass
from datetime import datetime, timedelta
from typing import Any

from jobguard.apscheduler.names import Work
from jobguard.apscheduler.triggers import Timetable
from jobguard.blocks import Wait
from jobguard.client import Client
from jobguard.history.one_offs import has_ended
from jobguard.jobs.times import At
from jobguard.once import Ended, Once, Turn, _Start
from jobguard.runs import once
from jobguard.runs.keys import stamp
from jobguard.runs.records.run import Verdict
from jobguard.session import Session

log = logging.getLogger("jobguard.apscheduler")

TOGETHER = timedelta(minutes=1)
"""Processes that ask for a run at start-up within this time get the same one."""


@dataclass(frozen=True, slots=True)
class _Times:
    text: str
    fingerprint: str


class Start(Once):
    """Takes the run that is planned for `planned`, or stands by while another process has it."""

    _started_by = "apscheduler"

    def __init__(
        self,
        client: Client,
        name: str,
        work: Work,
        timetable: Timetable,
        planned: datetime,
        *,
        at_start_up: bool,
        queues: bool,
        ttl: float,
    ) -> None:
        self.planned = planned
        self.following = None if timetable.is_one_off else timetable.after(planned)
        self._timetable, self._at_start_up = timetable, at_start_up
        self._wait, self._is_waiting, self._is_stopped = Wait(), False, False
        self._other_times = ""
        super().__init__(client, name, zone="UTC", wait=queues, ttl=ttl)
        self._name_work(work.module, work.function, work.arguments)

    @property
    def stood_by(self) -> bool:
        """Whether this process has seen another one at work on the run."""
        return self._start is not None and self._start.stood_by

    def due(self) -> datetime:
        return self.planned

    def take(self) -> Turn | Ended:
        """Wait until this process has the run, or has nothing to do. `undone` says if no process did it."""
        found = self._take(self._wait)
        if self._other_times:
            log.warning(
                "%r runs %s here, and %s in another process. Unless a deploy has changed that, both run: "
                "give its trigger a fixed start_date and timezone, or give each job its own id",
                *(self.name, self._timetable.text, self._other_times),
            )
        if isinstance(found, Ended) and self._wait.cancelled and not found.done:
            return Ended("the scheduler was shut down", undone=not self.stood_by)
        return found

    def has_begun_elsewhere(self) -> bool:
        now = self._do(once.read(self._keys, self.name, self.planned))
        return bool(now.holder_of(self.planned) or (now.done and now.done.verdict is Verdict.RAN))

    def stop_waiting(self) -> None:
        """Stop waiting for other processes, now and later. A run that is free is still taken."""
        self._is_stopped = True
        if self._is_waiting:
            self._wait.cancel()

    # --- where it differs from a start by cron ---

    def _read_times(self, cron: str, every: str) -> Any:
        latest_start = self.following + self._timetable.jitter if self.following else self.planned
        return _Times(self._timetable.text, At(latest_start).fingerprint)

    def _run_to_join(self, start: _Start, now: once.Situation, me: once.Candidate) -> datetime | None:
        known = now.job.record if now.job else None
        if known is None:
            return None
        if known.text != self._times.text and self.following and not has_ended(known):
            self._other_times = known.text
        is_near = known.latest_run != self.planned and abs(known.latest_run - self.planned) <= TOGETHER
        return known.latest_run if self._at_start_up and is_near and not me.seen else None

    def _wait_for_change(self, revision: int, session: Session, wait: Wait) -> None:
        self._is_waiting = True
        if self._is_stopped:
            wait.cancel()
        else:
            super()._wait_for_change(revision, session, wait)

    def _oddity(self, start: _Start) -> str:
        return ""

    def _ended(self, start: _Start, left: once.Leave) -> Ended:
        if start.other_work:
            why = (
                f"{self.name!r} has run {start.other_work}: unless a deploy changed it, give each its own id"
            )
            return Ended(why, left.done, undone=True)
        verdict = left.done.verdict if left.done else None
        # The process in which a run fails reports that itself.
        return Ended(
            f"the run of {stamp(start.joined or start.planned)}: {left.why}",
            left.done,
            undone=verdict not in (Verdict.RAN, Verdict.FAILED),
        )
