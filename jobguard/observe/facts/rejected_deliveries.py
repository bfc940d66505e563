"""Show the deliveries that workers have rejected lately, and which process had the run instead.

The broker delivers the digest's message a second time, and that worker drops it. This list shows that it
happened, and that the first worker had the run.

A worker keeps its last few rejections until it stops. Runs that never started (skipped, missed or late) are
not listed here, because their verdicts say why.
"""

from collections.abc import Iterable
from datetime import datetime

import msgspec

from jobguard.client import Client
from jobguard.etcd.wire import KeyValue, RangeRequest
from jobguard.observe.facts.locks import Holder
from jobguard.observe.ids import run_id
from jobguard.observe.paging import Page, cut
from jobguard.observe.reader import Reader, last_written
from jobguard.runs.keys import Keys
from jobguard.runs.records.encoding import readable
from jobguard.runs.records.worker import RejectedDelivery

# One answer reads at most this many records, which covers at least 125 workers.
LATEST_MAX = 2000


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
    reader = Reader(client, stale)
    snapshot = reader.read(latest_refusals(reader.keys))
    rejected = read_refusals(snapshot.ranges[0])
    matching = [
        refusal for refusal in rejected if job in (None, refusal.job) and run in (None, refusal.run_id)
    ]
    shown, next_cursor = cut(matching, _order, limit, cursor)
    return reader.page(shown, snapshot.revision, next_cursor)


def latest_refusals(keys: Keys, limit: int = LATEST_MAX) -> RangeRequest:
    return last_written(keys.prefix("refusals"), limit)


def read_refusals(kvs: Iterable[KeyValue]) -> list[Refusal]:
    return sorted(map(_refusal, readable(kvs, RejectedDelivery)), key=_order)


def _order(refusal: Refusal) -> str:
    # Count backwards, so that the latest rejection sorts first.
    younger = 10**16 - int(refusal.refused_at.timestamp() * 10**6)
    return f"{younger:016d} {refusal.worker} {refusal.pid} {refusal.task_id}"


def _refusal(record: RejectedDelivery) -> Refusal:
    holder = Holder(
        host=record.holder_host,
        pid=record.holder_pid,
        worker=record.holder_worker,
        fencing_token=record.token,
    )
    return Refusal(
        job=record.job,
        nominal_time=record.nominal,
        run_id=run_id(record.occurrence),
        attempt=record.n,
        retry=record.r,
        task_id=record.task_id,
        reason=record.reason,
        why=_why(record),
        refused_at=record.at,
        host=record.host,
        pid=record.pid,
        worker=record.worker,
        holder=holder if record.token else None,
    )


def _why(record: RejectedDelivery) -> str:
    attempt = f"attempt {record.n}" + (f", retry {record.r}" if record.r else "")
    claimed_by = (
        f" ({record.holder_worker or record.holder_host}, token {record.token})" if record.token else ""
    )
    return f"{record.worker or record.host} pid {record.pid} rejected {attempt}: {record.text}{claimed_by}."
