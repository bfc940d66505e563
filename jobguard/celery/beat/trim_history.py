"""Delete old verdicts, audit entries and other records: by number and age, and by the budget of bytes."""

import time
from collections.abc import Callable
from dataclasses import dataclass
from datetime import timedelta

import msgspec

from jobguard.celery.beat.leader import Leader
from jobguard.client import Client
from jobguard.etcd.txn import prefix_end
from jobguard.etcd.wire import KeyValue
from jobguard.history.budget import Budget
from jobguard.history.one_offs import REMEMBERED, forget_ended_jobs, remove_finished
from jobguard.jobs.times import CLOCK_LIMIT_S
from jobguard.runs import checkpoints, history_transactions
from jobguard.runs.call_limits import Completed
from jobguard.runs.history_budget import needed
from jobguard.runs.records.encoding import decode
from jobguard.runs.records.run import Done
from jobguard.runs.transaction_parts import see
from jobguard.settings import Settings

_ONE_OFFS_EVERY_S = 3600.0
_STEP = 50
_ROUND_S = 10.0
_ALL_S = 600.0
"""Within this time, each job has its turn. So with many jobs, the history is trimmed more often."""


@dataclass(frozen=True, slots=True)
class HistoryLimits:
    """Limits of the history: `count` verdicts of each job, `audits` audit entries, and none older than `age`.

    A verdict records how a run ended. The last one of a planned job stays, however old it is.
    """

    count: int = 1000
    age: timedelta = timedelta(days=400)
    audits: int = 10_000

    @classmethod
    def of(cls, settings: Settings) -> "HistoryLimits":
        return cls(settings.history_count, timedelta(days=settings.history_days), settings.audit_count)


class BudgetKeeper:
    """Keeps the budget in every beat, and removes finished one-offs. Both may read thousands of keys."""

    def __init__(self, settings: Settings, leads: Callable[[], object]) -> None:
        self._age, self._leads = timedelta(days=settings.history_days), leads
        self._client, self._budget = Client.from_settings(settings), Budget()
        self._one_offs_at = 0.0

    def round(self) -> float:
        """Delete what is due, and return the seconds until the next round."""
        self._budget.keep(self._client)
        if self._leads() and time.monotonic() >= self._one_offs_at:
            now = self._client.store_time()
            remove_finished(self._client, now, REMEMBERED, self._age)
            forget_ended_jobs(self._client, now)
            self._one_offs_at = time.monotonic() + _ONE_OFFS_EVERY_S
        return self._budget.pause_s


@dataclass
class HistoryTrimmer:
    """Trims the history during one term of leadership. The scheduler calls `round` in each of its turns."""

    leader: Leader
    limits: HistoryLimits = HistoryLimits()
    _from: bytes = b""
    _calls_from: bytes = b""
    _checkpoints_from: bytes = b""
    _next: float = 0.0
    _others_next: float = 0.0

    def round(self) -> None:
        """Every few seconds, delete the oldest verdicts of the next job, and other old records."""
        if time.monotonic() >= self._next:
            self._next = time.monotonic() + min(_ROUND_S, _ALL_S / max(len(self.leader.jobs), 1))
            self._trim_verdicts()
        if time.monotonic() >= self._others_next:
            self._others_next = time.monotonic() + _ROUND_S
            self._trim_audit()
            self._trim_completed_calls()
            self._trim_checkpoints()

    def _trim_verdicts(self) -> None:
        leader, keys = self.leader, self.leader.keys
        everything = keys.prefix("done")
        start, end = self._from or everything, prefix_end(everything)
        first_left = leader.client.range(start, end, limit=1, keys_only=True).kvs
        if not first_left:
            self._from = b""
            return
        job = keys.parts(first_left[0].key)[1]
        prefix = keys.prefix("done", job)
        # Each call trims one job, even one that was removed from the schedule. The next job follows.
        self._from = prefix_end(prefix)
        oldest = leader.client.range(prefix, self._from, limit=_STEP)
        gone = list(oldest.kvs)
        if oldest.count < self.limits.count + _STEP:
            gone = [kv for kv in oldest.kvs if self._is_past(kv)]
            if gone and len(gone) == oldest.count and job in leader.jobs:
                gone.pop()
        gone = gone and leader.send(needed(keys, job)).unneeded(keys, gone)
        if gone:
            ended, forget = [keys.occurrence(kv.key) for kv in gone], len(gone) == oldest.count
            leader.send(history_transactions.trim(keys, leader.fence, ended, forget_job=forget))
        # More may be left. Take the same job again, because a frequent job may add verdicts fast.
        if len(gone) == _STEP:
            self._from, self._next = prefix, 0.0

    def _is_past(self, kv: KeyValue) -> bool:
        try:
            return decode(kv.value, Done).finished < self.leader.clock() - self.limits.age
        except msgspec.DecodeError:
            return False  # written by newer code

    def _trim_audit(self) -> None:
        leader, prefix = self.leader, self.leader.keys.prefix("audit")
        oldest = leader.client.range(prefix, prefix_end(prefix), limit=_STEP, keys_only=True)
        gone = [kv.key for kv in oldest.kvs]
        if oldest.count < self.limits.audits + _STEP:
            past = leader.keys.audit(leader.clock() - self.limits.age, "")
            gone = [key for key in gone if key < past]
        if gone:
            leader.send(history_transactions.forget(leader.fence, gone))
        if len(gone) == _STEP:
            self._others_next = 0.0

    def _trim_checkpoints(self) -> None:
        """Delete the checkpoints of runs whose verdicts were trimmed, by this beat or by an older one."""
        leader, prefix = self.leader, self.leader.keys.prefix("checkpoints")
        start, end = self._checkpoints_from or prefix, prefix_end(prefix)
        part = leader.client.range(start, end, limit=_STEP, keys_only=True).kvs
        self._checkpoints_from = part[-1].key + b"\0" if len(part) == _STEP else b""
        if runs := [leader.keys.occurrence(kv.key) for kv in part]:
            leader.send(checkpoints.forget_orphans(leader.keys, leader.fence, runs))

    def _trim_completed_calls(self) -> None:
        """Delete old records of completed calls that have no lease, because the store granted none."""
        leader, prefix = self.leader, self.leader.keys.prefix("completed")
        start, end = self._calls_from or prefix, prefix_end(prefix)
        part = leader.client.range(start, end, limit=_STEP, keys_only=True).kvs
        self._calls_from = part[-1].key + b"\0" if len(part) == _STEP else b""
        for key in [kv.key for kv in part if not kv.lease]:
            seen = see(leader.client.get(key), Completed)
            # Workers compare `until` with the store's clock, which they know to a second.
            if seen and seen.record.until < leader.clock() - timedelta(seconds=CLOCK_LIMIT_S):
                leader.send(history_transactions.forget_call(leader.keys, leader.fence, seen))
