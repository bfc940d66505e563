"""Keep the summary of each job while this beat leads. See `history.summarise`.

A new leader first reads the verdicts that no summary counts yet, and from then on watches for new ones.
"""

import time
from collections.abc import Sequence
from dataclasses import dataclass, field

from jobguard.celery.beat.changes import Changes
from jobguard.celery.beat.leader import Leader
from jobguard.celery.beat.leader_transactions import Stale
from jobguard.etcd.wire import KeyValue
from jobguard.history.summarise import last_counted, parts, read_uncounted, summed
from jobguard.runs import history_transactions
from jobguard.runs.job_summary import Summarised
from jobguard.runs.transaction_parts import Seen, Written

_ROUND_S = 3.0
_PAGE = 1000


@dataclass
class Summaries:
    """Writes the summaries during one term of leadership. The scheduler often calls `round`."""

    leader: Leader
    _counted: Seen[Summarised] | None = None
    _changes: Changes | None = None  # None while older verdicts are being read
    _waiting: list[KeyValue] = field(default_factory=list)  # verdicts that are not counted yet
    _next: float = 0.0

    def round(self) -> None:
        """Count new verdicts every few seconds."""
        if time.monotonic() < self._next:
            return
        self._next = time.monotonic() + _ROUND_S
        if self._counted is None:
            self._counted = last_counted(self.leader.client, self.leader.keys)
        if self._changes is None:
            self._read_older(self._counted.record.revision)
        else:
            self._waiting += [kv for kv in self._changes.take() if kv.value]
            if self._changes.missed_some():
                self.close()
                return
        for verdicts in list(parts(self._waiting)):
            self._write(verdicts)
            del self._waiting[: len(verdicts)]  # now, because the next part may fail

    def close(self) -> None:
        if self._changes is not None:
            self._changes.close()
        self._counted, self._changes, self._waiting = None, None, []

    def _read_older(self, counted: int) -> None:
        keys, client = self.leader.keys, self.leader.client
        self._waiting, more, revision = read_uncounted(client, keys, counted, _PAGE)
        if more:
            self._next = 0.0
            return
        self._changes = Changes(client)
        self._changes.start({keys.prefix("done"): True}, revision)

    def _write(self, verdicts: Sequence[KeyValue]) -> None:
        assert self._counted is not None
        keys = self.leader.keys
        summaries, days = summed(self.leader.client, keys, verdicts)
        newest = verdicts[-1]
        step = history_transactions.summarise(keys, self.leader.fence, self._counted, newest, summaries, days)
        outcome = self.leader.send(step)
        if not isinstance(outcome, Written):
            raise Stale("the summaries of jobs")
        self._counted = Seen(Summarised(revision=int(newest.mod_revision)), outcome.revision)
