"""Delete the history that exceeds its limits of age and count. See `summary.trimming` for what must stay.

The leading beat goes through all jobs in turn. Where no beat runs, a host trims its job at the end of a run.
"""

import time
from collections.abc import Sequence
from dataclasses import dataclass, field
from datetime import timedelta
from typing import Self

from jobguard.etcd.client import EtcdClient
from jobguard.etcd.txn import prefix_end
from jobguard.etcd.wire import KeyValue, RangeResponse
from jobguard.history.notes import forget_old_notes
from jobguard.history.one_offs import REMEMBERED, forget_ended_jobs, remove_finished
from jobguard.history.summarise import catch_up, has_beat
from jobguard.jobs.times import CLOCK_LIMIT_S
from jobguard.runs import checkpoints
from jobguard.runs.call_limits import Completed
from jobguard.runs.keys import SUBTASKS_ONCE, Keys, Occurrence
from jobguard.runs.records.encoding import first_readable
from jobguard.runs.records.run import Done
from jobguard.runs.summary import trimming
from jobguard.runs.transaction_parts import Fence, see
from jobguard.settings import Settings

# This many records are read or deleted at a time.
_STEP = 50
# A run may have 100,000 completed calls, and the store serves no other write while it deletes.
_CALLS_AT_ONCE = 500
_ONE_OFFS_EVERY_S = 3600.0
_ROUND_S = 10.0
_ALL_S = 600.0
"""While there is nothing to delete, all jobs are looked at within this time, but at most two in a second."""
_PAUSE_MIN_S = 0.5


@dataclass(frozen=True, slots=True)
class HistoryLimits:
    """Limits of the history: `count` verdicts of each job, `audits` audit entries, and none older than `age`.

    A verdict records how a run ended. The last one of a planned job stays, however old it is.
    """

    count: int = 1000
    age: timedelta = timedelta(days=400)
    audits: int = 10_000

    @classmethod
    def of(cls, settings: Settings) -> Self:
        return cls(settings.history_count, timedelta(days=settings.history_days), settings.audit_count)


def first_keys(
    client: EtcdClient, prefix: bytes, limit: int = _STEP, *, counted: bool = False
) -> RangeResponse:
    return client.range(prefix, prefix_end(prefix), limit=limit, keys_only=True, uncounted=not counted)


def delete_runs(
    client: EtcdClient, runs: Sequence[Occurrence], fence: Fence | None = None, *, forget_job: bool = False
) -> None:
    """Delete all records of up to 60 ended runs of one job. With `forget_job`, its summary goes, too."""
    trimming.trim(Keys(client.namespace), fence, runs, forget_job=forget_job).send(client)
    forget_completed_calls(client, runs)


def forget_completed_calls(client: EtcdClient, runs: Sequence[Occurrence]) -> None:
    """Delete what `"window": "run"` has recorded for these runs of one job, if their history is gone."""
    keys = Keys(client.namespace)
    for run in runs if first_keys(client, keys.prefix(SUBTASKS_ONCE, runs[0].job), 1).kvs else ():
        while calls := first_keys(client, keys.completed_within(run), _CALLS_AT_ONCE).kvs:
            if not trimming.forget_calls_within(keys, run, calls[-1].key).send(client):
                break


def _delete_unneeded(
    client: EtcdClient, job: str, verdicts: Sequence[KeyValue], count: int, fence: Fence | None = None
) -> list[KeyValue]:
    """Delete those of `verdicts` that may go, and return them. The job has `count` verdicts in all."""
    keys = Keys(client.namespace)
    if gone := trimming.needed(keys, job).send(client).unneeded(keys, verdicts):
        delete_runs(client, [keys.occurrence(kv.key) for kv in gone], fence, forget_job=len(gone) == count)
    return gone


def trim_on_host(client: EtcdClient, job: str) -> None:
    """Keep a job's verdicts within the default count, unless there is a beat, which may keep more."""
    oldest = first_keys(client, Keys(client.namespace).prefix("done", job), counted=True)
    if oldest.count >= HistoryLimits().count + _STEP and not has_beat(client):
        catch_up(client)
        _delete_unneeded(client, job, oldest.kvs, oldest.count)


@dataclass
class Trimmer:
    """Trims a namespace's whole history, one step at a time. The leading beat calls `round`."""

    client: EtcdClient
    limits: HistoryLimits = HistoryLimits()
    # This has the next key to look at in each part of the namespace.
    _resume_at: dict[str, bytes] = field(default_factory=dict)
    # The audit log is checked seldom, because each look counts all its entries.
    _audit_at: float = 0.0
    _others_at: float = 0.0
    _one_offs_at: float = 0.0

    def __post_init__(self) -> None:
        self._keys = Keys(self.client.namespace)

    def round(self, fence: Fence, jobs: int) -> float:
        """Delete the oldest verdicts of the next job, and other old records. Return the seconds to pause.

        `jobs` is the size of the schedule. There is no pause while there is something to delete, so this
        keeps pace with any number of workers.
        """
        has_deleted = self._trim_verdicts(fence)
        if time.monotonic() >= self._audit_at:
            has_deleted |= self._trim_audit(fence)
        if time.monotonic() >= self._others_at:
            self._trim_completed_calls(fence)
            self._trim_orphans(fence)
            self._others_at = time.monotonic() + _ROUND_S
        if time.monotonic() >= self._one_offs_at:
            now = self.client.store_time()
            remove_finished(self.client, now, REMEMBERED, self.limits.age)
            forget_ended_jobs(self.client, now)
            forget_old_notes(self.client, now)
            self._one_offs_at = time.monotonic() + _ONE_OFFS_EVERY_S
        return 0.0 if has_deleted else min(max(_ALL_S / max(jobs, 1), _PAUSE_MIN_S), _ROUND_S)

    def _next_page(self, part: str, limit: int = _STEP) -> Sequence[KeyValue]:
        """Return the next keys of a part of the namespace. After the last page, the first one follows."""
        prefix = self._keys.prefix(part)
        start = self._resume_at.get(part) or prefix
        page = self.client.range(start, prefix_end(prefix), limit=limit, keys_only=True, uncounted=True).kvs
        self._resume_at[part] = page[-1].key + b"\0" if len(page) == limit else b""
        return page

    def _trim_verdicts(self, fence: Fence) -> bool:
        """Trim the next job, even one that was removed from the schedule. Return True if it deleted any."""
        is_first = not self._resume_at.get("done")
        if not (page := self._next_page("done", 1)):
            return not is_first and self._trim_verdicts(fence)
        job = self._keys.parts(page[0].key)[1]
        prefix = self._keys.prefix("done", job)
        self._resume_at["done"] = prefix_end(prefix)
        # Read only one verdict first, because there is usually nothing to delete.
        oldest = self.client.range(prefix, prefix_end(prefix), limit=1)
        surplus = oldest.count - self.limits.count
        can_be_read = first_readable(oldest.kvs, Done) is not None
        if surplus < _STEP and can_be_read and not self._is_past(oldest.kvs[0]):
            return False
        gone = list(self.client.range(prefix, prefix_end(prefix), limit=_STEP, uncounted=True).kvs)
        if surplus < _STEP:
            gone = [kv for kv in gone if self._is_past(kv)]
            if gone and len(gone) == oldest.count and self.client.get(self._keys.schedule(job)):
                gone.pop()
        gone = gone and _delete_unneeded(self.client, job, gone, oldest.count, fence)
        # Take the same job again only if more is left, because a look that finds nothing leads to a pause.
        if len(gone) == _STEP and (surplus >= 2 * _STEP or self._is_past(gone[-1])):
            self._resume_at["done"] = prefix
        return bool(gone)

    def _is_past(self, kv: KeyValue) -> bool:
        done = first_readable([kv], Done)
        return done is not None and done.finished < self.client.store_time() - self.limits.age

    def _trim_audit(self, fence: Fence) -> bool:
        oldest = first_keys(self.client, self._keys.prefix("audit"), counted=True)
        gone = [kv.key for kv in oldest.kvs]
        if oldest.count < self.limits.audits + _STEP:
            past = self._keys.audit(self.client.store_time() - self.limits.age, "")
            gone = [key for key in gone if key < past]
        if gone:
            trimming.forget(fence, gone).send(self.client)
        self._audit_at = 0.0 if len(gone) == _STEP else time.monotonic() + _ALL_S
        return bool(gone)

    def _trim_orphans(self, fence: Fence) -> None:
        """Delete records that belong to no open run and no verdict, such as those that came late."""
        keys = self._keys
        for part in ("checkpoints", "subtasks"):
            if runs := [keys.occurrence(kv.key) for kv in self._next_page(part)]:
                checkpoints.forget_orphans(keys, fence, runs).send(self.client)
        for kv in self._next_page(SUBTASKS_ONCE, 1):
            run = keys.occurrence(kv.key)
            self._resume_at[SUBTASKS_ONCE] = prefix_end(keys.completed_within(run))
            forget_completed_calls(self.client, [run])

    def _trim_completed_calls(self, fence: Fence) -> None:
        """Delete old records of completed calls that have no lease, because the store granted none."""
        for key in [kv.key for kv in self._next_page("completed") if not kv.lease]:
            seen = see(self.client.get(key), Completed)
            # Workers compare `until` with the store's clock, which they know to a second.
            if seen and seen.record.until < self.client.store_time() - timedelta(seconds=CLOCK_LIMIT_S):
                trimming.forget_call(self._keys, fence, seen).send(self.client)
