"""Define what goes into the judgement of a job, and what comes out.

check.py collects the `JobFacts` from the store, such as the digest's summary and its open runs. judge.py
makes a `JobHealth` of them, such as "failed since 02:00, with a KeyError". Pages, `status`, metrics and
alarms all read that.
"""

from collections.abc import Callable, Sequence, Set
from dataclasses import dataclass
from datetime import datetime, timedelta
from typing import Any

import msgspec
from msgspec.structs import replace

from jobguard.jobs.policy import NOTHING, About
from jobguard.observe.facts.runs import Run
from jobguard.observe.facts.workers import Route
from jobguard.observe.health.jobs.episode import Episode
from jobguard.observe.health.jobs.lateness import Late
from jobguard.observe.ids import run_id
from jobguard.observe.problems import URGENT, Kind, Trait, has_trait
from jobguard.runs.holds import NO_HOLD, HoldState
from jobguard.runs.keys import Occurrence, period_of
from jobguard.runs.records.alarm import Acknowledgement
from jobguard.runs.records.run import PresumedLost
from jobguard.runs.records.schedule import Control, StoredSchedule
from jobguard.runs.records.subtasks import AllSkipped, Failing, OpenAccount
from jobguard.runs.summary.job_summary import JobSummary, Totals
from jobguard.runs.summary.setbacks import Recent, Setback

# This function takes a task and a queue.
FindRoute = Callable[[str, str], Route]


class Obstacle(msgspec.Struct, frozen=True):
    """The job, and its planned time if it has one, for whose success a run waits in vain.

    It `may_be_repeated` if that run has ended, and nothing suggests that its work was done in another way.
    """

    job: str
    nominal_time: datetime | None
    may_be_repeated: bool = False


class JobHealth(msgspec.Struct, frozen=True, kw_only=True):
    """How a job stands.

    `state` is "well", "new" until a run has succeeded, "paused" or "disabled". Or it says what is wrong:

    - "hanging" if a run takes far longer than usual.
    - "retrying" or "keeps retrying" if a task does.
    - The state of a late run, or the latest verdict.
    - "fails often", or "slower" if runs take far longer than last month.
    - "stopped" if the job was due three times without a success, and no other problem says so.

    About its problem:

    - `kind` names it more exactly than `state`.
    - `why` explains it in a sentence, and `since` is when it began.
    - `run_id` names the run that is the cause, which was due at `nominal_time`.
    - `lock_id` releases that run if it is running.
    - `host` has that run, or had it.
    - `error` is what its task or its verdict says, and `failed_in` is as in a run.
    - `detail` is the part of the error that other jobs can share.
    - `route` explains why no worker starts a run, or has started it.
    - `must_alarm`: the job has been stopped for three hours. It then raises an alarm, whatever its problem
      is.

    About the job:

    - `by_hosts`: hosts start it themselves, so no beat can start or repeat it.
    - `started_by` is then "command", "function" or "apscheduler", if it is known.
    - `episode` sums up its recent failures, and `setbacks` has the work that is undone.
    - `usual_seconds` is how long a run usually takes until its verdict, and `last_seconds` the latest one.
    - `usual_total_seconds` counts until its last subtask has ended.
    """

    job: str
    state: str
    kind: Kind | None = None
    urgent: bool = False
    why: str = ""
    since: datetime | None = None
    run_id: str = ""
    nominal_time: datetime | None = None
    lock_id: str = ""
    host: str = ""
    error: str = ""
    failed_in: str = ""
    # This says where a failed run has ended, such as "on app1 pid 4121 as attempt 1".
    last_attempt: str = ""
    detail: str = ""
    by_hosts: bool = False
    started_by: str = ""
    # Only a call on one of its hosts can repeat a run of such a job.
    needs_a_call: bool = False
    # This is the last line that a failed command printed. Viewers and alarms get neither it nor `detail`.
    printed: str = ""
    # If subtasks are the problem, `subtasks` counts them in a few words, and `repeat_warning` says what would
    # go wrong with them in a repeat of the run. Lost subtasks may wait in a `dead_queue` that no worker
    # consumes.
    subtasks: str = ""
    repeat_warning: str = ""
    dead_queue: str = ""
    # The run is only presumed lost, and its outcome may arrive until this time.
    outcome_expected_until: datetime | None = None
    # After a loss of subtasks, no later run ends the problem before this time.
    stays_until: datetime | None = None
    # This is when an operator last closed a problem of the job's subtasks.
    closed_at: datetime | None = None
    # A clock that was ahead has stopped the job until this time.
    planned_until: datetime | None = None
    route: Route | None = None
    obstacle: Obstacle | None = None
    # These jobs wait for this one by the policy `after`, directly or not, the nearest first.
    followers: list[str] = []
    # The job is disabled in the project's own scheduler.
    disabled: bool = False
    paused: bool = False
    paused_by: str = ""
    paused_why: str = ""
    paused_until: datetime | None = None
    # This is null if the pause's start was not stored.
    paused_since: datetime | None = None
    # The job raises no alarm before this time, which is null if it is not silenced now.
    silenced_until: datetime | None = None
    silenced_by: str = ""
    silenced_why: str = ""
    # This is the planned time of the latest run that has ended and was not skipped.
    last_run: datetime | None = None
    last_verdict: str = ""
    last_succeeded: bool = False
    running: int = 0
    # This is the start of the run that has been running longest.
    running_since: datetime | None = None
    # `behind` counts the late runs, and `late_seconds` is the delay of the one that is furthest behind.
    behind: int = 0
    late_seconds: int = 0
    # This counts the runs that were skipped since the last run that was not.
    skipped: int = 0
    failed_in_a_row: int = 0
    # This counts the job's runs by their verdict.
    ended: dict[str, int] = {}
    # While subtasks are a problem, `succeeded_at` stays at the success before it. Alarms and the metric go by
    # that. People are shown `last_success_at`, which also counts later runs.
    succeeded_at: datetime | None = None
    last_success_at: datetime | None = None
    last_seconds: float | None = None
    usual_seconds: float | None = None
    usual_total_seconds: float | None = None
    # The first run that is not planned yet is due then, and `spread` holds it back by `delay_seconds`. The
    # time is null if the job is paused, or if it is not known.
    due_next: datetime | None = None
    delay_seconds: float = 0.0
    # The times in `why` are in this zone, which is the job's own, or else the zone of most crontabs.
    zone: str = "UTC"
    about: About = NOTHING
    episode: Episode | None = None
    setbacks: list[Setback] = []
    # No run that has ended within `setbacks.KEPT` has left work undone.
    is_spotless: bool = False
    must_alarm: bool = False
    # These are the planned times of the open runs that an operator has started, such as repeats.
    started_by_hand: list[datetime] = []

    @property
    def starts_next(self) -> datetime | None:
        return self.due_next and self.due_next + timedelta(seconds=self.delay_seconds)

    @property
    def troubled(self) -> bool:
        return self.kind is not None

    @property
    def fails_often(self) -> bool:
        return self.episode is not None and self.episode.fails_often

    @property
    def has_routine_failure(self) -> bool:
        """Whether the job's problem is a failure like earlier ones, from which it recovered by itself.

        This is false if `alert_after` is above 1, because that count then decides about the alarm.
        """
        is_routine = self.episode is not None and self.episode.is_routine
        return is_routine and has_trait(self.kind, Trait.FAILURE) and self.about.alert_after == 1

    def is_repeating(self, due: datetime) -> bool:
        """Whether a repeat of the run that was `due` then is waiting or running."""
        return period_of(due) in map(period_of, self.started_by_hand)

    def having(self, kind: Kind, why: str, run: Occurrence | None = None, **facts: Any) -> JobHealth:
        """Return this job with a problem, whose cause may be a `run`."""
        if run:
            facts = {"run_id": run_id(run), "nominal_time": run.nominal, "since": run.nominal} | facts
        urgent = kind.row.level is URGENT
        return replace(self, kind=kind, state=kind.state, urgent=urgent, why=why, **facts)


class BadEnd(msgspec.Struct, frozen=True):
    """A run with a bad verdict or with failed subtasks. `finished` is when it last went wrong."""

    job: str
    nominal: datetime
    finished: datetime
    why: str
    kind: Kind


@dataclass(frozen=True, slots=True)
class JobFacts:
    """What the store says about one job.

    - `definition` is None if it cannot be read.
    - `left_by_hosts` is the planned time of a run that no host had started when a beat took the job over.
    - `runs` are the job's open runs.
    - `presumed_lost` marks the latest run that is presumed lost. Such runs count in `summary`, not in `runs`.
    - `finished_late` has the runs of which an attempt has finished after it was given up.
    - `late` has its late runs, those furthest behind first.
    - `attended`: the job's hosts keep looking for runs to take up, as an APScheduler process does.
    - `usual_zone` is the zone that most jobs have.
    - `sent_by_other`: a beat without jobguard sent the runs up to this time, so they have no verdicts.

    About the job's subtasks:

    - `failing` has the runs whose subtasks have failed or are lost.
    - `have_subtasks_finished_late`: the `last` run was lost by its subtasks, but all have succeeded since.
    - `connected` has the workers' incarnations. They are read only if some of these subtasks may be slow.
    - `unreported` has the runs of whose subtasks it is not known whether they were done.
    - `accounts` has the runs whose subtasks have not all ended.
    - `closed` says when an operator last closed a problem of the subtasks.
    - `of_subtasks` has their recent setbacks and failures.
    - `totals` says how long runs took with their subtasks.
    - `all_skipped` is set while a lock skips all of them.
    """

    job: str
    summary: JobSummary
    due_next: datetime | None
    definition: StoredSchedule | None
    by_hosts: bool
    started_by: str
    left_by_hosts: datetime | None
    control: Control
    runs: Sequence[Run]
    late: Sequence[Late]
    failing: Failing | None
    unreported: Failing | None
    accounts: Sequence[OpenAccount]
    closed: Acknowledgement | None
    of_subtasks: Recent | None = None
    attended: bool = False
    usual_zone: str = "UTC"
    hold: HoldState = NO_HOLD
    totals: Totals | None = None
    sent_by_other: datetime | None = None
    all_skipped: AllSkipped | None = None
    presumed_lost: PresumedLost | None = None
    finished_late: Set[Occurrence] = frozenset()
    have_subtasks_finished_late: bool = False
    connected: Set[str] = frozenset()

    @property
    def total_durations(self) -> list[float]:
        """How long the latest runs took with their subtasks; empty unless most of them have any."""
        return self.totals.of(self.summary) if self.totals else []


def need_beat(jobs: Sequence[JobHealth]) -> bool:
    """Whether a beat must lead. Not if hosts start all jobs themselves."""
    return not jobs or not all(job.by_hosts for job in jobs)
