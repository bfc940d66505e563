"""Estimate how much space the history of each job takes, without reading all of it."""

from collections import defaultdict
from collections.abc import Iterator, Sequence
from dataclasses import dataclass

from jobguard.etcd.client import EtcdClient
from jobguard.etcd.txn import name_of, prefix_end
from jobguard.etcd.wire import KeyValue
from jobguard.runs.history_budget import weight
from jobguard.runs.keys import RUN_RECORDS, SUBTASKS_ONCE, Keys

_SAMPLE = 20  # keys from each end of a job's history
_PAGE_MAX = 1000


@dataclass(slots=True)
class JobHistory:
    """The verdicts of one job. `bytes` includes the other records of their runs."""

    job: str = ""
    verdicts: int = 0
    bytes: float = 0.0
    revision: int = 0  # of the newest record that was seen


def weigh_jobs(client: EtcdClient) -> list[JobHistory]:
    keys = Keys(client.namespace)
    found: dict[str, JobHistory] = defaultdict(JobHistory)
    for part in (*RUN_RECORDS, SUBTASKS_ONCE):
        for job, count, sample in _by_job(client, keys.prefix(part)):
            history = found[job]
            history.job = job
            history.verdicts += count if part == "done" else 0
            history.bytes += count * _mean_weight(sample)
            history.revision = max(history.revision, *(kv.mod_revision for kv in sample))
    return [each for each in found.values() if each.verdicts]


def weigh_audit(client: EtcdClient) -> tuple[int, float]:
    """Return the number of audit entries, and their bytes."""
    prefix = Keys(client.namespace).prefix("audit")
    oldest = client.range(prefix, prefix_end(prefix), limit=_SAMPLE).kvs
    count, sample = _with_newest(client, prefix, oldest)
    return count, count * _mean_weight(sample)


def _by_job(client: EtcdClient, prefix: bytes) -> Iterator[tuple[str, int, Sequence[KeyValue]]]:
    """Yield each job below `prefix`, with the number of its keys and some of them."""
    start, limit = prefix, _SAMPLE
    while (page := client.range(start, prefix_end(prefix), limit=limit)).kvs:
        jobs: dict[bytes, list[KeyValue]] = defaultdict(list)
        for kv in page.kvs:
            jobs[kv.key[len(prefix) :].partition(b"/")[0]].append(kv)
        *whole, (last, oldest) = jobs.items()
        yield from ((_name(job), len(kvs), kvs) for job, kvs in whole)
        count, sample = _with_newest(client, prefix + last + b"/", oldest)
        yield _name(last), count, sample
        start = max(prefix_end(prefix + last + b"/"), page.kvs[-1].key + b"\0")
        # Read many small histories in one page, and only a sample of a large one.
        limit = min(4 * limit, _PAGE_MAX) if count <= 3 * _SAMPLE else _SAMPLE


def _with_newest(client: EtcdClient, prefix: bytes, oldest: Sequence[KeyValue]) -> tuple[int, list[KeyValue]]:
    newest = client.range(prefix, prefix_end(prefix), limit=_SAMPLE, sort_order="DESCEND")
    return newest.count, [*oldest, *newest.kvs]


def _mean_weight(sample: Sequence[KeyValue]) -> float:
    return sum(map(weight, sample)) / max(len(sample), 1)


def _name(segment: bytes) -> str:
    return name_of(segment.decode(errors="replace"))
