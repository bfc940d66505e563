"""Define the records that describe workers, and the messages that they have noticed."""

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
    """Which messages of runs a worker holds, and how many messages of any kind it has taken."""

    held: bytes = b""  # their task ids, see `task_digests`
    taken: tuple[tuple[str, int, int], ...] = ()  # routing key, priority and count


class Worker(Record, frozen=True, kw_only=True):
    """A worker that guards its tasks, stored under workers/<node name> on that worker's lease."""

    worker: str  # Celery's node name, as `ping` answers it
    host: str
    pid: int
    since: datetime
    version: str = ""
    incarnation: str = ""  # a random name of its process; workers before 0.4.0 have none
    pool: str = ""
    concurrency: int = 0
    turns: bool = False  # whether it heeds the option `jobguard` of a task
    stacks: bool = False  # whether it answers a StackRequest
    obeys_holds: bool = False
    answers: tuple[str, ...] = ()  # the remote-control commands of jobguard that it knows
    escaping: tuple[str, ...] = ()  # tasks whose bodies were seen to run past the guard there
    broker: str = ""  # as in Identity; empty if it answers no questions there
    queues: tuple[str, ...] | None = None  # which it consumes now; None if its version does not report that
    tasks: bytes = b""  # which it knows, see `task_digests`
    shutting_down: bool = False
    full: bool = False  # its pool has had no room for some seconds, whether its tasks are guarded or not
    remaps_sigterm: bool = False  # so that it does not wait for its tasks when it is stopped
    deliveries: Deliveries | None = None  # only if it cannot be asked for them by remote control

    @property
    def process_name(self) -> str:
        """A name that changes when the worker restarts."""
        return self.incarnation or f"{self.worker} {self.host} {self.pid}"

    @property
    def is_unaskable(self) -> bool:
        """Whether it has no remote control. Workers before 0.3.0 do not say so."""
        return self.deliveries is not None and not self.answers

    def knows(self, task: str) -> bool:
        return has_digest(self.tasks, task)


def has_digest(digests: bytes, name: str) -> bool:
    digest = task_digests([name])
    position = digests.find(digest)
    while position > 0 and position % len(digest):  # it is the end of one digest and the start of another
        position = digests.find(digest, position + 1)
    return position >= 0


def task_digests(tasks: Iterable[str]) -> bytes:
    """Return four bytes for each task name, because beats often read the entries of all workers."""
    return b"".join(sorted(zlib.crc32(task.encode(errors="replace")).to_bytes(4, "big") for task in tasks))


class RefusedLogin(Record, frozen=True, kw_only=True):
    """Why a worker's pool processes cannot log in, stored under refused-logins/<node name> on its lease."""

    worker: str
    error: str  # in the database's own words
    since: datetime


class UnguardedWorkers(Record, frozen=True, kw_only=True):
    """The workers without jobguard that the leading beat has met lately, stored under the key unguarded.

    They may have taken messages, and may be gone when the next beat begins to lead.
    """

    queues: dict[str, tuple[str, ...]] = {}  # by node name: from which the worker takes messages


class RejectedDelivery(Record, frozen=True, kw_only=True):
    """A delivery that a worker has dropped, stored under refusals/<node name>/<slot> on that worker's lease.

    Each worker has a fixed number of slots, and overwrites the oldest one.
    """

    job: str
    nominal: datetime
    n: int
    r: int = 0
    task_id: str = ""
    reason: str  # a claims.RejectionReason
    text: str  # the reason, for people
    at: datetime
    worker: str  # which dropped it
    host: str
    pid: int
    token: int = 0  # of the process that has the run or completed it; 0 if there is none
    holder_host: str = ""
    holder_pid: int = 0
    holder_worker: str = ""

    @property
    def occurrence(self) -> Occurrence:
        return Occurrence(self.job, self.nominal)


class BeatMessage(msgspec.Struct, frozen=True, kw_only=True, omit_defaults=True):
    """The latest message that a beat without jobguard has sent for one task and one set of arguments."""

    task: str
    call: str  # the digest of its arguments; empty if JSON cannot hold them
    origin: str  # the process that sent it, as Celery names it: gen4121@host
    at: datetime
    alone: bool = False  # no jobguard beat was running yet, so this was the only message of its run


class OtherBeats(Record, frozen=True, kw_only=True):
    """Messages that a worker got from beats without jobguard, stored under other-beats/<node name>."""

    worker: str
    messages: tuple[BeatMessage, ...]


def call_digest(args: Any, kwargs: Any) -> str:
    """Return a digest of a call's arguments, which may be secret and so are not stored themselves."""
    try:
        said = msgspec.json.encode([list(args or ()), kwargs or {}], order="deterministic")
    except (TypeError, ValueError, msgspec.MsgspecError):
        return ""
    return hashlib.sha256(said).hexdigest()[:16]


build_decoders(*structs_in(globals()))
