"""Read the audit log: who changed what, by hand or by a deploy, and why."""

from datetime import datetime

import msgspec

from jobguard.client import Client
from jobguard.config import editable_text, operators_value
from jobguard.observe.consistent_reads import Page
from jobguard.observe.facts.schedule_changes import latest, what
from jobguard.runs.masking import masked
from jobguard.runs.records.encoding import decode_if_readable
from jobguard.runs.records.operator import Audit
from jobguard.runs.records.schedule import Control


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


def _entry(record: Audit, revision: int) -> Entry:
    pause = decode_if_readable(record.after.encode(), Control) if record.action == "pause" else None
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
        case "take over":
            return f"from {record.before} to {record.after}"
        case "dismiss":
            return ""
    return what(record)


def shown_value(key: str, stored: str) -> str:
    """Return a stored configuration value with its secrets masked, or nothing if there was no value."""
    return editable_text(masked({key: operators_value(stored.encode())})[key]) if stored else ""
