"""Decide when a job is due that comes from a project's own scheduler, such as a row of django-celery-beat.

Such schedulers count from a row's last run, and that moves with every run. Planned times must not move. So
the last run matters only when a row is new or was edited. After that, the stored times stay.
"""

from dataclasses import dataclass, replace
from datetime import UTC, datetime, timedelta

from jobguard.jobs.times import At, Cron, Every, Times, latest, within

_ANCHOR = datetime(1970, 1, 1, tzinfo=UTC)
_SECOND = timedelta(seconds=1)
_INSTANT = timedelta(microseconds=1)
# This much time may pass between an edit and the reading that finds it.
_EDIT_DELAY = timedelta(seconds=5)


@dataclass(frozen=True, slots=True, kw_only=True)
class Row:
    """What a scheduler knows about a job's times besides its schedule.

    `id` is its primary key, which stays if it is renamed. A job that has never run counts from `changed`.
    `rewritten` is when a beat found that the application had changed `last_run`. With `once`, it runs one
    more time, and then its scheduler disables it.
    """

    id: str = ""
    last_run: datetime | None = None
    changed: datetime | None = None
    rewritten: datetime | None = None
    start: datetime | None = None
    until: datetime | None = None
    once: bool = False


@dataclass(frozen=True, slots=True, kw_only=True)
class RowPast:
    """What jobguard's own records say about a row's runs.

    A row that `is_new` may be owed a run from before any jobguard beat planned it, under any name. `open_run`
    is its latest open run, which is needed only if the row has no last run.
    """

    is_new: bool = False
    planned_until: datetime | None = None
    open_run: datetime | None = None


@dataclass(frozen=True, slots=True)
class Settled:
    """The planned times of a row. If they are new, the runs after `since` are owed."""

    times: Times
    since: datetime


def settle(said: Times, row: Row, stored: Times | None, now: datetime, past: RowPast) -> Settled:
    """Return the planned times of a row whose schedule says `said`.

    `stored` has the times by which the row has been planned so far, if there are any.
    """
    row = _completed(row, past)
    if row.rewritten and not row.once:
        # The application has set the last run itself, so the row starts from scratch.
        stored = None
        past = replace(past, is_new=True)
    start = row.start and _rounded_up(row.start)
    seen = row.rewritten or now
    after, phase = _counts_from(row, start, now)
    times = within(said, start if row.once else _postponed(start, row, stored, seen), row.until)
    if isinstance(times, Every) and isinstance(stored, Every) and _same_rhythm(times, stored):
        times = replace(times, offset=stored.offset)
    elif isinstance(times, Every):
        times = _in_phase(times, phase)
        if not row.once and _is_overdue(times, stored, past, after, seen):
            # As with Celery's own beat, it runs at once, and counts from then.
            times = _in_phase(times, _rounded_up(seen))
            after = seen - _INSTANT
    if row.once:
        return _one_run(times, min(after, now), stored, now)
    # The row was edited or enabled again, and that must not start an extra run.
    if not past.is_new:
        after = max(after, now - _EDIT_DELAY)
    return Settled(times, _before_owed_run(times, after, now))


def _counts_from(row: Row, start: datetime | None, now: datetime) -> tuple[datetime, datetime]:
    """Return after which time a row's runs are owed, and with which time an interval is in phase."""
    after = row.last_run or min(row.changed or now, now)
    if start and (row.last_run is None or row.last_run < start):
        # The first run of an interval is at its start.
        first_run = max(start, _rounded_up(min(after, now)))
        return first_run - _INSTANT, first_run
    return after, after.replace(microsecond=0)


def _is_overdue(times: Every, stored: Times | None, past: RowPast, after: datetime, seen: datetime) -> bool:
    """Whether a new or shortened interval was already due when a beat saw it."""
    is_shortened = isinstance(stored, Every) and times.period < stored.period
    if not (past.is_new or is_shortened):
        return False
    # The row may not have counted the last planned run yet.
    last = after if past.is_new else max(after, past.planned_until or after)
    return next(times.after(last), seen) < seen - _EDIT_DELAY


def _completed(row: Row, past: RowPast) -> Row:
    """For a row without a last run, fill in the time from which it counts."""
    if row.last_run:
        return row
    # A row counts a run only once it has ended, so the open run is its last.
    if past.open_run:
        return replace(row, last_run=past.open_run)
    if past.planned_until and row.changed and row.id and not row.once:
        # Disabling a row clears its last run. Its scheduler's own beat would have moved `changed` with each
        # run, so count from the last planned one.
        return replace(row, changed=max(row.changed, past.planned_until))
    return row


def _postponed(start: datetime | None, row: Row, stored: Times | None, seen: datetime) -> datetime | None:
    """Return from when a row is due. Applications put its last run into the future to hold it back."""
    postponed_to = stored.window.start if stored else None
    if row.last_run and row.last_run > seen:
        postponed_to = row.last_run.replace(microsecond=0) + _SECOND
    elif postponed_to and postponed_to > seen + _SECOND:
        return start
    # Keep a start that has passed. Without it the times would count as new, and missed runs would not be
    # caught up.
    return max(filter(None, (start, postponed_to)), default=None)


def _same_rhythm(times: Every, stored: Every) -> bool:
    return (stored.period, stored.window.start) == (times.period, times.window.start)


def _in_phase(times: Every, phase: datetime) -> Every:
    return replace(times, offset=(phase - _ANCHOR) % times.period)


def _one_run(times: Times, after: datetime, stored: Times | None, now: datetime) -> Settled:
    if isinstance(times, At):
        moment: datetime | None = max(times.moment, times.window.start or times.moment)
    else:
        moment = next(times.after(after), None)
    if moment is None or times.window.has_ended(moment):
        return Settled(times, now)
    if moment <= now:
        # Applications often ask for "now", or enable an old row again. The job may have a run at that time
        # already, so this run gets the time at which a beat first saw it.
        seen_before = isinstance(stored, At) and moment <= stored.moment <= now
        moment = stored.moment if isinstance(stored, At) and seen_before else _rounded_up(now)
    return Settled(At(moment), min(now, moment - _INSTANT))


def _before_owed_run(times: Times, after: datetime, now: datetime) -> datetime:
    """Return a time just before the latest run that was due since `after`, or `now` if none was.

    Celery's own beat starts one run for all that it has missed, and forgets the earlier ones. So they get no
    verdict here either.
    """
    owed = None
    if isinstance(times, Cron | Every):
        owed = latest(times, now)
    elif isinstance(times, At):
        owed = times.moment
    return owed - _INSTANT if owed and after < owed <= now else now


def _rounded_up(moment: datetime) -> datetime:
    return (moment + _SECOND - _INSTANT).replace(microsecond=0)
