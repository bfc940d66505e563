"""Define what the store keeps of a job that hosts start themselves.

Say that the backup of 02:00 is running on web1, and web2 stands by. Then the `OnceJob` lists one `OnceRun`,
an `OnceHolder` names web1's process, and web2 has a key under waiting/. When the backup ends, its run leaves
the list and gets a verdict.

During an upgrade, a host rewrites these records without the fields that it does not know. So each field that
is added must be safe to lose.
"""

from contextlib import suppress
from datetime import datetime, timedelta
from typing import Literal

import msgspec

from jobguard.jobs.times import FromMidnight, times_of
from jobguard.runs.keys import Keys
from jobguard.runs.records.encoding import Record
from jobguard.runs.records.run import Checkpoint
from jobguard.runs.records.schedule import Cursor, StoredSchedule
from jobguard.runs.recovery import RESUMES_MAX
from jobguard.system.struct_types import build_decoders, structs_in

LOST_MAX = 3
"""How many hosts in a row may die while they have a run. There is a limit because the run may kill them."""

STOPPED_MAX = 10
"""A run may be lost this often by hosts that survive. It may be what stops their lease renewals."""

CLOCKS_APART = timedelta(minutes=2)
"""How far two hosts' clocks may be apart: each may be a minute off the store's."""

HOSTS_GRACE = timedelta(minutes=2)
"""How late hosts may start or continue a run: their clocks may be a minute off, and cron takes its time."""

StartedBy = Literal["command", "function", "apscheduler"]


class OnceRun(msgspec.Struct, frozen=True, kw_only=True, omit_defaults=True):
    """A run that has no verdict yet.

    - `nominal` is its planned time.
    - `holder` is the nonce of the process that had it last. It is empty until a process has taken the run.
    - `gave_up` says that this process reported its own failure, so its try was not lost.
    - `failed` and `lost` count the earlier tries.
    - `survived` counts the hosts that lost the run and then came back.
    - `error` and `ground` describe the last failure.
    - `work` is a digest of a Python call's script and arguments, which the job's `task` does not show.
    - `offered` is when an operator, or a process that stopped at a checkpoint, left the run to any process.
    - `cluster` is the store in which the run was last offered or taken.
    - `shut_down_at` is when its last process began an orderly shutdown.
    - `shutdowns` counts the lost tries that such a shutdown has ended.
    """

    nominal: datetime
    holder: str = ""
    gave_up: bool = False
    failed: int = 0
    lost: int = 0
    survived: int = 0
    error: str = ""
    ground: str = ""
    work: str = ""
    offered: datetime | None = None
    cluster: str = ""
    shut_down_at: datetime | None = None
    shutdowns: int = 0

    @property
    def tries(self) -> int:
        return self.failed + self.lost

    @property
    def is_lost(self) -> bool:
        """Whether its last try was lost. Ask this only while no process has the run."""
        return self.holder != "" and not (self.gave_up or self.offered)

    @property
    def lost_by_now(self) -> int:
        """How many tries were lost, including the last one. Ask this only while no process has the run."""
        return self.lost + self.is_lost

    def is_given_up(self, checkpoint: Checkpoint | None) -> bool:
        """Whether too many tries were lost since its last progress. Ask this only while no process has it."""
        stalled = self.lost_by_now - (checkpoint.lost if checkpoint and checkpoint.resumable else 0)
        return stalled - self.survived > LOST_MAX or stalled > STOPPED_MAX or self.lost_by_now > RESUMES_MAX


class PassedOver(msgspec.Struct, frozen=True, kw_only=True, omit_defaults=True):
    """Planned times of an attended job that no process had started when a later run began.

    - `first` is when the first of them was due, including its jitter.
    - `before` is the planned time of that later run.
    - `in_doubt` says that a restore or a failover may have erased their records.
    """

    first: datetime
    before: datetime
    in_doubt: bool = False


class OnceJob(StoredSchedule, frozen=True, kw_only=True):
    """A job that hosts start themselves, stored under once/<job>.

    - `by` is the host that wrote the record last.
    - `latest` is `latest_run` plus the `margin_of_latest`.
    - `runs` are the runs without a verdict, in the order of their arrival.
    - `started_by` is a `StartedBy`. It is empty if that is not known.
    - `attended` says that the job's processes also take runs between its planned times, as APScheduler's do.
    - `offset_s` is how far into its period the latest run began, if the job has only a period.
    - `cluster` is the store in which the latest run began.
    - `passed_over` has the planned times before `latest_run` that may still lack a verdict.
    """

    latest: datetime
    runs: tuple[OnceRun, ...] = ()
    started_by: str = ""
    attended: bool = False
    offset_s: int = 0
    cluster: str = ""
    passed_over: PassedOver | None = None

    @property
    def patience(self) -> timedelta:
        """How long after its planned time a start is late."""
        return timedelta(seconds=self.about.alert_if_waiting or self.offset_s + HOSTS_GRACE.total_seconds())

    @property
    def latest_run(self) -> datetime:
        """The latest run that has begun, or was skipped."""
        return self.latest - margin_of_latest(self.fingerprint)

    @property
    def next_due(self) -> datetime | None:
        """When the run after `latest_run` is due, if that is known."""
        return next(self.times.after(self.latest_run), None) if self.times else None

    @property
    def refuses_until(self) -> datetime:
        """The planned time up to which no run can start any more. Later runs need their verdicts for that."""
        return self.latest_run - CLOCKS_APART

    def owes_after(self, cursor: Cursor | None) -> datetime:
        """Return the time after which runs are left to the hosts. A beat may have had the job meanwhile."""
        return max(self.latest_run, cursor.nominal) if cursor else self.latest_run


def margin_of_latest(fingerprint: str) -> timedelta:
    """Return how far a record's `latest` is ahead of the latest run.

    The margin is a part of the stored format: a host adds it when it writes, and subtracts it when it reads.
    Only a period that counts from midnight, such as 45m, has one.
    """
    # A later version may have written a fingerprint that this one cannot read.
    with suppress(ValueError):
        if isinstance(times := times_of(fingerprint), FromMidnight):
            return times.period + 2 * CLOCKS_APART
    return timedelta()


class OnceHolder(Record, frozen=True, kw_only=True):
    """The process that has a run, stored under once-hosts/<job>/holder.

    The key's create_revision is the fencing token.

    - `nominal` is the run's planned time.
    - `nonce` identifies this try, because a host's name and a pid can be reused.
    - `since` is when the try began, by the store's clock.
    - `n` is the number of the try.
    - `time_limit_s` is the command's --timeout.
    """

    nominal: datetime
    host: str
    pid: int
    nonce: str
    since: datetime
    n: int = 1
    time_limit_s: float | None = None

    @property
    def where(self) -> str:
        return f"{self.host} pid {self.pid}"


def holder_key(keys: Keys, job: str) -> bytes:
    return keys.key("once-hosts", job, "holder")


build_decoders(*structs_in(globals()))
