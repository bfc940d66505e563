"""Find out for beats and workers in which state a database became a new cluster: see runs/replay.py."""

from datetime import UTC, datetime
from functools import partial

import msgspec

from jobguard.client import Client
from jobguard.errors import Compacted
from jobguard.etcd.database_status import database_status
from jobguard.etcd.txn import compare_mod, prefix_end, put_op
from jobguard.postgres.facts import DatabaseStatus
from jobguard.runs.keys import Keys, cluster_name
from jobguard.runs.records.encoding import encode, first_readable, readable
from jobguard.runs.records.failover import Failover, Loss
from jobguard.runs.records.schedule import Deploy, Identity
from jobguard.runs.records.worker import UnguardedWorkers
from jobguard.runs.replay import following


class _Candidate(msgspec.Struct, frozen=True):
    """The part of a `BeatCandidate` that is needed here, because a worker loads nothing of the beat."""

    code: Deploy | None = None


def read_failover(client: Client) -> Failover | None:
    """Return how the database's present cluster began. None if it is the first, or if that is not known.

    The database knows it only until it restarts or deletes old changes, so the first caller stores it.
    """
    key = Keys(client.namespace).failover()
    while True:
        stored = client.get(key)
        known = first_readable([stored], Failover)
        cluster = client.cluster_id()
        if known and known.cluster == cluster_name(cluster):
            return known
        status = database_status(client)
        if status.cluster_id != cluster:
            continue
        if not (status.first_revision and status.kept_revision):
            return None
        try:
            failover = _as_it_began(client, status, known)
        except Compacted:
            return None
        unchanged = compare_mod(key, stored.mod_revision if stored else 0)
        if client.txn_until_known((unchanged,), (put_op(key, encode(failover)),)).succeeded:
            return failover


def _as_it_began(client: Client, status: DatabaseStatus, before: Failover | None) -> Failover:
    keys = Keys(client.namespace)
    read = partial(client.range, revision=status.first_revision)
    # A worker's other keys count, too, because its entry may be missing while they are there.
    prefixes = map(keys.prefix, ("workers", "consumers", "children"))
    leases = {kv.lease for prefix in prefixes for kv in read(prefix, prefix_end(prefix), keys_only=True).kvs}
    unguarded = first_readable(read(keys.unguarded()).kvs, UnguardedWorkers)
    election = keys.prefix("elections", "beat")
    beats = readable(read(election, prefix_end(election)).kvs, _Candidate)
    loss = Loss(
        cluster=cluster_name(status.former_id),
        kept=status.kept_revision,
        leases=tuple(sorted(map(int, leases))),
        joins=sum(int(kv.version) for kv in read(keys.joins()).kvs),
        has_unguarded=bool(unguarded and unguarded.queues),
        beats=tuple(beat.code.registered for beat in beats if beat.code),
    )
    at = datetime.fromtimestamp(status.began, UTC)
    new = Failover(cluster=cluster_name(status.cluster_id), at=at, losses=(loss,))
    identity = first_readable(read(keys.identity()).kvs, Identity)
    return following(before, new, has_led=bool(identity and identity.cluster == loss.cluster))
