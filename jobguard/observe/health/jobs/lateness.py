"""Find runs that should have been planned, published or started by now.

The digest is due at 02:00. If it has no record a little later, no beat has planned it. If it has a record and
no message, the beat could not publish it. If it was published and has no claim, no worker has started it.
Each of these is another kind of `Late`, and needs another fix.

This reads the store and asks no beat, so it also finds runs that the leading beat has not noticed. The beats
that stand by check this all the time, so a reading costs only what has changed since the last one.
"""

from collections.abc import Callable, Container, Iterable, Iterator, Mapping
from dataclasses import dataclass
from datetime import datetime, timedelta
from typing import Any

import msgspec
from msgspec.structs import replace

from jobguard.client import Client
from jobguard.jobs.times import next_look
from jobguard.observe.facts.locks import election_leaders, leading_beat
from jobguard.observe.paging import Page
from jobguard.observe.problems import Kind
from jobguard.observe.reader import KeyValues, Reader
from jobguard.observe.records_by_job import RecordsByJob, read_again
from jobguard.observe.wording import clock
from jobguard.runs.holds import NO_HOLD, HoldState, is_parked
from jobguard.runs.host_runs import OnceJob
from jobguard.runs.keys import HOLD, Keys, Occurrence
from jobguard.runs.records.run import BY_HAND, Open
from jobguard.runs.records.schedule import Control, Cursor, StoredSchedule
from jobguard.runs.recovery import attempt_text, with_send_error
from jobguard.runs.state import RunState, states_of

GRACE = timedelta(seconds=30)
"""How late a run may be. A takeover takes that long, and then an unclaimed message is sent again."""

LATE = ("not planned", "not published", "not started")
"""A late run is in one of these states."""

_NextTimes = dict[str, tuple[object, datetime | None]]
"""When each job is due next, and the revisions of the records from which that follows."""


class Late(msgspec.Struct, frozen=True, kw_only=True):
    """A run that is late.

    - `state` is one of LATE.
    - `seconds` count from its planned time.
    - `task` and `queue` are those of its message, if it was published and they are known.
    - `error` says why it could not be sent.
    - `waited_seconds` is how long it has been waiting.
    - `allowed_seconds` is how long it may wait, if the job has a `start_deadline` or its message `expires`.
    - `requested_at` is when an operator started it.
    - `planned_until` is set if a wrong clock has stopped the job until then. The run is its next one.
    """

    job: str
    nominal_time: datetime
    kind: Kind
    state: str
    seconds: int
    why: str
    task: str = ""
    queue: str = ""
    error: str = ""
    waited_seconds: float = 0.0
    allowed_seconds: float | None = None
    requested_at: datetime | None = None
    planned_until: datetime | None = None


class PlannedJobs:
    """The jobs' schedules and pauses as of the last reading, and when each job is due next.

    If a job moves from hosts to a beat, the hosts' record stays. Only the beat's schedule counts then,
    because hosts refuse to start a job that has one.
    """

    def __init__(self, keys: Keys) -> None:
        self.schedules = RecordsByJob(keys, "schedules", StoredSchedule)
        self.cursors = RecordsByJob(keys, "cursors", Cursor)
        self.of_hosts = RecordsByJob(keys, "once", OnceJob)
        self.controls = RecordsByJob(keys, "controls", Control)
        self.records: list[RecordsByJob[Any]] = [self.schedules, self.cursors, self.of_hosts, self.controls]
        self._at_beats: _NextTimes = {}
        self._at_hosts: _NextTimes = {}

    def update_times(self) -> None:
        """Call this after each reading. It computes the next time only of jobs that have changed."""
        cursors = self.cursors.revisions
        planned = ((job, (written, cursors.get(job))) for job, written in self.schedules.revisions.items())
        self._at_beats = _updated(self._at_beats, planned, self._due_at_beats)
        started = ((job, (self.of_hosts.revisions[job], cursors.get(job))) for job in self.by_hosts())
        self._at_hosts = _updated(self._at_hosts, started, self._due_at_hosts)

    def by_hosts(self) -> list[str]:
        """Return the jobs that hosts start, and no beat plans."""
        return [job for job in self.of_hosts.revisions if job not in self.schedules.revisions]

    def definition(self, job: str) -> StoredSchedule | None:
        return (self.schedules if job in self.schedules.revisions else self.of_hosts).records.get(job)

    def due_next(self, job: str) -> datetime | None:
        """Return when a job's first run is due that is not planned yet, if that is known."""
        known = self._at_hosts.get(job) or self._at_beats.get(job)
        return known[1] if known else None

    def left_by_hosts(self, job: str) -> datetime | None:
        """Return the first run that hosts have not started, if it was due before a beat took the job over."""
        record = self.of_hosts.records.get(job)
        schedule = self.schedules.records.get(job)
        cursor = self.cursors.records.get(job)
        moved = schedule.since if schedule else cursor.nominal if cursor else None
        if not (moved and record and record.times):
            return None
        planned = next(record.times.after(record.latest_run), None)
        due = planned and self._unpaused(record, planned)
        return due if due and due <= moved else None

    def unplanned(self, leader: str, now: datetime) -> Iterator[Late]:
        """Yield the runs that the beat at `leader` should have planned, or a host should have started."""
        why = f"the beat on {leader} leads, and has not planned it yet" if leader else "no beat leads"
        for job, (_, planned) in self._at_beats.items():
            # Check this first, to avoid computing the delay of every punctual job.
            if planned and now - planned > GRACE:
                schedule = self.schedules.records[job]
                if (due := self._unpaused(schedule, planned)) and now - due > GRACE + schedule.delay:
                    yield late_run(Occurrence(job, due), Kind.NOT_PLANNED, why, now - due)
        for job, (_, planned) in self._at_hosts.items():
            due = planned
            control = self.controls.records.get(job)
            if due and control and (control.pauses(now) or not control.began_after(due)):
                due = self._unpaused(self.of_hosts.records[job], due)
            if due and now - due > self.of_hosts.records[job].patience:
                yield late_run(Occurrence(job, due), Kind.NO_HOST, "no host has started it", now - due)

    def planned_ahead(self, now: datetime) -> Iterator[Late]:
        """Yield the next run of each job that the beat passes over, because a clock had jumped ahead."""
        for job, cursor in self.cursors.records.items():
            if not is_ahead(cursor, now) or (schedule := self.schedules.records.get(job)) is None:
                continue
            until = cursor.nominal
            following = next(schedule.times.after(now), until) if schedule.times else now
            control = self.controls.records.get(job)
            # The run at the cursor itself has a record. It has only come early.
            if following < until and not (control and control.pauses(now)):
                why = f"a clock was ahead, so no run is planned until after {clock(until, with_date=True)}"
                late = late_run(Occurrence(job, following), Kind.NOT_PLANNED, why, timedelta())
                yield replace(late, planned_until=until)

    def _due_at_beats(self, job: str) -> datetime | None:
        definition = self.schedules.records.get(job)
        cursor = self.cursors.records.get(job)
        times = definition and definition.times
        if not definition or not times or (cursor is None and job in self.cursors.revisions):
            # Only the beat knows the job's times, or one of its records cannot be read.
            return None
        return next_look(times, max(cursor.nominal, definition.since) if cursor else definition.since)

    def _due_at_hosts(self, job: str) -> datetime | None:
        record = self.of_hosts.records.get(job)
        cursor = self.cursors.records.get(job)
        return next(record.times.after(record.owes_after(cursor)), None) if record and record.times else None

    def _unpaused(self, schedule: StoredSchedule, due: datetime) -> datetime | None:
        """Return the first planned time from `due` on that no pause covers."""
        control = self.controls.records.get(schedule.job)
        if control is None or not control.skips(due + schedule.delay) or (times := schedule.times) is None:
            return due
        return control.until and next(
            times.after(control.until - schedule.delay - timedelta.resolution), None
        )


def is_ahead(cursor: Cursor, now: datetime) -> bool:
    """Whether a job is planned further into the future than the clock of a leading beat may be off."""
    return cursor.nominal - now > GRACE


def _updated(
    known: _NextTimes, revisions: Iterable[tuple[str, object]], due: Callable[[str], datetime | None]
) -> _NextTimes:
    return {
        job: before if (before := known.get(job)) and before[0] == revision else (revision, due(job))
        for job, revision in revisions
    }


class Lateness:
    """A search for late runs that is cheap to repeat."""

    def __init__(self, client: Client) -> None:
        self._client = client
        self.jobs = PlannedJobs(Keys(client.namespace))
        # This says where the leading beat was at the last look.
        self.leader = ""

    def look(self, *, stale: bool = False) -> Page[Late]:
        reader = Reader(self._client, stale)
        parts = map(reader.part, ("open", "running", "elections", HOLD))
        snapshot = read_again(reader, self.jobs.records, *parts)
        self.jobs.update_times()
        opened, running, elections, held = snapshot.ranges
        now = self._client.store_time()
        hold = HoldState.of(reader.keys, held)
        behind = late_runs(reader.keys, self.jobs, opened, running, elections, now=now, hold=hold)
        self.leader = behind.leader
        return reader.page(behind.late, snapshot.revision)


def late(client: Client, *, stale: bool = False) -> Page[Late]:
    return Lateness(client).look(stale=stale)


# --- the decision ---------------------------------------------------------------------------------


@dataclass(frozen=True, slots=True)
class LateRuns:
    """The `late` runs, those furthest behind first.

    The `unguarded` runs would be late, but a worker without jobguard may have run them. `leader` says where
    the leading beat is, and is empty if none leads.
    """

    late: list[Late]
    unguarded: list[Open]
    leader: str


def late_runs(
    keys: Keys,
    jobs: PlannedJobs,
    opened: KeyValues,
    running: KeyValues,
    elections: KeyValues,
    *,
    now: datetime,
    hold: HoldState = NO_HOLD,
) -> LateRuns:
    """Decide which runs are late, given the keys of the open runs and of the elections."""
    beat = leading_beat(election_leaders(keys, elections))
    leader = beat.where if beat else ""
    # After a hold, the beat needs a moment to plan the runs that were due in it.
    overdue = [] if hold.excuses(now) else [*jobs.unplanned(leader, now), *jobs.planned_ahead(now)]
    unguarded = []
    # Skip the records that newer code has written.
    states = states_of(keys, opened, running, unreadable=lambda *_: None)
    for state, record in _ready_to_start(states, jobs.schedules.revisions):
        due = max(filter(None, (record.due, record.eta, record.requested_at)))
        could_start = max(due, _could_start(record))
        waited = now - could_start - hold.time_held(could_start, now)
        if waited <= GRACE or (is_parked(record) and not record.send_error and hold.excuses(now)):
            continue
        if not record.unguarded:
            schedule = jobs.schedules.records.get(record.job)
            late = late_run(record.occurrence, *_why_unstarted(record, schedule, state.gave_way), now - due)
            late = replace(late, task=record.task, queue=record.queue, error=record.send_error)
            late = replace(late, requested_at=record.requested_at)
            allowed_s = _allowed_s(record, schedule, due)
            overdue.append(replace(late, waited_seconds=waited.total_seconds(), allowed_seconds=allowed_s))
        elif record.job in jobs.schedules.revisions:
            unguarded.append(record)
    return LateRuns(sorted(overdue, key=lambda run: (-run.seconds, run.job)), unguarded, leader)


def _ready_to_start(
    states: Mapping[Occurrence, RunState], planned_jobs: Container[str]
) -> Iterator[tuple[RunState, Open]]:
    """Yield the open runs that no worker has claimed, except those that wait for another run of their job."""
    busy = {run.job for run, state in states.items() if state.begun}
    sent = {run.job for run, state in states.items() if state.open and state.open.record.planner}
    for state in states.values():
        if state.open is None or state.was_claimed or state.open.record.waiting or state.open.record.awaits:
            continue
        record = state.open.record
        waits_for_turn = record.takes_turns and not state.begun
        is_untried = not (record.planner or record.send_error)
        # If its job is gone, no beat may be able to send it, and no other run of the job will show that.
        will_be_sent = record.job in sent or record.job in planned_jobs
        is_behind_another = record.job in busy or (is_untried and will_be_sent)
        if not (waits_for_turn and is_behind_another):
            yield state, record


def _allowed_s(record: Open, schedule: StoredSchedule | None, due: datetime) -> float | None:
    """Return how long a run may wait by its `start_deadline` and its `expires`, if it has either."""
    limits = [schedule.policy.get("start_deadline") if schedule else None]
    # An `expires` long after the deadline is the job's end date, which says nothing about waiting.
    if record.expires and record.expires <= (record.deadline or record.expires) + GRACE:
        limits.append((record.expires - due).total_seconds())
    return min((limit for limit in limits if limit is not None), default=None)


def _why_unstarted(record: Open, schedule: StoredSchedule | None, gave_way: bool) -> tuple[Kind, str]:
    if gave_way:
        gone = f"the message of {attempt_text(record)} is in neither its queue nor a worker with jobguard"
        return Kind.STRANDED, f"{gone}, and the beat cannot send it again. Later runs do not wait for it"
    if record.r or (record.claimed and record.published):
        return Kind.NOT_STARTED, f"no worker has started {attempt_text(record)}"
    if record.published:
        times = "once" if record.published == 1 else f"{record.published} times"
        queue = f" to queue {record.queue!r}" if record.queue else ""
        return Kind.NOT_STARTED, f"published {times + queue}, and no worker has started it"
    through = f" through {schedule.source}" if schedule and schedule.is_from_scheduler else ""
    # The beat that planned the run may have died just after it sent the message.
    if record.planner and not record.send_error:
        return Kind.UNCONFIRMED, f"no beat has confirmed that it was sent{through}"
    return Kind.NOT_PUBLISHED, with_send_error(f"the leading beat has not sent it{through}", record)


def _could_start(record: Open) -> datetime:
    """Return since when a worker could have started a run that had to wait for another one.

    For any other run, only the planned time counts. Otherwise it would look punctual when it is published.
    """
    waited = record.takes_turns or (record.trigger in BY_HAND and record.requested_at is None)
    first_sent = record.published_at if record.published == 1 else None
    return first_sent if waited and first_sent else record.nominal


def late_run(occurrence: Occurrence, kind: Kind, why: str, behind: timedelta) -> Late:
    return Late(
        job=occurrence.job,
        nominal_time=occurrence.nominal,
        kind=kind,
        state=kind.state,
        seconds=int(behind.total_seconds()),
        why=why,
    )
