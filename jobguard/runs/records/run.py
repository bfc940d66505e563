"""Define the records of a run, from its planning to its verdict.

The 02:00 digest gets an `Open` record when it is planned. A worker's claim adds an `Active` and an `Attempt`.
When the body has returned, a `Done` with the verdict takes the place of the `Open` record. runs/state.py says
what each mix of these records means.
"""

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

# A rerun or a retry blocks its job, so it may wait only this long for a worker.
RERUN_WAIT_MAX = timedelta(days=1)
# Runs with these triggers were started by an operator.
BY_HAND = ("manual", "backfill")
# Each retry stores its error, so the text is cut to this length.
RETRY_ERROR_MAX = 300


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
    """A run that has no verdict yet, stored under open/<job>/<nominal>.

    What it is:

    - `n` is its attempt, counted from 1, and `r` is Celery's retry within that attempt.
    - `trigger` is schedule, catch-up, manual or backfill.
    - `overlap` is explained in `Header`.
    - `cluster` is where the run was planned, or where an operator restarted it.
    - `requested_at` is when an operator asked for it, which may be long after `nominal`.
    - `period_s` is the time to the job's next planned run, or 0 if that is unknown.

    When it may start:

    - `deadline` is when the first attempt must have started.
    - `not_before` slows down reruns. The beat does not publish attempt `n` before it.
    - `after` has the planned time of each job that it follows, and it still `awaits` those named there.
    - `retry_at` is when retry `r` is due.
    - `eta` is the time until which the message tells workers to wait.
    - `expires` is when all messages of attempt `n` expire.

    How it is sent:

    - `planner` is the nonce of the leading beat that publishes attempt `n`.
    - `published` counts how often that attempt was published. It is also 0 if a beat died while publishing.
    - `published_at` is the last such time, and `queue` is where the message went, if that is known.
    - `routed_to` was the job's own queue at that time. A retry or a router may choose another `queue`.
    - `send_error` says why the message could not be built or sent. Secrets are masked.
    - `task_id` is set if the project's own scheduler chose the id.
    - `own_call`: the task or its arguments differ from the plan, and are only in the message. So only a
      worker can send it again.

    What has happened to it:

    - `lost` counts the lost attempts. Up to `reruns` of them may be followed by a rerun.
    - `killed`: jobguard has killed an earlier attempt.
    - `retries` are those of attempt `n`.
    - `unguarded` names workers without jobguard that may have run this attempt or retry.
    - `waiting` is set when the task has ended, but the work that it sent has not.
    - `gave_way`: a retry or rerun has let other runs start (see `RunState.gave_way`).
    - `presumed_lost` is set when its worker is silent, but may still report (see `RunState.presumed_lost`).
    """

    # `n` and `r` stay the first fields, because a claim compares only the bytes of `v`, `n` and `r`. So a
    # worker need not read the record first, and the leading beat may change other fields at the same time.
    n: int
    r: int
    job: str
    nominal: datetime
    task: str
    trigger: str = "schedule"
    overlap: str = "skip"
    reruns: int = 0
    lost: int = 0
    deadline: datetime | None = None
    not_before: datetime | None = None
    retry_at: datetime | None = None
    retries: Retries | None = None
    published: int = 0
    published_at: datetime | None = None
    planner: str = ""
    unguarded: str = ""
    own_call: bool = False
    cluster: str = ""
    eta: datetime | None = None
    expires: datetime | None = None
    task_id: str = ""
    queue: str = ""
    requested_at: datetime | None = None
    send_error: str = ""
    waiting: Waiting | None = None
    killed: bool = False
    gave_way: bool = False
    period_s: int = 0
    routed_to: str = ""
    presumed_lost: PresumedLost | None = None
    after: dict[str, datetime | None] = {}
    awaits: list[str] = []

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

    @property
    def takes_turns(self) -> bool:
        """Whether it is sent only when the job's earlier runs have ended. backlog.py decides that."""
        return self.overlap == "wait"

    def expiry_lasting(self, until: datetime) -> datetime | None:
        """Return `expires` if it is not before `until`. With None, the next message gets a new expiry."""
        return self.expires if self.expires and self.expires >= until else None

    def ended(self, verdict: Verdict, **how: Any) -> Done:
        """Return the record of this run with a verdict. `how` has the further fields of `Done`."""
        if self.waiting:
            return Done.new(**asdict(self.waiting.done) | how | {"verdict": verdict})
        known = ("job", "nominal", "task", "trigger", "n", "r", "lost", "killed", "after")
        if self.retries:
            how = {"retried_s": round(self.retries.seconds, 3), **how}
        if verdict is Verdict.LATE:
            how = {"queue": self.queue, "deadline": self.deadline, **how}
        return Done.new(verdict=verdict, **{name: getattr(self, name) for name in known}, **how)


class Active(Record, frozen=True, kw_only=True):
    """A worker's claim on a run, stored under active/<job>/<nominal> and running/<job>/<nominal>.

    The key under active/ is attached to the worker's lease, and its create_revision is the fencing token. The
    key under running/ has no lease, so it stays while the run waits for a retry or a rerun.

    - `nonce` identifies the delivery.
    - `worker` is Celery's node name.
    - `child` is the pool process's name under children/<lease>/.
    - `arguments` are the message's, masked and cut. They are None in a retry, or if they are not known.
    - `time_limit_s` is the task's. It is None if there is none, or if it is not known.
    """

    n: int
    r: int
    host: str
    pid: int
    nonce: str
    since: datetime
    worker: str = ""
    child: str = ""
    task_id: str = ""
    arguments: str | None = None
    # The body may outlive its lease, but only until its worker has been silent for this many seconds.
    spared_s: float = 0.0
    time_limit_s: float | None = None
    # The task's own limit ignores the app's, and is 0 if there is none. None means that it is not known.
    own_time_limit_s: float | None = None

    @property
    def holder(self) -> str:
        return f"{self.host} pid {self.pid}"

    def as_attempt(self, **end: Any) -> Attempt:
        """Return the record that this claim has written under attempts/. `end` says how it has ended."""
        return Attempt(**{name: getattr(self, name) for name in Active.__struct_fields__}, **end)


class Outcome(StrEnum):
    """How an attempt ended, if the run's verdict does not say so.

    - LOST: its process died, or its lease expired. The leading beat decides what follows.
    - RELEASED: an operator took the run from its worker.
    - RETRY: the task asked for a retry. That is no loss and no verdict.
    - HANDED_OVER: it stopped at a checkpoint, because of its worker's shutdown or a hold. That is no loss.
    - RETURNED: the run now waits for its subtasks.
    - REPLACED: the run now waits for the workflow that replaced its task.
    """

    LOST = "lost"
    RETRY = "retry"
    RELEASED = "released"
    HANDED_OVER = "handed over"
    RETURNED = "returned"
    REPLACED = "replaced"


class Attempt(Active, frozen=True, kw_only=True):
    """One attempt or retry of a run, stored under attempts/<job>/<nominal>/<n>.<r>.

    The key has no lease. So it proves that a worker has claimed the attempt, even if that worker is gone.

    - `outcome` is an `Outcome`. It is empty while the attempt runs, and if the run's verdict says how it
      ended.
    - `killed`: jobguard has killed the task, so the task could not free its own locks.
    - `traceback` belongs to the error that failed the run.
    - `returned` has the body's result, masked and cut. It needs the setting `record_output`.
    - `log` has the body's last log lines if it did not succeed. It needs the same setting. With
      `record_all_logs`, a successful attempt has them, too.
    """

    outcome: str = ""
    ended: datetime | None = None
    error: str = ""
    killed: bool = False
    traceback: str = ""
    returned: str | None = None
    log: str | None = None

    def as_active(self) -> Active:
        return Active(**{name: getattr(self, name) for name in Active.__struct_fields__})


class LateFinish(Record, frozen=True, kw_only=True):
    """A body has returned after its attempt was given up, stored under late-finishes/<job>/<nominal>/<nonce>.

    It changes no verdict. It shows that the work was done, perhaps for the second time.
    """

    job: str
    nominal: datetime
    host: str
    pid: int
    finished: datetime

    @property
    def occurrence(self) -> Occurrence:
        return Occurrence(self.job, self.nominal)


class Checkpoint(Record, frozen=True, kw_only=True):
    """How far a run has come, stored under checkpoints/<job>/<nominal>.

    - `value` is JSON.
    - `at` is when `value` or `done` last changed.
    - `resumable`: the body has read `last_checkpoint`, so another attempt would continue here.
    - `lost` is how many attempts had been lost when `value` last changed.
    - `opened` is the revision at which the run was opened, from which its arguments can be found.
    """

    value: str
    at: datetime
    done: int | None = None
    total: int | None = None
    resumable: bool = False
    lost: int = 0
    opened: int = 0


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
    # Another run of the job was in progress, or the job was paused.
    SKIPPED = "skipped"
    # No beat led when the run was due, and `catch_up` did not include it. Or the run is from a backup.
    MISSED = "missed"
    # No worker started the run before its deadline.
    LATE = "late"
    # The run's message expired, or was revoked, before a worker started it.
    EXPIRED = "expired"
    # An attempt was lost, and `on_lost` allows no further rerun. recovery.py lists how attempts get lost.
    LOST = "lost"
    # An operator took the run from its worker.
    RELEASED = "released"
    # The run was published, and a worker without jobguard may have run it.
    UNCLAIMED = "unclaimed"
    # The body finished, but its claim was gone by then.
    UNRECORDED = "unrecorded"


FINE = frozenset((Verdict.RAN, Verdict.SKIPPED, Verdict.RELEASED))
"""Runs with these verdicts need no attention."""

NOT_STARTED = frozenset((Verdict.SKIPPED, Verdict.MISSED, Verdict.LATE, Verdict.EXPIRED, Verdict.UNCLAIMED))
"""Verdicts of runs that no guarded worker has started."""

BROADCAST = "it is a broadcast"
"""A verdict's reason begins like this if the run is unclaimed only because it went to all workers."""


class Ground(StrEnum):
    """Why a run has got its verdict, where the verdict alone does not say enough. The values are stored.

    verdict      ground         meaning, and what the run's detail has
    late         NO_WORKER      no worker started it
                 AFTER          it has waited in vain for another job; the detail is that job
                 NOT_PUBLISHED  it could not be sent; the detail is the error
    missed       NO_BEAT        no beat led
                 BEAT_HELD_UP   a beat led, but planned it too late, as when it waited for the broker
                 RESTORED       it may have run before the store was restored
    unclaimed    BROADCAST      it was sent to all workers
                 UNCONFIRMED    a beat was about to send it, and no beat has noted that it left
    failed       EXIT_CODE      its command has failed
    failed, lost SUBTASKS       by the subtasks that it waited for; the detail has their counts
    lost         OTHER          the detail is the attempt's error, without the process
    released     OPERATOR       the detail says who released it, and why
    skipped      PAUSED         its job was paused
                 HELD           a deploy held all jobs, and the run was not caught up
                 NOT_WANTED     the task's `once` was met, or it has run in its crontab's former zone
                 LOCKED         a library such as celery-singleton sent no message
                 SUPERSEDED     the run in `blocked_by` waits for the same runs of other jobs
                 IN_THE_WAY     another run was; the detail says what that run was doing
    """

    OTHER = "other"
    BROADCAST = "broadcast"
    UNCONFIRMED = "unconfirmed"
    NO_WORKER = "no-worker"
    NOT_PUBLISHED = "not-published"
    NO_BEAT = "no-beat"
    # The run was missed, because the leading beat failed to plan its job.
    NOT_PLANNED = "not-planned"
    BEAT_HELD_UP = "beat-held-up"
    RESTORED = "restored"
    EXIT_CODE = "exit-code"
    SUBTASKS = "subtasks"
    PAUSED = "paused"
    HELD = "held"
    NOT_WANTED = "not-wanted"
    IN_THE_WAY = "in-the-way"
    LOCKED = "locked"
    AFTER = "after"
    SUPERSEDED = "superseded"
    OPERATOR = "operator"
    # The run was lost, because a scheduler's process was shut down in an orderly way, as in a deploy.
    SHUT_DOWN = "shut-down"


_GROUNDS = {ground.value: ground for ground in Ground}


class Done(Record, frozen=True, kw_only=True):
    """A run that has ended, with its verdict, stored under done/<job>/<nominal>.

    For every run:

    - `nonce` identifies the process that wrote the record.
    - `reason` is only for people.
    - `ground` and `detail` are for code, which gets them through `read_reason`. They are plain text, so that
      a later build can add a `Ground`.
    - `trigger` is copied from `Open`, or is "host" if the hosts start the job themselves.

    For a run that has started:

    - `result` is the return value as JSON. It is kept if another delivery may have to pass it on.
    - `encrypted_result` is stored instead if the message has a `result_key`.
    - `output` has a command's last lines.
    - `failed_in` names the application's last line in the traceback of `error`.
    - `retryable`: the run has failed on a host, and a later start may use a remaining try.
    - `work` is explained in `OnceRun`.
    - `killed` is copied from `Open`.
    - `retried_s` is the time from the run's first retry to its last.

    For a run that has not:

    - `count` missed runs may share one record. The last of them was due at `until`.
    - `blocked_by` is the planned time of the run for which this one was skipped.
    - `queue` and `deadline` are those of a late run.
    - `workers` tells people what the workers were doing when the beat dropped a late run.
    """

    job: str
    nominal: datetime
    verdict: Verdict
    nonce: str
    finished: datetime
    reason: str = ""
    ground: str = ""
    detail: str | None = None
    task: str = ""
    trigger: str = "schedule"
    n: int = 0
    r: int = 0
    lost: int = 0
    token: int = 0
    host: str = ""
    pid: int = 0
    worker: str = ""
    started: datetime | None = None
    error: str = ""
    result: str | None = None
    encrypted_result: bytes | None = None
    output: str = ""
    count: int = 1
    until: datetime | None = None
    blocked_by: datetime | None = None
    retryable: bool = False
    work: str = ""
    queue: str = ""
    deadline: datetime | None = None
    workers: str = ""
    killed: bool = False
    retried_s: float = 0.0
    failed_in: str = ""
    after: dict[str, datetime | None] = {}

    @classmethod
    def new(cls, *, verdict: Verdict, ground: str = "", **fields: Any) -> Done:
        """Return a verdict to be stored. Every verdict but a success gets a ground, so most records stay
        small.
        """
        return cls(verdict=verdict, ground="" if verdict is Verdict.RAN else ground or Ground.OTHER, **fields)

    @property
    def occurrence(self) -> Occurrence:
        return Occurrence(self.job, self.nominal)

    def read_reason(self) -> tuple[Ground, str]:
        """Return the ground of the verdict, and a detail, which by default is the error or the reason.

        Decisions use this method, and never parse `reason`. A ground that this build does not know is OTHER.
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
        """The open run for which this one was skipped. Without `blocked_by`, the reason names it."""
        if self.blocked_by:
            return Occurrence(self.job, self.blocked_by)
        if self.read_reason()[0] is Ground.IN_THE_WAY and not self.ground:
            with suppress(ValueError):
                return Occurrence(self.job, moment(self.reason.partition(" ")[0]))
        return None


def _read_old_reason(done: Done) -> tuple[Ground, str]:
    """Find the ground of a stored verdict that has none, by the phrases that such verdicts have."""
    reason = done.reason
    text = done.error or done.reason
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

    - `done` is the verdict that the run would have got without waiting.
    - `workflow`: the run waits for the workflow that replaced its task.
    - `subtasks`: the run waits for all its subtasks. Then `overlap` counts it as running, unless it
      `gives_way`, because it waits only for the sake of the job's followers.
    - `sent` counts the task's subtasks by sender, in case its worker dies before it reports them.
    - `timeout_s`: the run is lost if no subtask reports for this long.
    """

    done: Done
    workflow: bool = False
    subtasks: bool = False
    gives_way: bool = False
    sent: dict[str, int] = {}
    timeout_s: float

    @property
    def counts_as_running(self) -> bool:
        return self.subtasks and not self.gives_way


class PresumedLost(Struct, frozen=True, kw_only=True):
    """Marks an open run that is reported as lost, although its worker may only be cut off.

    - `done` is the verdict that the run gets unless its outcome arrives.
    - `until` is when the leading beat stops waiting for that outcome.
    - `claim` is the mod_revision of the run's key under running/. A worker that returns with a running body
      writes that key again, which voids this mark.
    """

    done: Done
    until: datetime
    claim: int


build_decoders(*structs_in(globals()))
