"""Find the definition with which an open run began, if its job was changed or removed since.

A run finishes with the definition that it began with. Its record need not store that, because its
create_revision says when it was opened. Each transaction that changes or removes a definition keeps a copy
for the open runs (`beat_transactions.keep_for_open_runs`).

Invariant: no attempt continues the work of an earlier one with another task or other arguments.
"""

from collections.abc import Collection
from contextlib import suppress
from dataclasses import dataclass, field, replace
from datetime import datetime, timedelta
from itertools import batched

import msgspec

from jobguard.celery.beat.leader_store import LONG_AGO, LeaderStore
from jobguard.celery.beat.schedule.job import ScheduledJob, stored_job
from jobguard.errors import ConfigurationError
from jobguard.jobs.times import At
from jobguard.operate.schedules import record_at
from jobguard.runs.records.run import Open
from jobguard.runs.records.schedule import StoredSchedule
from jobguard.runs.summary import trimming
from jobguard.runs.transaction_parts import TOGETHER, Seen

OTHER_CALL = (
    "the job's task or arguments have changed since this run began, and the store has no copy of the "
    "original message: start the run again with --start-over"
)
_ROUTE = ("queue", "exchange", "exchange_type", "routing_key", "priority")
# Copies of definitions that no run needs are looked for this often.
_TIDY = timedelta(minutes=1)


@dataclass
class OriginalJobs:
    """Remembers the former definitions that open runs need, during one term of leadership.

    `source` is where this beat's schedule comes from.
    """

    store: LeaderStore
    source: str
    _records: dict[tuple[str, int], StoredSchedule | None] = field(default_factory=dict)
    _tidy_at: datetime = LONG_AGO

    def job_of(self, opened: Seen[Open], present: ScheduledJob | None) -> ScheduledJob | None:
        """Return the job by which to send a run; None if this beat has none. `present` is today's job."""
        asked = opened.record.job, opened.create_revision
        if asked not in self._records:
            self._records[asked] = record_at(self.store.client, self.store.keys, *asked)
        if (record := self._records[asked]) is None:
            return present
        try:
            original = stored_job(_sendable(record, present))
        # The definition has a policy that only a newer version knows.
        except ConfigurationError:
            return None
        if present and _sends_the_same(present, record):
            return replace(present, policy=original.policy)
        if record.portable or (record.is_from_scheduler and record.source == self.source):
            # If the job is from this beat's scheduler, its entry is compared with the original when it is
            # sent.
            return original
        # Only the former code had the message. A run that has not started yet can begin with the new one.
        return replace(present, refusal=OTHER_CALL) if present and opened.record.claimed else present

    def forget_closed(self, opened: Collection[Seen[Open]]) -> None:
        """Forget the definitions that none of the `opened` runs needs, and delete their copies."""
        if self._records:
            needed = {(seen.record.job, seen.create_revision) for seen in opened}
            self._records = {asked: record for asked, record in self._records.items() if asked in needed}
        if (now := self.store.clock()) >= self._tidy_at:
            self._tidy_at = now + _TIDY
            unneeded = self._unneeded_copies()
            for part in batched(unneeded, TOGETHER, strict=False):
                self.store.send(trimming.forget(self.store.fence, part))

    def _unneeded_copies(self) -> list[bytes]:
        # The runs are read after the copies, because a run that is opened later needs none of these.
        client = self.store.client
        keys = self.store.keys
        copies = client.prefix(keys.prefix("former"), keys_only=True).kvs
        opened_at: dict[str, list[int]] = {}
        for run in client.prefix(keys.prefix("open"), keys_only=True).kvs if copies else ():
            opened_at.setdefault(keys.parts(run.key)[1], []).append(int(run.create_revision))
        unneeded = []
        for kv in copies:
            # A newer version may have written the key in another form.
            with suppress(ValueError):
                job, revisions = keys.when_active(kv)
                if not any(revision in revisions for revision in opened_at.get(job, ())):
                    unneeded.append(kv.key)
        return unneeded


def _sends_the_same(present: ScheduledJob, record: StoredSchedule) -> bool:
    now = present.stored or present.definition(record.since, record.version)
    return record.calls_the_same(now) and (not record.portable or record.options == now.options)


def _sendable(record: StoredSchedule, present: ScheduledJob | None) -> StoredSchedule:
    """Return a former definition with today's route, and with times that need none of the former code."""
    if record.times is None:
        record = msgspec.structs.replace(record, fingerprint=At(record.since).fingerprint)
    if present is None or present.task != record.task:
        return record
    # Use today's route, because the deploy may have stopped the workers of the former queue.
    options = {name: value for name, value in record.options.items() if name not in _ROUTE}
    route = {name: value for name, value in present.options.items() if name in _ROUTE}
    return msgspec.structs.replace(record, options=options | route)
