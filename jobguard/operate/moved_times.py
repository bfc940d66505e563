"""Find what a job is owed when it gets new times, whether by a deploy, an edited row or a command."""

import dataclasses
import secrets
from dataclasses import dataclass
from datetime import datetime, timedelta

from msgspec.structs import replace

from jobguard.client import Client
from jobguard.jobs.calendar_changes import Past, continuation, counts_own_times
from jobguard.jobs.times import COUNTED, RUNS_COMPARED, Cron, Times, due_between, owed_run, start_of_period
from jobguard.observe.reader import Reader, under
from jobguard.runs.holds import HoldState
from jobguard.runs.keys import Keys, cluster_name
from jobguard.runs.periods import is_by_operator
from jobguard.runs.records.run import Done, Ground, Verdict
from jobguard.runs.records.schedule import Carried, Control, Cursor, StoredSchedule
from jobguard.runs.restore import is_from_backup

_LEFT_BEHIND = "no beat led when it was due, and the job's times have changed since"
_NO_PLACE = "a change of the job's times or business days has left no time at which it could be planned"
_GONE = "a deploy had removed the job from the schedule when it was due"


@dataclass(frozen=True, slots=True)
class NewCalendar:
    """A job with business days continues after `since`. `missed` is for the runs that have no place."""

    since: datetime
    carried: Carried
    missed: Done | None


def owed_by_move(
    client: Client, keys: Keys, old: StoredSchedule, new: Times | None, cursor: Cursor, now: datetime
) -> datetime | None:
    """Return the time of a run that the job would lose because its crontab is moved."""
    before = old.times
    if old.disabled or not isinstance(before, Cron) or not isinstance(new, Cron):
        return None
    planned = _newest_runs(client, keys, old.job)
    return owed_run(before, new, planned, since=old.since, cursor=cursor.nominal, now=now)


def by_calendar(
    reader: Reader, old: StoredSchedule, new: Times | None, cursor: Cursor | None, now: datetime
) -> NewCalendar | None:
    """Decide how a crontab continues if business days are involved. For other changes, return None."""
    before = old.times
    past = Past(
        since=old.since,
        cursor=cursor.nominal if cursor else old.since,
        served=old.carried.served if old.carried else None,
        delay=old.delay,
    )
    if not (isinstance(before, Cron) and isinstance(new, Cron) and counts_own_times(before, new, past)):
        return None
    runs = _newest_runs(reader.client, reader.keys, old.job)
    is_in_doubt = cursor is not None and is_from_backup(cursor, cluster_name(reader.client.cluster_id()))
    continued = continuation(before, new, dataclasses.replace(past, runs=runs, is_in_doubt=is_in_doubt), now)
    carried = Carried(at=now, served=continued.served, moved_up=continued.moved_up)
    return NewCalendar(continued.since, carried, missed(old, list(continued.missed), _NO_PLACE, now))


def _newest_runs(client: Client, keys: Keys, job: str) -> list[datetime]:
    newest = {"limit": RUNS_COMPARED, "sort_order": "DESCEND", "keys_only": True}
    asked = (replace(under(keys.prefix(part, job)), **newest) for part in ("open", "done"))
    times = (keys.occurrence(kv.key).nominal for kvs in Reader(client).read(*asked).ranges for kv in kvs)
    return [nominal for nominal in times if not is_by_operator(nominal)]


def left_behind(old: StoredSchedule, new: StoredSchedule, planned: datetime, now: datetime) -> Done | None:
    """Return one verdict for the `old` times after `planned`, which no beat will plan any more.

    The first of the `new` times does the work of the last old one, unless a crontab's period lies between.
    """
    due = due_between(old.times, max(planned, old.since), now - old.delay)
    times = new.times
    first = next(times.after(new.since), None) if times else None
    is_later = due and first and isinstance(times, Cron) and start_of_period(times, first) > due[-1]
    return missed(
        old, [nominal for nominal in (due if is_later else due[:-1]) if nominal != first], _LEFT_BEHIND, now
    )


def while_gone(back: StoredSchedule, planned: datetime, now: datetime) -> Done | None:
    """Return one verdict for the times after `planned` at which a job was missing from the schedule.

    They are not caught up, because the job may have been removed in order to prevent them.
    """
    return missed(back, due_between(back.times, planned, back.since), _GONE, now)


def unless_kept_back(missed: Done, delay: timedelta, pause: Control, hold: HoldState) -> Done:
    """Return the verdict of missed runs as a skip, if a pause or a hold has kept them back."""
    first = missed.nominal + delay
    last = (missed.until or missed.nominal) + delay
    if pause.skips(last):
        reason = pause.skip_reason
        ground = Ground.PAUSED
    elif hold.covers(first, last):
        reason = f"{hold.skip_reason}, and its catch_up policy does not include this run"
        ground = Ground.HELD
    else:
        return missed
    return replace(missed, verdict=Verdict.SKIPPED, reason=reason, ground=ground, detail=None)


def missed(job: StoredSchedule, due: list[datetime], reason: str, now: datetime) -> Done | None:
    """Return one verdict for some planned times that a job's present definition does not have."""
    if not due:
        return None
    return Done.new(
        job=job.job,
        task=job.task,
        nominal=due[0],
        until=due[-1] if due[1:] else None,
        count=len(due) if len(due) < COUNTED - 1 else 0,
        verdict=Verdict.MISSED,
        reason=reason,
        finished=now,
        nonce=secrets.token_hex(8),
    )
