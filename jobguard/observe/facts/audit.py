"""Read the audit log: who changed what, by hand or by a deploy, and why."""

from collections.abc import Callable, Sequence
from datetime import datetime
from typing import TypeVar

import msgspec

from jobguard.client import Client
from jobguard.config import editable_text, operators_value
from jobguard.etcd.wire import RangeRequest
from jobguard.inputs.masking import masked
from jobguard.observe.consistent_reads import Page, cursor_text, last_keys, opaque, read
from jobguard.observe.problems import Kind
from jobguard.runs.keys import Keys
from jobguard.runs.records.alarm import Acknowledgement
from jobguard.runs.records.encoding import decode_if_readable, first_readable
from jobguard.runs.records.operator import Audit
from jobguard.runs.records.schedule import Control, StoredSchedule

_TARGET = "schedule"
_DEFINED = frozenset(("install", "withdraw", "add", "change", "remove"))
_DONE = frozenset(("roll back", "pause", "resume", "trigger", "run again", "backfill", "forget"))
_STEP = 200  # entries in one read
_STEPS_MAX = 10  # reads of the audit log for one page

T = TypeVar("T")


class Entry(msgspec.Struct, frozen=True, kw_only=True):
    """One change in the audit log. `target` was changed, `what` says how, and `via` with which tool.

    `revision` is the store's, after the change.
    """

    at: datetime
    by: str
    via: str
    action: str
    target: str
    what: str
    reason: str
    revision: int
    until: datetime | None = None  # of a pause


def audit(
    client: Client,
    *,
    about: str | None = None,
    by: str | None = None,
    limit: int = 50,
    cursor: str | None = None,
    stale: bool = False,
) -> Page[Entry]:
    """Return a page of the audit log, the latest changes first.

    `about` is a part of the target's name, and `by` a part of the name of whoever made the change.
    """

    def wanted(record: Audit, revision: int) -> Entry | None:
        named = (about or "").casefold() in record.target.casefold()
        return _entry(record, revision) if named and (by or "").casefold() in record.by.casefold() else None

    return latest(client, wanted, limit=limit, cursor=cursor, stale=stale)


def latest(
    client: Client, read_as: Callable[[Audit, int], T | None], *, limit: int, cursor: str | None, stale: bool
) -> Page[T]:
    """Return a page of the audit log, the latest entries first, each converted by `read_as`.

    `read_as` also gets the revision of the change.

    An entry is left out if `read_as` returns None. One call reads only a part of a long log, so a page with
    fewer than `limit` items may still have a cursor to look further back.
    """
    keys = Keys(client.namespace)
    end = keys.key("audit", cursor_text(cursor)) if cursor else b""
    found: list[T] = []
    revision = 0
    for _ in range(_STEPS_MAX):
        snapshot = read(client, [last_keys(keys.prefix("audit"), _STEP, end=end)], stale=stale)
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


def _entry(record: Audit, revision: int) -> Entry:
    pause = _pause(record)
    return Entry(
        at=record.at,
        by=record.by,
        via=record.via,
        action=record.action,
        target=record.target,
        what=_what(record),
        reason=record.reason,
        revision=revision,
        until=pause.until if pause else None,
    )


def _pause(record: Audit) -> Control | None:
    return decode_if_readable(record.after.encode(), Control) if record.action == "pause" else None


def _what(record: Audit) -> str:
    match record.action:
        case "config":
            before, after = (shown_value(record.target, each) for each in (record.before, record.after))
            if not after:
                return f"deleted, was {before}"
            return f"from {before} to {after}" if before else f"to {after}"
        case "release":
            then = {"rerun": ", to run again", "end": ", for good"}.get(record.after, "")
            return f"from {record.before}{then}" if record.before else "while it was waiting"
        case "admit":
            return f"as {record.after}"
        case "take over" | "roll back":
            return f"from {record.before} to {record.after}"
        case "pause" if pause := _pause(record):
            return f"until {pause.until:%Y-%m-%dT%H:%M:%SZ}" if pause.until else "until it is resumed"
        case "run again":
            return f"the run of {record.before}, as the run of {record.after}"
        case "trigger":
            return f"the run of {record.after}"
        case "backfill":
            return record.after
    return _difference(record) if record.action in _DEFINED else ""


def _difference(audit: Audit) -> str:
    """Say how a schedule was changed; empty if that cannot be read."""
    before, after = (
        decode_if_readable(each.encode(), StoredSchedule) for each in (audit.before, audit.after)
    )
    if audit.before and audit.after:
        return after.changes_from(before) if before and after else ""
    one = after or before
    return f"{one.text}, task {one.task}" if one else ""


def shown_value(key: str, stored: str) -> str:
    """Return a stored configuration value with its secrets masked, or nothing if there was no value."""
    return editable_text(masked({key: operators_value(stored.encode())})[key]) if stored else ""


# --- what deploys and operators have changed in the schedule --------------------------------------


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


class BadEnd(msgspec.Struct, frozen=True):
    """A run with a bad verdict or with failed subtasks. `finished` is when it last went wrong."""

    job: str
    nominal: datetime
    finished: datetime
    why: str


def ended_after_removal(client: Client, runs: Sequence[BadEnd], *, stale: bool = False) -> list[BadEnd]:
    """Of some `runs` of removed or disabled jobs, return those that ended only after that change.

    Runs that an operator has acknowledged are left out.
    """
    if not runs:
        return []
    key = Keys(client.namespace).acknowledged(Kind.ENDED_WITHOUT_JOB)
    said = first_readable(read(client, [RangeRequest(key=key)], stale=stale).ranges[0], Acknowledgement)
    runs = [each for each in runs if not said or said.at < each.finished]
    changes = schedule_changes(client, limit=_STEP * _STEPS_MAX, stale=stale).items
    # A beat disables a job by installing it for the last time.
    at = {each.job: each.at for each in reversed(changes) if each.action in ("withdraw", "remove", "install")}
    return [each for each in runs if each.job in at and at[each.job] < each.finished]


def _change(audit: Audit) -> Change | None:
    if audit.action not in _DEFINED | _DONE:
        return None
    return Change(
        at=audit.at,
        job=audit.target.removeprefix(_TARGET).strip(),
        action=audit.action,
        what=_what(audit),
        by=audit.by,
        via=audit.via,
        reason=audit.reason,
    )
