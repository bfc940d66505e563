"""Watch the workers for the sake of subtasks: which have died, and which cannot report.

A worker that cannot report may be gone long before a subtask's patience ends. So the leading beat asks for
the workers' queues while any account is open, and stores what it has seen for the next leader.
"""

import dataclasses
import time
from dataclasses import dataclass
from datetime import datetime, timedelta
from typing import Any

from celery import Celery
from celery.utils.log import get_logger
from msgspec.structs import replace

from jobguard.celery.ask_broker import queue_lengths
from jobguard.celery.ask_workers import REPORTS, Question, queue_names, why_no_remote_control
from jobguard.celery.beat.leader_store import LeaderStore
from jobguard.etcd.txn import put_op
from jobguard.observe.reader import Reader
from jobguard.observe.records_by_job import RecordsByJob, read_again
from jobguard.runs.records.encoding import encode, first_readable
from jobguard.runs.records.subtasks import Lookout, OpenAccount, Tally
from jobguard.runs.records.worker import Worker
from jobguard.runs.subtasks.patience import ALL_QUEUES, Sight, updated_lookout
from jobguard.runs.transaction_parts import only_if

logger = get_logger("jobguard.beat")

_IN_TOUCH_S = 15.0
"""After an outage of the store or the broker, workers get this long to connect and report."""
# A worker counts as dead if it has had no lease, and has not answered, for this long.
_DEAD_S = 20.0
_ASK_S = 15.0
_ASK_WHILE_IDLE_S = 60.0
_FRESH_S = 5.0
_WRITE_EVERY = timedelta(minutes=1)
_TAKEOVER = timedelta(minutes=5)
"""The lookout is stored every _WRITE_EVERY. The next leader continues it if it is within _TAKEOVER."""


@dataclass(frozen=True, slots=True)
class _Census:
    """Which workers there are. Those that report subtasks are known by their `Worker.incarnation`.

    `served` has the queues of those workers, and `others` the queues of all other workers.
    """

    at: float
    reporting: set[str]
    served: set[str]
    others: set[str]


class WorkerWatch:
    """Finds out which workers are dead, and which queues have workers that cannot report."""

    def __init__(self, app: Celery, store: LeaderStore, *, all_guarded: bool) -> None:
        self._app = app
        self._which_queues = Question(app, "active_queues")
        self._store = store
        self._all_guarded = all_guarded
        self._listed = RecordsByJob(store.keys, "workers", Worker)
        self._census: _Census | None = None
        self._lookout: Lookout | None = None
        self._written: Lookout | None = None
        self._in_touch_since: float | None = None
        self._missing_since: dict[str, float] = {}
        # The lengths of queues are kept until the next census.
        self._lengths: dict[str | None, int | None] = {}
        self._has_failed = False

    def lose_touch(self) -> None:
        self._in_touch_since = None
        self._missing_since = {}

    def sight(self, accounts: list[OpenAccount], now: datetime) -> Sight | None:
        """Keep the lookout up to date. Return what is known, if that is enough to give subtasks up."""
        moment = time.monotonic()
        holders = {name for account in accounts for name in account.holders}
        if holders:
            read_again(Reader(self._store.client), [self._listed])
        unlisted = holders - {worker.incarnation for worker in self._listed.records.values()}
        is_needed = bool(unlisted) or any(account.look_at and account.look_at <= now for account in accounts)
        if self._is_time_to_ask(moment, is_needed=is_needed, has_accounts=bool(accounts)):
            self._ask(now, has_accounts=bool(accounts))
        if self._has_failed or not (self._census and self._lookout):
            return None
        self._in_touch_since = self._in_touch_since or moment
        missing = unlisted - self._census.reporting
        self._missing_since = {name: self._missing_since.get(name, moment) for name in missing}
        if not is_needed or moment - self._in_touch_since < _IN_TOUCH_S:
            return None
        dead = {name for name, since in self._missing_since.items() if moment - since >= _DEAD_S}
        return Sight(self._lookout, self._census.served, dead=dead, missing=missing)

    def with_lengths(self, sight: Sight, tally: Tally) -> Sight | None:
        """Add the lengths of a run's queues. Return None if the broker is silent."""
        if queues := {series.queue for series in tally.senders.values()} - {"", *self._lengths}:
            try:
                self._lengths |= queue_lengths(self._app, sorted(queues))
            except Exception as error:  # noqa: BLE001 - each transport has errors of its own
                self._note_failure(error)
        return None if self._has_failed else dataclasses.replace(sight, lengths=self._lengths)

    def _is_time_to_ask(self, moment: float, *, is_needed: bool, has_accounts: bool) -> bool:
        if self._census is None:
            return True
        age = moment - self._census.at
        if has_accounts:
            return age >= (_FRESH_S if is_needed or self._has_failed else _ASK_S)
        # Keep asking about workers that cannot report. Until they are known to be gone, later subtasks are in
        # doubt.
        return bool(self._census.others) and age >= _ASK_WHILE_IDLE_S

    def _ask(self, now: datetime, *, has_accounts: bool) -> None:
        store = self._store
        keys = self._store.keys
        if self._lookout is None:
            stored = first_readable([store.client.get(keys.lookout())], Lookout)
            is_recent = stored and now - stored.at < _TAKEOVER
            self._lookout = self._written = stored if is_recent else None
            self._lookout = self._lookout or Lookout(since=now - timedelta(seconds=1), at=now)
        read_again(Reader(store.client), [self._listed])
        try:
            answers = self._answers()
        except Exception as error:  # noqa: BLE001 - each transport has errors of its own
            self._note_failure(error)
            self._census = _Census(time.monotonic(), set(), set(), {ALL_QUEUES})
            return
        self._census = self._counted(answers)
        self._lengths = {}
        self._has_failed = False
        lookout = self._lookout = updated_lookout(self._lookout, self._census.others, store.clock())
        written = self._written
        is_stale = (
            not written or replace(written, at=lookout.at) != lookout or now - written.at >= _WRITE_EVERY
        )
        if has_accounts and is_stale:
            store.send(only_if([store.fence.holds()], put_op(keys.lookout(), encode(lookout))))
            self._written = lookout

    def _answers(self) -> dict[str, Any] | None:
        """Ask all workers for their queues. Return None if there is no remote control."""
        try:
            return None if why_no_remote_control(self._app) else self._which_queues.answers()
        except Exception as error:
            if why_no_remote_control(self._app, error):
                return None
            raise

    def _counted(self, answers: dict[str, Any] | None) -> _Census:
        census = _Census(time.monotonic(), set(), set(), set())
        for worker in self._listed.records.values():
            queues = (ALL_QUEUES,) if worker.queues is None else worker.queues
            census.served.update(queues)
        if answers is None and not self._all_guarded:
            census.others.add(ALL_QUEUES)
        for queues in filter(None, (answers or {}).values()):
            namespace, incarnation = queues[0].get(REPORTS) or (None, "")
            is_ours = namespace == self._store.keys.namespace
            (census.served if is_ours else census.others).update(queue_names(queues))
            census.reporting.add(incarnation)
        return census

    def _note_failure(self, error: Exception) -> None:
        if not self._has_failed:
            logger.info("jobguard: no subtask is given up while the broker does not answer: %s", error)
        self._has_failed = True
        self.lose_touch()
