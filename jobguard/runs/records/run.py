"""Define the records of a run, from its planning to its verdict."""

import re
from contextlib import suppress
from datetime import datetime, timedelta
from enum import StrEnum
from typing import Any

from msgspec import Struct
from msgspec.structs import asdict

from jobguard.runs.keys import Occurrence, moment
from jobguard.runs.records.encoding import Record
from jobguard.runs.records.operator import Audit
from jobguard.system.struct_types import build_decoders, structs_in

RERUN_WAIT_MAX = timedelta(days=1)  # how long a rerun or retry, which blocks its job, may wait for a worker
BY_HAND = ("manual", "backfill")  # the triggers of runs that an operator has started
RETRY_ERROR_MAX = 300  # each retry stores its error


class Retries(Struct, frozen=True, kw_only=True):
    """A task has asked for `count` retries: for the first one `since`, and for the latest one `at`.

    `error` is the exception of the latest one. It is empty if the task gave none.
    """

    since: datetime
    at: datetime
    count: int
    error: str = ""

    @property
    def seconds(self) -> float:
        return max((self.at - self.since).total_seconds(), 0.0)


class Open(Record, frozen=True, kw_only=True):
    """A run that has no verdict yet, stored under open/<job>/<nominal>."""

    # `n` and `r` stay the first fields, because a claim compares only the bytes of `v`, `n` and `r`. So a
    # worker need not read the record first, and the leading beat may change other fields at the same time.
    n: int  # the number of the attempt, from 1
    r: int  # Celery's request.retries within this attempt
    job: str
    nominal: datetime
    task: str
    trigger: str = "schedule"  # schedule, catch-up, manual, backfill
    overlap: str = "skip"  # as in Header
    reruns: int = 0  # how many lost attempts may be followed by a rerun
    lost: int = 0  # lost attempts so far
    deadline: datetime | None = None  # the latest start of the first attempt
    not_before: datetime | None = None  # the leading beat publishes attempt n no earlier, to slow down reruns
    retry_at: datetime | None = None  # when retry r is due; the attempt that asked for it has set this
    retries: Retries | None = None  # of attempt n; builds before 0.5.0 drop it when they write the record
    published: int = 0  # how often attempt n was published; 0 also if a beat was about to, and died
    published_at: datetime | None = None  # the last time
    planner: str = ""  # the nonce of the leading beat that is about to publish attempt n, or did
    unguarded: str = ""  # workers without a guard that may have run this attempt or retry
    own_call: bool = False  # it has another task or other arguments than planned, in its message alone
    cluster: str = ""  # where the run was planned, or where an operator had it started again
    eta: datetime | None = None  # the message tells workers to wait until then
    expires: datetime | None = None  # when the first message of attempt n expires; later ones expire with it
    task_id: str = ""  # of attempt n, if the project's own scheduler has chosen it
    queue: str = ""  # to which its message went, if that is known
    requested_at: datetime | None = None  # when an operator asked for it, which may be long after `nominal`
    send_error: str = ""  # why the beat could not build or publish the message of attempt n, masked
    waiting: "Waiting | None" = None  # its task has ended, and the work that it has sent has not
    killed: bool = False  # as in Attempt, of any earlier attempt
    gave_way: bool = False  # at some retry or rerun; see `RunState.gave_way`
    period_s: int = 0  # from `nominal` to the job's next planned time; 0 if that is not known

    @property
    def occurrence(self) -> Occurrence:
        return Occurrence(self.job, self.nominal)

    @property
    def due(self) -> datetime:
        """When the open attempt or retry may start."""
        return max(filter(None, (self.nominal, self.not_before, self.retry_at)))

    @property
    def claimed(self) -> bool:
        """Whether a worker has claimed an earlier attempt or retry of this run."""
        return self.n > 1 or self.r > 0

    def expiry_lasting(self, until: datetime) -> datetime | None:
        """Return `expires` if it is not before `until`. With None, the next message gets a new expiry."""
        return self.expires if self.expires and self.expires >= until else None

    def ended(self, verdict: "Verdict", **how: Any) -> "Done":
        """Return the record of this run with a verdict. `how` has the further fields of `Done`."""
        if self.waiting:
            return Done.new(**asdict(self.waiting.done) | how | {"verdict": verdict})
        known = ("job", "nominal", "task", "trigger", "n", "r", "lost", "killed")
        if self.retries:
            how = {"retried_s": round(self.retries.seconds, 3), **how}
        if verdict is Verdict.LATE:
            how = {"queue": self.queue, "deadline": self.deadline, **how}
        return Done.new(verdict=verdict, **{name: getattr(self, name) for name in known}, **how)


class Active(Record, frozen=True, kw_only=True):
    """A worker's claim on a run, stored under active/<job>/<nominal> and running/<job>/<nominal>.

    The key under active/ is attached to the worker's lease, and its create_revision is the fencing token. The
    key under running/ has no lease, so it stays while the run waits for a retry or a rerun.
    """

    n: int
    r: int
    host: str
    pid: int
    nonce: str  # of this delivery
    since: datetime
    worker: str = ""  # Celery's node name
    child: str = ""  # the pool process, as its key under children/<lease>/ names it
    task_id: str = ""
    arguments: str | None = None  # of the message, masked and cut; None in a retry, and from older code
    # The body may outlive its lease, at most until its worker has been silent for so long.
    spared_s: float = 0.0
    time_limit_s: float | None = None  # how long its task may take; workers before 0.5.0 do not say
    # Without the app's limit, or 0. It is None for a command, and from workers before 0.6.0.
    own_time_limit_s: float | None = None

    @property
    def holder(self) -> str:
        return f"{self.host} pid {self.pid}"

    def as_attempt(self, **end: Any) -> "Attempt":
        """Return the record that this claim has written under attempts/. `end` says how it has ended."""
        return Attempt(**{name: getattr(self, name) for name in Active.__struct_fields__}, **end)


class Outcome(StrEnum):
    """How an attempt ended, if its task had not finished by then."""

    LOST = "lost"  # its process died, or its lease expired; the leading beat decides what follows
    RETRY = "retry"  # the task asked for a retry; this is no loss, and no verdict either
    RELEASED = "released"  # an operator took the run from its worker
    HANDED_OVER = "handed over"  # at a checkpoint, because its worker was shutting down; this is no loss
    RETURNED = "returned"  # and the run waits for its subtasks
    REPLACED = "replaced"  # by a workflow, for which the run waits


class Attempt(Active, frozen=True, kw_only=True):
    """One attempt or retry of a run, stored under attempts/<job>/<nominal>/<n>.<r>.

    The key has no lease. So it proves that a worker has claimed the attempt, even if that worker is gone.
    """

    outcome: str = ""  # an Outcome; empty while it runs, and if the run's verdict says how it ended
    ended: datetime | None = None
    error: str = ""
    killed: bool = False  # by jobguard, so the task could not free its own locks
    traceback: str = ""  # of the error by which the run has failed
    returned: str | None = None  # the body's result, masked and cut, with the setting `record_output`
    log: str | None = None  # its last log lines instead, if it did not succeed

    def as_active(self) -> Active:
        return Active(**{name: getattr(self, name) for name in Active.__struct_fields__})


class Checkpoint(Record, frozen=True, kw_only=True):
    """How far a run has come, stored under checkpoints/<job>/<nominal>."""

    value: str  # JSON
    at: datetime  # when `value` or `done` last changed
    done: int | None = None
    total: int | None = None
    resumable: bool = False  # the body has read `last_checkpoint`, so another attempt would continue here
    lost: int = 0  # how many attempts of the run had been lost when `value` last changed
    opened: int = 0  # the revision at which the run was opened, which says what its arguments were


class Unanswered(Record, frozen=True, kw_only=True):
    """An attempt that a beat or an operator has given up, so that perhaps no worker stores its result.

    It is stored under unanswered/<task id>, until the leading beat has notified the callers of that task.
    """

    task: str
    reason: str
    at: datetime


class Verdict(StrEnum):
    """How a run ended. Every planned run gets exactly one verdict."""

    RAN = "ran"
    FAILED = "failed"
    SKIPPED = "skipped"  # another run of the job was in progress, or the job was paused
    MISSED = "missed"  # no beat led when it was due, and catch_up did not include it; or it is from a backup
    LATE = "late"  # no worker started it before its latest start
    EXPIRED = "expired"  # its message expired, or was revoked, before a worker started it
    LOST = "lost"  # an attempt was lost, and on_lost allows no further rerun; see the head of recovery.py
    RELEASED = "released"  # an operator took it from its worker
    UNCLAIMED = "unclaimed"  # it was published, but a worker without a guard may have run it
    UNRECORDED = "unrecorded"  # the body finished, but its claim was gone by then


FINE = frozenset((Verdict.RAN, Verdict.SKIPPED, Verdict.RELEASED))
"""Verdicts that nobody needs to look into."""

NOT_STARTED = frozenset((Verdict.SKIPPED, Verdict.MISSED, Verdict.LATE, Verdict.EXPIRED, Verdict.UNCLAIMED))
"""Verdicts of runs that no guarded worker has started."""

BROADCAST = "it is a broadcast"
"""How the reason begins if a run is unclaimed only because its message went to all workers."""


class Ground(StrEnum):
    """Why a run has got its verdict, where the verdict alone does not say enough. The values are stored."""

    OTHER = "other"  # the detail of a lost attempt is its error, without the process
    BROADCAST = "broadcast"  # unclaimed, because it went to all workers
    NO_WORKER = "no-worker"  # late, because no worker started it
    NOT_PUBLISHED = "not-published"  # late, because no beat could send it; the detail is the error
    NO_BEAT = "no-beat"  # missed, because no beat led
    RESTORED = "restored"  # missed, because the store was restored; it may have run
    EXIT_CODE = "exit-code"  # failed, because a command did not exit with 0
    SUBTASKS = "subtasks"  # failed or lost by the subtasks that it waited for; the detail has their counts
    PAUSED = "paused"  # skipped, because the job was paused
    HELD = "held"  # skipped, because a deploy held all jobs, and the run was not caught up
    NOT_WANTED = "not-wanted"  # skipped, because the task's option `once` was met already
    IN_THE_WAY = "in-the-way"  # skipped for another run of its job; the detail says what that one was doing
    LOCKED = "locked"  # skipped, because a library such as celery-singleton sent no message
    OPERATOR = "operator"  # released; the detail says by whom, and why


_GROUNDS = {each.value: each for each in Ground}


class Done(Record, frozen=True, kw_only=True):
    """A run that has ended, with its verdict, stored under done/<job>/<nominal>."""

    job: str
    nominal: datetime
    verdict: Verdict
    nonce: str  # of the process that wrote it
    finished: datetime
    reason: str = ""  # only for people
    ground: str = ""  # see `read_reason`; plain text, so that a later build can add a Ground
    detail: str | None = None  # likewise
    task: str = ""
    trigger: str = "schedule"  # as in Open; or host, if the hosts start the job themselves
    n: int = 0
    r: int = 0
    lost: int = 0
    token: int = 0
    host: str = ""
    pid: int = 0
    worker: str = ""
    started: datetime | None = None
    error: str = ""
    result: str | None = None  # the return value as JSON, if another delivery may have to pass it on
    encrypted_result: bytes | None = None  # instead, if its message has a `result_key`
    output: str = ""  # the last lines that a command has printed
    count: int = 1  # one record may stand for many missed runs, up to `until`
    until: datetime | None = None
    blocked_by: datetime | None = None  # if it was skipped for another run of its job: when that one was due
    retryable: bool = False  # it failed on a host, and a later start may use a try that is left
    work: str = ""  # as in OnceRun
    queue: str = ""  # as in Open, if it was late
    deadline: datetime | None = None  # likewise
    workers: str = ""  # what they were doing when a beat dropped it as late; only for people
    killed: bool = False  # as in Open
    retried_s: float = 0.0  # from its first retry to its last one

    @classmethod
    def new(cls, *, verdict: Verdict, ground: str = "", **fields: Any) -> "Done":
        """Return a verdict to be stored. Only a success has no ground, because most records are successes."""
        return cls(verdict=verdict, ground="" if verdict is Verdict.RAN else ground or Ground.OTHER, **fields)

    @property
    def occurrence(self) -> Occurrence:
        return Occurrence(self.job, self.nominal)

    def read_reason(self) -> tuple[Ground, str]:
        """Return why the run has got its verdict, and a detail, which by default is the error or the reason.

        Decisions use this, and never look into `reason`. A ground that a later build has added is OTHER.
        """
        if not self.ground:
            return _read_old_reason(self)
        detail = self.error or self.reason if self.detail is None else self.detail
        return _GROUNDS.get(self.ground, Ground.OTHER), detail

    @property
    def is_broadcast(self) -> bool:
        """Whether it was sent to all workers. No worker claims such a run, so it cannot end any better."""
        return self.read_reason()[0] is Ground.BROADCAST

    @property
    def is_fine(self) -> bool:
        return self.verdict in FINE or self.is_broadcast

    @property
    def run_in_the_way(self) -> Occurrence | None:
        """The run that had not ended when this one was skipped for it. Release 0.1.0 has no `blocked_by`."""
        if self.blocked_by:
            return Occurrence(self.job, self.blocked_by)
        if self.read_reason()[0] is Ground.IN_THE_WAY and not self.ground:
            with suppress(ValueError):
                return Occurrence(self.job, moment(self.reason.partition(" ")[0]))
        return None


def _read_old_reason(done: Done) -> tuple[Ground, str]:
    """Find the ground of a verdict that a build before 0.5.0 has written, or has copied into a summary.

    Those builds look for these very phrases in our verdicts, too. Only the rest of a reason can be reworded.
    """
    reason, text = done.reason, done.error or done.reason
    match done.verdict:
        case Verdict.UNCLAIMED if reason.startswith("it is a broadcast"):
            return Ground.BROADCAST, text
        case Verdict.LATE if "no worker started it before its start_deadline" in reason:
            return Ground.NO_WORKER, ""
        case Verdict.LATE if reason.startswith("it could not be published"):
            return Ground.NOT_PUBLISHED, reason.partition("; sending failed with ")[2]
        case Verdict.MISSED if "the store was restored" in reason:
            return Ground.RESTORED, reason
        case Verdict.MISSED if reason.startswith("no beat led") or not reason:
            why, _, policy = (reason or "no beat led when it was due").partition("; catch_up is ")
            excluded = f", and the job's catch_up policy ({policy}) does not include it"
            return Ground.NO_BEAT, why + excluded * bool(policy)
        case Verdict.FAILED if done.error.startswith("the command "):
            return Ground.EXIT_CODE, done.error
        case Verdict.FAILED | Verdict.LOST if re.match(r"[\d,]+ of [\d,]+ subtasks? ", text):
            return Ground.SUBTASKS, text.partition(":")[0].partition(";")[0]
        case Verdict.LOST if not done.error:
            return Ground.OTHER, reason.partition(" was lost")[2].partition(": ")[2] or reason
        case Verdict.SKIPPED if reason.startswith("the job was paused"):
            return Ground.PAUSED, reason
        case Verdict.SKIPPED if ", once until " in reason:
            return Ground.NOT_WANTED, reason
        case Verdict.SKIPPED if not done.token and " is " in reason:
            return Ground.IN_THE_WAY, reason.partition(" is ")[2].partition(" since ")[0].partition(";")[0]
        case Verdict.RELEASED if "released by " in reason:
            return Ground.OPERATOR, reason.partition("released by ")[2]
    return Ground.OTHER, text


def released_by(audit: Audit) -> dict[str, Any]:
    """Return the fields of `Done` that say which operator has ended a run, and why."""
    who = f"{audit.by}: {audit.reason}"
    return {"reason": f"released by {who}", "ground": Ground.OPERATOR, "detail": who}


class Waiting(Record, frozen=True, kw_only=True):
    """Marks an open run whose task has ended, but whose subtasks or workflow have not.

    The leading beat writes the run's verdict when they have ended, too.
    """

    done: Done  # the verdict that the run would have got without waiting
    workflow: bool = False  # the task has replaced itself with a workflow, and the run waits for that
    subtasks: bool = False  # the run waits for all subtasks; only then does `overlap` count it as running
    sent: dict[str, int] = {}  # the task's subtasks by sender, in case its worker dies before it reports them
    timeout_s: float  # the run is lost if no subtask reports for this long


build_decoders(*structs_in(globals()))
