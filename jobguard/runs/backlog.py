"""Decide whether a new run starts, waits for its turn, or is skipped. `Backlog.admit` has the rules.

An import runs every five minutes. At 10:04 an operator repeats the failed run of 09:00, which takes two
minutes. The 10:05 run is not skipped. It waits, and starts at 10:06.

A skip is harmless if the run in the way is doing the work that is due now. A repeat, a backfill or a catch-up
is working on an earlier period, so the new run waits for it. Then the new run starts late, and may be in the
way of the next run, which waits too. That backlog shrinks as long as runs take less than their period,
counting their wait for a worker.

A worker begins a backlog when it finds such a run in the way. From then on the leading beat admits each new
run, because a message could arrive between two runs of the backlog, and would overtake it.

Invariant: a backlog ends. If the job is too slow to catch up, a new run is skipped, keeps its usual deadline,
or passes the backlog.
"""

from collections.abc import Sequence
from dataclasses import dataclass
from datetime import datetime

from msgspec.structs import replace

from jobguard.etcd.txn import get_op, get_prefix_op, ranges_read
from jobguard.etcd.wire import TxnResponse
from jobguard.jobs.times import DAY, DEADLINE_MIN
from jobguard.runs.keys import Keys
from jobguard.runs.periods import RunKind, kind_of
from jobguard.runs.records.encoding import first_readable
from jobguard.runs.records.run import Open
from jobguard.runs.records.schedule import StoredSchedule
from jobguard.runs.state import states_of
from jobguard.runs.summary.job_summary import JobSummary, usual
from jobguard.runs.transaction_parts import Transaction

OPEN_MAX = 2000
"""No run joins a backlog of this length, because the leading beat reads all open runs in each round."""
# The leading beat may need this long to notice that a run's turn has come.
_NEXT_TURN_S = 1.0


class _Ahead:
    """The runs ahead of a new run. The first is the `head`, and `started` is its start if it has begun."""

    def __init__(self, runs: Sequence[tuple[Open, datetime | None]], usual_s: float, now: datetime) -> None:
        self._count = len(runs)
        self._usual_s = usual_s
        self._now = now
        self.head, self.started = runs[0]
        self.waiting = [run for run, since in runs if not since and kind_of(run) is not RunKind.REPEAT]
        self.is_backlog = any(run.takes_turns for run in (self.head, *self.waiting))
        self.has_room = len(runs) < OPEN_MAX

    def has_place_for_queue_one(self) -> bool:
        """Queue-one lets one run wait. More may wait behind a repeat, or while their backlog shrinks."""
        if not self.waiting:
            return True
        return self._count > 1 and self.has_room and (kind_of(self.head) is RunKind.REPEAT or self.shrinks())

    def overruns(self) -> bool:
        """Whether the head has had an earlier try, or has been running for a whole period."""
        running_s = (self._now - self.started).total_seconds() if self.started else 0.0
        return self.head.claimed or running_s >= self.head.period_s > 0

    def shrinks(self) -> bool:
        """Whether the head's turn takes less than a period."""
        since = self.started or self._now
        queued_s = max((since - (self.head.published_at or since)).total_seconds(), 0.0)
        turn_s = _NEXT_TURN_S + queued_s + max((self._now - since).total_seconds(), self._usual_s)
        return turn_s < self.head.period_s and not self.head.claimed


@dataclass(frozen=True, slots=True)
class Backlog:
    """A job's open runs, and what is needed to decide whether a new run may wait behind them.

    - `runs` are in their order, each with its start if it has begun.
    - `usual_s` is how long a run usually takes.
    - `start_deadline_s` is the job's policy, if it has set one.
    - `succeeded_for` is the latest planned time that has succeeded.
    """

    runs: Sequence[tuple[Open, datetime | None]] = ()
    usual_s: float = 0.0
    start_deadline_s: float | None = None
    succeeded_for: datetime | None = None

    def admit(
        self, run: Open, now: datetime, expires: datetime | None = None, *, is_patient: bool = False
    ) -> Open | None:
        """Return a new run as it is, or as one that `takes_turns`. Return None if it is skipped.

        With queue-one, `run` takes turns from the start. A run `is_patient` if it has a long `expires`.
        """
        # A worker without jobguard never reports that the next run may start, so no run waits for it.
        guarded = [(other, since) for other, since in self.runs if not other.unguarded]
        others = [(other, since) for other, since in guarded if other.nominal != run.nominal]
        if not others:
            return run
        ahead = _Ahead(others, self.usual_s, now)
        if run.takes_turns:
            return run if ahead.has_place_for_queue_one() else None
        if len(guarded) < len(self.runs):
            return run
        return self._behind(ahead, run, expires or _in_a_day(run, now), is_patient=is_patient)

    def is_hopeless(self, now: datetime) -> bool:
        """Whether runs already wait, and the job is too slow to catch up."""
        if not self.runs:
            return False
        ahead = _Ahead(self.runs, self.usual_s, now)
        return not ahead.has_room or (ahead.started is not None and not ahead.has_place_for_queue_one())

    def _behind(self, ahead: _Ahead, run: Open, waits_until: datetime, *, is_patient: bool) -> Open | None:
        """Decide about a run whose policy is to skip it if another run is in its way.

        Return `run` to send it now, a copy that takes turns to let it wait, or None to skip it.
        """
        # No beat publishes a run that waits, so it has no `planner` until its turn comes.
        lined_up = replace(run, overlap="wait", planner="")
        # A run with a long `expires` would have waited in the queue under plain Celery, too.
        if is_patient and (ahead.is_backlog or ahead.waiting) and not ahead.overruns():
            return lined_up
        if ahead.has_room and self._is_worth_waiting(run, ahead):
            if run.deadline is None or self.start_deadline_s is not None:
                return lined_up
            # The default deadline of one period could end before the run's turn has come.
            return replace(lined_up, deadline=run.expires or waits_until)
        # Send it. The worker's claim skips it if another run is still running by then.
        if not ahead.is_backlog or self._may_pass(run):
            return run
        # If the backlog only lacks a worker, the run waits for as long as it would have in the queue.
        return lined_up if ahead.has_room and not ahead.started else None

    def _is_worth_waiting(self, run: Open, ahead: _Ahead) -> bool:
        """Whether the runs ahead work through earlier periods, or are late and will catch up."""
        head = ahead.head
        kind = kind_of(ahead.head)
        if kind is RunKind.REPEAT or (kind is RunKind.CATCH_UP and head.takes_turns):
            return True
        was_overtaken = self.succeeded_for is not None and self.succeeded_for > head.nominal
        if was_overtaken and self._may_pass(run):
            return False
        return (ahead.is_backlog or kind is RunKind.CATCH_UP) and ahead.shrinks()

    def _may_pass(self, run: Open) -> bool:
        """Whether a run passes a backlog that is stuck, because it may wait for longer than its period.

        A long backlog sends each run only one period before its deadline. A slower queue would drop them all.
        """
        return (self.start_deadline_s or DEADLINE_MIN.total_seconds()) > run.period_s


def _in_a_day(run: Open, now: datetime) -> datetime:
    """Return the time in a day, or the run's own deadline if that is later."""
    return max(run.deadline or now, now + DAY)


def is_lined_up(run: Open) -> bool:
    """Return whether a regular run has had to wait for its turn."""
    return run.takes_turns and kind_of(run) is RunKind.REGULAR


def backlog_of(keys: Keys, job: str) -> Transaction[Backlog]:
    def read(answer: TxnResponse) -> Backlog:
        opened, running, schedules, summaries = ranges_read(answer)
        states = states_of(keys, opened, running, unreadable=lambda *_: None).values()
        schedule = first_readable(schedules, StoredSchedule)
        summary = first_readable(summaries, JobSummary) or JobSummary()
        runs = (
            (state.open.record, state.running.record.since if state.running else None)
            for state in states
            if state.open and not (state.gave_way or state.presumed_lost or state.open.record.awaits)
        )
        return Backlog(
            runs=sorted(runs, key=lambda pair: (pair[1] is None, pair[0].nominal)),
            usual_s=usual(summary.took) or 0.0,
            start_deadline_s=schedule.policy.get("start_deadline") if schedule else None,
            succeeded_for=summary.succeeded_for,
        )

    ranges = (get_prefix_op(keys.prefix(part, job)) for part in ("open", "running"))
    return Transaction((), (*ranges, get_op(keys.schedule(job)), get_op(keys.summary(job))), (), read)
