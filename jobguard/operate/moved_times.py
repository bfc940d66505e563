"""Find what a job is owed when it gets new times, whether by a deploy, an edited row or a command."""

import secrets
from datetime import datetime, timedelta

from msgspec.structs import replace

from jobguard.client import Client
from jobguard.jobs.times import COUNTED, RUNS_COMPARED, Cron, Times, due_between, owed_run, start_of_period
from jobguard.observe.reader import Reader, under
from jobguard.runs.holds import HoldState
from jobguard.runs.keys import Keys
from jobguard.runs.periods import is_by_operator
from jobguard.runs.records.run import Done, Ground, Verdict
from jobguard.runs.records.schedule import Control, Cursor, StoredSchedule

_LEFT_BEHIND = "no beat led when it was due, and the job's times have changed since"
_GONE = "a deploy had removed the job from the schedule when it was due"


def owed_by_move(
    client: Client, keys: Keys, old: StoredSchedule, new: Times | None, cursor: Cursor, now: datetime
) -> datetime | None:
    """Return the time of a run that the job would lose because its crontab is moved."""
    before = old.times
    reader = Reader(client)
    if old.disabled or not isinstance(before, Cron) or not isinstance(new, Cron):
        return None
    newest = {"limit": RUNS_COMPARED, "sort_order": "DESCEND", "keys_only": True}
    asked = (replace(under(keys.prefix(part, old.job)), **newest) for part in ("open", "done"))
    times = (keys.occurrence(kv.key).nominal for kvs in reader.read(*asked).ranges for kv in kvs)
    planned = [nominal for nominal in times if not is_by_operator(nominal)]
    return owed_run(before, new, planned, since=old.since, cursor=cursor.nominal, now=now)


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
