"""Name the keys of the Celery plugin in the store, and the runs that they belong to.

A run is known by its job and its planned time, which together are an `Occurrence`. Its keys begin with what
they say about it. So the digest of 02:00 has `open/digest/<time>` while it waits, and `done/digest/<time>`
when it has ended. One range of keys then lists all open runs, or one job's history.

Invariant: older and newer code use the same keys, so their formats never change. Names in keys are
percent-encoded, so a job may have any name. Times are in UTC.
"""

import hashlib
from dataclasses import dataclass
from datetime import UTC, datetime, timedelta
from functools import lru_cache

from jobguard.etcd import txn
from jobguard.etcd.wire import KeyValue

# Task ids are UUIDs in this namespace.
_TASK_IDS = bytes.fromhex("6ba6d1f56d9f5b0e9a4f0f2b5d8f4c11")

REPEATS = timedelta(milliseconds=1)
"""A run that an operator starts again is planned a microsecond later. It is the same work, not later work."""

RUN_RECORDS = ("done", "attempts", "checkpoints", "subtasks", "late-finishes")
"""The keys that a run leaves behind are <one of these>/<job>/<nominal>, or below that. They count against the
history's budget, and are deleted together."""

SUBTASKS_ONCE = "subtasks-once"
"""These keys also count against the budget. A run shares them with its repeats, so they are deleted last."""

HOLD = "deploy-hold"
"""The keys of a hold begin like `Keys.deploy`, so the leading beat needs only one watch for both."""


@dataclass(frozen=True, slots=True, order=True)
class Occurrence:
    """The identity of a run: its job and the time at which it was due, even if it starts later."""

    job: str
    nominal: datetime

    @property
    def stamp(self) -> str:
        return stamp(self.nominal)

    @property
    def original(self) -> Occurrence:
        """What a run has in common with its repeats: the job, and the millisecond of the planned time."""
        return Occurrence(self.job, period_of(self.nominal))


def period_of(nominal: datetime) -> datetime:
    """Return the planned time whose work a run does: see periods.py."""
    return nominal.replace(microsecond=nominal.microsecond // 1000 * 1000)


# The keys of one run all need the same stamp, so it is cached.
@lru_cache(maxsize=256)
def stamp(moment: datetime) -> str:
    """Format a time as keys contain it: in UTC, with microseconds only if there are any."""
    return f"{moment.astimezone(UTC).replace(tzinfo=None).isoformat()}Z"


# The leading beat parses the times of all open runs once a second, so they are cached.
@lru_cache(maxsize=4096)
def moment(text: str) -> datetime:
    """Parse a time that `stamp` has formatted. Raises ValueError for any other text."""
    parsed = datetime.fromisoformat(text)
    if stamp(parsed) != text:
        raise ValueError(f"{text!r} is not a time as jobguard writes it")
    return parsed


def task_id(namespace: str, occurrence: Occurrence, n: int) -> str:
    """Return the Celery task id for the n-th attempt of a run. All beats derive the same id.

    Workers remember revoked ids. If all attempts had the same id, revoking the first would drop the rerun,
    too.
    """
    return _uuid5(namespace, occurrence.job, occurrence.stamp, str(n))


def run_key(namespace: str, run: Occurrence) -> str:
    """Return `Run.key`. Other systems store it, so its derivation never changes."""
    return _uuid5(namespace, run.job, run.original.stamp, "key")


# A beat needs the same id three times for each message, so it is cached.
@lru_cache(maxsize=16)
def _uuid5(*lines: str) -> str:
    """Return what `uuid.uuid5` gives for these lines, as text. That function takes four times as long."""
    digits = hashlib.sha1(_TASK_IDS + "\n".join(lines).encode(), usedforsecurity=False).hexdigest()
    variant = "89ab"[int(digits[16], 16) % 4]
    return f"{digits[:8]}-{digits[8:12]}-5{digits[13:16]}-{variant}{digits[17:20]}-{digits[20:32]}"


def cluster_name(cluster_id: int) -> str:
    return f"{cluster_id:x}"


@dataclass(frozen=True, slots=True)
class Keys:
    """The keys of the Celery plugin in one namespace of the store."""

    namespace: str = "default"

    def key(self, *parts: str) -> bytes:
        return txn.namespaced_key(self.namespace, *parts).encode()

    def prefix(self, *parts: str) -> bytes:
        return self.key(*parts) + b"/"

    def schedule(self, job: str) -> bytes:
        return self.key("schedules", job)

    def imported(self, scheduler: str, job: str) -> bytes:
        return self.key("imported", scheduler, job)

    def removed(self, job: str) -> bytes:
        """Return the key that may keep a removed job's schedule for open runs without a `former` copy."""
        return self.key("removed", job)

    def former(self, job: str, revision: int) -> bytes:
        """Return the key that keeps the schedule that was written at `revision`, for its open runs."""
        return self.key("former", job, str(revision))

    def when_active(self, former: KeyValue) -> tuple[str, range]:
        """Return the job of a former schedule, and the revisions of the store at which it was active."""
        _, job, revision = self.parts(former.key)
        return job, range(int(revision), former.create_revision)

    def once(self, job: str) -> bytes:
        """Return the key of a job that hosts start themselves. See runs/host_runs/."""
        return self.key("once", job)

    def control(self, job: str) -> bytes:
        return self.key("controls", job)

    def deploy(self) -> bytes:
        return self.key("deploy")

    def unsent(self) -> bytes:
        return self.key("unsent")

    def unfit(self) -> bytes:
        return self.key("no-broker")

    def unfit_standby(self, beat: str) -> bytes:
        return self.key("unfit-standbys", beat)

    def outages(self) -> bytes:
        return self.key("outages")

    def identity(self) -> bytes:
        return self.key("identity")

    def heartbeat(self) -> bytes:
        return self.key("heartbeat")

    def emptied(self) -> bytes:
        return self.key("emptied")

    def rolled_back(self) -> bytes:
        return self.key("rolled-back")

    def failover(self) -> bytes:
        return self.key("failover")

    def joins(self) -> bytes:
        """Return the key whose version counts the leases that workers have got."""
        return self.key("joins")

    def replayed(self, cluster: str, journal: str) -> bytes:
        return self.key("replayed", cluster, journal)

    def cursor(self, job: str) -> bytes:
        return self.key("cursors", job)

    def open(self, occurrence: Occurrence) -> bytes:
        return self.key("open", occurrence.job, occurrence.stamp)

    def running(self, occurrence: Occurrence) -> bytes:
        return self.key("running", occurrence.job, occurrence.stamp)

    def active(self, occurrence: Occurrence) -> bytes:
        return self.key("active", occurrence.job, occurrence.stamp)

    def done(self, occurrence: Occurrence) -> bytes:
        return self.key("done", occurrence.job, occurrence.stamp)

    def attempt(self, occurrence: Occurrence, n: int, r: int = 0) -> bytes:
        return self.key("attempts", occurrence.job, occurrence.stamp, f"{n}.{r}" if r else str(n))

    def sending(self, occurrence: Occurrence) -> bytes:
        return self.key("sending", occurrence.job, occurrence.stamp)

    def sending_fence(self) -> bytes:
        return self.key("sending-fence")

    def late_finish(self, occurrence: Occurrence, nonce: str) -> bytes:
        return self.key("late-finishes", occurrence.job, occurrence.stamp, nonce)

    def checkpoint(self, occurrence: Occurrence) -> bytes:
        return self.key("checkpoints", occurrence.job, occurrence.stamp)

    def subtasks(self, occurrence: Occurrence) -> bytes:
        return self.key("subtasks", occurrence.job, occurrence.stamp)

    def failed_subtasks(self, job: str) -> bytes:
        return self.key("failed-subtasks", job)

    def open_account(self, occurrence: Occurrence) -> bytes:
        return self.key("open-accounts", occurrence.job, occurrence.stamp)

    def unreported_subtasks(self, job: str) -> bytes:
        return self.key("unreported-subtasks", job)

    def closed_subtasks(self, job: str) -> bytes:
        """Return the key that says who last closed a problem of the job's subtasks."""
        return self.key("closed-subtasks", job)

    def lookout(self) -> bytes:
        return self.key("lookout")

    def outstanding_subtasks(self, job: str) -> bytes:
        """Return the key of an `Outstanding` record, which a beat turns into an open account."""
        return self.key("outstanding-subtasks", job)

    def subtask_days(self, job: str) -> bytes:
        return self.key("subtask-days", job)

    def unanswered(self, task_id: str) -> bytes:
        return self.key("unanswered", task_id)

    def stop(self, nonce: str) -> bytes:
        """Return the key of a released attempt whose worker may be unable to see that in the store."""
        return self.key("stops", nonce)

    def attempts(self, occurrence: Occurrence) -> bytes:
        return self.prefix("attempts", occurrence.job, occurrence.stamp)

    def child(self, lease: int, child: str) -> bytes:
        """Return the key of a pool process, which exists for as long as that process may claim runs."""
        return self.key("children", f"{lease:x}", child)

    def children(self, lease: int) -> bytes:
        return self.prefix("children", f"{lease:x}")

    def worker(self, nodename: str) -> bytes:
        return self.key("workers", nodename)

    def namesake(self, nodename: str, process: str) -> bytes:
        """Return the key of a worker's entry, once another worker has written under the same node name."""
        return self.worker(f"{nodename} {process}")

    def refused_login(self, nodename: str) -> bytes:
        return self.key("refused-logins", nodename)

    def consumer(self, broker: str, nodename: str, lease: int) -> bytes:
        """Return the key which says that a worker takes messages from this broker."""
        return self.key("consumers", broker, nodename, f"{lease:x}")

    def refusal(self, nodename: str, slot: int) -> bytes:
        return self.key("refusals", nodename, str(slot))

    def stack_request(self, id: str) -> bytes:
        return self.key("stack-requests", id)

    def stack_answer(self, id: str) -> bytes:
        return self.key("stack-answers", id)

    def unguarded(self) -> bytes:
        return self.key("unguarded")

    def other_beats(self, nodename: str) -> bytes:
        return self.key("other-beats", nodename)

    def arrivals(self, job: str) -> bytes:
        return self.key("arrivals", job)

    def turns(self, name: str) -> bytes:
        return self.prefix("locks", name)

    def turn(self, name: str, lease: int, nonce: str) -> bytes:
        return self.key("locks", name, f"{lease:x}", nonce)

    def start_count(self, name: str, until_ms: int) -> bytes:
        return self.key("starts", name, f"{until_ms:015}")

    def waiting_calls(self, lease: int) -> bytes:
        return self.key("waiting-calls", f"{lease:x}")

    def dropped_calls(self, task: str, hour: datetime) -> bytes:
        return self.key("dropped-calls", task, stamp(hour))

    def lock_lease(self, lease: int) -> bytes:
        return self.key("lock-leases", f"{lease:x}")

    def completed(self, name: str, within: Occurrence | None = None) -> bytes:
        """Return the key of a completed call, whose option `once` holds for a time or `within` a run."""
        if within is None:
            return self.key("completed", name)
        return self.completed_within(within) + hashlib.sha256(name.encode()).hexdigest()[:32].encode()

    def completed_within(self, run: Occurrence) -> bytes:
        return self.prefix(SUBTASKS_ONCE, run.job, run.original.stamp)

    def summary(self, job: str) -> bytes:
        return self.key("summaries", job)

    def days(self, job: str) -> bytes:
        return self.key("days", job)

    def summarised(self) -> bytes:
        return self.key("summarised")

    def history(self) -> bytes:
        return self.key("history")

    def event(self, id: str) -> bytes:
        return self.key("events", id)

    def told(self, job: str) -> bytes:
        return self.key("told", job)

    def alarm(self, cause: str) -> bytes:
        return self.key("alarms", cause)

    def acknowledged(self, cause: str) -> bytes:
        return self.key("acknowledged", cause)

    def delivered(self, receiver: str) -> bytes:
        return self.key("delivered", receiver)

    def undelivered(self, receiver: str) -> bytes:
        return self.key("undelivered", receiver)

    def asked(self, digest: str) -> bytes:
        return self.key("asked", digest)

    def person(self, name: str) -> bytes:
        return self.key("people", name)

    def audit(self, at: datetime, nonce: str) -> bytes:
        return self.key("audit", f"{at.astimezone(UTC):%Y-%m-%dT%H:%M:%S.%fZ}-{nonce}")

    def config_reader(self, pid_space: str, pid: int, lease: int) -> bytes:
        return self.key("config-readers", pid_space, str(pid), f"{lease:x}")

    def pid_of_config_reader(self, key: bytes) -> int:
        return int(key.split(b"/")[-2])

    def config_origin(self) -> bytes:
        """Return the key that tells a restored store from an empty one. See live_config/kept_values.py."""
        return self.key("config-origin")

    def config_deleted(self, value_key: bytes) -> bytes:
        """Return the key which says that a value was deleted while only running programs had it."""
        return self.prefix("config-deleted") + value_key.removeprefix(self.prefix("config"))

    def parts(self, key: bytes) -> tuple[str, ...]:
        """Return the parts of a key, such as ("open", job, stamp). Raises ValueError for other namespaces."""
        root = self.key().decode() + "/"
        text = key.decode()
        if not text.startswith(root):
            raise ValueError(f"{text} is not in namespace {self.namespace}")
        return tuple(map(txn.name_of, text[len(root) :].split("/")))

    def occurrence(self, key: bytes) -> Occurrence:
        """Return the run to which a key such as open/<job>/<nominal> belongs."""
        _, job, nominal, *_ = self.parts(key)
        return Occurrence(job, moment(nominal))
