"""Define the header of a subtask's message, and the records that account for a run's subtasks.

A digest sends 412 mails as tasks. Each message gets a `Subtask` header with a number. The run has one
`Tally`, in which a `Series` has a bit for each number, so a million subtasks need no million keys. If three
mails fail, the job gets a `Failing` record until that is put right.

A subtask that stays silent for too long is *given up*. It is *lost* if no worker can have done it unseen, and
*unreported* otherwise. A run's account is *settled* when the run has ended, and it waits for no subtask.

During an upgrade, a worker that changes one of these records drops the fields that it does not know. So the
default of each new field must mean "unknown", and must never lead to an alarm.
"""

from collections.abc import Set
from datetime import date, datetime
from enum import StrEnum
from typing import Annotated

import msgspec

from jobguard.runs.keys import Occurrence, moment
from jobguard.runs.records.encoding import Record, decode
from jobguard.runs.records.run import Retries
from jobguard.runs.summary.job_summary import Totals
from jobguard.runs.summary.setbacks import Recent
from jobguard.system.struct_types import build_decoders, structs_in

SUBTASK = "jobguard_subtask"
"""The message header of a subtask: a `Subtask` as JSON text."""

# One series has at most this many subtasks.
NUMBERS_MAX = 1_000_000
# Subtasks with different `steps_after` need different series, so that count is capped.
STEPS_MAX = 20
ERROR_TEXT_MAX = 300
_Timeout = Annotated[float, msgspec.Meta(gt=0, le=1e10)]


class _Part(msgspec.Struct, frozen=True, kw_only=True, omit_defaults=True):
    """The base class of structs that are stored inside a record."""


# --- the header ---


class Origin(Record, frozen=True, kw_only=True):
    """The run that a subtask belongs to, and that run's policies for subtasks.

    `tolerated` is how many subtasks may fail, such as "3" or "0.5%". `timeout_s` is the policy
    `subtasks_timeout`: how long due subtasks may be silent before they are given up. If the run `waits`, it
    stays open until its subtasks have ended, and fails if they do.
    """

    ns: str
    job: str
    nominal: str
    tolerated: Annotated[str, msgspec.Meta(pattern=r"^\d+(\.\d+)?%?$")] = "0"
    timeout_s: _Timeout = 3600.0
    waits: bool = False

    @property
    def occurrence(self) -> Occurrence:
        return Occurrence(self.job, moment(self.nominal))


class Subtask(Record, frozen=True, kw_only=True):
    """The header of a subtask's message. `sender` and `number` identify the subtask, also in its retries.

    - `n` is the attempt of the run that sent it.
    - `task_id` is its message's id. A message with another id has only copied this header, and is no subtask.
    - `sender` is the name of the subtask's series. It is empty if the subtask could not be numbered.
    - `depth` is 1 if the run's task has sent it directly, and more if other subtasks have.
    - `workflow` is the run's task id, if its task has replaced itself with a workflow.
    - `behind_once` is explained in `Series`.
    """

    origin: Origin
    n: int
    task_id: str
    sender: str
    number: Annotated[int, msgspec.Meta(ge=0, lt=NUMBERS_MAX)]
    depth: int = 1
    workflow: str = ""
    behind_once: bool = False


def read_subtask(header: object, task_id: str) -> Subtask | None:
    """Read a subtask's header. Return None if it is missing, unreadable, or copied from another task."""
    try:
        subtask = decode(header.encode(), Subtask) if isinstance(header, str) else None
        return subtask if subtask and subtask.origin.occurrence and subtask.task_id == task_id else None
    except msgspec.DecodeError, ValueError:
        return None


# --- the account of one run ---


class Cause(StrEnum):
    """Why a subtask was not done, where decisions depend on that. Later releases may add causes.

    NO_CALLBACK means that Celery has not sent a chord's callback. With NO_WORKER, the subtask waits in a
    queue that no worker consumes. A VANISHED subtask was lost with its worker, or in the broker. A DROPPED
    one got no place under its task's `limit`. NOT_SENT is for a message that the beat could not send, such
    as one tenant's. QUEUED and RECEIVED subtasks wait behind other work, in their queue or in a worker.
    """

    DROPPED = "dropped"
    EXPIRED = "expired"
    NO_CALLBACK = "no callback"
    NO_WORKER = "no worker"
    NOT_SENT = "not sent"
    QUEUED = "queued"
    RECEIVED = "received"
    STILL_RUNNING = "still running"
    VANISHED = "vanished"


class Series(_Part, frozen=True, kw_only=True):
    """Subtasks that one worker has sent for a run, with the same task and queue, and a similar delay.

    The bytes are bitmaps, compressed with zlib. Subtask i has bit i % 8 of byte i // 8.

    - `ended` subtasks have reported. A bit here overrides the same bit in `lost` and `unreported`.
    - `dropped` subtasks are among the `failed` ones.
    - `skipped` subtasks have ended without running, because another call held their `lock`.
    - `why` says why the first subtasks were given up, and `cause` says it as a `Cause`.
    - `task_ids` names the first lost subtasks that a worker was running.
    - `queue` is empty if only the broker knows it.
    - `began` is the time of the first send. It is None until the sending worker reports it.
    - `due` is the latest ETA, including retries.
    - `expires` is the latest expiry, if all the subtasks have one.
    - `steps_after` counts the steps of the chain that follow each subtask, up to STEPS_MAX.
    - `behind_once`: a repeat of the run skips the task that sent them, or an earlier one.
    - `doubt` says why a worker that does report may have finished some subtasks unseen.
    """

    sent: int = 0
    ended: bytes = b""
    failed: bytes = b""
    dropped: bytes = b""
    skipped: bytes = b""
    lost: bytes = b""
    unreported: bytes = b""
    why: str = ""
    cause: str = ""
    task_ids: tuple[str, ...] = ()
    task: str = ""
    queue: str = ""
    began: datetime | None = None
    due: datetime | None = None
    expires: datetime | None = None
    steps_after: int = 0
    behind_once: bool = False
    doubt: str = ""


class Holding(_Part, frozen=True, kw_only=True):
    """A worker has received subtasks of a run, and has not finished them.

    `worker` is Celery's node name. `running` has the series and number of each running subtask, and
    `task_ids` has their ids. The broker delivers the tasks in `acks_late` again even if they have started, at
    most `redelivery_s` after the worker has died.
    """

    worker: str
    running: tuple[tuple[str, int], ...] = ()
    task_ids: tuple[str, ...] = ()
    acks_late: tuple[str, ...] = ()
    redelivery_s: float = 0.0


class SubtaskError(msgspec.Struct, frozen=True, kw_only=True):
    """Subtasks of one task that failed or were lost for the same reason, with their first task ids.

    `failed_in` and `traceback` are those of one of them, if it raised the error. Only a run's first few
    errors have a traceback, and lists of runs leave it out.
    """

    task: str
    error: str
    count: int
    task_ids: list[str]
    # This is a `Cause`, or is empty if the task itself raised the error.
    cause: str = ""
    is_lost: bool = False
    failed_in: str = ""
    traceback: str = ""

    @property
    def how(self) -> str:
        return "lost" if self.is_lost else "dropped" if self.cause == Cause.DROPPED else "failed"


class WorkflowEnd(msgspec.Struct, frozen=True, kw_only=True):
    """The step that has ended a workflow. Attempt `n` of the run had replaced itself with that workflow."""

    n: int
    task: str
    error: str


class RetryingSubtask(_Part, frozen=True, kw_only=True):
    """A subtask that has asked for a retry, and has not ended since. Its times are by the store's clock."""

    sender: str
    number: int
    task: str
    retries: Retries


class Tally(Record, frozen=True, kw_only=True):
    """The account of one run's subtasks, stored under subtasks/<job>/<nominal>.

    The counts:

    - `failed` includes the `dropped` subtasks, and `succeeded` the `skipped` ones (see `Series`).
    - `lost_steps` were never sent, because they follow a lost step of a chain. `sent` and `lost` include
      them.
    - `cancelled` counts, by task, the steps after a failed step. They count as failed.
    - `cut`: the counts are incomplete, because some subtasks have no number.
    - `unnumbered` counts the failures of those subtasks, by task.

    How they are judged:

    - `tolerated` and `timeout_s` are copied from `Origin`.
    - `sending`: the run may still send subtasks, so a percentage of failures is not judged yet.
    - `is_problem`: the run is in the job's `Failing` record.
    - `failed_on` is the day under which the run counts in `SubtaskSummary`.

    Times by the store's clock:

    - `last_sent` is the time of the last send.
    - `reported_at` is the time of the last send, start, retry or end.
    - `redelivered_by` is when a dead worker's messages are back in their queues.

    What is still under way:

    - `holders` is keyed by `Worker.incarnation`.
    - `once` lists the tasks with the option `"window": "run"`.
    - `chords` maps a digest of each callback to its task, or to "" once it was sent.
    - `unsent` lists the tasks of callbacks that can no longer be sent.
    - `retrying` follows only a few subtasks (see subtasks/retries.py).
    - `retried_s` is the longest that one of them retried before it succeeded.
    - `retried_until` is the time of the latest such success.
    """

    sent: int = 0
    succeeded: int = 0
    failed: int = 0
    dropped: int = 0
    skipped: int = 0
    lost: int = 0
    lost_steps: int = 0
    unreported: int = 0
    tolerated: str = "0"
    timeout_s: _Timeout = 3600.0
    cut: bool = False
    sending: bool = False
    is_problem: bool = False
    last_ended: datetime | None = None
    last_sent: datetime | None = None
    reported_at: datetime | None = None
    redelivered_by: datetime | None = None
    failed_on: date | None = None
    workflow: WorkflowEnd | None = None
    errors: list[SubtaskError] = []
    senders: dict[str, Series] = {}
    holders: dict[str, Holding] = {}
    once: list[str] = []
    cancelled: dict[str, int] = {}
    unnumbered: dict[str, int] = {}
    chords: dict[str, str] = {}
    unsent: list[str] = []
    retrying: tuple[RetryingSubtask, ...] = ()
    retried_s: float = 0.0
    retried_until: datetime | None = None

    @property
    def waiting(self) -> int:
        return self.sent - self.succeeded - self.failed - self.lost - self.unreported


class OpenAccount(Record, frozen=True, kw_only=True):
    """Marks a run whose account is not settled, stored under open-accounts/<job>/<nominal>.

    The leading beat and the health checks read these records, and so need not read tallies.

    - `look_at` is when the first subtask becomes overdue, or None if only the run itself has yet to end.
    - `quiet_since`: since then, a subtask has been due and none has reported.
    - `text` has the counts as a phrase.
    - `holders`, `retrying` and `retried_until` are copied from the `Tally`.
    - `usually_retried` is a copy of the job's `SubtaskSummary.retried`, while subtasks are retrying.
    """

    origin: Origin
    look_at: datetime | None = None
    quiet_since: datetime | None = None
    text: str = ""
    holders: tuple[str, ...] = ()
    retrying: tuple[RetryingSubtask, ...] = ()
    retried_until: datetime | None = None
    usually_retried: list[float] = []
    # The run's task stores these with its outcome, because its worker may die before the next report.
    sent: dict[str, Series] = {}
    cut: bool = False

    @property
    def job(self) -> str:
        return self.origin.job


class Lookout(Record, frozen=True, kw_only=True):
    """Which queues had workers that cannot report subtasks, stored under the key lookout.

    The queue "" stands for all queues. Leading beats have kept this up to date from `since` until `at`.

    The queues in `present` have such a worker now. For other queues, `until` says when their last such worker
    was found to be gone.
    """

    since: datetime
    at: datetime
    present: tuple[str, ...] = ()
    until: dict[str, datetime] = {}


# --- what the accounts mean for a job ---


class Undone(_Part, frozen=True, kw_only=True):
    """The subtasks of one run that have not succeeded.

    - `at` is when the last of them was noticed.
    - `stays_until`: before then, the success of another run does not end the problem.
    - `failed` includes `dropped`.
    - `cause` is the `Cause` of `error`, and `failed_in` is the application's line that raised it.
    - `dead_queue` is where lost subtasks may be waiting for a worker.
    - `running_on` names workers by `Worker.incarnation`. While one is connected, the `lost` are only slow.
    - `is_queued`: the `lost` were last seen in a queue whose workers are busy, so they are only slow, too.
    - `tasks` counts the undone subtasks by task, with "" for an unknown task.

    The other fields count what would go wrong in a repeat of the run:

    - `done_twice` subtasks have succeeded, and would run again.
    - `out_of_reach` subtasks would not be sent.
    - `interrupted` subtasks were running when their worker died, and may have done their work.
    - `may_still_run` counts those that are waiting, or were given up while queued or running.
    """

    nominal: datetime
    at: datetime
    stays_until: datetime
    error: str
    sent: int
    failed: int = 0
    dropped: int = 0
    lost: int = 0
    unreported: int = 0
    cut: bool = False
    is_loss: bool = False
    cause: str = ""
    failed_in: str = ""
    dead_queue: str = ""
    running_on: tuple[str, ...] = ()
    is_queued: bool = False
    tasks: dict[str, int]
    done_twice: int | None = None
    out_of_reach: dict[str, int] = {}
    interrupted: int = 0
    may_still_run: int = 0

    def is_slow(self, connected: Set[str]) -> bool:
        """Whether the `lost` subtasks can still be expected, given the `connected` workers."""
        return self.is_queued or not connected.isdisjoint(self.running_on)


class Failing(Record, frozen=True, kw_only=True):
    """A job's runs whose subtasks are a problem. The job is unhealthy while this record exists.

    Runs with failed or lost subtasks are under failed-subtasks/<job>, and raise an alarm. Runs whose subtasks
    may have been done without a report are under unreported-subtasks/<job>. The first four fields, and `at`,
    repeat one of the `runs`. If `runs` is empty, they describe the only one.
    """

    nominal: datetime
    sent: int
    failed: int
    error: str
    since: datetime
    at: datetime
    # This counts runs, not subtasks.
    in_a_row: int = 1
    # This is the job's last success before these runs, if it was recent.
    succeeded_at: datetime | None = None
    runs: list[Undone] = []
    # This is the latest success that has not ended the problem.
    later_success_at: datetime | None = None


class AllSkipped(msgspec.Struct, frozen=True, kw_only=True):
    """The runs due from `first` to `last` have done no work, because a `lock` skipped all their subtasks."""

    first: datetime
    last: datetime


class SubtaskSummary(Record, frozen=True, kw_only=True):
    """What a job's summary would say if it knew of subtasks, stored under subtask-days/<job>.

    The summary counts a run as a success whatever its subtasks did, and tallies may be trimmed within hours.

    - `runs` counts, for each day, the runs with too many failed subtasks.
    - `retried` and `recent` are like the summary's, but for the runs' subtasks.
    - `totals` says how long runs took until their last subtask had ended.
    - `all_skipped` is set while a lock skips all subtasks.
    """

    runs: dict[date, int] = {}
    retried: list[float] = []
    recent: Recent | None = None
    totals: Totals | None = None
    all_skipped: AllSkipped | None = None


class Outstanding(Record, frozen=True, kw_only=True):
    """A run that waits for subtasks and has no open account yet, under outstanding-subtasks/<job>.

    It is only read. The leading beat replaces it with an open account.
    """

    nominal: datetime
    tally: Tally
    quiet_since: datetime


build_decoders(*structs_in(globals()))
