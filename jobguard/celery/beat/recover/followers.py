"""Look after the runs that wait for other jobs: runs/after.py decides, and this module writes."""

import secrets
import time
from collections.abc import Collection
from dataclasses import dataclass
from datetime import datetime

from celery.utils.log import get_logger
from msgspec.structs import replace

from jobguard.celery.beat.leader_store import LeaderStore, isolated
from jobguard.celery.beat.plan.planning import BEHIND
from jobguard.celery.beat.recover.open_runs import OpenRuns
from jobguard.celery.beat.schedule.definitions import Definitions
from jobguard.celery.beat.schedule.job import occurrence_text
from jobguard.jobs.times import DAY, next_look
from jobguard.observe.facts.awaited import PlanningProgress, read_periods
from jobguard.runs import after, beat_transactions
from jobguard.runs.after import Narrow, PlanNow, Supersede, WaitStep
from jobguard.runs.backlog import backlog_of, is_lined_up
from jobguard.runs.periods import RunKind, kind_of
from jobguard.runs.records.run import Ground, Open, Verdict
from jobguard.runs.records.schedule import Control
from jobguard.runs.recovery import End
from jobguard.runs.restore import RESTORED, is_from_backup
from jobguard.runs.transaction_parts import Seen, Written

logger = get_logger("jobguard.beat")

_ROUND_S = 0.25
"""After this time, no further run proceeds in this round. A thousand may, while other jobs are due."""
_NO_CONTROL = Control()


@dataclass(frozen=True)
class Followers:
    store: LeaderStore
    definitions: Definitions

    def advance(self, runs: OpenRuns) -> bool:
        """Do what each waiting run needs. Return whether a run has proceeded."""
        waiting = sorted(runs.awaiting.values(), key=lambda seen: seen.record.nominal)
        records = [seen.record for seen in waiting]
        wanted = (run for record in records for run in after.awaited_runs(record).values())
        periods = read_periods(self.store.reader, wanted, runs.every, self._progress)
        later_alike = after.newest_alike(records)
        now = self.store.clock()
        is_held = bool(self.definitions.hold.active(now))
        busy_jobs = {run.job for run in runs.opened}
        has_proceeded = False
        until = time.monotonic() + _ROUND_S
        for seen in waiting:
            record = seen.record
            control = self.definitions.controls.get(record.job)
            step = after.decide(
                record,
                periods,
                now=now,
                control=control.record if control else _NO_CONTROL,
                is_held=is_held,
                later_alike=later_alike.get(record.occurrence),
            )
            with isolated(occurrence_text(record.occurrence)):
                self._carry_out(self._after_restore(record) or step, seen, busy_jobs, now)
            if isinstance(step, PlanNow):
                has_proceeded = True
                busy_jobs.add(record.job)
                if time.monotonic() > until:
                    break
        return has_proceeded

    def _progress(self, job: str) -> PlanningProgress:
        if (planned := self.definitions.planned.get(job)) is None:
            return PlanningProgress()
        cursor = planned.cursor.record
        return PlanningProgress(next_look(planned.job.times, cursor.nominal), cursor)

    def _after_restore(self, record: Open) -> WaitStep | None:
        store = self.store
        if store.past.is_replayed(record):
            return Narrow(replace(record, cluster=store.cluster))
        if is_from_backup(record, store.cluster):
            return End(Verdict.MISSED, RESTORED, ground=Ground.RESTORED)
        return None

    def _carry_out(self, step: WaitStep, seen: Seen[Open], busy_jobs: Collection[str], now: datetime) -> None:
        match step:
            case PlanNow():
                self._proceed(seen, now, is_busy=seen.record.job in busy_jobs)
            case Narrow(record):
                self._note(seen, record)
            case Supersede(by):
                reason = "a later run of the job waits for the same runs"
                self._end(seen, End(Verdict.SKIPPED, reason, ground=Ground.SUPERSEDED), blocked_by=by)
            case End():
                self._end(seen, step)

    def _proceed(self, seen: Seen[Open], now: datetime, *, is_busy: bool) -> None:
        """Give a run a new deadline, and a place behind the job's other runs."""
        record = seen.record
        job = self.definitions.job_of(seen)
        # A run that is in the way has begun before the leaders' success, so it does not do this run's work.
        overlap = "allow" if record.overlap == "allow" else "wait"
        start = max(now, record.eta or now)
        deadline = job.latest_start(record.nominal, start) if job else start
        has_own_deadline = job is not None and (job.policy.start_deadline is not None or overlap == "allow")
        if kind_of(record) is RunKind.REPEAT or not has_own_deadline:
            deadline = max(deadline, start + DAY)
        # The run is not late, although it was due long ago.
        not_before = now.replace(microsecond=0)
        run = replace(record, awaits=[], overlap=overlap, deadline=deadline, not_before=not_before)
        store = self.store
        if (
            is_busy
            and is_lined_up(run)
            and backlog_of(store.keys, run.job).send(store.client).is_hopeless(now)
        ):
            self._end(seen, End(Verdict.SKIPPED, BEHIND, ground=Ground.IN_THE_WAY))
        elif self._note(seen, run):
            logger.info("jobguard: %s no longer waits for other jobs", occurrence_text(record.occurrence))

    def _note(self, seen: Seen[Open], record: Open) -> bool:
        store = self.store
        return isinstance(store.send(beat_transactions.note(store.keys, store.fence, seen, record)), Written)

    def _end(self, seen: Seen[Open], end: End, blocked_by: datetime | None = None) -> None:
        store = self.store
        how = {"reason": end.reason, "ground": end.ground, "detail": end.detail, "blocked_by": blocked_by}
        done = seen.record.ended(end.verdict, finished=store.clock(), nonce=secrets.token_hex(8), **how)
        step = beat_transactions.close(store.keys, store.fence, seen, done, None)
        if isinstance(store.send(step), Written):
            logger.warning("jobguard: %s: %s, %s", occurrence_text(done.occurrence), end.verdict, end.reason)
