"""A job as the beat knows it: when it is due, under which policy, and the records of its runs.

A job comes from a beat entry (entries.py), or from the store, without the code that defined it.
"""

from collections.abc import Mapping
from dataclasses import dataclass, field, replace
from datetime import datetime, timedelta
from typing import Any

import msgspec

from jobguard.jobs.message_times import AT_ONCE, Timing, timing_of
from jobguard.jobs.policy import About, Policy, from_stored
from jobguard.jobs.polled import Polled
from jobguard.jobs.rows import Row, RowPast, settle
from jobguard.jobs.time_zones import zone_name
from jobguard.jobs.times import (
    DAY,
    GRACE,
    Cron,
    Due,
    Missed,
    Times,
    delay_of,
    due,
    known_period_s,
    start_deadline,
    times_of,
)
from jobguard.runs.keys import Occurrence
from jobguard.runs.records.run import Done, Ground, Open, Verdict
from jobguard.runs.records.schedule import CODE, Carried, StoredSchedule

MOVED = "its crontab was moved to a time that had passed"


@dataclass(frozen=True, slots=True)
class PlainMessage:
    """The arguments and options of a message that can be stored as JSON, so that any beat can send it."""

    args: list[Any] = field(default_factory=list)
    kwargs: dict[str, Any] = field(default_factory=dict)
    options: dict[str, Any] = field(default_factory=dict)


@dataclass(frozen=True)
class ScheduledJob:
    """A scheduled job, from a beat entry of this app or, if `stored` is set, from a stored definition.

    `options` are those of `apply_async`, and `digest` is a hash of the arguments. `former_fingerprint` is how
    versions that kept zones without a name wrote the same times. The last missed run is caught up for
    `catch_up_within` after it was due. `owed` is set if the crontab was moved to a time that had already
    passed. `refusal` says why the run for which this job was chosen must not be sent. `last_sent` is the last
    run that its scheduler has recorded, perhaps while jobguard was off. With `is_taken_over`, jobguard has
    planned the job since, perhaps in another store. With `locks_when_sent`, no later run is sent while a
    message waits: see send_locks.py. `ignored_policies` cannot apply to its kind of schedule.
    """

    name: str
    task: str
    times: Times
    policy: Policy
    reruns: int
    plain: PlainMessage | None = None
    stored: StoredSchedule | None = None
    timing: Timing = AT_ONCE
    options: Mapping[str, Any] = field(default_factory=dict)
    former_fingerprint: str = ""
    catch_up_within: timedelta = DAY
    source: str = CODE
    owed: datetime | None = None
    carried: Carried | None = None
    digest: str = ""
    refusal: str = ""
    last_sent: datetime | None = None
    is_taken_over: bool = False
    locks_when_sent: bool = False
    ignored_policies: tuple[str, ...] = ()
    # These are set if a project's own scheduler is the source. `entry` is a plain beat entry with the job's
    # message, and the job is to have all runs after `since`.
    row: Row | None = None
    entry: Any = None
    since: datetime | None = None

    @property
    def delay(self) -> timedelta:
        """How long `spread` holds back each run. A schedule that is polled about the present has no delay."""
        return timedelta() if isinstance(self.times, Polled) else delay_of(self.name, self.policy.spread)

    def settled(self, stored: StoredSchedule | None, now: datetime, past: RowPast) -> ScheduledJob:
        """Return the job of a row with its planned times, which may depend on its `stored` definition."""
        assert self.row is not None
        before = stored.times if stored and not (stored.finished or stored.disabled) else None
        settled = settle(self.times, self.row, before, now, past)
        return replace(self, times=settled.times, since=settled.since, former_fingerprint="")

    def is_planned_as(self, record: StoredSchedule) -> bool:
        """Return whether a stored definition has the same planned times as this job."""
        return record.fingerprint in (self.times.fingerprint, self.former_fingerprint)

    def due(self, cursor: datetime, now: datetime) -> Due:
        """Return the runs due after `cursor` whose delay is over by `now`, and which of them start."""
        until = now - self.delay
        within = self.catch_up_within
        if (carried := self.carried) and carried.moved_up and cursor < carried.moved_up:
            within += carried.moved_by
        return due(self.times, cursor, until, catch_up=self.policy.catch_up, within=within)

    def was_moved(self, nominal: datetime) -> bool:
        """Return whether this time had passed when a change made it one of the job's."""
        moved_up = self.carried.moved_up if self.carried else None
        return nominal == self.owed or (moved_up is not None and nominal <= moved_up)

    def definition(self, since: datetime, version: int, by: str = "") -> StoredSchedule:
        """Return the record that stores this job. `since` is when its planned times became active."""
        plain = self.plain or PlainMessage()
        return StoredSchedule(
            job=self.name,
            task=self.task,
            text=self.times.text,
            fingerprint=self.times.fingerprint,
            version=version,
            zone=zone_name(self.times.zone) if isinstance(self.times, Cron) else "UTC",
            since=since,
            policy=self.policy.stored(self.reruns),
            fail_chosen=self.policy.on_lost == 0,
            spread=self.policy.spread,
            source=self.source,
            by=by,
            args=plain.args,
            kwargs=plain.kwargs,
            options=plain.options,
            portable=self.plain is not None,
            digest="" if self.plain else self.digest,
            row=self.row.id if self.row else "",
            about=About.of(self.policy),
            carried=self.carried,
        )

    def opened(
        self, nominal: datetime, now: datetime, *, several: bool, planner: str, starves: bool = False
    ) -> Open:
        """Return the record of a new run, planned for `nominal`.

        `planner` identifies the leading beat if it publishes the message at once, and is empty otherwise.
        `several` says that more than one missed run is started now. `starves` is explained in planning.py.
        """
        overlap = self.policy.overlap
        released = nominal + self.delay
        # Several missed runs run one after the other. The policy `skip` would drop all but the first.
        if overlap == "queue-one" or (overlap == "skip" and several):
            overlap = "wait"
        deadline = self._deadline(nominal, now, waits=overlap == "wait", starves=starves)
        deadline += self.timing.delay(released)
        expires = self.timing.planned_expiry(nominal, deadline)
        if self._extension:
            deadline = max(deadline, expires or now + self._extension)
        return Open(
            n=1,
            r=0,
            job=self.name,
            nominal=nominal,
            task=self.task,
            trigger="catch-up" if several or now - released > GRACE else "schedule",
            overlap=overlap,
            reruns=self.reruns,
            deadline=deadline,
            planner="" if overlap == "wait" else planner,
            eta=self.timing.start(released) or (released if self.delay else None),
            expires=expires,
            period_s=known_period_s(self.times, nominal),
        )

    def _deadline(self, nominal: datetime, now: datetime, *, waits: bool, starves: bool) -> datetime:
        """Return a new run's start deadline, before its message's `countdown` and `expires` extend it."""
        usual = start_deadline(self.times, nominal, now, self.policy.start_deadline)
        if self.policy.start_deadline is not None:
            # The user's own deadline holds. It counts from the end of the `spread`.
            return usual + self.delay
        if waits:
            # The run can start only when another run ends, however long that takes.
            return now + DAY
        if (starves or self.locks_when_sent) and self.timing.expires is None:
            # Plain Celery would run it late, too, and not drop it.
            return now + DAY
        return usual

    @property
    def _extension(self) -> timedelta | None:
        """The relative `expires` of the messages, if it may extend the default start deadline."""
        expires = self.timing.expires
        return expires if isinstance(expires, timedelta) and self.policy.start_deadline is None else None

    def outwaits_period(self, nominal: datetime) -> bool:
        """Return whether its `expires` lets a run wait for a worker beyond the default start deadline."""
        return self._extension is not None and nominal + self._extension > self.latest_start(nominal, nominal)

    def latest_start(self, nominal: datetime, now: datetime) -> datetime:
        """Return until when a run may start if it is sent now, whenever it was due."""
        if self.policy.start_deadline is not None:
            return now + timedelta(seconds=self.policy.start_deadline)
        return start_deadline(self.times, nominal, now, None)

    def opened_offline(self, nominal: datetime, now: datetime, planner: str) -> Open:
        """Return the record of a run whose message was sent while the store was unreachable."""
        record = self.opened(nominal, now, several=False, planner=planner)
        return msgspec.structs.replace(record, published=1, published_at=now)

    def missed(self, missed: Missed, now: datetime, nonce: str) -> Done:
        """Return the verdict of runs that will not start. A beat rules runs out only after a restore."""
        ground = Ground.RESTORED if missed.is_ruled_out else Ground.NO_BEAT
        is_moved = self.was_moved(missed.nominal)
        return Done.new(
            job=self.name,
            nominal=missed.nominal,
            verdict=Verdict.MISSED,
            nonce=nonce,
            finished=now,
            reason=f"{MOVED}, and the job does not catch up so far" if is_moved else missed.reason,
            ground=Ground.OTHER if is_moved else ground,
            detail=None if is_moved else missed.detail,
            task=self.task,
            count=missed.count,
            until=missed.until if missed.until != missed.nominal else None,
        )


def occurrence_text(occurrence: Occurrence) -> str:
    return f"{occurrence.job} of {occurrence.stamp}"


def stored_job(record: StoredSchedule) -> ScheduledJob:
    """Return the job that a stored definition describes, without the app's code.

    Raises ValueError or ConfigurationError if this version cannot read what a later one wrote.
    """
    policy = replace(from_stored(record.policy, fail_chosen=record.fail_chosen), spread=record.spread)
    times = times_of(record.fingerprint)
    return ScheduledJob(
        record.job,
        record.task,
        times,
        policy,
        policy.on_lost or 0,
        stored=record,
        timing=timing_of(record.options),
        options=record.options,
        source=record.source,
        digest=record.call_digest,
        carried=record.carried,
    )
