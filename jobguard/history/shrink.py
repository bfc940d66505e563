"""Delete history until it fits a size: first what an operator is least likely to miss.

Each stage cuts the largest histories first. So a frequent job loses hours before a yearly one loses anything.

Invariant: only deletions are sent, because a full store accepts nothing else. They need no leadership, and
several processes may send them at the same time.
"""

import sys
from collections.abc import Iterator, Sequence
from dataclasses import dataclass, field
from datetime import timedelta
from typing import NamedTuple

from jobguard.etcd.client import EtcdClient
from jobguard.etcd.txn import prefix_end
from jobguard.etcd.wire import KeyValue
from jobguard.history.one_offs import remove_finished
from jobguard.history.weigh import JobHistory, weigh_audit
from jobguard.runs import history_transactions
from jobguard.runs.history_budget import is_routine, needed
from jobguard.runs.keys import SUBTASKS_ONCE, Keys, Occurrence
from jobguard.runs.records.encoding import readable
from jobguard.runs.records.run import Done
from jobguard.runs.transaction_parts import TOGETHER

_LOWERED = 0.8  # each round cuts the largest histories at least to this part of their size
_AUDIT_SHARE = 1 / 4
_CALLS_AT_ONCE = 500  # a run may have 100,000, and the store serves no other write while it deletes
_SOON, _NEVER = timedelta(minutes=1), timedelta.max


class _Stage(NamedTuple):
    routine_only: bool
    spared: int  # the newest verdicts of each job that still exists
    one_offs: tuple[timedelta, timedelta] | None = None  # how long they stay after a success, and otherwise


_STAGES = (
    _Stage(routine_only=True, spared=sys.maxsize),  # a removed one-off is never among the largest
    _Stage(routine_only=True, spared=10),
    _Stage(routine_only=True, spared=10, one_offs=(_SOON, _NEVER)),
    _Stage(routine_only=False, spared=10),
    _Stage(routine_only=True, spared=1),
    _Stage(routine_only=False, spared=1, one_offs=(_SOON, _SOON)),
)


def forget_completed_calls(client: EtcdClient, keys: Keys, runs: Sequence[Occurrence]) -> None:
    """Delete what `"window": "run"` has recorded for these runs of one job, if their history is gone."""

    def first_calls(prefix: bytes, limit: int) -> Sequence[KeyValue]:
        return client.range(prefix, prefix_end(prefix), limit=limit, keys_only=True).kvs

    for run in runs if first_calls(keys.prefix(SUBTASKS_ONCE, runs[0].job), 1) else ():
        while calls := first_calls(keys.completed_within(run), _CALLS_AT_ONCE):
            if not history_transactions.forget_calls_within(keys, run, calls[-1].key).send(client):
                break


@dataclass
class Shrink:
    """One attempt to shrink the history. `size` is what is left of it, in bytes."""

    client: EtcdClient
    jobs: Sequence[JobHistory]
    size: float
    unsummarised_too: bool = False  # routine verdicts may go although no summary counts them
    deleted: int = 0
    unsummarised: int = 0  # of the deleted verdicts
    _keys: Keys = field(init=False)

    def __post_init__(self) -> None:
        self._keys = Keys(self.client.namespace)

    def to(self, target: float) -> None:
        self._cut_audit(_AUDIT_SHARE * target)
        for stage in _STAGES:
            if self.size <= target:
                return
            if stage.one_offs:
                remove_finished(self.client, self.client.store_time(), *stage.one_offs)
            self._cut_jobs(stage, target)

    def _cut_audit(self, target: float) -> None:
        count, size = weigh_audit(self.client)
        if size <= target:
            return
        prefix, surplus = self._keys.prefix("audit"), count - max(int(count * target / size), 1)
        if surplus and (
            oldest := self.client.range(prefix, prefix_end(prefix), limit=surplus, keys_only=True).kvs
        ):
            self.client.delete(prefix, oldest[-1].key + b"\0")
            self.size -= size * surplus / count

    def _cut_jobs(self, stage: _Stage, target: float) -> None:
        existing = {
            self._keys.parts(kv.key)[1]
            for part in ("schedules", "once")
            for kv in self.client.prefix(self._keys.prefix(part), keys_only=True).kvs
        }
        spared = dict.fromkeys(existing, stage.spared)
        left = sorted(self.jobs, key=lambda each: each.revision)
        while left := [each for each in left if each.verdicts > spared.get(each.job, 0)]:
            if self.size <= target:
                return
            level, exhausted = min(_LOWERED, target / self.size) * max(each.bytes for each in left), set()
            for history in [each for each in left if each.bytes >= level]:
                if self.size <= target:
                    return
                keep = int(history.verdicts * level / history.bytes)
                self._cut(history, keep, spared.get(history.job, 0), stage.routine_only)
                if history.verdicts > keep:
                    exhausted.add(history.job)
            left = [each for each in left if each.job not in exhausted]

    def _cut(self, history: JobHistory, keep: int, spared: int, routine_only: bool) -> None:
        """Delete the oldest verdicts of a job that may go, until `keep` are left."""
        prefix = self._keys.prefix("done", history.job)
        count = int(self.client.range(prefix, prefix_end(prefix), count_only=True).count)
        for part in self._dispensable(history.job, count, spared, routine_only) if count > keep else ():
            gone = part[: count - keep]
            count -= len(gone)
            runs = [run for run, _ in gone]
            history_transactions.trim(self._keys, None, runs, forget_job=not count).send(self.client)
            forget_completed_calls(self.client, self._keys, runs)
            self.deleted += len(gone)
            self.unsummarised += sum(is_unsummarised for _, is_unsummarised in gone)
            if count <= keep:
                break
        left = history.bytes * count / history.verdicts
        self.size -= history.bytes - left
        history.verdicts, history.bytes = count, left

    def _dispensable(
        self, job: str, count: int, spared: int, routine_only: bool
    ) -> Iterator[list[tuple[Occurrence, bool]]]:
        """Yield the runs that may go, the oldest first, in parts for one transaction each.

        Each run comes with whether its verdict is still missing from the summary.
        """
        need = needed(self._keys, job).send(self.client)

        def may_go(kv: KeyValue, done: Done, is_last: bool) -> bool:
            # Hosts may start a job again after an operator has removed it.
            if need.prevents_duplicate(done.nominal) or (is_last and done.trigger == "host"):
                return False
            if kv.mod_revision > need.summarised:
                return self.unsummarised_too and is_routine(done)
            return is_routine(done) or not routine_only

        prefix = self._keys.prefix("done", job)
        start, unread = prefix, count - spared
        while unread > 0:
            page = self.client.range(start, prefix_end(prefix), limit=min(unread, TOGETHER))
            part = [
                (done.occurrence, kv.mod_revision > need.summarised)
                for kv in page.kvs
                for done in readable([kv], Done)
                if may_go(kv, done, not page.more and kv is page.kvs[-1])
            ]
            if part:
                yield sorted(part)  # by key, a repeat would come before the run that it repeats
            if not page.more:
                return
            start, unread = page.kvs[-1].key + b"\0", unread - len(page.kvs)
