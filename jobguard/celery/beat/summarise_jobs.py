"""Keep the summary of each job while this beat leads. See `runs.job_summary`.

A new leader first reads the verdicts that no summary counts yet, and from then on watches for new ones.

Invariant: each verdict is counted once. The revision up to which all are counted is written in the same
transaction as the summaries.
"""

import time
from collections.abc import Iterable, Iterator, Sequence
from dataclasses import dataclass, field
from itertools import groupby
from typing import TypeVar

from jobguard.celery.beat.changes import Changes
from jobguard.celery.beat.plan_and_publish import Leader
from jobguard.celery.beat.send_as_leader import Stale, isolated
from jobguard.etcd.txn import get_op
from jobguard.etcd.wire import KeyValue, RequestOp
from jobguard.runs import history_transactions
from jobguard.runs.job_summary import JobDays, JobSummary, Summarised, ended_after, summed_up, with_pace
from jobguard.runs.records.encoding import Record, decode
from jobguard.runs.records.run import Done
from jobguard.runs.transaction_parts import TOGETHER, Seen, Written, first, kvs, see

R = TypeVar("R", bound=Record)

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
            self._counted = self._last_written()
        if self._changes is None:
            self._read_older(self._counted.record.revision)
        else:
            self._waiting += [kv for kv in self._changes.take() if kv.value]
            if self._changes.missed_some():
                self.close()
                return
        for verdicts in list(_parts(self._waiting)):
            self._write(verdicts)
            del self._waiting[: len(verdicts)]  # now, because the next part may fail

    def close(self) -> None:
        if self._changes is not None:
            self._changes.close()
        self._counted, self._changes, self._waiting = None, None, []

    def _last_written(self) -> Seen[Summarised]:
        found = self.leader.client.get(self.leader.keys.summarised())
        return see(found, Summarised) or Seen(Summarised(revision=0), 0)

    def _read_older(self, counted: int) -> None:
        asked = ended_after(self.leader.keys, counted, limit=_PAGE)
        answer = self.leader.client.txn(success=[RequestOp(request_range=asked)])
        found = list(kvs(answer, 0))
        if len(found) == _PAGE:
            # The limit may have cut off some verdicts of the last revision. The next round reads them again.
            self._waiting = [kv for kv in found if kv.mod_revision != found[-1].mod_revision]
            self._next = 0.0
            return
        self._waiting = found
        self._changes = Changes(self.leader.client)
        self._changes.start({asked.key: True}, answer.revision)

    def _write(self, verdicts: Sequence[KeyValue]) -> None:
        assert self._counted is not None
        keys, client = self.leader.keys, self.leader.client
        ended = self._by_job(verdicts)
        answer = client.txn(success=[get_op(key(job)) for job in ended for key in (keys.summary, keys.days)])
        summaries, days = {}, {}
        for position, (job, dones) in enumerate(ended.items()):
            with isolated(f"the summary of {job}"):
                summary = _known(first(answer, 2 * position), JobSummary())
                known = _known(first(answer, 2 * position + 1), JobDays())
                summaries[job], ended_days = summed_up(summary, dones)
                if ended_days:
                    days[job] = known.followed_by(ended_days)
                    summaries[job] = with_pace(summaries[job], days[job])
        newest = verdicts[-1]
        step = history_transactions.summarise(keys, self.leader.fence, self._counted, newest, summaries, days)
        outcome = self.leader.send(step)
        if not isinstance(outcome, Written):
            raise Stale("the summaries of jobs")
        self._counted = Seen(Summarised(revision=int(newest.mod_revision)), outcome.revision)

    def _by_job(self, verdicts: Iterable[KeyValue]) -> dict[str, list[Done]]:
        ended: dict[str, list[Done]] = {}
        for kv in verdicts:
            with isolated(f"the summary of {kv.key.decode(errors='replace')}"):
                ended.setdefault(self.leader.keys.parts(kv.key)[1], []).append(decode(kv.value, Done))
        return ended


def _known(kv: KeyValue | None, unknown: R) -> R:
    return decode(kv.value, type(unknown)) if kv else unknown


def _parts(verdicts: Iterable[KeyValue]) -> Iterator[list[KeyValue]]:
    """Divide verdicts, which come in the order of their revisions, into parts for one transaction each."""
    part: list[KeyValue] = []
    for _, together in groupby(verdicts, key=lambda kv: kv.mod_revision):
        revision = list(together)
        if part and len({_job(kv) for kv in (*part, *revision)}) > TOGETHER:
            yield part
            part = []
        part += revision
    if part:
        yield part


def _job(kv: KeyValue) -> bytes:
    return kv.key.rpartition(b"/")[0]
