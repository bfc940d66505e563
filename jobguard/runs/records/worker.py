"""Define the records that describe workers, and the messages that they have noticed.

When a run is late, people want to know why. So each worker keeps a `Worker` record on its lease, with its
queues and tasks. From these records, `status` can say that no worker consumes the queue "reports".
"""

import hashlib
import zlib
from collections.abc import Iterable
from datetime import datetime
from typing import Any

import msgspec

from jobguard.runs.keys import Occurrence
from jobguard.runs.records.encoding import Record
from jobguard.system.struct_types import build_decoders, structs_in


class Deliveries(msgspec.Struct, frozen=True, kw_only=True, omit_defaults=True):
    """Which messages of runs a worker holds, and how many messages of any kind it has taken.

    `held` has their task ids, packed by `task_digests`. Each item of `taken` is a routing key, a priority and
    a count.
    """

    held: bytes = b""
    taken: tuple[tuple[str, int, int], ...] = ()


class Worker(Record, frozen=True, kw_only=True):
    """A worker that guards its tasks, stored under workers/<node name> on that worker's lease.

    Several workers may share a node name. Then all but the last to write are under `Keys.namesake`.

    - `worker` is Celery's node name.
    - `incarnation` is a random name of its process.
    - `answers` lists the remote-control commands of jobguard that it knows.
    - `escaping` names the tasks whose bodies were seen to bypass the guard.
    - `broker` is an address as in `Identity`. It is empty if the worker answers no questions there.
    - `queues` are those that it consumes, or None if that is not known.
    - `tasks` are those that it knows, packed by `task_digests`.
    - `shutting_down`: it consumes no queue any more.
    - `last_queues` are its former queues in that case, or if its event loop hangs.
    - `full`: its pool has had no room for some seconds, whether its tasks are guarded or not.
    - `stall` says why it starts no run although it is not busy.
    - `unstopped` has the nonces of the claims that were taken from bodies that it cannot interrupt.
    - `remaps_sigterm`: it does not wait for its tasks when it is stopped.
    - `deliveries` is stored only if the worker cannot be asked for them by remote control.
    """

    worker: str
    host: str
    pid: int
    since: datetime
    version: str = ""
    incarnation: str = ""
    pool: str = ""
    concurrency: int = 0
    answers: tuple[str, ...] = ()
    escaping: tuple[str, ...] = ()
    broker: str = ""
    queues: tuple[str, ...] | None = None
    tasks: bytes = b""
    shutting_down: bool = False
    last_queues: tuple[str, ...] = ()
    full: bool = False
    stall: str = ""
    unstopped: tuple[str, ...] = ()
    remaps_sigterm: bool = False
    deliveries: Deliveries | None = None

    @property
    def is_unaskable(self) -> bool:
        """Whether the worker has no remote control."""
        return not self.answers

    def knows(self, task: str) -> bool:
        return has_digest(self.tasks, task)


def by_name(workers: Iterable[Worker]) -> dict[str, Worker]:
    """Return one worker for each node name: the last to connect, because its namesakes may be dead.

    This is for questions about a name, as remote control asks them. Whatever concerns processes, such as who
    can take a message, goes by all entries.
    """
    return {worker.worker: worker for worker in sorted(workers, key=lambda entry: entry.since)}


def has_digest(digests: bytes, name: str) -> bool:
    digest = task_digests([name])
    position = digests.find(digest)
    # Skip a match that begins in the middle of one digest and ends in the next.
    while position > 0 and position % len(digest):
        position = digests.find(digest, position + 1)
    return position >= 0


def task_digests(tasks: Iterable[str]) -> bytes:
    """Return four bytes for each task name, because beats often read the entries of all workers."""
    return b"".join(sorted(zlib.crc32(task.encode(errors="replace")).to_bytes(4, "big") for task in tasks))


class RefusedLogin(Record, frozen=True, kw_only=True):
    """Why a worker's pool processes cannot log in, stored under refused-logins/<node name> on its lease.

    `error` is the database's own message.
    """

    worker: str
    error: str
    since: datetime


class UnguardedWorkers(Record, frozen=True, kw_only=True):
    """The workers without jobguard that the leading beat has met lately, stored under the key unguarded.

    The next leading beat needs this record, because such workers may have taken messages and then stopped.

    `queues` maps each such worker's node name to the queues that it consumes.
    """

    queues: dict[str, tuple[str, ...]] = {}


class RejectedDelivery(Record, frozen=True, kw_only=True):
    """A delivery that a worker has dropped, stored under refusals/<node name>/<slot> on that worker's lease.

    Each worker has a fixed number of slots, and overwrites the oldest one.

    `reason` is a `RejectionReason`, and `text` explains it to people. `token` and the `holder_` fields
    describe the process that has the run or has completed it. `token` is 0 if there is no such process.
    """

    job: str
    nominal: datetime
    n: int
    r: int = 0
    task_id: str = ""
    reason: str
    text: str
    at: datetime
    worker: str
    host: str
    pid: int
    token: int = 0
    holder_host: str = ""
    holder_pid: int = 0
    holder_worker: str = ""

    @property
    def occurrence(self) -> Occurrence:
        return Occurrence(self.job, self.nominal)


class BeatMessage(msgspec.Struct, frozen=True, kw_only=True, omit_defaults=True):
    """The latest message that a beat without jobguard has sent for one task and one set of arguments.

    `call` is a digest of the arguments, and is empty if JSON cannot hold them. `origin` is Celery's name for
    the sending process, such as gen4121@host. With `alone`, no jobguard beat was running yet, so this was the
    only message of its run. With `inferred`, only the times of its messages show that the sender is a beat.
    """

    task: str
    call: str
    origin: str
    at: datetime
    alone: bool = False
    inferred: bool = False


class OtherBeats(Record, frozen=True, kw_only=True):
    """Messages that a worker got from beats without jobguard, stored under other-beats/<node name>."""

    worker: str
    messages: tuple[BeatMessage, ...]


class Arrival(msgspec.Struct, frozen=True, kw_only=True):
    """A worker got an ordinary call with a job's task and arguments. `origin` is as in `BeatMessage`."""

    origin: str
    task_id: str
    at: datetime


class Arrivals(Record, frozen=True, kw_only=True):
    """A job's `latest` arrivals at all workers, stored under arrivals/<job> on its last writer's lease.

    `beats` are the origins whose calls have kept to the job's schedule.
    """

    latest: tuple[Arrival, ...] = ()
    beats: tuple[str, ...] = ()


def call_digest(args: Any, kwargs: Any) -> str:
    """Return a digest of a call's arguments, which may be secret and so are not stored themselves."""
    try:
        said = msgspec.json.encode([list(args or ()), kwargs or {}], order="deterministic")
    except TypeError, ValueError, msgspec.MsgspecError:
        return ""
    return hashlib.sha256(said).hexdigest()[:16]


build_decoders(*structs_in(globals()))
