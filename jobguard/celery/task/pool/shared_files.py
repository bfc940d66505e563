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
from collections.abc import Callable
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

# The keys are values of ENVIRONMENT. A forked process inherits the open directory.
_opened: dict[str, WorkerDirectory] = {}


class Rival(IntEnum):
    """The kind of task that could replace a running body once its worker's lease has expired.

    ANY means that the body is not spared, because any task could replace it, such as the next call that waits
    for its lock. NEXT_RUN is the next run of its job. REDELIVERY is for a subtask with the window "run",
    which has a key and no claim. CALL is the next call that wants a key on the worker's lock lease. A
    scheduled run with such a key has both rivals, CALL_OR_RERUN.
    """

    ANY = 0
    RERUN = 1
    NEXT_RUN = 2
    REDELIVERY = 3
    CALL = 4
    CALL_OR_RERUN = 5


@dataclass(frozen=True, slots=True)
class Sparing:
    """What decides for how long a body may outlive its lease: see worker/leases/spared_time.py.

    The rival does not start before the `boottime` in `not_before`, whatever the beats do.
    """

    rival: Rival = Rival.ANY
    not_before: float = 0.0

    @property
    def keeps_claim(self) -> bool:
        """Whether the body's claim can be written again after the lease has expired."""
        return self.rival in (Rival.RERUN, Rival.NEXT_RUN, Rival.CALL_OR_RERUN)

    @property
    def needs_promises(self) -> bool:
        """Whether the body outlives its lease only if all beats promise to start no rerun."""
        return self.rival is Rival.RERUN or self.has_lock

    @property
    def has_lock(self) -> bool:
        """Whether the body has a key on the worker's lock lease."""
        return self.rival in (Rival.CALL, Rival.CALL_OR_RERUN)


NOT_SPARED = Sparing()


@dataclass(frozen=True, slots=True)
class WorkerLease:
    """The lease in the store that a worker's claims and keys depend on. Id 0 means no lease.

    Before it expires, a running body is asked to stop (at `stop_at`), and then its process is killed (at
    `kill_at`). So no body runs after the lease, unless it is spared: see worker/leases/spared_time.py.

    All times are by `boottime`. The lease lives at least until `expires_at`. The store's next renewal or
    grant is expected at `answer_due_at`, which is in the past while the store is unreachable. Before
    `spared_until`, no beat gives up a spared body of this worker. Before `no_rerun_until`, no beat starts a
    rerun or revokes the lock lease. `spared_s` is copied into each claim: see `Active`. New calls put their
    keys on `lock_lease`, unless that is 0, and it may expire at `locks_until`: see runs/lock_leases.py.
    """

    id: int = 0
    expires_at: float = 0.0
    ttl: float = 0.0
    answer_due_at: float = math.inf
    spared_s: float = 0.0
    spared_until: float = 0.0
    no_rerun_until: float = 0.0
    lock_lease: int = 0
    locks_until: float = math.inf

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

    def for_body(self, claimed_on: int, ttl: float, sparing: Sparing) -> WorkerLease:
        """Return the lease that decides when to stop a body whose claim was made on the lease `claimed_on`.

        A spared body gets a stand-in, which expires when its rival could start. Other bodies get this lease.
        """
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
        # The last record is kept unpacked, because each run reads the lease several times.
        self._last: tuple[bytes | None, WorkerLease] = None, WorkerLease()

    def write(self, lease: WorkerLease) -> None:
        self._files.write("lease", self._RECORD.pack(*astuple(lease)))

    def read(self) -> WorkerLease:
        written = self._files.read("lease")
        (known, lease) = self._last
        if written != known:
            lease = WorkerLease(*self._RECORD.unpack(written) if written else ())
            self._last = written, lease
        return lease


class Activity(IntEnum):
    """What a pool process does now, as it reports to the worker's main process.

    NOTHING means that none of the user's code runs, although the process may be recording an outcome. A
    STOPPABLE body must be dead before its lease expires. An UNSTOPPABLE one may continue, as with
    `on_suspect: continue`, and only fencing protects what it writes. CLAIMING lasts until the body begins.
    """

    NOTHING = 0
    STOPPABLE = 1
    UNSTOPPABLE = 2
    CLAIMING = 3


@dataclass(frozen=True, slots=True)
class ActivityReport:
    """What a process has reported about one claim, which has the name `nonce` and was made on `lease`.

    `incarnation` is empty for a body that runs in the main process.
    """

    incarnation: str
    activity: Activity
    nonce: str
    lease: int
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
        self._files = files
        self._name = f"child-{pid}"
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
    backend-<pid>          since when it has been waiting for the result backend
    killed-<pid>           why jobguard has killed it
    retiring-<pid>         the nonce and start of its stopped body, until it and its programs are gone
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
        self.files = files
        self.main_pid = main_pid
        self._path = path

    @classmethod
    def make(cls, *, spawns: bool = True) -> WorkerDirectory:
        """Make the directory of a booting worker. With `spawns`, its pool processes may be spawned, not
        forked.
        """
        # A bootstep's constructor calls this, so the directory exists before the first pool process.
        descriptor, path = new_file("jobguard-worker", for_spawned=spawns)
        os.environ[ENVIRONMENT] = address = f"{os.getpid()} {path}"
        _opened[address] = made = cls(MemoryFiles(descriptor), os.getpid(), path)
        made.lease_file().write(WorkerLease())
        return made

    @classmethod
    def announced(cls) -> WorkerDirectory | None:
        """Return the directory of the worker that this process belongs to, if any. Raises OSError."""
        address = os.environ.get(ENVIRONMENT, "")
        if address and address not in _opened:
            pid, _, path = address.partition(" ")
            _opened[address] = cls(MemoryFiles(os.open(path, os.O_RDWR)), int(pid), path)
        return _opened.get(address)

    @classmethod
    def opened(cls) -> WorkerDirectory | None:
        """Return the directory like `announced`, but None if it cannot be opened."""
        try:
            return cls.announced()
        except OSError:
            return None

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
        # Neither wait nor fail here, because the kill must follow in any case.
        with suppress(OSError), self.files.locked(f"killed-{pid}", wait=False):
            self.files.write(f"killed-{pid}", reason.encode())

    def why_killed(self, pid: int | None) -> str:
        """Return why jobguard has killed a pool process, or "" if it has not."""
        return (self.files.read(f"killed-{pid}") or b"").decode()

    def backend_wait_writer(self, pid: int) -> Callable[[bytes], None]:
        """Return a function that notes the start of a wait as a number, or with b"" its end."""
        return self.files.writer(f"backend-{pid}")

    def backend_waits(self) -> list[float]:
        """Return since when processes have been waiting, and remove the notes of those that have ended."""
        for pid in self.files.names("backend-"):
            try:
                os.kill(int(pid), 0)
            except ProcessLookupError, PermissionError:
                self.files.remove(f"backend-{pid}")
        notes = (self.files.read(f"backend-{pid}") for pid in self.files.names("backend-"))
        return [float(since) for since in notes if since]

    def note_retiring(self, pid: int, nonce: str, began: float) -> None:
        self.files.write(f"retiring-{pid}", f"{pid} {nonce} {began}".encode())

    def retiring(self) -> list[tuple[int, str, float]]:
        notes = filter(None, (self.files.read(f"retiring-{pid}") for pid in self.files.names("retiring-")))
        return [(int(pid), nonce.decode(), float(began)) for pid, nonce, began in map(bytes.split, notes)]

    def forget_retiring(self, pid: int) -> None:
        self.files.remove(f"retiring-{pid}")

    def mark_guarded(self, pid: int, task: str) -> None:
        self.files.write(f"guards-{pid}-{_digest(task)}")

    def is_guarded(self, pid: int | None, task: str) -> bool:
        if pid is None:
            return _digest(task) in (name.partition("-")[2] for name in self.files.names("guards-"))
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
        records = []
        for name in self.files.names(prefix):
            if record := self.files.read(prefix + name):
                records.append(record)
                self.files.remove(prefix + name)
        return records

    def remove(self) -> None:
        """Let no new process find the directory. Pool processes that still live continue with it."""
        _opened.pop(os.environ.pop(ENVIRONMENT, ""), None)
        if not self._path.startswith("/proc/"):
            Path(self._path).unlink(missing_ok=True)
