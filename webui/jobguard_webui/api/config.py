"""`/config`: the live configuration. A key may have any name, so its other routes begin with `/config-`."""

from typing import Annotated, Any

import msgspec
from flask import Blueprint, g
from werkzeug.routing import PathConverter

from jobguard import observe
from jobguard.errors import ConfigurationError
from jobguard.observe.facts.config import ConfigChange, ShownDifference
from jobguard.operate.config import delete_config, put_config, roll_back_change, roll_back_config
from jobguard.operate.config_changes import ValueChanged, WantedChange, change_config
from jobguard.operate.config_readers import Superseded, dismiss_host, dismiss_reader
from jobguard_webui.api.endpoint import Cursor, IfMatch, Limit, operation
from jobguard_webui.auth import by_api
from jobguard_webui.reading import read, store

bp = Blueprint(
    "config",
    __name__,
)


class KeyConverter(PathConverter):
    """Accept any text as a key. Werkzeug's own converter redirects `/a` to `a`, and finds no newline."""

    regex = r"[\s\S]+"
    # A key may contain slashes.
    part_isolating = False


bp.record(lambda state: state.app.url_map.converters.update(key=KeyConverter))

Key = Annotated[str, msgspec.Meta(description="A name, which may have slashes.")]
Prefix = Annotated[str, msgspec.Meta(description="Only this key, and the keys below it.")]


class NewValue(msgspec.Struct, frozen=True, forbid_unknown_fields=True):
    """The new value, which may be any JSON value, and the reason for the change."""

    value: Any
    reason: str = ""


class Deletion(msgspec.Struct, frozen=True, forbid_unknown_fields=True):
    """The reason for a deletion."""

    reason: str = ""


class DeletedValue(msgspec.Struct, frozen=True):
    """The key that is no longer set."""

    key: str
    deleted: bool = True


Revision = Annotated[int, msgspec.Meta(ge=1, lt=10**18)]


class WantedValues(msgspec.Struct, frozen=True, forbid_unknown_fields=True):
    """The `values` to set, by their whole keys, and the keys to `delete`.

    A key in `revisions` must still be at that revision, where 0 means that it is not set.
    """

    values: dict[str, Any] = {}
    delete: list[str] = []
    revisions: dict[str, int] = {}
    reason: str = ""


class ChangedValues(msgspec.Struct, frozen=True):
    """The values that differed, with secrets masked, and the revision of their change if there was one."""

    changes: list[ShownDifference]
    revision: int | None
    warnings: list[str]


class WantedRollback(msgspec.Struct, frozen=True, forbid_unknown_fields=True):
    """The key or group of keys, and the revision whose values it should have again.

    Instead of both, `change` is the revision of one change to undo in all its keys.
    """

    key: str = ""
    revision: Revision | None = None
    change: Revision | None = None
    reason: str = ""


class RolledBackValues(msgspec.Struct, frozen=True):
    """The values that a rollback has changed. If it has changed none on purpose, the `note` says why."""

    changes: list[ShownDifference]
    note: str


class WantedDismissal(msgspec.Struct, frozen=True, forbid_unknown_fields=True):
    """Either the `id` of one reader, or a host with all its readers."""

    reader: str = ""
    host: str = ""
    reason: str = ""


class DismissedReader(msgspec.Struct, frozen=True):
    """A reader that is no longer listed."""

    host: str
    pid: int
    prefix: str


class DismissedReaders(msgspec.Struct, frozen=True):
    """The readers that are no longer listed."""

    dismissed: list[DismissedReader]


@bp.get("/config")
@operation()
def index() -> observe.Page[observe.ConfigEntry]:
    """List all values of the live configuration. A viewer gets them with their secrets `masked`."""
    page = read(observe.config)
    return msgspec.structs.replace(page, items=list(map(_for_caller, page.items)))


@bp.get("/config/<key:key>")
@operation(etag=True)
def show(key: Key) -> observe.ConfigEntry:
    """Get one value of the live configuration. A viewer gets it with its secrets `masked`."""
    return _for_caller(read(observe.config_value, key))


def _for_caller(entry: observe.ConfigEntry) -> observe.ConfigEntry:
    return entry if g.visitor.may_change else entry.without_secrets()


@bp.put("/config/<key:key>")
@operation(etag=True, raises=(ValueChanged,))
def put(
    key: Key, revision: Annotated[int, IfMatch("value", or_new=True)], new: NewValue
) -> observe.ConfigEntry:
    """Set a value of the live configuration. Every host sees it at once.

    `If-Match` names the revision of the value that you saw. To create one, send `If-None-Match: *` instead.
    """
    done = put_config(store().client, key, new.value, actor=by_api(new.reason), revision=revision)
    return msgspec.structs.replace(observe.config_value(store().client, key), warnings=done.warnings)


@bp.post("/config-changes")
@operation(raises=(ValueChanged, observe.NotFound))
def change(asked: WantedValues) -> ChangedValues:
    """Set and delete several values in one transaction. Values that are already right are not written."""
    wanted = WantedChange(asked.values, deleted=asked.delete, seen=asked.revisions, is_declared=True)
    done = change_config(store().client, wanted, actor=by_api(asked.reason))
    return ChangedValues(done.changes, done.revision or None, done.warnings)


@bp.delete("/config/<key:key>")
@operation(raises=(ValueChanged,))
def delete(key: Key, revision: Annotated[int, IfMatch("value")], asked: Deletion) -> DeletedValue:
    """Delete a value, so that programs get their default. `If-Match` names the revision that you saw."""
    delete_config(store().client, key, actor=by_api(asked.reason), revision=revision)
    return DeletedValue(key)


@bp.get("/config-history")
@operation()
def history(
    prefix: Prefix = "", limit: Limit = 50, cursor: Cursor | None = None
) -> observe.Page[ConfigChange]:
    """List the recorded changes of the live configuration, the latest first, with secrets masked."""
    return read(observe.config_history, prefix, limit=limit, cursor=cursor)


@bp.post("/config-rollbacks")
@operation(raises=(ValueChanged,))
def roll_back(asked: WantedRollback) -> RolledBackValues:
    """Give a key, and all keys below it, the values that they had at `revision`.

    Without a revision, undo the latest change, unless that was a rollback.
    """
    actor = by_api(asked.reason)
    if asked.key and not asked.change:
        done = roll_back_config(store().client, asked.key, actor=actor, revision=asked.revision)
    elif asked.change and not (asked.key or asked.revision):
        done = roll_back_change(store().client, asked.change, actor=actor)
    else:
        raise ConfigurationError("name either a key or a change")
    return RolledBackValues(done.changes, done.note)


@bp.get("/config-status")
@operation()
def status(prefix: Prefix = "") -> observe.ConfigStatus:
    """List the processes that follow the live configuration by host, and whether they have applied it."""
    return read(observe.config_status, prefix)


@bp.post("/config-dismissals")
@operation(raises=(observe.NotFound, Superseded))
def dismiss(asked: WantedDismissal) -> DismissedReaders:
    """Stop waiting for readers that have ended. A reader that is still running lists itself again."""
    if bool(asked.reader) == bool(asked.host):
        raise ConfigurationError("name either a reader or a host")
    actor = by_api(asked.reason)
    if asked.reader:
        reports = [dismiss_reader(store().client, asked.reader, actor=actor)]
    else:
        reports = dismiss_host(store().client, asked.host, actor=actor)
    return DismissedReaders([DismissedReader(report.host, report.pid, report.prefix) for report in reports])
