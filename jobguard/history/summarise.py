"""Add verdicts to the summaries of their jobs. See `runs.job_summary`.

The leading beat does this all the time. Where no beat leads, it is done before verdicts are deleted.

Invariant: each verdict is counted once. The revision up to which all are counted is compared and written in
the same transaction as the summaries.
"""

import logging
import time
from collections.abc import Iterable, Iterator, Sequence
from itertools import groupby
from typing import TypeVar

from jobguard.etcd.client import EtcdClient
from jobguard.etcd.txn import get_op
from jobguard.etcd.wire import KeyValue, RequestOp
from jobguard.runs import trimming
from jobguard.runs.job_summary import JobDays, JobSummary, Summarised, ended_after, summed_up, with_pace
from jobguard.runs.keys import Keys
from jobguard.runs.records.encoding import Record, decode, first_readable
from jobguard.runs.records.run import Done
from jobguard.runs.transaction_parts import TOGETHER, Seen, first, kvs, see

log = logging.getLogger("jobguard.history")

R = TypeVar("R", bound=Record)

_PAGE = 5000
_LONGEST_S = 10.0  # a host's command waits for this; the next call continues


def catch_up(client: EtcdClient) -> None:
    """Count the verdicts that no summary counts yet, unless a beat does. Raises ServerError."""
    keys, until = Keys(client.namespace), time.monotonic() + _LONGEST_S
    if has_beat(client):
        return
    counted, more = last_counted(client, keys), True
    while more and time.monotonic() < until:
        verdicts, more, _ = read_uncounted(client, keys, counted.record.revision, _PAGE)
        for part in parts(verdicts):
            step = trimming.summarise_on_host(keys, counted, part[-1], *summed(client, keys, part))
            if not step.send(client):
                return  # another process is at it
            counted = last_counted(client, keys)
            if counted.record.revision != part[-1].mod_revision:
                return


def has_beat(client: EtcdClient) -> bool:
    return bool(client.prefix(Keys(client.namespace).prefix("elections", "beat"), keys_only=True).kvs)


def last_counted(client: EtcdClient, keys: Keys) -> Seen[Summarised]:
    return see(client.get(keys.summarised()), Summarised) or Seen(Summarised(revision=0), 0)


def read_uncounted(
    client: EtcdClient, keys: Keys, counted: int, limit: int
) -> tuple[list[KeyValue], bool, int]:
    """Return the oldest verdicts after revision `counted`, whether more follow, and the store's revision."""
    answer = client.txn(success=[RequestOp(request_range=ended_after(keys, counted, limit=limit))])
    found = list(kvs(answer, 0))
    if len(found) < limit:
        return found, False, answer.revision
    # The limit may have cut off some verdicts of the last revision. The next call reads them again.
    return [kv for kv in found if kv.mod_revision != found[-1].mod_revision], True, answer.revision


def summed(
    client: EtcdClient, keys: Keys, verdicts: Sequence[KeyValue]
) -> tuple[dict[str, JobSummary], dict[str, JobDays]]:
    """Return the summaries and days that change by one of the `parts`. Unreadable records are left out."""
    ended = _by_job(verdicts)
    answer = client.txn(success=[get_op(key(job)) for job in ended for key in (keys.summary, keys.days)])
    summaries, days = {}, {}
    for position, (job, dones) in enumerate(ended.items()):
        try:
            summary, ended_days = summed_up(_known(first(answer, 2 * position), JobSummary()), dones)
            if ended_days:
                days[job] = _known(first(answer, 2 * position + 1), JobDays()).followed_by(ended_days)
                summary = with_pace(summary, days[job])
        except Exception:  # a fault in one job must affect no other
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


def _known(kv: KeyValue | None, unknown: R) -> R:
    return decode(kv.value, type(unknown)) if kv else unknown


def parts(verdicts: Iterable[KeyValue]) -> Iterator[list[KeyValue]]:
    """Divide verdicts, which come in the order of their revisions, into parts for one transaction each."""
    part: list[KeyValue] = []
    jobs: set[bytes] = set()
    for _, together in groupby(verdicts, key=lambda kv: kv.mod_revision):
        revision = list(together)
        theirs = {kv.key.rpartition(b"/")[0] for kv in revision}
        if part and len(jobs | theirs) > TOGETHER:
            yield part
            part, jobs = [], set()
        part += revision
        jobs |= theirs
    if part:
        yield part
