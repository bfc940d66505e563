"""Decide whether a run may have started in another store, before this one was restored from a backup.

Say that the backup is from 01:00, the digest went out at 02:00, and the store is restored at 03:00. In the
restored store, the digest looks overdue. Starting it would send it twice.

A backup knows nothing of what happened after it was taken. So such a run ends as missed, and never starts.
A restored store is a new cluster, and there are three signs of that:

    a record names another cluster      it was written before the backup, and no beat has updated it yet
    `replaced_at`, from the client      this process saw another store begin to answer at the same URLs
    `Identity.former` and `.since`      a beat noted which cluster the backup came from, and when it noticed

After a failover of PostgreSQL, the workers can remove that doubt: see replay.py.

Invariant: nothing here reads a clock or the store, so the callers pass in what they know.
"""

from dataclasses import dataclass
from datetime import UTC, datetime, timedelta

from msgspec.structs import replace

from jobguard.jobs.times import CLOCK_LIMIT_S
from jobguard.runs.records.run import Open
from jobguard.runs.records.schedule import Cursor, Deploy, Identity, StoredSchedule

RESTORED = "the store was restored to an older state, so it may have run"


@dataclass(frozen=True, slots=True)
class DatabasePast:
    """What a leading beat has found out about a database before its term. Other stores have the default.

    The findings hold for `cluster`. It has all claims of the former clusters in `replayed`, so none of their
    runs is in doubt. If claims are still missing, `noticed` is when the beat began to wait for them.
    """

    cluster: str = ""
    replayed: tuple[str, ...] = ()
    noticed: datetime | None = None

    def is_replayed(self, record: Cursor | Open | Identity) -> bool:
        return record.cluster in self.replayed


def is_from_backup(record: Cursor | Open | Identity, cluster: str) -> bool:
    """Whether a record was written in another cluster than the present one. A record may name none."""
    return record.cluster not in ("", cluster)


def as_from_backup[R: Cursor | Open](record: R, cluster: str) -> R:
    """Return the record so that `is_from_backup` holds for it, after `cluster` was rolled back.

    A store that is rolled back keeps its cluster's name. So its past gets a name that no real cluster has.
    """
    return replace(record, cluster=f"{cluster} before a rollback")


def may_have_run_until(
    cursor: Cursor,
    cluster: str,
    past: DatabasePast,
    *,
    replaced_at: float,
    clock_offset: float | None,
    now: datetime,
) -> datetime | None:
    """Return the time up to which a job's unplanned runs may have started elsewhere, or None if none has.

    `now` and `replaced_at` are by this host's clock. If the store's clock is ahead, that one counts.
    """
    ahead = timedelta(seconds=max(clock_offset or 0.0, 0.0))
    if is_from_backup(cursor, cluster) and not past.is_replayed(cursor):
        return past.noticed or now + ahead
    return datetime.fromtimestamp(replaced_at, UTC) + ahead if replaced_at and not past.replayed else None


def first_cursor(schedule: StoredSchedule, identity: Identity | None) -> Cursor:
    """Return the cursor of a job that has none. If its schedule is from a backup, so is the cursor."""
    # The identity itself may stay from the backup until a beat of the active deploy leads.
    made_in = identity.cluster if identity else ""
    if identity and identity.former and schedule.since < identity.since:
        made_in = identity.former
    return Cursor(nominal=schedule.since, nonce="", cluster=made_in)


def start_of_new_times(identity: Identity | None, now: datetime) -> datetime:
    """Return from when on a job's new times are planned: `now`, unless the store was restored after that.

    This host's clock is behind then, and its next run may have started in the old store.
    """
    if identity is None or not identity.former:
        return now
    # A beat that is further behind does not lead. A larger gap comes from a wrong clock at the restore.
    return identity.since if 0 < (identity.since - now).total_seconds() <= CLOCK_LIMIT_S + 1 else now


def outranks(standby: Deploy, leader: Deploy, restored: Deploy) -> bool:
    """Whether a standby's schedule goes before that of a leader which the `restored` deploy does not admit.

    A backup may be a copy of production in staging, where no beat will ever run production's code. So its
    deploy counts only through a running beat that it admits. Among the others, the newest code wins.
    """
    is_newer = leader.admits(standby) and not leader.is_of(standby.version, standby.registered)
    return restored.admits(standby) or is_newer


def is_of_former_store(nominal: datetime, *, replaced_at: float, began: datetime | None, stray: bool) -> bool:
    """Whether a run that another store has planned belongs to the store that was here before this one.

    A process that started after the restore did not see it. It goes by when its namespace `began`, but only
    if the message is a `stray`, which no other worker has taken for minutes.
    """
    return nominal.timestamp() <= replaced_at or (stray and began is not None and nominal <= began)
