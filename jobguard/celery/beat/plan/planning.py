"""Decide which runs of one job are due, and which of them start. `planner` does the reading and writing.

Invariant: this module reads no clock and no store. It asks only a polled schedule, through
`ScheduledJob.due`, and `PlanFacts.after`.
"""

import heapq
from collections.abc import Callable, Collection
from dataclasses import dataclass
from datetime import datetime, timedelta

from msgspec.structs import replace

from jobguard.celery.beat.schedule.job import MOVED, ScheduledJob
from jobguard.jobs.polled import Polled
from jobguard.jobs.times import Due, Missed, next_look, period_after
from jobguard.operate.moved_times import unless_kept_back
from jobguard.runs.after import After, awaiting
from jobguard.runs.backlog import Backlog
from jobguard.runs.holds import NO_HOLD, HoldState
from jobguard.runs.records.run import Done, Ground, Open, Verdict
from jobguard.runs.records.schedule import Control, Cursor
from jobguard.runs.restore import RESTORED, is_from_backup
from jobguard.runs.transaction_parts import TOGETHER

_PERIOD_MIN = timedelta(seconds=2)
"""A job keeps a backlog of waiting runs only if its period is at least this long.

The leader publishes at most two waiting runs of a job per second, so a faster job would never catch up.
"""
_QUEUED = "another run of the job is waiting already; overlap is queue-one"
BEHIND = "the job is still working off earlier runs, too slowly to catch up"
_OTHER_ZONE = "the job has had the run of this local time, before its time zone was changed"
_FAULTY = "planning the job failed when it was due, and the leading beat's log has the error"


@dataclass(frozen=True, slots=True, kw_only=True)
class PlanFacts:
    """What the leader knows about a job when it plans it.

    `cluster` is the store's. After a restore, the runs up to `unsure_until` may have happened in the old
    store. `last_sent` is the last run that the project's own scheduler has recorded, and `sent_offline` has
    the runs that were sent while the store was unreachable. `was_faulty` says that the last try to plan the
    job failed, and `starves` is explained under "backlogs" below. `nonce` identifies this leader. `intent` is
    that nonce, or empty if messages have to wait. `hold` is the latest hold, which is over.

    This beat has been planning without a break since `leads_since`, and a message last waited long for the
    broker at `waited_at`. `after` returns what a run of a planned time has to wait for.
    """

    job: ScheduledJob
    cursor: Cursor
    control: Control
    now: datetime
    cluster: str
    unsure_until: datetime | None
    last_sent: datetime | None
    sent_offline: Collection[datetime]
    was_faulty: bool
    starves: bool
    nonce: str
    intent: str
    hold: HoldState = NO_HOLD
    leads_since: datetime | None = None
    waited_at: datetime | None = None
    after: Callable[[datetime], After] = lambda _: {}

    def why_held_up(self, nominal: datetime) -> str:
        """Return why a run was not planned in time although this beat led; an empty string if it did not."""
        due = nominal + self.job.delay
        if self.leads_since is None or due < self.leads_since:
            return ""
        has_waited = self.waited_at is not None and due <= self.waited_at
        return f"the leading beat was {'waiting for the broker' if has_waited else 'held up'} when it was due"

    def has_had(self, nominal: datetime) -> bool:
        """Return whether the job has had the run of this local time, in its crontab's former zone."""
        return self.cursor.had_until is not None and nominal <= self.cursor.had_until


def find_due(facts: PlanFacts) -> tuple[Due, Cursor]:
    """Return the runs that are due, and the cursor after them. It equals the old one if nothing is new."""
    job = facts.job
    cursor = facts.cursor
    unsure_until = facts.unsure_until
    after = cursor.nominal
    until = facts.now
    if is_from_backup(cursor, facts.cluster):
        until = unsure_until or until
    elif facts.last_sent and after < facts.last_sent <= facts.now:
        # jobguard was switched off for a while, and the scheduler's own beat has sent the runs up to then.
        after = facts.last_sent
        if (
            not isinstance(job.times, Polled)
            and (due := next_look(job.times, cursor.nominal))
            and due <= after
        ):
            cursor = replace(cursor, sent_by_other=after)
    polled = job.times if isinstance(job.times, Polled) else None
    if polled:
        polled.resume(after, cursor.not_due_at, cursor.denied)
    # Each run that was sent without the store gets a record of its own, and one transaction has room for only
    # TOGETHER of them.
    sent = heapq.nsmallest(TOGETHER, (sent_for for sent_for in facts.sent_offline if sent_for > after))
    owed = job.due(after, sent[-1] + job.delay if sent else until)
    if facts.control.until and not unsure_until and _spans_end_of_pause(job, owed, facts.control):
        # Plan only up to the end of the pause. The next plan has the rest.
        owed = job.due(after, facts.control.until - timedelta.resolution)
    reached = owed.upto or after
    following = replace(cursor, nominal=reached)
    if polled:
        following = replace(following, not_due_at=polled.not_due_at(reached), denied=polled.denied)
    return owed.not_started(RESTORED, unsure_until) if unsure_until else owed, following


def _spans_end_of_pause(job: ScheduledJob, due: Due, control: Control) -> bool:
    """Return whether one record would stand both for runs that a pause skips, and for missed runs."""
    return any(
        control.skips(missed.nominal + job.delay) and not control.skips(missed.until + job.delay)
        for missed in due.missed
    )


def needs_backlog(job: ScheduledJob, due: Due, *, is_lined_up: bool) -> bool:
    """Return whether `records` depends on the job's open runs. Most plans do not, which saves a read."""
    if job.policy.overlap == "queue-one":
        return bool(due.starts)
    is_one = len(due.starts) == 1 and job.policy.overlap == "skip"
    return is_one and (is_lined_up or _is_patient(job, due.starts[0]))


def records(
    facts: PlanFacts, due: Due, backlog: Backlog, before_rename: Backlog
) -> tuple[list[Open], list[Done]]:
    """Return the records of the due runs that start, and of those that do not.

    `before_rename` has the open runs of the job's former name.
    """
    made = [_missed(facts, missed) for missed in due.missed]
    made += [_started(facts, nominal, due, backlog, before_rename) for nominal in due.starts]
    opens = [replace(record, cluster=facts.cluster) for record in made if isinstance(record, Open)]
    return opens, [record for record in made if isinstance(record, Done)]


def _missed(facts: PlanFacts, missed: Missed) -> Open | Done:
    job = facts.job
    done = job.missed(missed, facts.now, facts.nonce)
    # A run that a restore has ruled out stays missed. The old store may have had it, or may have ended its
    # pause, and this store would not know.
    if missed.is_ruled_out:
        return done
    if missed.count == 1 and missed.nominal in facts.sent_offline:
        return job.opened_offline(missed.nominal, facts.now, facts.nonce)
    if facts.has_had(missed.until):
        return replace(
            done, verdict=Verdict.SKIPPED, reason=_OTHER_ZONE, ground=Ground.NOT_WANTED, detail=None
        )
    if facts.was_faulty:
        done = replace(done, reason=_FAULTY, ground=Ground.NOT_PLANNED, detail=None)
    elif done.ground == Ground.NO_BEAT and (why := facts.why_held_up(missed.nominal)):
        done = replace(done, reason=why, ground=Ground.BEAT_HELD_UP, detail=None)
    return unless_kept_back(done, job.delay, facts.control, facts.hold)


def _started(
    facts: PlanFacts, nominal: datetime, due: Due, backlog: Backlog, before_rename: Backlog
) -> Open | Done:
    job = facts.job
    now = facts.now
    several = len(due.starts) > 1
    if nominal in facts.sent_offline:
        return job.opened_offline(nominal, now, facts.nonce)
    starves = facts.starves and nominal == due.starts[0]
    run = job.opened(nominal, now, several=several, planner=facts.intent, starves=starves)
    if objection := _why_not_started(facts, run):
        verdict, ground, reason = objection
        return _never_opened(facts, run, verdict, ground, reason)
    if after := facts.after(nominal):
        return awaiting(run, after, now)
    # A worker's claim looks only at runs of the same name, so the beat keeps these two apart.
    if run.overlap == "skip" and before_rename.runs:
        if any(started for _, started in before_rename.runs):
            reason = f"a run of the job's former name, {facts.cursor.former}, was still running"
            return _never_opened(facts, run, Verdict.SKIPPED, Ground.IN_THE_WAY, reason)
        run = replace(run, overlap="wait", planner="")
    if admitted := backlog.admit(run, now, job.timing.expiry(now), is_patient=_is_patient(job, nominal)):
        return admitted
    reason = _QUEUED if run.takes_turns else BEHIND
    return _never_opened(facts, run, Verdict.SKIPPED, Ground.IN_THE_WAY, reason)


def _never_opened(facts: PlanFacts, run: Open, verdict: Verdict, ground: Ground, reason: str) -> Done:
    """Return the verdict of a run that has had no attempt, so that no message of it can be out."""
    done = run.ended(verdict, reason=reason, ground=ground, finished=facts.now, nonce=facts.nonce)
    return replace(done, n=0)


def _why_not_started(facts: PlanFacts, run: Open) -> tuple[Verdict, Ground, str] | None:
    """Return the verdict, its ground and its reason if a due run does not start; None if it does."""
    job = facts.job
    control = facts.control
    now = facts.now
    if control.skips(run.nominal + job.delay):
        return Verdict.SKIPPED, Ground.PAUSED, control.skip_reason
    if facts.has_had(run.nominal):
        return Verdict.SKIPPED, Ground.NOT_WANTED, _OTHER_ZONE
    if run.deadline and run.deadline <= now:
        if facts.hold.covers(run.nominal + job.delay):
            return (
                Verdict.SKIPPED,
                Ground.HELD,
                f"{facts.hold.skip_reason}, and its start_deadline has passed",
            )
        if job.was_moved(run.nominal):
            return Verdict.MISSED, Ground.OTHER, f"{MOVED}, and so has its start_deadline"
        if why := facts.why_held_up(run.nominal):
            return Verdict.MISSED, Ground.BEAT_HELD_UP, f"{why}, and its start_deadline has passed"
        return Verdict.MISSED, Ground.NO_BEAT, "no beat led before its start_deadline"
    return None


# --- backlogs: how a new run waits if no worker was free for the earlier runs of its job ---
#
# With a long `expires`, several runs of a job may wait for a worker. If all their messages were in the queue,
# several pool processes would get them at once, and the policy `overlap: skip` would drop all but one. So
# only the first is published, and the others wait in the store.
#
# By default, a run is dropped after one period. If its queue stays longer than that, the job *starves*,
# whereas plain Celery would run it late. So one of its runs at a time may wait for a day. The recovery finds
# such jobs (`OpenRuns.starving`).


def _is_patient(job: ScheduledJob, nominal: datetime) -> bool:
    """Return whether runs of this job line up while no worker starts them."""
    return job.outwaits_period(nominal) and period_after(job.times, nominal) >= _PERIOD_MIN
