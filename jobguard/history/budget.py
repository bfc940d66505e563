"""Keep a namespace's history within its budget, so that it never fills the store. See `summary.trimming`.

Every beat does this, whether it leads or not, because no beat can be elected in a full store. Where no beat
does it, hosts do at the end of a run. They share the work by the record under the key history.

While the store is less than a quarter full, a look costs one request.
"""

import logging
import sys
import time
from collections import defaultdict
from collections.abc import Iterator, Sequence
from dataclasses import dataclass, field
from datetime import timedelta
from typing import NamedTuple

from msgspec.structs import replace

from jobguard.errors import JobguardError, NotPermitted, ServerError
from jobguard.etcd.client import EtcdClient
from jobguard.etcd.space import DEFAULT_QUOTA, Space, compact, is_full, read_space
from jobguard.etcd.txn import compare_mod, name_of, prefix_end, put_op
from jobguard.etcd.wire import KeyValue, RangeResponse
from jobguard.history.one_offs import remove_finished
from jobguard.history.summarise import catch_up, has_beat
from jobguard.history.trim import delete_runs, first_keys, trim_on_host
from jobguard.runs.keys import RUN_RECORDS, SUBTASKS_ONCE, Keys, Occurrence
from jobguard.runs.records.encoding import encode, first_readable, readable
from jobguard.runs.records.run import Done
from jobguard.runs.summary.trimming import SHARE, HistoryUse, budget, is_routine, look_every, needed, weight
from jobguard.runs.transaction_parts import TOGETHER

log = logging.getLogger("jobguard.history")

# A sample has this many keys from each end of a job's history.
_SAMPLE = 20
_PAGE_MAX = 1000

# Each round cuts the largest histories to at most this share of their size.
_LOWERED = 0.8
_AUDIT_SHARE = 1 / 4
_SOON = timedelta(minutes=1)
_NEVER = timedelta.max

# The history is cut to this share of its budget, so that the next looks have nothing to do.
SHRUNK_TO = 0.8
_WEIGH_EVERY = timedelta(minutes=10)
# Weighing is rarer with many jobs, because each job costs requests or is read whole.
_WEIGH_EVERY_FOR_JOB = timedelta(milliseconds=50)
_HEAVY_RUN = 16 << 10


# --- how much space the history takes, estimated without reading all of it ----------------------------------


@dataclass(slots=True)
class JobHistory:
    """The verdicts of one job. `bytes` includes the other records of their runs.

    `revision` is the revision of the newest record that was seen.
    """

    job: str = ""
    verdicts: int = 0
    bytes: float = 0.0
    revision: int = 0


def _weigh_jobs(client: EtcdClient) -> list[JobHistory]:
    keys = Keys(client.namespace)
    histories: dict[str, JobHistory] = defaultdict(JobHistory)
    for part in (*RUN_RECORDS, SUBTASKS_ONCE):
        for job, count, sample in _by_job(client, keys.prefix(part)):
            history = histories[job]
            history.job = job
            history.verdicts += count if part == "done" else 0
            history.bytes += count * _mean_weight(sample)
            history.revision = max(history.revision, *(kv.mod_revision for kv in sample))
    return [of_job for of_job in histories.values() if of_job.verdicts]


def _weigh_audit(client: EtcdClient) -> tuple[int, float]:
    """Return the number of audit entries, and their bytes."""
    prefix = Keys(client.namespace).prefix("audit")
    oldest = client.range(prefix, prefix_end(prefix), limit=_SAMPLE, uncounted=True).kvs
    count, sample = _with_newest(client, prefix, oldest)
    return count, count * _mean_weight(sample)


def _by_job(client: EtcdClient, prefix: bytes) -> Iterator[tuple[str, int, Sequence[KeyValue]]]:
    """Yield each job below `prefix`, with the number of its keys and some of them."""
    start = prefix
    limit = _SAMPLE
    while (page := client.range(start, prefix_end(prefix), limit=limit, uncounted=True)).kvs:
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


# --- deleting history until it fits a size ------------------------------------------------------------------
# What an operator is least likely to miss goes first. Each stage cuts the largest histories first, so a
# frequent job loses hours before a yearly one loses anything.
#
# Invariant: only deletions are sent, because a full store accepts nothing else. They need no leadership, and
# several processes may send them at the same time.


class _Stage(NamedTuple):
    """What one stage may delete. It spares the `spared` newest verdicts of each job that still exists.

    `one_offs` says how long one-off jobs stay after a success, and after any other verdict.
    """

    routine_only: bool
    spared: int
    one_offs: tuple[timedelta, timedelta] | None = None


_STAGES = (
    # Removed jobs go first, because a removed one-off is never among the largest histories.
    _Stage(routine_only=True, spared=sys.maxsize),
    _Stage(routine_only=True, spared=10),
    _Stage(routine_only=True, spared=10, one_offs=(_SOON, _NEVER)),
    _Stage(routine_only=False, spared=10),
    _Stage(routine_only=True, spared=1),
    _Stage(routine_only=False, spared=1, one_offs=(_SOON, _SOON)),
)


@dataclass
class Shrink:
    """One attempt to shrink the history. `size` is what is left of it, in bytes.

    With `unsummarised_too`, routine verdicts may be deleted although no summary counts them yet.
    `unsummarised` is how many of the `deleted` verdicts were of that kind.
    """

    client: EtcdClient
    jobs: Sequence[JobHistory]
    size: float
    unsummarised_too: bool = False
    deleted: int = 0
    unsummarised: int = 0
    _keys: Keys = field(init=False)

    def __post_init__(self) -> None:
        self._keys = Keys(self.client.namespace)

    def to(self, target: float) -> None:
        self._cut_audit(_AUDIT_SHARE * target)
        for stage in _STAGES:
            if self.size <= target:
                return
            if stage.one_offs:
                remove_finished(self.client, self.client.store_time(), *stage.one_offs)
            self._cut_jobs(stage, target)

    def _cut_audit(self, target: float) -> None:
        count, size = _weigh_audit(self.client)
        if size <= target:
            return
        prefix = self._keys.prefix("audit")
        surplus = count - max(int(count * target / size), 1)
        if surplus and (oldest := first_keys(self.client, prefix, surplus).kvs):
            self.client.delete(prefix, oldest[-1].key + b"\0")
            self.size -= size * surplus / count

    def _cut_jobs(self, stage: _Stage, target: float) -> None:
        existing = {
            self._keys.parts(kv.key)[1]
            for part in ("schedules", "once")
            for kv in self.client.prefix(self._keys.prefix(part), keys_only=True).kvs
        }
        spared = dict.fromkeys(existing, stage.spared)
        left = sorted(self.jobs, key=lambda of_job: of_job.revision)
        while left := [of_job for of_job in left if of_job.verdicts > spared.get(of_job.job, 0)]:
            if self.size <= target:
                return
            level = min(_LOWERED, target / self.size) * max(of_job.bytes for of_job in left)
            exhausted = set()
            for history in [of_job for of_job in left if of_job.bytes >= level]:
                if self.size <= target:
                    return
                keep = int(history.verdicts * level / history.bytes)
                self._cut(history, keep, spared.get(history.job, 0), stage.routine_only)
                if history.verdicts > keep:
                    exhausted.add(history.job)
            left = [of_job for of_job in left if of_job.job not in exhausted]

    def _cut(self, history: JobHistory, keep: int, spared: int, routine_only: bool) -> None:
        """Delete the oldest verdicts of a job that may go, until `keep` are left."""
        prefix = self._keys.prefix("done", history.job)
        count = int(self.client.range(prefix, prefix_end(prefix), count_only=True).count)
        for part in self._dispensable(history.job, count, spared, routine_only) if count > keep else ():
            gone = part[: count - keep]
            count -= len(gone)
            delete_runs(self.client, [run for run, _ in gone], forget_job=not count)
            self.deleted += len(gone)
            self.unsummarised += sum(is_unsummarised for _, is_unsummarised in gone)
            if count <= keep:
                break
        left = history.bytes * count / history.verdicts
        self.size -= history.bytes - left
        history.verdicts = count
        history.bytes = left

    def _dispensable(
        self, job: str, count: int, spared: int, routine_only: bool
    ) -> Iterator[list[tuple[Occurrence, bool]]]:
        """Yield the runs that may go, the oldest first, in parts for one transaction each.

        Each run comes with whether its verdict is still missing from the summary.
        """
        need = needed(self._keys, job).send(self.client)

        def may_go(kv: KeyValue, done: Done, is_last: bool) -> bool:
            # Hosts may start a job again after an operator has removed it.
            if need.is_kept(done.nominal) or (is_last and done.trigger == "host"):
                return False
            if kv.mod_revision > need.summarised:
                return self.unsummarised_too and is_routine(done)
            return is_routine(done) or not routine_only

        prefix = self._keys.prefix("done", job)
        start = prefix
        unread = count - spared
        while unread > 0:
            page = self.client.range(start, prefix_end(prefix), limit=min(unread, TOGETHER), uncounted=True)
            part = [
                (done.occurrence, kv.mod_revision > need.summarised)
                for kv in page.kvs
                for done in readable([kv], Done)
                if may_go(kv, done, not page.more and kv is page.kvs[-1])
            ]
            if part:
                # Sort by time, because in key order a repeat comes before the run that it repeats.
                yield sorted(part)
            if not page.more:
                return
            start = page.kvs[-1].key + b"\0"
            unread = unread - len(page.kvs)


def weighed(client: EtcdClient) -> Shrink:
    """Weigh the namespace's whole history, and prepare to shrink it."""
    jobs = _weigh_jobs(client)
    return Shrink(client, jobs, sum(history.bytes for history in jobs) + _weigh_audit(client)[1])


# --- when to weigh and to delete ----------------------------------------------------------------------------


@dataclass
class Budget:
    """One process's share in keeping the budget. Call `keep` every `pause_s` seconds."""

    # On a host, a caller waits for `keep`, so the work is left to the beats if possible.
    on_host: bool = False
    pause_s: float = 1.0
    # This is the last look, if the store was too full to record it.
    _unwritten: HistoryUse | None = None
    _warned: frozenset[str] = frozenset()

    def keep(self, client: EtcdClient) -> float:
        """Delete history if it exceeds the budget, and return `pause_s`. Raises JobguardError."""
        space = read_space(client) or _assumed_space(client)
        pause = look_every(space.quota or DEFAULT_QUOTA)
        self.pause_s = pause.total_seconds()
        if space.quota and space.used >= SHARE * space.quota:
            self._take_turn(client, space, pause)
        return self.pause_s

    def _take_turn(self, client: EtcdClient, space: Space, pause: timedelta) -> None:
        stored = client.range(Keys(client.namespace).history())
        last = self._unwritten or first_readable(stored.kvs, HistoryUse) or HistoryUse()
        now = client.store_time()
        if abs(now - last.at) < pause * self._pauses_after(last, client):
            return
        crowded = space.used > space.quota / 2
        settles_at = (last.settles_at or int(stored.revision)) if crowded else 0
        use = replace(last, at=now, revision=int(stored.revision), settles_at=settles_at)
        use = replace(use, weighing=_needs_weighing(client, space, use))
        written = self._write(client, use, stored.kvs[0].mod_revision if stored.kvs else 0)
        if written is None:
            # Another process has taken this turn first.
            return
        if crowded and space.is_etcd and space.compacted < last.revision:
            self._compact(client, last.revision)
        if use.weighing:
            self._write(client, self._weigh_and_shrink(client, space, use), written)

    def _pauses_after(self, last: HistoryUse, client: EtcdClient) -> float:
        """Return how many pauses must pass after the `last` look before this process takes the next."""
        if last.weighing:
            # If the weighing has not ended after ten pauses, its process has probably died.
            return 10
        # A host waits longer if there is a beat. It still looks, in case that beat hangs.
        return 3 if self.on_host and has_beat(client) else 0.5

    def _weigh_and_shrink(self, client: EtcdClient, space: Space, use: HistoryUse) -> HistoryUse:
        shrink = weighed(client)
        if shrink.size > (limit := _allowed(space, use, shrink.size)):
            self._shrink(shrink, limit)
        left = _verdicts(client)
        return replace(
            use,
            weighing=False,
            weighed_at=use.at,
            jobs=len(shrink.jobs),
            verdict_bytes=int(shrink.size / max(left.count, 1)),
            settles_at=int(left.revision) if shrink.deleted else use.settles_at,
        )

    def _shrink(self, shrink: Shrink, limit: int) -> None:
        catch_up(shrink.client)
        shrink.to(SHRUNK_TO * limit)
        fix = shrink.client.endpoints.kind.more_room
        if shrink.deleted:
            self._warn_once(
                "jobguard: the history has reached its budget of %.1f MiB, so old verdicts are deleted "
                f"early, successes first. To keep more, {fix}",
                limit / (1 << 20),
            )
        if shrink.size > limit:
            self._warn_once(
                "jobguard: the history exceeds its budget of %.1f MiB, and the rest of it is still needed: "
                + fix,
                limit / (1 << 20),
            )

    def _compact(self, client: EtcdClient, revision: int) -> None:
        try:
            compact(client, revision)
        except NotPermitted:
            self._warn_once(
                "jobguard: etcd is half full, and this user may not compact it: start its members with "
                "--auto-compaction-retention=1h, or less"
            )

    def _write(self, client: EtcdClient, use: HistoryUse, mod_revision: int) -> int | None:
        """Replace the record, and return its revision. Returns None if another process has replaced it."""
        key = Keys(client.namespace).history()
        try:
            answer = client.txn([compare_mod(key, mod_revision)], [put_op(key, encode(use))])
        except ServerError as error:
            if not is_full(error):
                raise
            self._unwritten = use
            return mod_revision
        self._unwritten = None
        return answer.revision if answer.succeeded else None

    def _warn_once(self, text: str, *values: float) -> None:
        if text not in self._warned:
            self._warned |= {text}
            log.warning(text, *values)


def _needs_weighing(client: EtcdClient, space: Space, use: HistoryUse) -> bool:
    if abs(use.at - use.weighed_at) >= max(_WEIGH_EVERY, use.jobs * _WEIGH_EVERY_FOR_JOB):
        return True
    # A store without a quota cannot fill up meanwhile, and a database counts slowly.
    if not client.endpoints.kind.has_quota:
        return False
    expected = _verdicts(client).count * use.verdict_bytes
    return expected > _allowed(space, use, expected)


def _allowed(space: Space, use: HistoryUse, size: float) -> int:
    is_settled = 0 < use.settles_at <= space.compacted
    return budget(space.quota, int(space.used - size) if is_settled else 0)


def _verdicts(client: EtcdClient) -> RangeResponse:
    prefix = Keys(client.namespace).prefix("done")
    return client.range(prefix, prefix_end(prefix), count_only=True)


def _assumed_space(client: EtcdClient) -> Space:
    """Stand in for missing metrics: assume the default quota, and that only this history takes space."""
    if client.endpoints.kind.has_quota:
        used = _verdicts(client).count * _HEAVY_RUN
    # A database knows the size of all keys without reading any.
    else:
        used = client.status().dbSizeInUse
    return Space(min(used, DEFAULT_QUOTA // 2), DEFAULT_QUOTA)


# --- after a run that a host has started, since perhaps no beat trims ---------------------------------------

# Each namespace and set of URLs has its budget, and the time of its next look.
_budgets: dict[tuple[str, ...], tuple[Budget, float]] = {}


def trim_after_run(client: EtcdClient, job: str) -> None:
    """Delete the oldest verdicts of `job`, and keep the namespace's budget. Errors are only logged."""
    try:
        trim_on_host(client, job)
        store = (client.namespace, *client.urls)
        budget, due = _budgets.get(store, (Budget(on_host=True), 0.0))
        if time.monotonic() >= due:
            _budgets[store] = budget, time.monotonic() + budget.pause_s
            budget.keep(client)
    except JobguardError as error:
        log.info("%s: the history is trimmed after a later run: %s", job, error)
    # No error may escape, or the caller would take a finished run for a failed one.
    except Exception:
        log.exception("%s: the history could not be trimmed", job)
