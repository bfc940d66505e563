"""Read the values of the live configuration from the store.

An operator has set `db/host`, and wants to know what it was before. `config` lists the present values, each
with the processes that have refused it. `config_history` lists who changed what, and `config_since` says what
a roll-back would undo.
"""

from collections.abc import Iterable, Mapping
from datetime import datetime
from functools import partial
from types import NoneType
from typing import Any, Self

import msgspec

from jobguard.client import Client
from jobguard.etcd.txn import prefix_end
from jobguard.etcd.wire import KeyValue, RangeRequest, int64
from jobguard.inputs.masking import masked_setting
from jobguard.live_config.storage import config_key, config_name, group_key
from jobguard.live_config.values import operators_value
from jobguard.observe.facts.audit import first_entries, latest_entries, shown_value
from jobguard.observe.facts.config_readers import read_reports, troubled_reports
from jobguard.observe.ids import NotFound, opaque
from jobguard.observe.paging import Page, cursor_text, cut
from jobguard.observe.reader import Reader, under
from jobguard.observe.wording import to_json
from jobguard.runs.keys import Keys
from jobguard.runs.records.encoding import readable
from jobguard.runs.records.operator import Audit

_JSON_TYPES = {
    str: "string",
    int: "integer",
    float: "number",
    bool: "boolean",
    list: "array",
    dict: "object",
    NoneType: "null",
}


class ConfigRefusal(msgspec.Struct, frozen=True, kw_only=True):
    """A process that keeps older values below `prefix`, because the present ones do not fit its `type`."""

    prefix: str
    type: str
    host: str
    pid: int
    since: datetime
    why: str


class ConfigEntry(msgspec.Struct, frozen=True, kw_only=True):
    """A value of the live configuration, with the revision that set it, and who rejects it.

    `masked` says that dots stand in `value` for secrets, which the caller may not see. The answer to a
    change has `warnings` if the key looks like a typo.
    """

    key: str
    value: Any
    revision: int
    refused_by: list[ConfigRefusal] = []
    masked: bool = False
    warnings: list[str] = []

    def without_secrets(self) -> ConfigEntry:
        shown = masked_setting(self.key, self.value)
        return msgspec.structs.replace(self, value=shown, masked=shown != self.value)

    @property
    def type(self) -> str:
        """The value's type, as JSON calls it."""
        return _JSON_TYPES[type(self.value)]

    @property
    def text(self) -> str:
        return self.value if isinstance(self.value, str) else to_json(self.value).decode()


def config(
    client: Client,
    *,
    below: str = "",
    containing: str | None = None,
    limit: int | None = None,
    cursor: str | None = None,
    stale: bool = False,
) -> Page[ConfigEntry]:
    """Return a page of the values `below` a prefix, sorted by key. Without a `limit`, it has all."""
    reader = Reader(client, stale)
    root = group_key(reader.keys, below)
    if limit and not containing:
        return _next_values(reader, root, limit, cursor)
    snapshot = reader.read(under(root), reader.part("config-readers"))
    values, reports = snapshot.ranges
    by_key = {config_name(reader.keys, kv): kv for kv in values}
    matching = sorted(key for key in by_key if (containing or "").casefold() in key.casefold())
    shown, following = cut(matching, str, limit or len(matching), cursor)
    refusals = _refusals(reader, reports)
    entries = [config_entry(reader.keys, by_key[key], refusals) for key in shown]
    return reader.page(entries, snapshot.revision, following)


def _next_values(reader: Reader, root: bytes, limit: int, cursor: str | None) -> Page[ConfigEntry]:
    """Read no more values than the page has, because an open page asks every two seconds."""
    start = root + cursor_text(cursor).encode() + b"\0" if cursor else root
    wanted = RangeRequest(key=start, range_end=prefix_end(root), limit=int64(limit + 1), uncounted=True)
    snapshot = reader.read(wanted, reader.part("config-readers"))
    values, reports = snapshot.ranges
    refusals = _refusals(reader, reports)
    entries = [config_entry(reader.keys, kv, refusals) for kv in values[:limit]]
    following = opaque(values[limit - 1].key.removeprefix(root).decode()) if values[limit:] else None
    return reader.page(entries, snapshot.revision, following)


def config_value(client: Client, key: str, *, stale: bool = False) -> ConfigEntry:
    """Return one value. Raises NotFound, which names the values below `key` if there are any."""
    reader = Reader(client, stale)
    keys = reader.keys
    stored, reports = reader.read(config_key(keys, key), reader.part("config-readers")).ranges
    if not stored:
        lower = reader.read_one(under(config_key(keys, f"{key}/"), keys_only=True))
        below = [config_name(keys, kv) for kv in lower[:3]]
        others = f", but {', '.join(below)} {'are' if below[1:] else 'is'}" if below else ""
        raise NotFound(f"{key} is not set{others}")
    return config_entry(keys, stored[0], _refusals(reader, reports))


def _refusals(reader: Reader, reports: Iterable[KeyValue]) -> dict[str, list[ConfigRefusal]]:
    """Return the refusals of the current values, by prefix."""
    refusals: dict[str, list[ConfigRefusal]] = {}
    for report in troubled_reports(reader, reports):
        if why := report.refusal:
            refusal = ConfigRefusal(
                prefix=report.prefix,
                type=report.type,
                host=report.host,
                pid=report.pid,
                since=report.at,
                why=why,
            )
            refusals.setdefault(report.prefix, []).append(refusal)
    return refusals


def config_entry(
    keys: Keys, kv: KeyValue, refusals: Mapping[str, list[ConfigRefusal]] | None = None
) -> ConfigEntry:
    key = config_name(keys, kv)
    above = key.rpartition("/")[0]
    return ConfigEntry(
        key=key,
        value=operators_value(kv.value),
        revision=int(kv.mod_revision),
        refused_by=refusals.get(above, []) if refusals else [],
    )


class ConfigGroup(msgspec.Struct, frozen=True, kw_only=True):
    """The first values below `prefix`. `unset` has the keys that a type of its readers has besides."""

    prefix: str
    entries: list[ConfigEntry]
    unset: list[str]
    is_whole: bool


def config_group(client: Client, prefix: str, *, limit: int, stale: bool = False) -> ConfigGroup:
    page = config(client, below=prefix, limit=limit, stale=stale)
    is_whole = page.next_cursor is None
    readers = [
        report.record for report in read_reports(Reader(client, stale)) if report.record.prefix == prefix
    ]
    fields = {f"{prefix}/{name}" for reader in readers for name in reader.fields or ()}
    unset = sorted(fields - {entry.key for entry in page.items}) if is_whole else []
    return ConfigGroup(prefix=prefix, entries=page.items, unset=unset, is_whole=is_whole)


# --- earlier values -------------------------------------------------------------------------------


class ConfigChange(msgspec.Struct, frozen=True, kw_only=True):
    """A recorded change of a value, with secrets masked. An empty `before` or `after` stands for no value.

    If the change was a rollback, `rolled_back_to` is the revision whose value it has restored.
    """

    key: str
    revision: int
    at: datetime
    by: str
    via: str
    reason: str
    before: str
    after: str
    rolled_back_to: int | None = None


def config_history(
    client: Client,
    key: str,
    *,
    below: bool = True,
    longest: int | None = None,
    limit: int = 50,
    cursor: str | None = None,
    stale: bool = False,
) -> Page[ConfigChange]:
    """Return a page of the changes of `key`, and of all values `below` it, the latest first.

    Programs that write with `jobguard.Config`, and etcdctl, record no change. `longest` is as in `audit`.
    """
    wanted = partial(_change_of, key, below=below, longest=longest)
    return latest_entries(Reader(client, stale), wanted, limit, cursor)


def value_with_history(
    client: Client, key: str, *, longest: int, limit: int, stale: bool = False
) -> tuple[ConfigEntry | None, list[ConfigChange]]:
    """Return a value, or None if it is not set, and its latest changes. They share the first request."""
    reader = Reader(client, stale)
    keys = reader.keys
    snapshot = reader.read(first_entries(keys, limit), config_key(keys, key))
    _, stored = snapshot.ranges
    entry = config_entry(keys, stored[0]) if stored else None
    wanted = partial(_change_of, key, below=False, longest=longest)
    return entry, latest_entries(reader, wanted, limit, begun=snapshot).items


def _change_of(
    key: str, record: Audit, revision: int, *, below: bool, longest: int | None
) -> ConfigChange | None:
    if not _is_change_of(key, record) or not (below or record.target == key):
        return None
    return ConfigChange(
        key=record.target,
        revision=revision,
        at=record.at,
        by=record.by,
        via=record.via,
        reason=record.reason,
        before=shown_value(record.target, record.before, longest),
        after=shown_value(record.target, record.after, longest),
        rolled_back_to=record.rolled_back_to,
    )


def _is_change_of(key: str, record: Audit) -> bool:
    return record.action == "config" and f"{record.target}/".startswith(f"{key}/" if key else "")


class Difference(msgspec.Struct, frozen=True, kw_only=True):
    """A value that differs between a past revision and now, as the store has it. Empty means no value."""

    key: str
    then: str
    now: str
    # This is the revision of the present value, or 0 if there is none.
    revision: int


class ShownDifference(msgspec.Struct, frozen=True, kw_only=True):
    """A value that differs, with secrets masked. An empty `before` or `after` stands for no value."""

    key: str
    before: str
    after: str

    @classmethod
    def of(cls, key: str, before: str, after: str) -> Self:
        return cls(key=key, before=shown_value(key, before), after=shown_value(key, after))


def latest_change(client: Client, key: str) -> ConfigChange:
    """Return the latest recorded change of `key` or a value below it. Raises NotFound."""
    newest = config_history(client, key, limit=1).items
    if not newest:
        raise NotFound(f"no change of {key} is recorded")
    return newest[0]


def records_of_change(client: Client, revision: int, *, stale: bool = False) -> list[Audit]:
    """Return the record of each value that was changed at `revision`."""
    reader = Reader(client, stale)
    written = reader.read_one(reader.part("audit", min_mod_revision=revision, max_mod_revision=revision))
    return [record for record in readable(written, Audit) if record.action == "config"]


def config_since(client: Client, key: str, revision: int | None) -> list[Difference]:
    """Return how `key` and the values below it have changed after `revision`.

    Without a revision, return what the latest change did. Raises NotFound if no change is recorded.
    """
    reader = Reader(client)
    if revision is None:
        revision = latest_change(client, key).revision - 1
    changes = reader.part("audit", min_mod_revision=revision + 1)
    changed, own, below = reader.read(
        changes, config_key(reader.keys, key), under(group_key(reader.keys, key))
    ).ranges
    then: dict[str, str] = {}
    in_order = sorted(changed, key=lambda kv: kv.mod_revision)
    for record in readable(in_order, Audit):
        if _is_change_of(key, record):
            # The oldest change says what the value was before.
            then.setdefault(record.target, record.before)
    now = {config_name(reader.keys, kv): kv for kv in (*own, *below)}
    differences = [
        Difference(
            key=name,
            then=before,
            now=now[name].value.decode(errors="replace") if name in now else "",
            revision=int(now[name].mod_revision) if name in now else 0,
        )
        for name, before in sorted(then.items())
    ]
    return [difference for difference in differences if difference.then != difference.now]
