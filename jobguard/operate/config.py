"""Set, delete and roll back configuration values. Every host that watches them sees a change at once."""

from dataclasses import dataclass

from msgspec.structs import replace

from jobguard import observe
from jobguard.client import Client
from jobguard.errors import ConfigurationError, JobguardError
from jobguard.etcd.txn import compare_mod, delete_op, put_op
from jobguard.etcd.wire import KeyValue
from jobguard.inputs.harmful_text import TooDeep, is_too_deep
from jobguard.inputs.masking import UNCLEAR_MASK, is_masked, is_secret_setting, restored
from jobguard.live_config.storage import config_key, explained_limits
from jobguard.live_config.values import operators_value, write_value
from jobguard.observe.facts.config import ShownDifference, latest_change
from jobguard.observe.facts.config_readers import read_reports
from jobguard.observe.reader import Reader
from jobguard.operate.audited import Actor, commit, commit_all
from jobguard.runs.keys import Keys
from jobguard.runs.records.operator import Audit
from jobguard.runs.records.schedule import NAME_BYTES_MAX


class ValueChanged(JobguardError):
    """The value was changed after the operator saw it, so nothing was set."""

    def __init__(self, now: observe.ConfigEntry) -> None:
        super().__init__(f"{now.key} was set meanwhile, at revision {now.revision}")
        self.now = now


def put_config(
    client: Client, key: str, value: object, *, actor: Actor, revision: int | None = None
) -> Audit:
    """Set a configuration value. Every host that watches it sees the change at once.

    With `revision`, the value is set only if it is still at that revision, where 0 means that it does not
    exist yet. The new value may then contain the masks that the caller saw in place of secrets, and these
    secrets stay as they were.

    Raises ValueChanged if the value is at another revision, and NotFound if it was deleted.
    """
    if not key:
        raise ConfigurationError("a configuration value needs a name")
    if is_too_deep(value):
        raise TooDeep
    full = config_key(Keys(client.namespace), key)
    before = _as_seen(client, key, revision)
    if before is None and len(key.encode()) > NAME_BYTES_MAX:
        raise ConfigurationError(f"a key may have {NAME_BYTES_MAX} bytes at most")
    if revision and before:
        value = restored({key: value}, {key: operators_value(before.value)}, is_secret_setting)[key]
    if is_masked(value):
        raise ConfigurationError(UNCLEAR_MASK)
    replaced = before.value.decode(errors="replace") if before else ""
    audit = actor.audit("config", key, before=replaced, after=write_value(value).decode())
    seen = [] if revision is None else [compare_mod(full, revision)]
    with explained_limits(key):
        is_set = commit(client, audit, seen, [put_op(full, write_value(value))])
    if not is_set:
        raise ValueChanged(observe.config_value(client, key))
    return audit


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
    _undo(client, key, differences, actor, revision)
    return ConfigRollback(differences)


def roll_back_value(client: Client, key: str, *, actor: Actor, to: int, revision: int) -> ConfigRollback:
    """Give only `key` the value that it had at the revision `to`, if it is still at `revision`."""
    differences = [change for change in observe.config_since(client, key, to) if change.key == key]
    # This comes second, so that `differences` is not newer than what the operator has seen.
    _as_seen(client, key, revision)
    _undo(client, key, differences, actor, to)
    return ConfigRollback(differences)


def _undo(
    client: Client, key: str, differences: list[observe.Difference], actor: Actor, revision: int
) -> None:
    if not differences:
        return
    keys = Keys(client.namespace)
    audits = [
        replace(
            actor.audit("config", change.key, before=change.now, after=change.then), rolled_back_to=revision
        )
        for change in differences
    ]
    seen = [compare_mod(config_key(keys, change.key), change.revision) for change in differences]
    earlier = {config_key(keys, change.key): change.then for change in differences}
    writes = [put_op(full, value) if value else delete_op(full) for full, value in earlier.items()]
    with explained_limits(key or "the configuration"):
        is_rolled_back = commit_all(client, audits, seen, writes)
    if not is_rolled_back:
        raise _first_changed(client, differences)


def _first_changed(client: Client, seen: list[observe.Difference]) -> JobguardError:
    revisions = {change.key: change.revision for change in seen}
    for entry in observe.config(client).items:
        if revisions.get(entry.key, entry.revision) != entry.revision:
            return ValueChanged(entry)
    return observe.NotFound("a value was deleted meanwhile, so nothing was rolled back")
