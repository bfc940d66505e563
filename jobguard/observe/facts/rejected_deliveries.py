"""Show the deliveries that workers have rejected lately, and which process had the run instead.

A worker keeps its last few rejections until it stops. Runs that never started (skipped, missed or late) are
not listed here, because their verdicts say why.
"""

from collections.abc import Iterable
from datetime import datetime

import msgspec

from jobguard.client import Client
from jobguard.etcd.wire import KeyValue, RangeRequest
from jobguard.observe.consistent_reads import Page, cut, last_written, read, run_id
from jobguard.observe.facts.locks import Holder
from jobguard.runs.keys import Keys
from jobguard.runs.records.encoding import readable
from jobguard.runs.records.worker import RejectedDelivery

LATEST_MAX = 2000  # records read for one answer: the last ones of at least 125 workers


class Refusal(msgspec.Struct, frozen=True, kw_only=True):
    """A delivery that a worker has rejected. Host, pid and worker are of the process that rejected it.

    `holder` is the process that has the run, or has run it. It is null if there is none.
    """

    job: str
    nominal_time: datetime
    run_id: str
    attempt: int
    retry: int = 0
    task_id: str = ""
    reason: str
    why: str
    refused_at: datetime
    host: str
    pid: int
    worker: str = ""
    holder: Holder | None = None


def refusals(
    client: Client,
    *,
    job: str | None = None,
    run: str | None = None,
    limit: int = 50,
    cursor: str | None = None,
    stale: bool = False,
) -> Page[Refusal]:
    """Return a page of rejected deliveries, the latest first. `run` is the id of a run."""
    keys = Keys(client.namespace)
    snapshot = read(client, [latest_refusals(keys)], stale=stale)
    rejected = read_refusals(snapshot.ranges[0])
    found = [each for each in rejected if job in (None, each.job) and run in (None, each.run_id)]
    shown, next_cursor = cut(found, [order(each) for each in found], limit, cursor)
    return Page(items=shown, next_cursor=next_cursor, revision=snapshot.revision, stale=stale)


def latest_refusals(keys: Keys, limit: int = LATEST_MAX) -> RangeRequest:
    return last_written(keys.prefix("refusals"), limit)


def read_refusals(kvs: Iterable[KeyValue]) -> list[Refusal]:
    return sorted(map(refusal, readable(kvs, RejectedDelivery)), key=order)


def order(refusal: Refusal) -> str:
    younger = 10**16 - int(refusal.refused_at.timestamp() * 10**6)  # sorts the latest first
    return f"{younger:016d} {refusal.worker} {refusal.pid} {refusal.task_id}"


def refusal(told: RejectedDelivery) -> Refusal:
    holder = Holder(
        host=told.holder_host, pid=told.holder_pid, worker=told.holder_worker, fencing_token=told.token
    )
    return Refusal(
        job=told.job,
        nominal_time=told.nominal,
        run_id=run_id(told.occurrence),
        attempt=told.n,
        retry=told.r,
        task_id=told.task_id,
        reason=told.reason,
        why=sentence(told),
        refused_at=told.at,
        host=told.host,
        pid=told.pid,
        worker=told.worker,
        holder=holder if told.token else None,
    )


def sentence(told: RejectedDelivery) -> str:
    attempt = f"attempt {told.n}" + (f", retry {told.r}" if told.r else "")
    held = f" ({told.holder_worker or told.holder_host}, token {told.token})" if told.token else ""
    return f"{told.worker or told.host} pid {told.pid} rejected {attempt}: {told.text}{held}."
