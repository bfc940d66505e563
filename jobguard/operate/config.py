"""Set, delete and roll back configuration values. Every host that watches them sees a change at once."""

from dataclasses import dataclass

from jobguard import observe
from jobguard.client import Client
from jobguard.errors import JobguardError
from jobguard.etcd.txn import compare_mod, delete_op, put_op
from jobguard.etcd.wire import KeyValue
from jobguard.live_config.storage import config_key, explained_limits
from jobguard.observe.facts.config import ShownDifference, latest_change, records_of_change
from jobguard.observe.facts.config_readers import read_reports
from jobguard.observe.reader import Reader
from jobguard.operate.audited import Actor, commit
from jobguard.operate.config_changes import (
    ConfigChanged,
    Edit,
    ValueChanged,
    WantedChange,
    change_config,
    write_edits,
)
from jobguard.runs.keys import Keys
from jobguard.runs.records.operator import Audit


def put_config(
    client: Client, key: str, value: object, *, actor: Actor, revision: int | None = None
) -> ConfigChanged:
    """Set a configuration value. Every host that watches it sees the change at once.

    With `revision`, the value is set only if it is still at that revision, where 0 means that it does not
    exist yet. The new value may then contain the masks that the caller saw in place of secrets, and these
    secrets stay as they were.

    Raises ValueChanged if the value is at another revision, and NotFound if it was deleted.
    """
    seen = {} if revision is None else {key: revision}
    return change_config(client, WantedChange({key: value}, seen=seen), actor=actor)


def _as_seen(client: Client, key: str, revision: int | None) -> KeyValue | None:
    """Read a value. Raises ValueChanged or NotFound if it is no longer at the `revision` that was seen."""
    now = client.get(config_key(Keys(client.namespace), key))
    if revision not in (None, now.mod_revision if now else 0):
        raise ValueChanged(observe.config_value(client, key))
    return now


def delete_config(client: Client, key: str, *, actor: Actor, revision: int | None = None) -> Audit:
    """Delete a configuration value. With `revision`, it must still be at that revision.

    Raises NotFound if it is not set, and ValueChanged if it has changed.
    """
    full = config_key(Keys(client.namespace), key)
    before = _as_seen(client, key, revision)
    if before is None:
        return _delete_kept(client, key, actor)
    audit = actor.audit("config", key, before=before.value.decode(errors="replace"))
    with explained_limits(key):
        is_deleted = commit(client, audit, [compare_mod(full, before.mod_revision)], [delete_op(full)])
    if not is_deleted:
        raise ValueChanged(observe.config_value(client, key))
    return audit


def _delete_kept(client: Client, key: str, actor: Actor) -> Audit:
    """Delete a value that only running programs have, because an empty store has replaced theirs."""
    if not any(key in report.record.kept for report in read_reports(Reader(client))):
        raise observe.NotFound(f"{key} is not set")
    keys = Keys(client.namespace)
    full = config_key(keys, key)
    audit = actor.audit("config", key)
    if not commit(client, audit, [compare_mod(full, 0)], [put_op(keys.config_deleted(full), b"")]):
        raise ValueChanged(observe.config_value(client, key))
    return audit


@dataclass(frozen=True, slots=True)
class ConfigRollback:
    """What a rollback has undone. If it has changed nothing on purpose, the `note` says why."""

    undone: list[observe.Difference]
    note: str = ""

    @property
    def changes(self) -> list[ShownDifference]:
        return [ShownDifference.of(change.key, change.now, change.then) for change in self.undone]


def roll_back_config(
    client: Client, key: str, *, actor: Actor, revision: int | None = None
) -> ConfigRollback:
    """Give `key` and all values below it what they had at `revision`, in one transaction.

    Without a revision, this undoes the latest change, with all values that it changed together. If that was a
    rollback, it changes nothing, so a repeated call never brings the bad value back.

    Raises NotFound if no change is recorded, and ValueChanged if a value has just changed.
    """
    if revision is None:
        latest = latest_change(client, key)
        if latest.rolled_back_to is not None:
            note = (
                f"Nothing was changed, because the latest change was already a rollback, at revision "
                f"{latest.revision}, to the values of revision {latest.rolled_back_to}. To undo it, name the "
                f"revision {latest.revision - 1}. To go further back, name a revision from the history."
            )
            return ConfigRollback([], note)
        revision = latest.revision - 1
    differences = observe.config_since(client, key, revision)
    _undo(client, differences, actor, revision)
    return ConfigRollback(differences)


def roll_back_value(client: Client, key: str, *, actor: Actor, to: int, revision: int) -> ConfigRollback:
    """Give only `key` the value that it had at the revision `to`, if it is still at `revision`."""
    differences = [change for change in observe.config_since(client, key, to) if change.key == key]
    # This comes second, so that `differences` is not newer than what the operator has seen.
    _as_seen(client, key, revision)
    _undo(client, differences, actor, to)
    return ConfigRollback(differences)


def roll_back_change(client: Client, change: int, *, actor: Actor) -> ConfigRollback:
    """Undo the change of this revision in all its keys, and in no others. A repeated call changes nothing.

    Raises NotFound if it is not recorded, and ValueChanged if one of its keys has got another value since.
    """
    records = records_of_change(client, change)
    if not records:
        raise observe.NotFound(f"no change of the configuration is recorded at revision {change}")
    reader = Reader(client)
    stored = reader.read_each(config_key(reader.keys, record.target) for record in records)
    differences = []
    for record, kvs in zip(records, stored, strict=True):
        now = kvs[0].value.decode(errors="replace") if kvs else ""
        if now not in (record.before, record.after):
            raise ValueChanged(observe.config_value(client, record.target))
        if now != record.before:
            revision = int(kvs[0].mod_revision) if kvs else 0
            differences.append(
                observe.Difference(key=record.target, then=record.before, now=now, revision=revision)
            )
    _undo(client, differences, actor, change - 1)
    return ConfigRollback(differences)


def _undo(client: Client, differences: list[observe.Difference], actor: Actor, revision: int) -> None:
    edits = [Edit(change.key, change.now, change.then, change.revision) for change in differences]
    if edits and not write_edits(client, edits, actor, rolled_back_to=revision):
        raise _first_changed(client, differences)


def _first_changed(client: Client, seen: list[observe.Difference]) -> JobguardError:
    revisions = {change.key: change.revision for change in seen}
    for entry in observe.config(client).items:
        if revisions.get(entry.key, entry.revision) != entry.revision:
            return ValueChanged(entry)
    return observe.NotFound("a value was deleted meanwhile, so nothing was rolled back")
