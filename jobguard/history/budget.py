"""Keep a namespace's history within its budget, so that it never fills the store. See `runs.history_budget`.

Every beat does this, whether it leads or not, because no beat can be elected in a full store. Where no beat
does it, hosts do at the end of a run. They take turns by the record under the key history.

While the store is less than a quarter full, a look costs one request.
"""

import logging
from dataclasses import dataclass
from datetime import timedelta

from msgspec.structs import replace

from jobguard.errors import NotPermitted, ServerError
from jobguard.etcd.client import EtcdClient
from jobguard.etcd.space import DEFAULT_QUOTA, Space, compact, is_full, read_space
from jobguard.etcd.txn import compare_mod, prefix_end, put_op
from jobguard.etcd.wire import RangeResponse
from jobguard.history.shrink import Shrink
from jobguard.history.summarise import catch_up, has_beat
from jobguard.history.weigh import weigh_audit, weigh_jobs
from jobguard.runs.history_budget import SHARE, HistoryUse, budget, look_every
from jobguard.runs.keys import Keys
from jobguard.runs.records.encoding import encode, first_readable

log = logging.getLogger("jobguard.history")

SHRUNK_TO = 0.8  # of the budget, so that the next looks have nothing to do
_WEIGH_EVERY = timedelta(minutes=10)
_WEIGH_EVERY_FOR_JOB = timedelta(milliseconds=50)  # each job costs requests, or is read whole
_HEAVY_RUN = 16 << 10


@dataclass
class Budget:
    """One process's share in keeping the budget. Call `keep` every `pause_s` seconds."""

    on_host: bool = False  # a caller waits for `keep`, so it leaves the work to the beats if it can
    pause_s: float = 1.0
    _unwritten: HistoryUse | None = None  # the last look, if the store was too full to take it
    _warned: frozenset[str] = frozenset()

    def keep(self, client: EtcdClient) -> None:
        """Delete history if it exceeds the budget. Raises JobguardError."""
        space = read_space(client) or _assumed_space(client)
        pause = look_every(space.quota or DEFAULT_QUOTA)
        self.pause_s = pause.total_seconds()
        if not space.quota or space.used < SHARE * space.quota:
            return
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
            return  # another process was faster
        if crowded and space.is_etcd and space.compacted < last.revision:
            self._compact(client, last.revision)
        if use.weighing:
            self._write(client, self._weigh_and_shrink(client, space, use), written)

    def _pauses_after(self, last: HistoryUse, client: EtcdClient) -> float:
        """Return how many pauses must pass after the `last` look before this process takes the next."""
        if last.weighing:
            return 10  # then that process has probably died
        return 3 if self.on_host and has_beat(client) else 0.5  # beats of older releases never look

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
        summarise_if_possible(shrink.client)
        shrink.to(SHRUNK_TO * limit)
        if shrink.deleted:
            self._warn_once(
                "jobguard: the history has reached its budget of %.1f MiB, so old verdicts are deleted "
                "early, successes first. To keep more, raise the store's --quota-backend-bytes",
                limit / (1 << 20),
            )
        if shrink.size > limit:
            self._warn_once(
                "jobguard: the history exceeds its budget of %.1f MiB, and the rest of it is still needed: "
                "raise the store's --quota-backend-bytes",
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
    expected = _verdicts(client).count * use.verdict_bytes
    return expected > _allowed(space, use, expected)


def _allowed(space: Space, use: HistoryUse, size: float) -> int:
    is_settled = 0 < use.settles_at <= space.compacted
    return budget(space.quota, int(space.used - size) if is_settled else 0)


def weighed(client: EtcdClient) -> Shrink:
    """Weigh the namespace's whole history, and prepare to shrink it."""
    jobs = weigh_jobs(client)
    return Shrink(client, jobs, sum(each.bytes for each in jobs) + weigh_audit(client)[1])


def summarise_if_possible(client: EtcdClient) -> None:
    try:
        catch_up(client)
    except ServerError as error:
        if not is_full(error):
            raise


def _verdicts(client: EtcdClient) -> RangeResponse:
    prefix = Keys(client.namespace).prefix("done")
    return client.range(prefix, prefix_end(prefix), count_only=True)


def _assumed_space(client: EtcdClient) -> Space:
    """Stand in for hidden metrics: assume the default quota, and that only this history takes space."""
    return Space(min(_verdicts(client).count * _HEAVY_RUN, DEFAULT_QUOTA // 2), DEFAULT_QUOTA)
