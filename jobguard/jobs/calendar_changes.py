"""Decide where a job with business days continues when its times change, so that no run is repeated or lost.

Payroll is due on Friday the 25th. On the 24th, a deploy makes both days holidays, and the run moves to the
23rd, which has passed. So it starts at once. If a later deploy takes the holidays back, the 25th must not get
a second run.

Planned times move, so they cannot tell which work is done. A crontab's *own times* can: those that it would
have without a calendar, as local times without a zone. The job's record keeps the last own time that a run
has served, and a calendar keeps their order.

Invariant: a run of the new times is planned only if it serves an own time that no run has served.
"""

from collections.abc import Collection, Iterator
from dataclasses import dataclass
from datetime import UTC, datetime, time, timedelta
from itertools import takewhile

from jobguard.jobs.times import DAY, Cron, due_between, latest, owed_run

_INSTANT = timedelta(microseconds=1)


@dataclass(frozen=True, slots=True, kw_only=True)
class Past:
    """What is known of a job's runs when its times change.

    - `since` is when the old times became active, and `cursor` is how far they are planned.
    - `runs` has the planned times of the job's newest runs, under any times.
    - `served` is the result of the change before, if there was one.
    - `delay` is how long `spread` holds a run back.
    - `is_in_doubt`: the store was restored, so any run that was due may have taken place.
    """

    since: datetime
    cursor: datetime
    runs: Collection[datetime] = ()
    served: datetime | None = None
    delay: timedelta = timedelta()
    is_in_doubt: bool = False

    @property
    def planned_until(self) -> datetime:
        return max(self.cursor, self.since)

    @property
    def last_run(self) -> datetime | None:
        # Verdicts may have been deleted. Once the cursor has moved past `since`, it is the time of a run.
        return max((*self.runs, *([self.cursor] if self.cursor > self.since else [])), default=None)


@dataclass(frozen=True, slots=True)
class Continuation:
    """The new times are planned after `since`, which may be in the past or in the future.

    `served` is the last own time that has had its run. `moved_up` is the latest run that the change has moved
    into the past, and that starts at once. The runs in `missed` are owed, but cannot be planned.
    """

    since: datetime
    served: datetime | None = None
    moved_up: datetime | None = None
    missed: tuple[datetime, ...] = ()


def counts_own_times(old: Cron, new: Cron, past: Past) -> bool:
    """Whether `continuation` decides about this change. That lasts until the first run without a calendar."""
    is_carried = past.served is not None and past.cursor <= past.since
    return bool(old.business_days or new.business_days or is_carried)


def continuation(old: Cron, new: Cron, past: Past, now: datetime) -> Continuation:
    change = _Change(old, new, past, now, _served(old, past, now))
    # A run cannot be planned before the job's last one, and a new job owes nothing from before it began.
    earliest = now if past.is_in_doubt else past.last_run or past.since
    missed: list[datetime] = []
    for planned in filter(change.is_owed, change.passed()):
        if planned > earliest:
            since = planned - _INSTANT
            return Continuation(since, change.served, change.moved_up(), change.with_dropped(missed, since))
        missed.append(planned)
    since = max(takewhile(change.is_needless, new.after(now)), default=now)
    return Continuation(since, change.served, missed=change.with_dropped(missed, since))


def _served(old: Cron, past: Past, now: datetime) -> datetime | None:
    """Return the last own time up to which all have had their runs."""
    last_run = past.last_run
    if past.is_in_doubt and (due := latest(old, now)) and due > past.since:
        last_run = due
    if last_run is None:
        return past.served
    wall = old.on_the_wall(last_run)
    # A run of earlier times has been counted at their end, unless those had no calendar.
    if last_run <= past.since:
        return past.served or datetime.combine(wall, time.max if old.is_once_a_day else wall.time())
    own_days = old.own_days_on(wall.date()) or [wall.date()]
    has_more_that_day = wall.time() < max(old.times_of_day) and not old.is_once_a_day
    if has_more_that_day:
        served = datetime.combine(own_days[0], wall.time())
    else:
        is_day_over = old.is_once_a_day or old.on_the_wall(now).date() > wall.date()
        served = datetime.combine(own_days[-1], time.max if is_day_over else wall.time())
    return max(served, past.served or served)


@dataclass(frozen=True, slots=True)
class _Change:
    old: Cron
    new: Cron
    past: Past
    now: datetime
    served: datetime | None

    def passed(self) -> Iterator[datetime]:
        """Yield the new planned times up to now that may serve an own time which was still to come."""
        day = self.old.on_the_wall(min(self.past.planned_until, self.now)).date() - DAY
        if self.old.business_days:
            day = self.old.business_days.first_moved_to(day)
        day = min(day, self.new.runs_on(day) or day)
        start = datetime.combine(day - DAY, time(), UTC)
        return takewhile(lambda planned: planned <= self.now, self.new.after(start))

    def is_needless(self, planned: datetime) -> bool:
        return all(map(self._is_served, self._own_times(planned)))

    def is_owed(self, planned: datetime) -> bool:
        """Whether a new planned time that has passed needs a run."""
        own_times = self._own_times(planned)
        if planned in self.past.runs:
            return False
        if not any(map(self._is_served, own_times)):
            return any(map(self._was_to_come, own_times)) or self._is_owed_to_its_period(planned)
        # Days that move onto one share its run, if that day has had one.
        last_run = self.past.last_run
        if last_run is None or self.old.on_the_wall(last_run).date() >= self.new.on_the_wall(planned).date():
            return False
        return any(self._was_to_come(own) for own in own_times if not self._is_served(own))

    def moved_up(self) -> datetime | None:
        """Return the latest run that has passed, unless it is an ordinary one that no beat has planned."""
        planned = latest(self.new, self.now)
        if planned is None or _is_time_of(self.old, planned):
            return None
        is_recent = any(self._due_before(own) > self.now - DAY for own in self._own_times(planned))
        return planned if is_recent else None

    def with_dropped(self, missed: list[datetime], since: datetime) -> tuple[datetime, ...]:
        """Add the old times that no beat has planned, and whose days the new crontab does not have."""
        unplanned = due_between(self.old, self.past.planned_until, self.now - self.past.delay)
        if self.past.is_in_doubt:
            return tuple(sorted({*missed, *unplanned}))
        dropped = [
            planned
            for planned in unplanned
            if not any(map(self.new.has_own_day, self.old.own_days_on(self.old.on_the_wall(planned).date())))
            and not (planned > since and _is_time_of(self.new, planned))
        ]
        return tuple(sorted({*missed, *dropped}))

    def _own_times(self, planned: datetime) -> list[datetime]:
        wall = self.new.on_the_wall(planned)
        return [datetime.combine(day, wall.time()) for day in self.new.own_days_on(wall.date()) or [wall]]

    def _is_served(self, own: datetime) -> bool:
        return self.served is not None and own <= self.served

    def _was_to_come(self, own: datetime) -> bool:
        """Whether this own time had not passed under the old times, or had not been planned yet."""
        due = self._due_before(own)
        return due > self.now or (due > self.past.planned_until and self._was_planned_time(own))

    def _due_before(self, own: datetime) -> datetime:
        """Return when the old calendar and zone made an own time due, or when they skipped it."""
        day = self.old.runs_on(own.date()) or own.date()
        return datetime.combine(day, self._old_time_of_day(own), self.old.zone).astimezone(UTC)

    def _was_planned_time(self, own: datetime) -> bool:
        old = self.old
        is_own_time = old.has_own_day(own.date()) and self._old_time_of_day(own) in old.times_of_day
        return is_own_time and old.runs_on(own.date()) is not None and self._due_before(own) in old.window

    def _old_time_of_day(self, own: datetime) -> time:
        """A crontab with one run a day keeps that run when its hour changes."""
        return self.old.times_of_day[0] if self.old.is_once_a_day and self.new.is_once_a_day else own.time()

    def _is_owed_to_its_period(self, planned: datetime) -> bool:
        """Apply the rule for any crontab whose days or hours change, if the own times cannot be paired."""
        old = self.old
        new = self.new
        is_paired = old.fields[2:] == new.fields[2:] and old.is_once_a_day and new.is_once_a_day
        if is_paired or old.fields == new.fields or planned != latest(new, self.now):
            return False
        past = self.past
        return planned == owed_run(old, new, past.runs, since=past.since, cursor=past.cursor, now=self.now)


def _is_time_of(times: Cron, moment: datetime) -> bool:
    return next(times.after(moment - _INSTANT), None) == moment
