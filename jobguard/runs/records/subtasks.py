"""Define the header of a subtask's message, and the records that account for a run's subtasks.

A worker of 0.3.0 that changes one of these records drops the fields that it does not know. So the default of
each later field must mean "unknown", and must never lead to an alarm.
"""

from datetime import date, datetime
from enum import StrEnum
from typing import Annotated

import msgspec

from jobguard.runs.job_summary import Totals
from jobguard.runs.keys import Occurrence, moment
from jobguard.runs.records.encoding import Record, decode
from jobguard.runs.records.run import Retries
from jobguard.runs.setbacks import Recent
from jobguard.system.struct_types import build_decoders, structs_in

SUBTASK = "jobguard_subtask"
"""The message header of a subtask: a `Subtask` as JSON text."""

NUMBERS_MAX = 1_000_000  # of one series
STEPS_MAX = 20  # each number of later steps needs a series of its own
ERROR_TEXT_MAX = 300
_Timeout = Annotated[float, msgspec.Meta(gt=0, le=1e10)]


class _Part(msgspec.Struct, frozen=True, kw_only=True, omit_defaults=True):
    """A part of a record."""


# --- the header ---


class Origin(Record, frozen=True, kw_only=True):
    """The run that a subtask belongs to, and that run's policies for subtasks."""

    ns: str
    job: str
    nominal: str
    tolerated: Annotated[str, msgspec.Meta(pattern=r"^\d+(\.\d+)?%?$")] = "0"  # failures: "3" or "0.5%"
    timeout_s: _Timeout = 3600.0  # the policy `subtasks_timeout`
    waits: bool = False  # the run stays open until its subtasks have ended, and fails if they do

    @property
    def occurrence(self) -> Occurrence:
        return Occurrence(self.job, moment(self.nominal))


class Subtask(Record, frozen=True, kw_only=True):
    """The header of a subtask's message. `sender` and `number` identify the subtask, also in its retries."""

    origin: Origin
    n: int  # the attempt of the run that has sent it, directly or through other subtasks
    task_id: str  # a message with another id has only copied this header, and is no subtask
    sender: str  # the name of its series; empty if it could not be numbered
    number: Annotated[int, msgspec.Meta(ge=0, lt=NUMBERS_MAX)]
    depth: int = 1  # 1 if the run's body has sent it
    workflow: str = ""  # the run's task id, if its task has replaced itself with a workflow
    behind_once: bool = False  # as in Series


def read_subtask(header: object, task_id: str) -> Subtask | None:
    """Read a subtask's header. Return None if it is missing, unreadable, or copied from another task."""
    try:
        found = decode(header.encode(), Subtask) if isinstance(header, str) else None
        return found if found and found.origin.occurrence and found.task_id == task_id else None
    except (msgspec.DecodeError, ValueError):
        return None


# --- the account of one run ---


class Cause(StrEnum):
    """Why a subtask was not done, where decisions depend on that. Later releases may add causes."""

    EXPIRED = "expired"
    NO_CALLBACK = "no callback"  # Celery has not sent a chord's callback
    NO_WORKER = "no worker"  # it waits in a queue that no worker consumes
    STILL_RUNNING = "still running"
    VANISHED = "vanished"  # with its worker, or in the broker


class Series(_Part, frozen=True, kw_only=True):
    """Subtasks that one worker has sent for a run, with the same task and queue, and a similar delay.

    The bytes are bitmaps, compressed with zlib. Subtask i has bit i % 8 of byte i // 8.
    """

    sent: int = 0
    ended: bytes = b""
    failed: bytes = b""
    lost: bytes = b""  # `ended` outranks this and the next one
    unreported: bytes = b""
    why: str = ""  # the first of them were given up
    cause: str = ""  # of that, as a Cause
    task_ids: tuple[str, ...] = ()  # of the first lost ones that a worker was running
    task: str = ""
    queue: str = ""  # empty if only the broker knows
    began: datetime | None = None  # the first send; None if the sending worker has not reported it
    due: datetime | None = None  # the latest ETA, also of a retry
    expires: datetime | None = None  # the latest, if all of them expire
    steps_after: int = 0  # how many steps of its chain follow each of them, up to STEPS_MAX
    behind_once: bool = False  # a repeat of the run skips the task that has sent them, or one before it
    doubt: str = ""  # why a worker that reports other subtasks may have finished some of these unseen


class Holding(_Part, frozen=True, kw_only=True):
    """A worker has received subtasks of a run, and has not finished them."""

    worker: str  # Celery's node name
    running: tuple[tuple[str, int], ...] = ()  # series and number
    task_ids: tuple[str, ...] = ()  # of the running ones
    acks_late: tuple[str, ...] = ()  # the tasks that the broker delivers again even if they have started
    redelivery_s: float = 0.0  # how long the broker may take for that after the worker has died


class SubtaskError(msgspec.Struct, frozen=True, kw_only=True):
    """Subtasks of one task that failed or were lost for the same reason, with their first task ids."""

    task: str
    error: str
    count: int
    task_ids: list[str]
    cause: str = ""  # a Cause; empty for an error of the task
    is_lost: bool = False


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
    """The account of one run's subtasks, stored under subtasks/<job>/<nominal>."""

    sent: int = 0
    succeeded: int = 0
    failed: int = 0
    lost: int = 0
    lost_steps: int = 0  # those of `sent` and `lost` that were never sent, because they follow a lost step
    unreported: int = 0
    tolerated: str = "0"  # as in Origin
    timeout_s: _Timeout = 3600.0  # as in Origin
    cut: bool = False  # the counts are incomplete, because some subtasks have no number
    sending: bool = False  # more subtasks may be sent, so a share of failures is not judged yet
    is_problem: bool = False  # it was entered in the job's `Failing` record
    last_ended: datetime | None = None
    last_sent: datetime | None = None  # this and the next times are by the store's clock
    reported_at: datetime | None = None  # the last send, start, retry or end
    redelivered_by: datetime | None = None  # the messages of a worker that has died are back by then
    failed_on: date | None = None  # the day under which the run counts in `FailedDays`
    workflow: WorkflowEnd | None = None
    errors: list[SubtaskError] = []
    senders: dict[str, Series] = {}
    holders: dict[str, Holding] = {}  # by `Worker.incarnation`
    once: list[str] = []  # the tasks that have the option `"window": "run"`
    cancelled: dict[str, int] = {}  # by task: the steps of chains after a failed step; they count as failed
    unnumbered: dict[str, int] = {}  # by task: the failures of subtasks that have no number
    chords: dict[str, str] = {}  # by a digest of each callback: its task, or "" once it was sent
    unsent: list[str] = []  # the tasks of the callbacks that can no longer be sent
    retrying: tuple[RetryingSubtask, ...] = ()  # only some of them; see subtasks/retries.py
    retried_s: float = 0.0  # the longest that one of those has retried before it succeeded
    retried_until: datetime | None = None  # the latest such success

    @property
    def waiting(self) -> int:
        return self.sent - self.succeeded - self.failed - self.lost - self.unreported


class OpenAccount(Record, frozen=True, kw_only=True):
    """Marks a run whose account is not settled, stored under open-accounts/<job>/<nominal>.

    The leading beat and the health checks read these records, and so need not read tallies.
    """

    origin: Origin
    look_at: datetime | None = None  # when a subtask's patience ends; None if only the run has yet to end
    quiet_since: datetime | None = None  # a subtask has been due since then, and none has reported
    text: str = ""  # the counts
    holders: tuple[str, ...] = ()  # as in Tally
    retrying: tuple[RetryingSubtask, ...] = ()  # likewise
    retried_until: datetime | None = None  # likewise
    usually_retried: list[float] = []  # the job's `FailedDays.retried`, while subtasks are retrying
    # The run's task stores these with its outcome, because its worker may die before the next report.
    sent: dict[str, Series] = {}
    cut: bool = False

    @property
    def job(self) -> str:
        return self.origin.job


class Lookout(Record, frozen=True, kw_only=True):
    """Which queues had workers that cannot report subtasks, stored under the key lookout.

    The queue "" stands for all queues. Leading beats have kept this up to date from `since` until `at`.
    """

    since: datetime
    at: datetime
    present: tuple[str, ...] = ()  # queues that have such a worker now
    until: dict[str, datetime] = {}  # by queue: when its last such worker was found to be gone


# --- what the accounts mean for a job ---


class Undone(_Part, frozen=True, kw_only=True):
    """The subtasks of one run that have not succeeded."""

    nominal: datetime
    at: datetime  # when the last of them was noticed
    stays_until: datetime  # an earlier success of another run does not end the problem
    error: str
    sent: int
    failed: int = 0
    lost: int = 0
    unreported: int = 0
    cut: bool = False
    is_loss: bool = False
    cause: str = ""  # of `error`, as a Cause
    dead_queue: str = ""  # its lost subtasks wait there for a worker
    tasks: dict[str, int]  # how many of each are undone; "" is an unknown task
    done_twice: int | None = None  # how many successful subtasks a repeat of the run would do again
    out_of_reach: dict[str, int] = {}  # by task: how many of the undone subtasks a repeat would not send
    interrupted: int = 0  # how many were running when their worker died, and may have done their work
    may_still_run: int = 0  # how many subtasks are waiting, or were lost in their queue or while running


class Failing(Record, frozen=True, kw_only=True):
    """A job's runs whose subtasks are a problem. The job is unhealthy while this record exists.

    Runs with failed or lost subtasks are under failed-subtasks/<job>, and raise an alarm. Runs whose subtasks
    may have been done without a report are under unreported-subtasks/<job>. The first four fields, and `at`,
    repeat one of the `runs` for release 0.3.0.
    """

    nominal: datetime
    sent: int
    failed: int
    error: str
    since: datetime
    at: datetime
    in_a_row: int = 1  # runs
    succeeded_at: datetime | None = None  # the job's last success before these runs, if it was recent
    runs: list[Undone] = []


class FailedDays(Record, frozen=True, kw_only=True):
    """How many runs of a job had too many failed subtasks on each day, stored under subtask-days/<job>.

    The job's summary counts these runs as successes, and their tallies may be trimmed within hours.
    """

    runs: dict[date, int] = {}
    retried: list[float] = []  # as in JobSummary, but of the subtasks
    recent: Recent | None = None
    totals: Totals | None = None


class Outstanding(Record, frozen=True, kw_only=True):
    """What release 0.3.0 stores instead of open accounts, under outstanding-subtasks/<job>."""

    nominal: datetime
    tally: Tally
    quiet_since: datetime


build_decoders(*structs_in(globals()))
