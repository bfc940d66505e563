"""Read the values of the live configuration from the store."""

from collections.abc import Iterable
from datetime import datetime
from typing import Any

import msgspec

from jobguard.client import Client
from jobguard.config import operators_value
from jobguard.etcd.wire import KeyValue, RangeRequest
from jobguard.observe.consistent_reads import NotFound, Page, cut, read, read_parts, to_json, under
from jobguard.observe.facts.audit import latest, shown_value
from jobguard.runs.keys import Keys
from jobguard.runs.records.encoding import readable
from jobguard.runs.records.operator import Audit, RefusedConfig


class ConfigRefusal(msgspec.Struct, frozen=True, kw_only=True):
    """A process that keeps older values below `prefix`, because the present ones do not fit its `type`."""

    prefix: str
    type: str
    host: str
    pid: int
    since: datetime
    why: str


class ConfigEntry(msgspec.Struct, frozen=True, kw_only=True):
    """A value of the live configuration, with the revision that set it, and who rejects it."""

    key: str
    value: Any
    revision: int
    refused_by: list[ConfigRefusal] = []

    @property
    def text(self) -> str:
        return self.value if isinstance(self.value, str) else to_json(self.value).decode()


def config(
    client: Client,
    *,
    containing: str | None = None,
    limit: int | None = None,
    cursor: str | None = None,
    stale: bool = False,
) -> Page[ConfigEntry]:
    """Return a page of configuration values, sorted by key. Without a `limit`, it has all."""
    keys = Keys(client.namespace)
    snapshot = read_parts(client, "config", "refused-config", stale=stale)
    values, refused = snapshot.ranges
    entries = sorted((config_entry(keys, kv, refused) for kv in values), key=lambda entry: entry.key)
    found = [entry for entry in entries if (containing or "").casefold() in entry.key.casefold()]
    shown, following = cut(found, [entry.key for entry in found], limit or len(found), cursor)
    return Page(items=shown, next_cursor=following, revision=snapshot.revision, stale=stale)


def config_entry(keys: Keys, kv: KeyValue, refused: Iterable[KeyValue] = ()) -> ConfigEntry:
    key = "/".join(keys.parts(kv.key)[1:])
    above = key.rpartition("/")[0]
    records = readable(refused, RefusedConfig)
    return ConfigEntry(
        key=key,
        value=operators_value(kv.value),
        revision=int(kv.mod_revision),
        refused_by=[
            ConfigRefusal(**msgspec.structs.asdict(each)) for each in records if each.prefix == above
        ],
    )


def config_value(client: Client, key: str, *, stale: bool = False) -> ConfigEntry:
    keys = Keys(client.namespace)
    asked = [RangeRequest(key=config_key(keys, key)), under(keys.prefix("refused-config"))]
    found, refused = read(client, asked, stale=stale).ranges
    if not found:
        below = client.prefix(config_key(keys, f"{key}/"), keys_only=True).kvs
        named = ["/".join(keys.parts(kv.key)[1:]) for kv in below[:3]]
        raise NotFound(
            f"{key} is not set"
            + (f", but {', '.join(named)} {'are' if named[1:] else 'is'}" if named else "")
        )
    return config_entry(keys, found[0], refused)


def config_key(keys: Keys, key: str) -> bytes:
    return keys.key("config", *key.split("/"))


# --- the past -----------------------------------------------------------------------------------


class ConfigChange(msgspec.Struct, frozen=True, kw_only=True):
    """A recorded change of a value, with secrets masked. An empty `before` or `after` stands for no value."""

    key: str
    revision: int
    at: datetime
    by: str
    via: str
    reason: str
    before: str
    after: str


def config_history(
    client: Client, key: str, *, limit: int = 50, cursor: str | None = None, stale: bool = False
) -> Page[ConfigChange]:
    """Return a page of the changes of `key` and of all values below it, the latest first.

    Programs that write with `jobguard.Config`, and etcdctl, record no change.
    """

    def wanted(record: Audit, revision: int) -> ConfigChange | None:
        if not is_change_of(key, record):
            return None
        return ConfigChange(
            key=record.target,
            revision=revision,
            at=record.at,
            by=record.by,
            via=record.via,
            reason=record.reason,
            before=shown_value(record.target, record.before),
            after=shown_value(record.target, record.after),
        )

    return latest(client, wanted, limit=limit, cursor=cursor, stale=stale)


def is_change_of(key: str, record: Audit) -> bool:
    return record.action == "config" and f"{record.target}/".startswith(f"{key}/" if key else "")


class Difference(msgspec.Struct, frozen=True, kw_only=True):
    """A value that differs between a past revision and now, as the store has it. Empty means no value."""

    key: str
    then: str
    now: str
    revision: int  # of the value now; 0 if there is none


def config_since(client: Client, key: str, revision: int | None) -> list[Difference]:
    """Return how `key` and the values below it have changed after `revision`. None: by the latest change.

    Raises NotFound if no change is recorded.
    """
    keys = Keys(client.namespace)
    if revision is None:
        newest = config_history(client, key, limit=1).items
        if not newest:
            raise NotFound(f"no change of {key} is recorded")
        revision = newest[0].revision - 1
    changes = under(keys.prefix("audit"), min_mod_revision=revision + 1)
    changed, values = read(client, [changes, under(keys.prefix("config"))]).ranges
    then: dict[str, str] = {}
    in_order = sorted(changed, key=lambda kv: kv.mod_revision)
    for record in readable(in_order, Audit):
        if is_change_of(key, record):
            then.setdefault(record.target, record.before)  # the oldest change says what was there before
    now = {"/".join(keys.parts(kv.key)[1:]): kv for kv in values}
    found = [
        Difference(
            key=name,
            then=before,
            now=now[name].value.decode(errors="replace") if name in now else "",
            revision=int(now[name].mod_revision) if name in now else 0,
        )
        for name, before in sorted(then.items())
    ]
    return [each for each in found if each.then != each.now]
