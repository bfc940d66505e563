"""Find runs that should have been planned, published or started by now.

This reads the store and asks no beat, so it also finds runs that the leading beat has not noticed. The beats
that stand by check this all the time.
"""

from collections.abc import Iterable, Iterator
from datetime import datetime, timedelta
from typing import Any

import msgspec

from jobguard.client import Client
from jobguard.etcd.wire import KeyValue
from jobguard.jobs.times import next_look
from jobguard.observe.consistent_reads import Page, under
from jobguard.observe.facts.locks import election_leaders
from jobguard.observe.problems import Kind
from jobguard.observe.records_by_job import RecordsByJob, read_again
from jobguard.runs.host_runs import OnceJob
from jobguard.runs.keys import Keys, Occurrence
from jobguard.runs.records.run import Open
from jobguard.runs.records.schedule import Control, Cursor, StoredSchedule
from jobguard.runs.recovery import attempt_text, with_send_error
from jobguard.runs.state import states_of

PATIENCE = timedelta(seconds=30)
"""How late a run may be.

A takeover takes that long, and an unclaimed message is sent again after that time.
"""

HOSTS_PATIENCE = timedelta(minutes=2)
"""How late hosts may start a job themselves: their clocks may be a minute off, and cron takes its time."""

LATE = ("not planned", "not published", "not started")
"""How a late run can stand."""

_BY_HAND = ("manual", "backfill")


class Late(msgspec.Struct, frozen=True, kw_only=True):
    """A run that is late. Its `state` is one of LATE. `seconds` count from its planned time.

    `task` and `queue` are those of its message, if it was published and they are known. `error` says why it
    could not be sent. It has been waiting for `waited_seconds`, of which its job allows `allowed_seconds`, if
    the job has a `start_deadline` or its message `expires`.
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


class Lateness:
    """A search for late runs that is cheap to repeat.

    It remembers when each job is due next, until the job's schedule changes or a beat has planned that run.
    """

    def __init__(self, client: Client, patience: timedelta = PATIENCE) -> None:
        self._client = client
        self._keys = Keys(client.namespace)
        self._patience = patience
        self._next: dict[str, tuple[int, int, datetime | None]] = {}
        self.schedules = RecordsByJob(self._keys, "schedules", StoredSchedule)
        self.cursors = RecordsByJob(self._keys, "cursors", Cursor)
        self.once = RecordsByJob(self._keys, "once", OnceJob)
        self.controls = RecordsByJob(self._keys, "controls", Control)
        self.leader = ""  # where the leading beat was at the last look
        self.unguarded: list[Open] = []  # the runs that were not late then only because they may have run

    @property
    def known(self) -> list[RecordsByJob[Any]]:
        """What must be up to date for `found`."""
        return [self.schedules, self.cursors, self.once, self.controls]

    def look(self, *, stale: bool = False) -> Page[Late]:
        asked = [under(self._keys.prefix(part)) for part in ("open", "running", "elections")]
        snapshot = read_again(self._client, self.known, asked, stale=stale)
        opened, running, elections = snapshot.ranges
        found = self.found(opened, running, elections, self._client.store_time())
        return Page(items=found, revision=snapshot.revision, stale=stale)

    def found(
        self,
        opened: Iterable[KeyValue],
        running: Iterable[KeyValue],
        elections: Iterable[KeyValue],
        now: datetime,
    ) -> list[Late]:
        """Return the late runs, the latest first. All of `known` must be up to date."""
        beats = election_leaders(self._keys, elections)
        leader = next((each for each in beats if each.election == "beat"), None)
        self.leader = leader.where if leader else ""
        who = f"the beat on {self.leader} leads, and has not planned it" if leader else "no beat leads"
        found = [*self._unplanned(now, who), *self._unstarted(opened, running, now)]
        return sorted(found, key=lambda each: (-each.seconds, each.job))

    def due_next(self, job: str) -> datetime | None:
        """Return when the first run of a job is due that was not planned at the last look, if it is known."""
        return self._next[job][2] if job in self._next else None

    def definition(self, job: str) -> StoredSchedule | None:
        return self.schedules.records.get(job) or self.once.records.get(job)

    def _unplanned(self, now: datetime, who: str) -> Iterator[Late]:
        before, self._next = self._next, {}
        for job, schedule in self.schedules.revisions.items():
            cursor = self.cursors.revisions.get(job, 0)
            known = before.get(job)
            if known is None or known[:2] != (schedule, cursor):
                known = (schedule, cursor, self._due(job))
            self._next[job] = known
            due = known[2]
            if (
                due
                and now - due > self._patience
                and now - due > self._patience + self.schedules.records[job].delay
            ):
                yield _late(Occurrence(job, due), Kind.NOT_PLANNED, who, now - due)
        for job, revision in self.once.revisions.items():
            known = before.get(job)
            if known is None or known[:2] != (0, revision):
                known = (0, revision, self._due_at_hosts(job))
            self._next[job] = known
            if (due := self._unpaused(job, known[2])) and now - due > self._hosts_patience(job):
                yield _late(Occurrence(job, due), Kind.NO_HOST, "no host has started it", now - due)

    def _hosts_patience(self, job: str) -> timedelta:
        chosen = self.once.records[job].about.alert_if_waiting
        return timedelta(seconds=chosen) if chosen else HOSTS_PATIENCE

    def _due_at_hosts(self, job: str) -> datetime | None:
        record = self.once.records.get(job)
        return next(record.times.after(record.latest_run), None) if record and record.times else None

    def _unpaused(self, job: str, due: datetime | None) -> datetime | None:
        """Return when hosts first have to start a job that is due, because a pause may cover that time."""
        control, record = self.controls.records.get(job), self.once.records.get(job)
        if due is None or record is None or record.times is None or control is None or not control.skips(due):
            return due
        end = control.until
        return end and next(record.times.after(end - timedelta(microseconds=1)), None)

    def _due(self, job: str) -> datetime | None:
        definition, cursor = self.schedules.records.get(job), self.cursors.records.get(job)
        times = definition and definition.times
        if not definition or not times or (cursor is None and job in self.cursors.revisions):
            return None
        return next_look(times, max(cursor.nominal, definition.since) if cursor else definition.since)

    def _unstarted(
        self, opened: Iterable[KeyValue], running: Iterable[KeyValue], now: datetime
    ) -> Iterator[Late]:
        states = states_of(self._keys, opened, running, unreadable=lambda *_: None)  # newer code wrote it
        busy = {run.job for run, state in states.items() if state.begun}
        sent = {run.job for run, state in states.items() if state.open and state.open.record.planner}
        self.unguarded = []
        for state in states.values():
            if state.open is None or state.was_claimed or state.open.record.waiting:
                continue
            record = state.open.record
            # If its job is gone, no beat may be able to send it, and no other run of the job will show that.
            is_untried = not (record.planner or record.send_error)
            is_queued = is_untried and (record.job in sent or record.job in self.schedules.revisions)
            if record.overlap == "wait" and not state.begun and (record.job in busy or is_queued):
                continue  # its turn has not come
            due = max(filter(None, (record.due, record.eta, record.requested_at)))
            waited = now - max(due, _could_start(record))
            if waited <= self._patience:
                continue
            if not record.unguarded:
                late = _late(record.occurrence, *self._why_unstarted(record, state.gave_way), now - due)
                yield msgspec.structs.replace(
                    late,
                    task=record.task,
                    queue=record.queue,
                    error=record.send_error,
                    waited_seconds=waited.total_seconds(),
                    allowed_seconds=self._allowed_s(record, due),
                )
            elif record.job in self.schedules.revisions:
                self.unguarded.append(record)

    def _allowed_s(self, record: Open, due: datetime) -> float | None:
        schedule = self.schedules.records.get(record.job)
        limits = [schedule.policy.get("start_deadline") if schedule else None]
        # An `expires` long after the deadline is the job's end date, which says nothing about waiting.
        if record.expires and record.expires <= (record.deadline or record.expires) + PATIENCE:
            limits.append((record.expires - due).total_seconds())
        return min((each for each in limits if each is not None), default=None)

    def _why_unstarted(self, record: Open, gave_way: bool) -> tuple[Kind, str]:
        if gave_way:
            gone = f"the message of {attempt_text(record)} is in neither its queue nor a worker with jobguard"
            return Kind.STRANDED, f"{gone}, and the beat cannot send it again. Later runs do not wait for it"
        if record.r or (record.claimed and record.published):
            return Kind.NOT_STARTED, f"no worker has started {attempt_text(record)}"
        if record.published:
            times = "once" if record.published == 1 else f"{record.published} times"
            queue = f" to queue {record.queue!r}" if record.queue else ""
            return Kind.NOT_STARTED, f"published {times + queue}, and no worker has started it"
        schedule = self.schedules.records.get(record.job)
        through = f" through {schedule.source}" if schedule and schedule.is_from_scheduler else ""
        if record.planner and not record.send_error:  # that beat may have died just after sending it
            return Kind.UNCONFIRMED, f"no beat has confirmed that it was sent{through}"
        return Kind.NOT_PUBLISHED, with_send_error(f"the leading beat has not sent it{through}", record)


def _could_start(record: Open) -> datetime:
    """Return since when a worker could have started a run that had to wait for its turn.

    For any other run, only the planned time counts. Otherwise it would look punctual when it is published.
    """
    waited = record.overlap == "wait" or (record.trigger in _BY_HAND and record.requested_at is None)
    first_sent = record.published_at if record.published == 1 else None
    return first_sent if waited and first_sent else record.nominal


def late(client: Client, *, stale: bool = False) -> Page[Late]:
    return Lateness(client).look(stale=stale)


def _late(occurrence: Occurrence, kind: Kind, why: str, behind: timedelta) -> Late:
    return Late(
        job=occurrence.job,
        nominal_time=occurrence.nominal,
        kind=kind,
        state=kind.state,
        seconds=int(behind.total_seconds()),
        why=why,
    )
