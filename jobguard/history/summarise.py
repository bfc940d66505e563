"""Add verdicts to the summaries of their jobs. See `summary.job_summary`.

The leading beat does this all the time. Where no beat leads, it is done before verdicts are deleted.

Invariant: each verdict is counted once. The mark, which says up to which revision all are counted, is
compared and written in the same transaction as the summaries. So counting needs no leadership.
"""

import logging
import math
import time
from collections.abc import Callable, Iterable, Iterator, Sequence
from itertools import groupby
from threading import Event

from jobguard.errors import ServerError
from jobguard.etcd.client import EtcdClient
from jobguard.etcd.space import is_full
from jobguard.etcd.txn import get_op, keys_read, ranges_read
from jobguard.etcd.wire import KeyValue, RequestOp
from jobguard.runs.keys import Keys
from jobguard.runs.records.encoding import Record, decode, first_readable
from jobguard.runs.records.run import Done
from jobguard.runs.summary import trimming
from jobguard.runs.summary.job_summary import (
    JobDays,
    JobSummary,
    Summarised,
    ended_after,
    summed_up,
    with_pace,
)
from jobguard.runs.transaction_parts import TOGETHER, Seen, see
from jobguard.system.threads import BackgroundWork
from jobguard.watch import Watch

log = logging.getLogger("jobguard.history")

_Mark = Seen[Summarised]

_PAGE = 5000
_ROUND_S = 3.0
# This many verdicts in one round are a burst. A mere stall brings fewer, and a small store must soon delete
# those.
_BURST = 300
_BURST_PAUSE_S = 5.0
_LULL_S = 0.5
# A host's command waits while verdicts are counted, so counting stops after this time. The next call
# continues.
_LONGEST_S = 10.0


class _PausingWatch(Watch):
    def pause(self) -> None:
        """Spare the store the sending of changes. The next `poll` continues where this one has ended."""
        self._disconnect()


class Summariser:
    """Counts new verdicts every few seconds, in a thread of its own, from `start` until `close`.

    It first reads the verdicts that no summary counts yet, and from then on watches for new ones. After an
    error, or if another process has counted meanwhile, it begins again with what the store has.
    """

    def __init__(self, client: EtcdClient) -> None:
        self._client = client
        self._closed = Event()
        self._watch: _PausingWatch | None = None
        self._thread = BackgroundWork("summaries").every(_ROUND_S, self._follow, first_s=0.0)

    def start(self) -> None:
        self._thread.start()

    def close(self) -> None:
        self._closed.set()
        self._thread.close()
        if self._watch is not None:
            self._watch.close()

    def _follow(self) -> None:
        counted, revision = _count_stored(self._client, lambda: not self._closed.is_set())
        done = Keys(self._client.namespace).prefix("done")
        with _PausingWatch(self._client, done, start_revision=revision + 1) as self._watch:
            while counted and not self._closed.is_set():
                verdicts = _round(self._watch, enough=_BURST)
                # Pause in a burst, because runs that wait to start need the store more. Meanwhile, readers
                # add the uncounted verdicts themselves.
                if len(verdicts) >= _BURST:
                    self._watch.pause()
                    self._closed.wait(_BURST_PAUSE_S)
                    verdicts += _round(self._watch, lull_s=_LULL_S)
                if not self._closed.is_set():
                    counted = _count(self._client, counted, verdicts)


def _round(watch: Watch, *, enough: float = math.inf, lull_s: float = math.inf) -> list[KeyValue]:
    """Collect the verdicts of one round. It ends early with `enough` of them, or after a lull."""
    verdicts = list[KeyValue]()
    until = time.monotonic() + _ROUND_S
    while len(verdicts) < enough and (left_s := until - time.monotonic()) > 0:
        if (batch := watch.poll(min(left_s, lull_s))) is None:
            break
        verdicts += (event.kv for event in batch.events if event.kv and event.kv.value)
    return verdicts


def catch_up(client: EtcdClient) -> None:
    """Count the verdicts that no summary counts yet, unless a beat does or the store is full."""
    until = time.monotonic() + _LONGEST_S
    try:
        if not has_beat(client):
            _count_stored(client, lambda: time.monotonic() < until)
    except ServerError as error:
        if not is_full(error):
            raise


def has_beat(client: EtcdClient) -> bool:
    return bool(client.prefix(Keys(client.namespace).prefix("elections", "beat"), keys_only=True).kvs)


def _count_stored(client: EtcdClient, may_continue: Callable[[], bool]) -> tuple[_Mark | None, int]:
    """Count the verdicts after the stored mark. Return what `_count` does, and the revision that was read."""
    keys = Keys(client.namespace)
    counted: _Mark | None = see(client.get(keys.summarised()), Summarised) or Seen(Summarised(revision=0), 0)
    while counted and may_continue():
        asked = ended_after(keys, counted.record.until(counted.mod_revision), limit=_PAGE)
        answer = client.txn(success=[RequestOp(request_range=asked)])
        (page,) = ranges_read(answer)
        if len(page) < _PAGE:
            return _count(client, counted, page), answer.revision
        # The limit may have cut off some verdicts of the last revision. The next page has them again.
        counted = _count(client, counted, (kv for kv in page if kv.mod_revision != page[-1].mod_revision))
    return None, 0


def _count(client: EtcdClient, counted: _Mark, verdicts: Iterable[KeyValue]) -> _Mark | None:
    """Add `verdicts` to the summaries. Return the new mark, or None if the store has changed meanwhile."""
    keys = Keys(client.namespace)
    for part in _parts(verdicts):
        written = trimming.summarise(keys, counted, part[-1], *_summed(client, keys, part)).send(client)
        if written is None:
            return None
        counted = written
    return counted


def _summed(
    client: EtcdClient, keys: Keys, verdicts: Sequence[KeyValue]
) -> tuple[dict[str, JobSummary], dict[str, JobDays]]:
    """Return the summaries and days that change by one of the `_parts`. Unreadable records are left out."""
    ended = _by_job(verdicts)
    answer = client.txn(success=[get_op(key(job)) for job in ended for key in (keys.summary, keys.days)])
    summaries = {}
    days = {}
    stored = iter(keys_read(answer))
    for job, dones in ended.items():
        summary_kv = next(stored)
        days_kv = next(stored)
        try:
            summary, ended_days = summed_up(_known(summary_kv, JobSummary()), dones)
            if ended_days:
                days[job] = _known(days_kv, JobDays()).followed_by(ended_days)
                summary = with_pace(summary, days[job])
        # A fault in one job must not affect the others.
        except Exception:
            log.exception("jobguard: the summary of %s is not updated", job)
        else:
            summaries[job] = summary
    return summaries, days


def _by_job(verdicts: Iterable[KeyValue]) -> dict[str, list[Done]]:
    ended: dict[str, list[Done]] = {}
    for kv in verdicts:
        if done := first_readable([kv], Done):
            ended.setdefault(done.job, []).append(done)
        else:
            log.warning("jobguard: no summary counts %s: it cannot be read", kv.key.decode(errors="replace"))
    return ended


def _known[R: Record](kv: KeyValue | None, unknown: R) -> R:
    return decode(kv.value, type(unknown)) if kv else unknown


def _parts(verdicts: Iterable[KeyValue]) -> Iterator[list[KeyValue]]:
    """Divide verdicts, which come in the order of their revisions, into parts for one transaction each."""
    part: list[KeyValue] = []
    jobs: set[bytes] = set()
    for _, together in groupby(verdicts, key=lambda kv: kv.mod_revision):
        revision = list(together)
        theirs = {kv.key.rpartition(b"/")[0] for kv in revision}
        if part and len(jobs | theirs) > TOGETHER:
            yield part
            part = []
            jobs = set()
        part += revision
        jobs |= theirs
    if part:
        yield part
