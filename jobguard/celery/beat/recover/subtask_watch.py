"""Look after the open accounts of subtasks while this beat leads: settle them, or give subtasks up.

Workers report what happens. This adds what no worker can report: that time has passed, that a worker has
died, or that a queue has no worker. `runs/subtasks/patience` decides what follows from that.

All this runs in a thread of its own, because it waits for the broker and for the workers' answers.
"""

import time
from collections.abc import Iterator
from datetime import datetime
from typing import Any

import msgspec
from celery import Celery

from jobguard.celery.beat.leader_store import LeaderStore, isolated
from jobguard.celery.beat.recover.lookout import WorkerWatch
from jobguard.celery.beat.schedule.job import occurrence_text
from jobguard.etcd.txn import compare_mod, delete_op
from jobguard.etcd.wire import int64
from jobguard.observe.reader import Reader
from jobguard.observe.records_by_job import RecordsByRun, read_again
from jobguard.runs.keys import Occurrence
from jobguard.runs.records.encoding import first_readable, readable
from jobguard.runs.records.subtasks import Failing, OpenAccount, Origin, Outstanding, Tally
from jobguard.runs.subtasks import transactions
from jobguard.runs.subtasks.counting import SubtaskReport
from jobguard.runs.subtasks.patience import Sight
from jobguard.runs.subtasks.problems import RETIRED_FOR
from jobguard.runs.transaction_parts import only_if

_ROUND_S = 2.0
_IDLE_S = 5.0
# A round ends after this time, because what it knows of the workers is getting old.
_BUSY_S = 5.0
_PROBLEMS_S = 10.0


class SubtaskWatch:
    def __init__(self, app: Celery, *, all_guarded: bool) -> None:
        self._app = app
        self._all_guarded = all_guarded
        self._accounts: _Accounts | None = None

    def round(self, store: LeaderStore) -> float:
        """Do what the open accounts need, and return the seconds until the next round."""
        if self._accounts is None or self._accounts.store is not store:
            self._accounts = _Accounts(store, WorkerWatch(self._app, store, all_guarded=self._all_guarded))
        return self._accounts.round()


class _Accounts:
    """The open accounts and the jobs' problems during one term of leadership."""

    def __init__(self, store: LeaderStore, workers: WorkerWatch) -> None:
        self.store = store
        self._workers = workers
        self._reader = Reader(store.client)
        self._accounts = RecordsByRun(store.keys, "open-accounts", OpenAccount)
        self._problems_at = 0.0
        self._tallies_seen = 0

    def round(self) -> float:
        try:
            read_again(self._reader, [self._accounts])
            accounts = list(self._accounts.records.values())
            now = self.store.clock()
            sight = self._workers.sight(accounts, now)
            until = time.monotonic() + _BUSY_S
            for account, gives_up in self._due(accounts, sight, now):
                if time.monotonic() > until:
                    return 0.0
                run = account.origin.occurrence
                with isolated(f"updating the subtasks of {occurrence_text(run)}"):
                    self._update(run, sight if gives_up else None)
            if time.monotonic() >= self._problems_at:
                self._follow_problems(now)
                self._problems_at = time.monotonic() + _PROBLEMS_S
        except Exception:
            self._workers.lose_touch()
            raise
        return _ROUND_S if accounts else _IDLE_S

    def _due(
        self, accounts: list[OpenAccount], sight: Sight | None, now: datetime
    ) -> Iterator[tuple[OpenAccount, bool]]:
        """Yield the accounts that need an update, each with whether subtasks may have to be given up."""
        keys = self.store.keys
        opened = None
        for account in accounts:
            if account.sent or account.cut:
                yield account, False
            elif account.look_at:
                if sight and (account.look_at <= now or not sight.dead.isdisjoint(account.holders)):
                    yield account, True
            else:
                if opened is None:
                    opened = {
                        kv.key for kv in self._reader.read_one(self._reader.part("open", keys_only=True))
                    }
                if keys.open(account.origin.occurrence) not in opened:
                    yield account, False

    def _update(self, run: Occurrence, sight: Sight | None = None) -> None:
        """Bring an account up to date. If a worker does that at the same time, the next round looks again."""
        store = self.store
        keys = self.store.keys
        try:
            seen = store.send(transactions.look(keys, run, store.clock(), may_fail=True))
        # A newer version of jobguard has written the record.
        except msgspec.DecodeError:
            return
        # The run's records were trimmed, and only its account is left.
        if not seen.is_known:
            store.send(only_if([store.fence.holds()], delete_op(keys.open_account(run))))
            return
        tally = seen.tally.record if seen.tally else None
        if seen.account:
            origin = seen.account.record.origin
        elif tally:
            origin = self._origin(run, tally)
        else:
            return
        sight = self._workers.with_lengths(sight, tally) if sight and tally else None
        store.send(transactions.store(keys, origin, seen, SubtaskReport(), sight, store.fence))

    def _origin(self, run: Occurrence, tally: Tally) -> Origin:
        policies: dict[str, Any] = {"tolerated": tally.tolerated, "timeout_s": tally.timeout_s}
        return Origin(ns=self.store.keys.namespace, job=run.job, nominal=run.stamp, **policies)

    def _follow_problems(self, now: datetime) -> None:
        """Delete the subtask problems of removed jobs, and update the runs that have no open account.

        Such a run may have an `Outstanding` record instead, or a tally that ends its job's problem.
        """
        store = self.store
        keys = self.store.keys
        reader = self._reader
        reading = reader.read_parts("failed-subtasks", "unreported-subtasks", "outstanding-subtasks")
        failing, unreported, outstanding = reading.ranges
        for kv in outstanding:
            for record in readable([kv], Outstanding):
                self._update(Occurrence(keys.parts(kv.key)[1], record.nominal))
                store.send(only_if([compare_mod(kv.key, kv.mod_revision)], delete_op(kv.key)))
        for kv in (*failing, *unreported):
            if (problem := first_readable([kv], Failing)) is None:
                continue
            job = keys.parts(kv.key)[1]
            since = self._tallies_seen or kv.mod_revision
            changed = reader.part("subtasks", job, keys_only=True, min_mod_revision=int64(since))
            schedule, tallies = reader.read(keys.schedule(job), changed).ranges
            if not schedule and now - problem.at >= RETIRED_FOR:
                store.send(only_if([compare_mod(kv.key, kv.mod_revision)], delete_op(kv.key)))
                continue
            for tally in tallies:
                self._update(keys.occurrence(tally.key))
        self._tallies_seen = reading.revision + 1
