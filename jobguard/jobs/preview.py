"""Describe to people when a job is due: in words, and as a list of times with notes on clock changes."""

import re
from collections.abc import Iterator, Sequence
from dataclasses import dataclass
from datetime import UTC, date, datetime, timedelta, tzinfo

from cronsim import CronSim, CronSimError

from jobguard.jobs.times import DAY, At, Cron, Every, FromMidnight, Times, upcoming

_ANY_DAY = datetime(1970, 1, 1)
_EPOCH = datetime(1970, 1, 1, tzinfo=UTC)
_HOUR = timedelta(hours=1)
# This matches what `Every.text` writes for an interval with an offset.
_SHIFTED = re.compile(r"\bevery ([\d.]+) s, ([\d.]+) s later")
_UNITS = {"week": 604800, "day": 86400, "hour": 3600, "minute": 60, "second": 1}
_CYCLES = (range(60), "hour", "at minute"), (range(24), "day", "at hour"), (range(1, 32), "month", "on day")


@dataclass(frozen=True, slots=True)
class Fire:
    """One time at which a job is due.

    `note` says how business days or a change of the clocks affect it, as in "moved from Sun 2027-04-25".
    """

    nominal: datetime
    local: datetime
    note: str = ""


def preview(times: Times, moment: datetime, count: int) -> list[Fire]:
    """Return the next `count` times after `moment`, or fewer if they end."""
    fires = []
    before = moment
    for nominal in upcoming(times, moment, count):
        notes = _notes(times, before, nominal) if isinstance(times, Cron) else []
        zone = times.zone if isinstance(times, Cron | FromMidnight) else UTC
        fires.append(Fire(nominal, nominal.astimezone(zone), "; ".join(notes)))
        before = nominal
    return fires


def at_clock_changes(times: Times, moment: datetime) -> Iterator[str]:
    """Say for each change of the clocks in the next year whether it skips or repeats a time of the job."""
    if not isinstance(times, Cron) or times.wildcard:
        # Such times follow elapsed time, so a change of the clocks does not affect them.
        return
    for change in clock_changes(times.zone, moment):
        start = change - 2 * _HOUR
        end = change + 2 * _HOUR
        for wall in times.missing(start, end)[:1]:
            then = "does not run" if times.dst == "skip" else "runs right afterwards"
            yield f"{wall:%Y-%m-%d %H:%M} does not exist, so the job {then}"
        for nominal in times.after(start):
            wall = nominal.astimezone(times.zone)
            twice = wall.utcoffset() != wall.replace(fold=1).utcoffset()
            if twice:
                how = "both times" if times.dst == "both" else "only the first time"
                yield f"{wall:%Y-%m-%d %H:%M} comes twice, and the job runs {how}"
            if twice or nominal > end:
                break


def clock_changes(zone: tzinfo, moment: datetime) -> Iterator[datetime]:
    """Yield a moment within the hour after each change of the clocks in the next year."""
    offset = moment.astimezone(zone).utcoffset()
    for day in range(1, 367):
        at = moment + day * DAY
        if (after := at.astimezone(zone).utcoffset()) != offset:
            while (at - _HOUR).astimezone(zone).utcoffset() == after:
                at -= _HOUR
            yield at
        offset = after


def in_words(times: Times, text: str) -> str:
    """Say in words when a job is due, or return an empty text if only the job's own code knows.

    `text` has a cron's fields as the user wrote them, because */10 says more than 0,10,20,30,40,50.
    """
    match times:
        case Every(period=period, offset=offset):
            seconds = period.total_seconds()
            unit, size = next((pair for pair in _UNITS.items() if seconds % pair[1] == 0), ("second", 1))
            count = seconds / size
            moved = f", {_phase(period, offset)}" if offset else ""
            return (f"Every {unit}" if count == 1 else f"Every {count:.12g} {unit}s") + moved
        case FromMidnight(period=period):
            return f"{in_words(Every(period), text)}, counted from midnight"
        case Cron():
            written = text.split()[:5]
            said = "" if any(_uneven_steps(written)) else _with_even_steps(written)
            said = said or _explained(" ".join(times.fields))
            said = said if times.either_day else said.replace(" and on ", " if it's on ")
            return said + times.business_days.text if said and times.business_days else said
        # With another text, this moment is only the next of the job's times.
        case At() if text.startswith("once"):
            return "Once"
    return ""


def _phase(period: timedelta, offset: timedelta) -> str:
    """Say what the clock shows when a shifted interval is due."""
    first = _EPOCH + offset
    if not _HOUR % period:
        minutes, seconds = divmod(offset.total_seconds(), 60)
        past = " ".join(f"{count:g} {unit}" for count, unit in ((minutes, "min"), (seconds, "s")) if count)
        return f"{'at' if period == _HOUR else 'starting'} {past} past the hour"
    if not DAY % period:
        return f"{'at' if period == DAY else 'starting at'} {first:%H:%M:%S} UTC"
    return f"on {first:%A at %H:%M:%S} UTC" if period == 7 * DAY else f"counted from {first:%F %T} UTC"


def by_the_clock(text: str) -> str:
    """Put each shifted interval in a stored text into words. "every 60 s, 2 s later" says too little."""

    def reworded(match: re.Match[str]) -> str:
        period, offset = (timedelta(seconds=float(seconds)) for seconds in match.groups())
        return in_words(Every(period, offset), "").replace("Every", "every")

    return _SHIFTED.sub(reworded, text)


def cron_surprises(times: Cron) -> Iterator[str]:
    """Say where the fields that a user has typed mean something else than they seem to."""
    written = times.spelled.split()
    (minutes, hours, days, _, weekdays) = times.fields
    for step in _uneven_steps(written):
        yield f"{step}. For equal gaps, use an interval."
    if "*" not in (days, weekdays) and not times.either_day:
        yield "The day of the month and the weekday must both match, as in Celery. In cron, one is enough."
    if minutes == "*" and hours.isdecimal():
        yield f"It is due every minute from {hours}:00 to {hours}:59. For one run, write 0 as the minute."


def _uneven_steps(written: Sequence[str]) -> Iterator[str]:
    for field, (whole, cycle, unit) in zip(written, _CYCLES, strict=False):
        if (step := _step(field)) and len(whole) % step:
            due = whole[::step]
            listed = f"{unit}{'s' if due[1:] else ''} {', '.join(map(str, due))}"
            yield f"{field} starts again each {cycle}, so it is due {listed}"


def _step(field: str) -> int:
    return int(field[2:]) if field.startswith("*/") and field[2:].isdecimal() else 0


def _with_even_steps(written: Sequence[str]) -> str:
    """Explain */2 as "Every 2 minutes". cronsim's "Every second minute" is easily read as "every second"."""
    said = _explained(" ".join(written))
    if said and (minutes := _step(written[0])) > 1:
        said = re.sub(r"^Every \w+ minute( of every hour)?", f"Every {minutes} minutes", said)
    elif said and (hours := _step(written[1])) > 1:
        said = re.sub(r"^At (.+) past every \w+ hour", rf"Every {hours} hours at \1", said)
    return said.replace("very second ", "very 2nd ")


def _explained(fields: str) -> str:
    try:
        return CronSim(fields, _ANY_DAY).explain()
    except CronSimError:
        return ""


def _notes(times: Cron, before: datetime, nominal: datetime) -> list[str]:
    local = nominal.astimezone(times.zone)
    last = before.astimezone(times.zone)
    shift = (local.utcoffset() or timedelta()) - (last.utcoffset() or timedelta())
    notes = list(_calendar_notes(times, local.date()))
    if shift:
        ahead = "forward" if shift > timedelta() else "back"
        notes.append(f"the clocks have gone {ahead} by {_minutes(shift)} min")
    for wall in times.missing(before, nominal):
        kept = "is left out" if times.dst == "skip" else "runs here instead"
        notes.append(f"{wall:%Y-%m-%d %H:%M} does not exist and {kept}")
    first, second = (local.replace(fold=fold).astimezone(UTC) for fold in (0, 1))
    # This local time comes twice. For a time that is skipped, `first` would be later, but no run is due then.
    if first < second:
        which = "first" if nominal == first else "second"
        notes.append(f"{local:%H:%M} comes twice; this is the {which}")
    return notes


def _calendar_notes(times: Cron, day: date) -> Iterator[str]:
    if times.business_days is None:
        return
    own_days = times.own_days_on(day)
    if moved := ", ".join(f"{own_day:%a %F}" for own_day in own_days if own_day != day):
        yield f"{'also for' if day in own_days else 'moved from'} {moved}"
    if not times.business_days.covers(day):
        yield f"the list has no holidays for {day.year}"


def _minutes(shift: timedelta) -> int:
    return abs(shift) // timedelta(minutes=1)
