"""Say what an edit of a job leads to. A preview, a dry run and the edit itself all report this outcome.

Invariant: a preview is the edit without its write. Both come from the same `Draft`.
"""

from datetime import datetime, timedelta

import msgspec

from jobguard import observe
from jobguard.client import Client
from jobguard.jobs.policy import from_stored
from jobguard.jobs.times import DAY, due
from jobguard.observe.differences import differences
from jobguard.observe.facts.schedules import schedule_with
from jobguard.operate.audited import Actor
from jobguard.operate.schedules import Draft, save


def carry_out(client: Client, draft: Draft, *, actor: Actor, dry_run: bool = False) -> observe.Schedule:
    """Save a draft, unless this is a dry run, and return its outcome. The caller adds the warnings."""
    schedule = schedule_with(client, draft.after) if dry_run else save(client, draft, actor=actor)
    catch_up, missed = (None, None) if schedule.paused else _owed(draft)
    return msgspec.structs.replace(
        schedule,
        changes=differences(draft.before, draft.after, arguments=True) if draft.before else [],
        catch_up=catch_up,
        missed=missed,
    )


def _owed(draft: Draft) -> tuple[datetime | None, datetime | None]:
    """Return the run of the new times that is due already, as the first if it starts, and else the second."""
    new = draft.after
    if draft.before is None or draft.before.fingerprint == new.fingerprint or new.times is None:
        return None, None
    policy = from_stored(new.policy)
    now = draft.at - new.delay
    within = DAY + (new.carried.moved_by if new.carried else timedelta())
    owed = due(new.times, new.since, now, catch_up=policy.catch_up, within=within)
    if not owed.starts:
        return None, owed.upto or (draft.missed.nominal if draft.missed else None)
    nominal = owed.starts[-1]
    deadline = policy.start_deadline
    is_too_late = deadline is not None and (now - nominal).total_seconds() >= deadline
    return (None, nominal) if is_too_late else (nominal, None)
