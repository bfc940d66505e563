"""Show which processes hold or await each lock and each run, and which ones lead elections.

Each process that holds or awaits a lock has a key under the lock's name. The oldest key holds the lock, and
its create_revision is the fencing token. If a task has a `limit` of 3, the three oldest keys hold its lock,
and each is listed as a lock of its own.

A run is listed as a lock, too, even between two attempts, because it may keep other runs of its job from
starting.
"""

from collections.abc import Iterable, Mapping, Sequence
from datetime import datetime
from itertools import chain
from typing import Literal

import msgspec

from jobguard.client import Client
from jobguard.etcd.wire import KeyValue
from jobguard.locking.lock_queue import Contender
from jobguard.observe.facts.run_states import run_states
from jobguard.observe.ids import NotFound, opaque, run_id, transparent
from jobguard.observe.paging import Page, cut
from jobguard.observe.reader import KeyOrRange, Reader, under
from jobguard.runs.host_runs import OnceHolder
from jobguard.runs.keys import Keys, Occurrence
from jobguard.runs.records.encoding import first_readable, readable
from jobguard.runs.records.run import Active
from jobguard.runs.records.schedule import HOSTS
from jobguard.runs.records.worker import Worker, by_name
from jobguard.runs.state import Phase

Liveness = Literal["alive", "suspect", "gone", "waiting", "lapsed", "unknown"]


class Holder(msgspec.Struct, frozen=True, kw_only=True):
    """A process that holds a lock, or waits for it, and since when.

    If it waited for less than a second before it held the lock, `since` still says when the wait began.
    """

    host: str
    pid: int
    since: datetime | None = None
    worker: str = ""
    lease_id: str = ""
    fencing_token: int

    @property
    def where(self) -> str:
        return f"{self.host} pid {self.pid}" if self.host else "an unknown process"


class LeaseHolder(Holder, frozen=True, kw_only=True):
    """A holder, and the time left of its lease, which only the store's leader knows."""

    ttl_seconds: int | None = None
    seconds_left: int | None = None

    @property
    def liveness(self) -> Liveness:
        if not self.lease_id:
            # Only a run that no worker has claimed at present has no lease.
            return "waiting"
        if self.seconds_left is None or self.ttl_seconds is None:
            return "unknown"
        if self.seconds_left < 0:
            return "gone"
        # A live holder renews its lease after each third of the TTL. A suspect has missed two renewals.
        return "alive" if 3 * self.seconds_left >= self.ttl_seconds else "suspect"


class Lock(LeaseHolder, frozen=True, kw_only=True):
    """A lock or a run that is held, and the processes that wait for it.

    - `name`: for viewers, a task's lock has no arguments in it, and then no `id`.
    - `revision` is what a release must name.
    - `limit` is above 1 for a semaphore. Each of its `holders` is listed as a lock.
    - `pool` is that of the worker whose task has the lock, if a release concerns the task. Only a "prefork"
      worker can stop it. It is "hosts" for a run that a host has started itself.
    - `lapsed`: the run's lease has expired in mid-task. If its worker is only cut off, the task still runs.
    """

    id: str
    name: str
    kind: Literal["lock", "run"]
    revision: int
    limit: int = 1
    holders: int = 1
    waiters: int = 0
    waiting: list[Holder] = []
    nominal_time: datetime | None = None
    attempt: int | None = None
    run_id: str | None = None
    pool: str = ""
    lapsed: bool = False

    @property
    def liveness(self) -> Liveness:
        return "lapsed" if self.lapsed else super().liveness


class Leader(LeaseHolder, frozen=True, kw_only=True):
    """The leader of an election, and the standby candidates."""

    election: str
    value: str = ""
    candidates: int = 0
    standing_by: list[Holder] = []


# --- reading --------------------------------------------------------------------------------------


def locks(
    client: Client,
    *,
    name: str | None = None,
    containing: str | None = None,
    limit: int = 100,
    cursor: str | None = None,
    arguments: bool = True,
    stale: bool = False,
) -> Page[Lock]:
    """Return a page of the locks and runs that are held now, sorted by name.

    `arguments` says whether the caller may see, and search for, the task arguments in the names of locks.
    """
    reader = Reader(client, stale)
    snapshot = reader.read_parts("workers", "locks", "active", "running", "once-hosts")
    workers, contended, active, running, hosts = snapshot.ranges
    held = held_locks(reader.keys, contended, active, running, hosts, workers=workers)
    matching = [
        lock
        for lock in as_shown(held, arguments=arguments)
        if name in (None, lock.name) and (containing or "").casefold() in lock.name.casefold()
    ]
    shown, next_cursor = cut(matching, _order, limit, cursor)
    return reader.page(
        with_leases(reader, _with_lapses(reader, shown, running)), snapshot.revision, next_cursor
    )


def lock(client: Client, id: str, *, stale: bool = False) -> Lock:
    """Return one lock or run that is held now. Raises NotFound."""
    reader = Reader(client, stale)
    keys = reader.keys
    key = _lock_key(reader.keys, id)
    match keys.parts(key):
        case ("active", *_):
            wanted: dict[str, KeyOrRange] = {"active": key, "running": keys.running(keys.occurrence(key))}
        case ("once-hosts", *_):
            wanted = {"hosts": key}
        case _:
            wanted = {"contended": under(queue_key(keys, id) + b"/")}
    workers, *ranges = reader.read(reader.part("workers"), *wanted.values()).ranges
    stored = dict(zip(wanted, ranges, strict=True))
    for held in held_locks(keys, **stored, workers=workers):
        if held.id == id:
            return with_leases(reader, _with_lapses(reader, [held], stored.get("running", ())))[0]
    if "contended" not in wanted:
        raise NotFound("this run is not running any more, so there is nothing to stop")
    raise NotFound("nobody holds this lock now: it was released, or its lease has ended")


def leaders(client: Client, *, stale: bool = False) -> Page[Leader]:
    reader = Reader(client, stale)
    snapshot = reader.read_parts("elections")
    leading = election_leaders(reader.keys, snapshot.ranges[0])
    return reader.page(with_leases(reader, leading), snapshot.revision)


def with_leases[H: LeaseHolder](reader: Reader, held: Sequence[H]) -> list[H]:
    """Add the time that each lease has left, which only the store's leader knows."""
    if reader.stale:
        return list(held)
    leases = {holder.lease_id: None for holder in held}
    clocks = {id: reader.client.time_to_live(int(id, 16)) for id in leases if id and int(id, 16)}
    return [
        msgspec.structs.replace(holder, ttl_seconds=int(clock.grantedTTL), seconds_left=int(clock.TTL))
        if (clock := clocks.get(holder.lease_id))
        else holder
        for holder in held
    ]


def _with_lapses(reader: Reader, held: Sequence[Lock], running: Iterable[KeyValue]) -> list[Lock]:
    """Mark the runs whose lease has expired in their open attempt."""
    keys = reader.keys
    without_lease = {lock.run_id for lock in held if not lock.lease_id}
    claims = [kv for kv in running if run_id(keys.occurrence(kv.key)) in without_lease]
    opened = reader.read_each(keys.open(keys.occurrence(kv.key)) for kv in claims)
    states = run_states(reader, chain.from_iterable(opened), claims)
    lapsed = {run_id(run) for run, state in states.items() if state.open and state.phase is Phase.LAPSED}
    return [msgspec.structs.replace(lock, lapsed=True) if lock.run_id in lapsed else lock for lock in held]


# --- the ids of locks -----------------------------------------------------------------------------


def lock_id(keys: Keys, key: bytes) -> str:
    return opaque(key.removeprefix(keys.key() + b"/").decode())


def _lock_key(keys: Keys, id: str) -> bytes:
    """Return the key in the store that a lock's id stands for. Raises NotFound if the id is not valid.

    The key is active/<job>/<nominal> for a run, once-hosts/<job>/holder for one that a host has started
    itself, and locks/<name> for a lock. If several processes may hold the lock at once, it is
    locks/<name>/<lease>/<nonce>, which belongs to one of them.
    """
    try:
        key = keys.key() + b"/" + transparent(id).encode()
        match keys.parts(key):
            case ("locks", _) | ("locks", _, _, _) | ("active", _, _) | ("once-hosts", _, "holder"):
                return key
    except ValueError:
        pass
    raise NotFound("there is no lock with this id")


def queue_key(keys: Keys, id: str) -> bytes:
    """Return the key under which a lock's holders and waiters have theirs. A run has only its own key."""
    key = _lock_key(keys, id)
    return key.rsplit(b"/", 2)[0] if len(keys.parts(key)) == 4 else key


# --- locks, from their keys -----------------------------------------------------------------------


def held_locks(
    keys: Keys,
    contended: Iterable[KeyValue] = (),
    active: Iterable[KeyValue] = (),
    running: Iterable[KeyValue] = (),
    hosts: Iterable[KeyValue] = (),
    *,
    workers: Iterable[KeyValue] = (),
) -> list[Lock]:
    """Return the locks and runs that are held, sorted by name.

    `contended` has the keys of the locks' holders and waiters. A run has a key in `running` from its first
    start until it ends, and one in `active` while a worker has it. `hosts` has the keys of hosts that have
    or want a run that they start themselves. The entries in `workers` say which pool each worker has.
    """
    pools = {name: worker.pool for name, worker in by_name(readable(workers, Worker)).items()}
    queues = _contenders_by_key(contended).items()
    named = [lock for key, queue in queues for lock in _named_locks(keys, key, queue, pools)]
    held = {keys.occurrence(kv.key): kv for kv in active}
    begun = {keys.occurrence(kv.key): kv for kv in running}
    runs = [
        _lock_of_run(keys, kv, claim, pools)
        for kv in (begun | held).values()
        for claim in readable([kv], Active)
    ]
    holders = (kv for kv in hosts if keys.parts(kv.key)[2] == "holder")
    own = [_lock_of_host(keys, kv, record) for kv in holders for record in readable([kv], OnceHolder)]
    return sorted((*named, *runs, *own), key=_order)


def as_shown(held: list[Lock], *, arguments: bool) -> list[Lock]:
    """Return the locks for a caller who may, or may not, see the `arguments` of tasks."""
    return held if arguments else sorted(map(_without_arguments, held), key=_order)


def _without_arguments(lock: Lock) -> Lock:
    task, _, arguments = lock.name.partition("(")
    # Only the `jobguard` option of a task gives a named lock a worker. The id encodes the name.
    has_arguments = lock.kind == "lock" and lock.worker and arguments and not arguments.startswith(")")
    return msgspec.structs.replace(lock, name=f"{task}(…)", id="") if has_arguments else lock


def _order(lock: Lock) -> str:
    return f"{lock.name}\0{lock.id or lock.revision}"


def _named_locks(keys: Keys, key: bytes, queue: Sequence[KeyValue], pools: Mapping[str, str]) -> list[Lock]:
    """Return one Lock for each process that holds the lock with this `key` now.

    `queue` has the keys of the lock's holders and waiters, the oldest first.
    """
    most = max(contender(queue[0]).most, 1)
    waiting = [holder(kv) for kv in queue[most:]]
    return [
        Lock(
            **msgspec.structs.asdict(held),
            id=lock_id(keys, key if most == 1 else kv.key),
            name=keys.parts(key)[1],
            kind="lock",
            revision=held.fencing_token,
            limit=most,
            holders=min(len(queue), most),
            waiters=len(waiting),
            waiting=waiting,
            pool=pools.get(held.worker, ""),
        )
        for kv, held in ((kv, holder(kv)) for kv in queue[:most])
    ]


def _lock_of_run(keys: Keys, kv: KeyValue, record: Active, pools: Mapping[str, str]) -> Lock:
    """Return a run as a lock. `kv` is the key that its last claim wrote under active/ or running/."""
    occurrence = keys.occurrence(kv.key)
    return Lock(
        id=lock_id(keys, keys.active(occurrence)),
        name=occurrence.job,
        kind="run",
        host=record.host,
        pid=record.pid,
        since=record.since,
        worker=record.worker,
        lease_id=f"{kv.lease:x}" if kv.lease else "",
        # Both keys have the same revision, because a claim writes them in one transaction.
        fencing_token=int(kv.mod_revision),
        revision=int(kv.mod_revision),
        nominal_time=occurrence.nominal,
        attempt=record.n,
        run_id=run_id(occurrence),
        pool=pools.get(record.worker, ""),
    )


def _lock_of_host(keys: Keys, kv: KeyValue, record: OnceHolder) -> Lock:
    """Return a run that a host has started itself as a lock."""
    job = keys.parts(kv.key)[1]
    return Lock(
        id=lock_id(keys, kv.key),
        name=job,
        kind="run",
        host=record.host,
        pid=record.pid,
        since=record.since,
        lease_id=f"{kv.lease:x}",
        fencing_token=int(kv.create_revision),
        revision=int(kv.create_revision),
        nominal_time=record.nominal,
        attempt=record.n,
        run_id=run_id(Occurrence(job, record.nominal)),
        pool=HOSTS,
    )


# --- elections, and the queues that they share with locks -----------------------------------------


def election_leaders(keys: Keys, kvs: Iterable[KeyValue]) -> list[Leader]:
    return [_leader(keys.parts(key)[1], queue) for key, queue in sorted(_contenders_by_key(kvs).items())]


def leading_beat(leaders: Iterable[Leader]) -> Leader | None:
    return next((leader for leader in leaders if leader.election == "beat"), None)


def _leader(election: str, queue: Sequence[KeyValue]) -> Leader:
    first, *others = (holder(kv) for kv in queue)
    return Leader(
        **msgspec.structs.asdict(first),
        election=election,
        value=contender(queue[0]).value,
        candidates=len(queue),
        standing_by=others,
    )


def _contenders_by_key(kvs: Iterable[KeyValue]) -> dict[bytes, list[KeyValue]]:
    """Group keys of the form <name>/<lease>/<nonce> by name, the oldest first in each group."""
    queues: dict[bytes, list[KeyValue]] = {}
    for kv in sorted(kvs, key=lambda kv: kv.create_revision):
        queues.setdefault(kv.key.rsplit(b"/", 2)[0], []).append(kv)
    return queues


def holder(kv: KeyValue) -> Holder:
    process = contender(kv)
    return Holder(
        host=process.host,
        pid=process.pid,
        since=datetime.fromisoformat(process.since) if process.since else None,
        worker=process.worker,
        lease_id=f"{kv.lease:x}",
        fencing_token=int(kv.create_revision),
    )


def contender(kv: KeyValue) -> Contender:
    """Decode an entry of a lock's queue. An unreadable entry counts as an unknown process."""
    return first_readable([kv], Contender) or Contender()
