"""Read from the audit log what deploys and operators have changed in the schedule."""

from collections.abc import Callable, Sequence
from datetime import datetime
from typing import TypeVar

import msgspec

from jobguard.client import Client
from jobguard.etcd.txn import prefix_end
from jobguard.etcd.wire import RangeRequest, int64
from jobguard.observe.consistent_reads import Page, cursor_text, opaque, read
from jobguard.runs.keys import Keys
from jobguard.runs.records.encoding import decode, first_readable
from jobguard.runs.records.operator import Audit
from jobguard.runs.records.run import Done
from jobguard.runs.records.schedule import Control, StoredSchedule

_TARGET = "schedule"
_DEFINED = frozenset(("install", "withdraw", "add", "change", "remove"))
_DONE = frozenset(("roll back", "pause", "resume", "trigger", "run again", "backfill", "forget"))
_STEP = 200  # entries in one read
_STEPS_MAX = 10  # reads of the audit log for one page

T = TypeVar("T")


class Change(msgspec.Struct, frozen=True, kw_only=True):
    """A change to a schedule, or a pause, its end, a start or a backfill by hand.

    `action` is install or withdraw if a deploy made the change. `job` is empty if a deploy was rolled back,
    because that concerns all jobs.
    """

    at: datetime
    job: str
    action: str
    what: str
    by: str
    via: str
    reason: str


def schedule_changes(
    client: Client,
    *,
    job: str | None = None,
    limit: int = 100,
    cursor: str | None = None,
    stale: bool = False,
) -> Page[Change]:
    def of_job(audit: Audit, revision: int) -> Change | None:
        change = _change(audit)
        return change if change and job in (None, change.job) else None

    return latest(client, of_job, limit=limit, cursor=cursor, stale=stale)


def ended_after_removal(client: Client, runs: Sequence[Done], *, stale: bool = False) -> list[Done]:
    """Of some `runs` of removed or disabled jobs, return those that ended only after that change."""
    changes = schedule_changes(client, limit=_STEP * _STEPS_MAX, stale=stale).items if runs else []
    # A beat disables a job by installing it for the last time.
    at = {each.job: each.at for each in reversed(changes) if each.action in ("withdraw", "remove", "install")}
    return [each for each in runs if each.job in at and at[each.job] < each.finished]


def latest(
    client: Client, read_as: Callable[[Audit, int], T | None], *, limit: int, cursor: str | None, stale: bool
) -> Page[T]:
    """Return a page of the audit log, the latest entries first, each converted by `read_as`.

    `read_as` also gets the revision of the change.

    An entry is left out if `read_as` returns None. One call reads only a part of a long log, so a page with
    fewer than `limit` items may still have a cursor to look further back.
    """
    keys = Keys(client.namespace)
    first = keys.prefix("audit")
    end = keys.key("audit", cursor_text(cursor)) if cursor else prefix_end(first)
    found: list[T] = []
    revision = 0
    for _ in range(_STEPS_MAX):
        asked = RangeRequest(
            key=first, range_end=end, limit=int64(_STEP), sort_target="KEY", sort_order="DESCEND"
        )
        snapshot = read(client, [asked], stale=stale)
        revision = revision or snapshot.revision
        for kv in snapshot.ranges[0]:
            record = first_readable([kv], Audit)
            if record and (made := read_as(record, int(kv.mod_revision))) is not None:
                found.append(made)
            end = kv.key
            if len(found) == limit:
                return Page(items=found, next_cursor=_cursor(keys, end), revision=revision, stale=stale)
        if len(snapshot.ranges[0]) < _STEP:
            return Page(items=found, revision=revision, stale=stale)
    return Page(items=found, next_cursor=_cursor(keys, end), revision=revision, stale=stale)


def _cursor(keys: Keys, end: bytes) -> str:
    return opaque(keys.parts(end)[1])


def _change(audit: Audit) -> Change | None:
    if audit.action not in _DEFINED | _DONE:
        return None
    return Change(
        at=audit.at,
        job=audit.target.removeprefix(_TARGET).strip(),
        action=audit.action,
        what=what(audit),
        by=audit.by,
        via=audit.via,
        reason=audit.reason,
    )


def what(audit: Audit) -> str:
    """Say what an entry of the audit log has changed in the schedule; nothing if that cannot be read."""
    try:
        return _what(audit)
    except msgspec.DecodeError:
        return ""


def _what(audit: Audit) -> str:
    match audit.action:
        case "roll back":
            return f"from {audit.before} to {audit.after}"
        case "pause":
            until = decode(audit.after.encode(), Control).until
            return f"until {until:%Y-%m-%dT%H:%M:%SZ}" if until else "until it is resumed"
        case "run again":
            return f"the run of {audit.before}, as the run of {audit.after}"
        case "trigger":
            return f"the run of {audit.after}"
        case "backfill":
            return audit.after
    return _difference(audit) if audit.action in _DEFINED else ""


def _difference(audit: Audit) -> str:
    before, after = (
        decode(each.encode(), StoredSchedule) if each else None for each in (audit.before, audit.after)
    )
    if before and after:
        return after.changes_from(before)
    one = after or before
    return f"{one.text}, task {one.task}" if one else ""
