"""Files by which a worker's main process and its pool processes tell each other what they do.

The main process renews the worker's lease, and writes until when it is valid. Each pool process writes what
it runs. So a process that is busy with a body need not answer. The files are in memory, because scheduled
work must not depend on a temporary folder: see system/memory_files.py.
"""

import hashlib
import math
import os
import secrets
import struct
from contextlib import suppress
from dataclasses import astuple, dataclass
from enum import IntEnum
from pathlib import Path

from jobguard.system.clock import boottime
from jobguard.system.memory_files import MemoryFiles, new_file

ENVIRONMENT = "JOBGUARD_WORKER_DIRECTORY_AT"
"""Names the main process and its directory for a worker's pool processes, forked or spawned."""

REJECTED_MAX = 16
"""How many rejected deliveries wait in files at most, and how many of a worker's are kept in the store."""

_opened: dict[str, "WorkerDirectory"] = {}  # by the value of ENVIRONMENT; a fork inherits it


class Rival(IntEnum):
    """The kind of task that could replace a running body once its worker's lease has expired."""

    ANY = 0  # such as the next call that waits for its lock; the body is not spared
    RERUN = 1
    NEXT_RUN = 2  # of its job
    REDELIVERY = 3  # of a subtask with the window "run", which has a key and no claim
    CALL = 4  # the next one that wants its key, which is on the worker's lock lease
    CALL_OR_RERUN = 5  # the same in a scheduled run


@dataclass(frozen=True, slots=True)
class Sparing:
    """What decides for how long a body may outlive its lease: see worker/spared_time.py."""

    rival: Rival = Rival.ANY
    not_before: float = 0.0  # by `boottime`; the rival does not start earlier, whatever the beats do

    @property
    def keeps_claim(self) -> bool:
        """Whether the body's claim can be written again after the lease has expired."""
        return self.rival in (Rival.RERUN, Rival.NEXT_RUN, Rival.CALL_OR_RERUN)

    @property
    def has_lock(self) -> bool:
        """Whether the body has a key on the worker's lock lease."""
        return self.rival in (Rival.CALL, Rival.CALL_OR_RERUN)


NOT_SPARED = Sparing()


@dataclass(frozen=True, slots=True)
class WorkerLease:
    """The lease in the store that a worker's claims and keys depend on. Id 0 means no lease.

    Before it expires, a running body is asked to stop (at `stop_at`), and then its process is killed (at
    `kill_at`). So no body runs after the lease, unless it is spared: see worker/spared_time.py.
    """

    id: int = 0
    expires_at: float = 0.0  # by `boottime`; the lease lives at least until then
    ttl: float = 0.0
    answer_due_at: float = math.inf  # the store's next renewal or grant; in the past while it is unreachable
    spared_s: float = 0.0  # as in Active
    spared_until: float = 0.0  # no beat gives up a spared body of this worker before then
    no_rerun_until: float = 0.0  # and none starts a rerun, or revokes the lock lease
    lock_lease: int = 0  # for the keys of new calls, if not 0: see runs/lock_leases.py
    locks_until: float = math.inf  # when that lease may expire

    @property
    def stop_at(self) -> float:
        return self.expires_at - self.ttl / 5

    @property
    def kill_at(self) -> float:
        return self.expires_at - self.ttl / 20

    @property
    def grace(self) -> float:
        return self.kill_at - self.stop_at

    def may_start(self) -> bool:
        return self.id != 0 and boottime() < self.stop_at

    def for_body(self, claimed_on: int, ttl: float, sparing: Sparing) -> "WorkerLease":
        """Return what stands in for the lease `claimed_on` of a spared body; for others, this lease."""
        if sparing.rival is Rival.ANY:
            return self
        own = self.expires_at if self.id == claimed_on else 0.0
        if sparing.has_lock:
            return WorkerLease(claimed_on, min(max(own, self.no_rerun_until), self.locks_until), ttl)
        agreed = self.no_rerun_until if sparing.rival is Rival.RERUN else self.spared_until
        return WorkerLease(claimed_on, max(own, agreed, sparing.not_before), ttl)


class LeaseFile:
    """The file in which the main process notes the worker's lease at each renewal. Pool processes read it."""

    _RECORD = struct.Struct("<qddddddqd")

    def __init__(self, files: MemoryFiles) -> None:
        self._files = files
        self._last: tuple[bytes | None, WorkerLease] = None, WorkerLease()  # a run reads it several times

    def write(self, lease: WorkerLease) -> None:
        self._files.write("lease", self._RECORD.pack(*astuple(lease)))

    def read(self) -> WorkerLease:
        written, (known, lease) = self._files.read("lease"), self._last
        if written != known:
            lease = WorkerLease(*self._RECORD.unpack(written) if written else ())
            self._last = written, lease
        return lease


class Activity(IntEnum):
    """What a pool process does now, as it reports to the worker's main process."""

    NOTHING = 0  # or recording an outcome: no code of the user's runs
    STOPPABLE = 1  # a body under a claim, which must be dead before the lease expires
    UNSTOPPABLE = 2  # a body that may continue, by on_suspect "continue": fencing protects what it writes
    CLAIMING = 3  # or it has the claim already, and its body has not begun


@dataclass(frozen=True, slots=True)
class ActivityReport:
    incarnation: str  # empty for a body that runs in the main process
    activity: Activity
    nonce: str
    lease: int  # of the claim
    sparing: Sparing = NOT_SPARED

    @property
    def has_body(self) -> bool:
        return self.activity in (Activity.STOPPABLE, Activity.UNSTOPPABLE)

    @property
    def runs_without_store(self) -> bool:
        return self.has_body and not self.lease


class ReportFile:
    """The file in which a pool process reports what it does, before each step.

    Each claim has a random name, its nonce. A process writes the nonce into its file before it sends the
    claim, and removes it only when the outcome is certain. So a claim whose nonce is in no file belongs to no
    process.

    The file also has a name of the process, its incarnation. Unlike a process id, it is never used again.
    """

    _RECORD = struct.Struct("<32sB32sqBd")

    def __init__(self, files: MemoryFiles, pid: int) -> None:
        self._files, self._name = files, f"child-{pid}"
        self.incarnation = ""

    def take_new_incarnation(self) -> None:
        """Give the process a new name, so that the store can reject what was sent under the old one."""
        self.incarnation = f"{os.getpid()}-{secrets.token_hex(6)}"
        self.write(Activity.NOTHING)

    def write(
        self, activity: Activity, nonce: str = "", lease: int = 0, sparing: Sparing = NOT_SPARED
    ) -> None:
        fields = self.incarnation.encode(), activity, nonce.encode(), lease, sparing.rival, sparing.not_before
        self._files.write(self._name, self._RECORD.pack(*fields))

    def read(self) -> ActivityReport | None:
        match (written := self._files.read(self._name)) and self._RECORD.unpack(written):
            case (bytes(name), int(activity), bytes(nonce), int(lease), rival, not_before):
                sparing = Sparing(Rival(rival), not_before)
                return ActivityReport(_text(name), Activity(activity), _text(nonce), lease, sparing)
        return None


def _digest(task: str) -> str:
    """Make a file name of a task's name, which may contain anything."""
    return hashlib.blake2b(task.encode(), digest_size=8).hexdigest()


def _text(padded: bytes) -> str:
    return padded.rstrip(b"\0").decode()


class WorkerDirectory:
    """The directory that a worker's processes share.

    lease                  the worker's lease
    child-<pid>            what a pool process does
    guards-<pid>-<task>    the process claims the runs of the task
    ask-<pid>, dump-<pid>  a request for the stack of the process, and the answer
    log-<pid>              the last log lines of its body
    killed-<pid>           why jobguard has killed it
    unsent-<nonce>         a transaction that a pool process leaves to the main process to send
    stop-<nonce>           a claim that is gone, so its body shall stop
    subtasks-<run>-<kind>  how many subtasks of one kind the worker has sent for a run
    postponed              the earliest time for the next call that is sent again for lack of the store
    journal                the folder of claim_journal.py, if the store is a database
    leaving                the worker is shutting down, so resumable bodies end at their next checkpoint
    no-answer              a pool process has given up on the store
    news-<name>            what a pool process knows of subtasks, and Celery does not pass on
    refusal-<name>         a rejected delivery, for operators to see
    """

    def __init__(self, files: MemoryFiles, main_pid: int, path: str) -> None:
        self.files, self.main_pid, self._path = files, main_pid, path

    @classmethod
    def make(cls, *, spawns: bool = True) -> "WorkerDirectory":
        """Make a directory for a worker that boots. `spawns` says that its pool processes may be no forks."""
        # A bootstep's constructor calls this, so the directory exists before the first pool process.
        descriptor, path = new_file("jobguard-worker", for_spawned=spawns)
        os.environ[ENVIRONMENT] = address = f"{os.getpid()} {path}"
        _opened[address] = made = cls(MemoryFiles(descriptor), os.getpid(), path)
        made.lease_file().write(WorkerLease())
        return made

    @classmethod
    def announced(cls) -> "WorkerDirectory | None":
        """Return the directory of the worker that this process belongs to, if any. Raises OSError."""
        address = os.environ.get(ENVIRONMENT, "")
        if address and address not in _opened:
            pid, _, path = address.partition(" ")
            _opened[address] = cls(MemoryFiles(os.open(path, os.O_RDWR)), int(pid), path)
        return _opened.get(address)

    def lease_file(self) -> LeaseFile:
        return LeaseFile(self.files)

    def new_report_file(self, pid: int) -> ReportFile:
        made = ReportFile(self.files, pid)
        made.take_new_incarnation()
        return made

    def reports(self) -> dict[int, ActivityReport]:
        """Read the reports of the worker's pool processes, by process id.

        The report of a dead process stays until `forget` is called for it.
        """
        pids = map(int, self.files.names("child-"))
        return {pid: report for pid in pids if (report := ReportFile(self.files, pid).read())}

    def forget(self, pid: int) -> None:
        for name in (
            *(f"{kind}-{pid}" for kind in ("ask", "dump", "log", "killed", "child")),
            *(f"guards-{pid}-{task}" for task in self.files.names(f"guards-{pid}-")),
        ):
            with self.files.locked(name):
                self.files.remove(name)

    def note_kill(self, pid: int, reason: str) -> None:
        with suppress(OSError), self.files.locked(f"killed-{pid}", wait=False):  # the kill must follow anyway
            self.files.write(f"killed-{pid}", reason.encode())

    def why_killed(self, pid: int | None) -> str:
        """Return why jobguard has killed a pool process, or "" if it has not."""
        return (self.files.read(f"killed-{pid}") or b"").decode()

    def mark_guarded(self, pid: int, task: str) -> None:
        self.files.write(f"guards-{pid}-{_digest(task)}")

    def is_guarded(self, pid: int | None, task: str) -> bool:
        if pid is None:
            return _digest(task) in (each.partition("-")[2] for each in self.files.names("guards-"))
        return self.files.has(f"guards-{pid}-{_digest(task)}")

    def leave_unsent(self, nonce: str, transaction: bytes) -> None:
        with self.files.locked(f"unsent-{nonce}"):
            self.files.write(f"unsent-{nonce}", transaction)

    def unsent(self) -> dict[str, bytes]:
        nonces = sorted(self.files.names("unsent-"))
        return {nonce: left for nonce in nonces if (left := self.files.read(f"unsent-{nonce}"))}

    def withdraw_unsent(self, nonce: str) -> None:
        """Remove a transaction left to the main process, because the pool process has sent it after all."""
        with self.files.locked(f"unsent-{nonce}"):
            self.files.remove(f"unsent-{nonce}")

    def remove_sent(self, nonce: str, transaction: bytes) -> None:
        """Remove a transaction that the main process has sent. A newer one under the same nonce stays."""
        with suppress(BlockingIOError), self.files.locked(f"unsent-{nonce}", wait=False):
            if self.files.read(f"unsent-{nonce}") == transaction:
                self.files.remove(f"unsent-{nonce}")

    def ask_to_stop(self, nonce: str) -> None:
        """Ask the process that runs this claim to stop the body, because the claim is gone."""
        with self.files.locked(f"stop-{nonce}"):
            self.files.write(f"stop-{nonce}")

    def is_asked_to_stop(self, nonce: str) -> bool:
        return self.files.has(f"stop-{nonce}")

    def asked_to_stop(self) -> list[str]:
        return self.files.names("stop-")

    def forget_stop(self, nonce: str) -> None:
        with self.files.locked(f"stop-{nonce}"):
            self.files.remove(f"stop-{nonce}")

    def subtask_counter(self, run: str, kind: str) -> str:
        return f"subtasks-{_digest(run)}-{_digest(kind)}"

    def subtask_counters(self) -> list[str]:
        return [f"subtasks-{digest}" for digest in self.files.names("subtasks-")]

    def leave_subtask_news(self, record: bytes) -> None:
        self.files.write(f"news-{secrets.token_hex(8)}", record)

    def take_subtask_news(self) -> list[bytes]:
        return self._take("news-")

    def announce_journal(self, folder: Path) -> None:
        self.files.write("journal", bytes(folder))

    def journal(self) -> Path | None:
        return Path(os.fsdecode(folder)) if (folder := self.files.read("journal")) else None

    def note_no_answer(self) -> None:
        self.files.write("no-answer")

    def take_no_answer(self) -> bool:
        if is_noted := self.files.has("no-answer"):
            self.files.remove("no-answer")
        return is_noted

    def announce_shutdown(self) -> None:
        self.files.write("leaving")

    def is_shutting_down(self) -> bool:
        return self.files.has("leaving")

    def leave_rejected(self, record: bytes) -> None:
        """Leave the record of a rejected delivery to the main process, or drop it if enough are waiting."""
        if len(self.files.names("refusal-")) < REJECTED_MAX:
            self.files.write(f"refusal-{secrets.token_hex(8)}", record)

    def take_rejected(self) -> list[bytes]:
        return self._take("refusal-")[:REJECTED_MAX]

    def _take(self, prefix: str) -> list[bytes]:
        found = []
        for name in self.files.names(prefix):
            if record := self.files.read(prefix + name):
                found.append(record)
                self.files.remove(prefix + name)
        return found

    def remove(self) -> None:
        """Let no new process find the directory. Pool processes that still live continue with it."""
        _opened.pop(os.environ.pop(ENVIRONMENT, ""), None)
        if not self._path.startswith("/proc/"):
            Path(self._path).unlink(missing_ok=True)
