"""Read the audit log: who changed what, by hand or by a deploy, and why.

If the digest did not run, an entry such as "paused by ann: the database is being moved" says why. `audit`
lists all entries, and `schedule_changes` only those about schedules.
"""

from collections.abc import Callable
from datetime import datetime

import msgspec

from jobguard.client import Client
from jobguard.etcd.wire import RangeRequest
from jobguard.inputs.masking import is_secret_setting, masked_setting, value_text
from jobguard.jobs.preview import by_the_clock
from jobguard.live_config.values import editable_text, operators_value, read_value
from jobguard.observe.differences import described, differences
from jobguard.observe.ids import opaque
from jobguard.observe.paging import Page, cursor_text
from jobguard.observe.reader import ConsistentRead, Reader, last_keys
from jobguard.runs.keys import Keys
from jobguard.runs.records.encoding import decode_if_readable, first_readable
from jobguard.runs.records.operator import Audit
from jobguard.runs.records.schedule import Control, StoredSchedule
from jobguard.system.clock import utc_seconds

# The audit entries of these actions contain a schedule.
_DEFINING = frozenset(("install", "withdraw", "add", "change", "remove"))
_OPERATING = frozenset(
    ("roll back", "pause", "resume", "trigger", "run again", "backfill", "forget", "rewind", "mark sent")
)
# One page reads the audit log at most `_STEPS_MAX` times, and up to `_STEP` entries each time.
_STEP = 200
_STEPS_MAX = 10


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
    # If the change is a pause, this is when the pause ends.
    until: datetime | None = None


def audit(
    client: Client,
    *,
    about: str | None = None,
    by: str | None = None,
    longest: int | None = None,
    limit: int = 50,
    cursor: str | None = None,
    stale: bool = False,
) -> Page[Entry]:
    """Return a page of the audit log, the latest changes first.

    `about` is a part of the target's name, and `by` a part of the name of whoever made the change.
    The values of a configuration change are cut to `longest` characters in all, which saves masking the rest.
    """

    def wanted(record: Audit, revision: int) -> Entry | None:
        named = (about or "").casefold() in record.target.casefold()
        return (
            _entry(record, revision, longest)
            if named and (by or "").casefold() in record.by.casefold()
            else None
        )

    return latest_entries(Reader(client, stale), wanted, limit, cursor)


def latest_entries[T](
    reader: Reader,
    read_as: Callable[[Audit, int], T | None],
    limit: int,
    cursor: str | None = None,
    *,
    begun: ConsistentRead | None = None,
) -> Page[T]:
    """Return a page of the audit log, the latest entries first.

    `read_as` converts an entry, given the revision of its change, or returns None to leave it out. One call
    reads only a part of a long log, so a page with fewer than `limit` items may still have a cursor.
    `begun` saves a request: it is a reading of the caller's whose first range is `first_entries`.
    """
    keys = reader.keys
    end = keys.key("audit", cursor_text(cursor)) if cursor else b""
    entries: list[T] = []
    revision = 0
    for step in range(_STEPS_MAX):
        asked = first_entries(keys, _STEP if step else limit, end)
        snapshot = begun if begun and not step else reader.read(asked)
        revision = revision or snapshot.revision
        for kv in snapshot.ranges[0]:
            record = first_readable([kv], Audit)
            if record and (made := read_as(record, int(kv.mod_revision))) is not None:
                entries.append(made)
            end = kv.key
            if len(entries) == limit:
                return reader.page(entries, revision, opaque(keys.parts(end)[1]))
        if len(snapshot.ranges[0]) < asked.limit:
            return reader.page(entries, revision)
    return reader.page(entries, revision, opaque(keys.parts(end)[1]))


def first_entries(keys: Keys, limit: int, end: bytes = b"") -> RangeRequest:
    """Ask for the latest entries before the key `end`, as many as a page of `limit` items begins with."""
    # Entries may be large, and without a filter the first `limit` of them fill the page.
    return last_keys(keys.prefix("audit"), min(limit, _STEP), end=end)


def _entry(record: Audit, revision: int, longest: int | None) -> Entry:
    pause = _pause(record)
    return Entry(
        at=record.at,
        by=record.by,
        via=record.via,
        action=record.action,
        target=record.target,
        what=_what(record, longest),
        reason=record.reason,
        revision=revision,
        until=pause.until if pause else None,
    )


def _pause(record: Audit) -> Control | None:
    return decode_if_readable(record.after.encode(), Control) if record.action == "pause" else None


def _what(record: Audit, longest: int | None = None) -> str:
    """Say in a few words what an action has changed."""
    match record.action:
        case "config":
            if longest and record.before and record.after:
                longest //= 2
            before, after = (
                shown_value(record.target, value, longest) for value in (record.before, record.after)
            )
            if not after:
                return f"deleted, was {before}" if before else "deleted"
            return f"from {before} to {after}" if before else f"to {after}"
        case "release":
            then = {"rerun": ", to run again", "end": ", for good"}.get(record.after, "")
            return f"from {record.before}{then}" if record.before else "while it was waiting"
        case "admit":
            return f"as {record.after}"
        case "take over" | "roll back" | "rewind":
            return f"from {record.before} to {record.after}"
        case "pause" if pause := _pause(record):
            return f"until {utc_seconds(pause.until)}" if pause.until else "until it is resumed"
        case "run again":
            return f"the run of {record.before}, as the run of {record.after}"
        case "trigger":
            return f"the run of {record.after}"
        case "backfill" | "cancel backfill" | "proceed":
            return record.after
        case "mark sent":
            return f"the runs until {record.after}"
    return by_the_clock(_difference(record)) if record.action in _DEFINING else ""


def _difference(audit: Audit) -> str:
    """Say how a schedule was changed; empty if that cannot be read."""
    before, after = (
        decode_if_readable(text.encode(), StoredSchedule) for text in (audit.before, audit.after)
    )
    if audit.before and audit.after:
        return described(differences(before, after, arguments=False)) if before and after else ""
    one = after or before
    return f"{one.text}, task {one.task}" if one else ""


def shown_value(key: str, stored: str, longest: int | None = None) -> str:
    """Return a stored configuration value with its secrets masked, or nothing if there was no value."""
    if not stored:
        return ""
    if longest and len(stored) > longest and not is_secret_setting(key):
        return value_text(read_value(stored.encode()), longest, is_secret_setting)
    return editable_text(masked_setting(key, operators_value(stored.encode())))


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
    """Return a page of the changes of one job's schedule, or of all, the latest first."""

    def of_job(record: Audit, revision: int) -> Change | None:
        name = record.target.removeprefix("schedule").strip()
        if record.action not in _DEFINING | _OPERATING or job not in (None, name):
            return None
        return Change(
            at=record.at,
            job=name,
            action=record.action,
            what=_what(record),
            by=record.by,
            via=record.via,
            reason=record.reason,
        )

    return latest_entries(Reader(client, stale), of_job, limit, cursor)
