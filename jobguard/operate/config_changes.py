"""Change several values of the live configuration in one transaction, with an audit entry for each.

An operator moves a database, and sets `db/host`, `db/port` and `db/password`. Readers get all three at one
revision, so none connects to the new host with the old password. Commands, pages and the REST API all come
here, so they refuse and warn alike.
"""

import shlex
from collections.abc import Iterator, Mapping, Sequence
from dataclasses import dataclass, field

from msgspec.structs import replace

from jobguard import observe
from jobguard.client import Client
from jobguard.errors import ConfigurationError, JobguardError
from jobguard.etcd.txn import compare_mod, delete_op, put_op
from jobguard.etcd.wire import KeyValue
from jobguard.inputs.harmful_text import TooDeep, is_too_deep
from jobguard.inputs.masking import MASK, is_masked, is_secret_setting, masked_setting, restored
from jobguard.live_config.storage import config_key, config_name, explained_limits, group_key
from jobguard.live_config.values import editable_text, operators_value, typed_value, write_value
from jobguard.observe.facts.config import ShownDifference
from jobguard.observe.facts.config_readers import KeyMistake, UnknownKey, read_reports, unknown_keys
from jobguard.observe.reader import Reader, under
from jobguard.observe.wording import named
from jobguard.operate.audited import Actor, committed_at
from jobguard.runs.keys import Keys
from jobguard.runs.records.schedule import NAME_BYTES_MAX

# A suggested command has a placeholder for a longer value.
_SUGGESTED_MAX = 60


class ValueChanged(JobguardError):
    """The value was changed after the operator saw it, so nothing was set."""

    def __init__(self, now: observe.ConfigEntry) -> None:
        super().__init__(f"{now.key} was set meanwhile, at revision {now.revision}")
        self.now = now


@dataclass(frozen=True, slots=True)
class TypedText:
    """A value as an operator has typed it: JSON, or else plain text."""

    text: str


@dataclass(frozen=True, slots=True)
class WantedChange:
    """What an operator asks for.

    - `values` has the new values, by their whole keys.
    - `deleted` names keys to delete, and `pruned` groups whose keys are deleted unless they are in `values`.
    - `seen` has the revisions at which keys must still be. 0 means that a key is not set.
    - `is_declared` is true of a file or a form, which also has values that are to stay. Those are not
      written, and a mask stands for the stored secret. Otherwise a mask does so only for a key in `seen`.
    """

    values: Mapping[str, object]
    deleted: Sequence[str] = ()
    pruned: Sequence[str] = ()
    seen: Mapping[str, int] = field(default_factory=dict)
    is_declared: bool = False


@dataclass(frozen=True, slots=True)
class Edit:
    """One key's stored texts, which are empty for no value. `revision` is that of `before`."""

    key: str
    before: str
    after: str
    revision: int

    @property
    def shown(self) -> ShownDifference:
        return ShownDifference.of(self.key, self.before, self.after)


@dataclass(frozen=True, slots=True)
class ConfigChanged:
    """What a change has written, and at which `revision`. That is 0 if it has written nothing.

    `texts` has the stored text of each key that was asked for, also if it was already right.
    """

    edits: list[Edit]
    texts: dict[str, str]
    warnings: list[str]
    revision: int = 0

    @property
    def changes(self) -> list[ShownDifference]:
        return [edit.shown for edit in self.edits]


def change_config(
    client: Client, wanted: WantedChange, *, actor: Actor, dry_run: bool = False
) -> ConfigChanged:
    """Make the whole change, or none of it.

    Raises ConfigurationError for a wrong key or value, and ValueChanged or NotFound if a key is not as seen.
    """
    reader = Reader(client)
    unknown = list(unknown_keys(wanted.values, read_reports(reader)))
    while True:
        stored = _read_stored(reader, wanted)
        for key, revision in wanted.seen.items():
            if revision != (stored[key].mod_revision if key in stored else 0):
                raise ValueChanged(observe.config_value(client, key))
        asked = list(_edits(wanted, stored))
        _refuse_misplaced(wanted, asked, unknown)
        edits = [edit for edit in asked if edit.before != edit.after or not wanted.is_declared]
        is_written = bool(edits) and not dry_run
        revision = write_edits(client, edits, actor, in_parts=wanted.is_declared) if is_written else 0
        # Otherwise another operator was faster, so read the values again.
        if revision or not is_written:
            texts = {edit.key: edit.after for edit in asked}
            return ConfigChanged(edits, texts, [mistake.text for mistake in unknown], revision)


def write_edits(
    client: Client,
    edits: Sequence[Edit],
    actor: Actor,
    *,
    rolled_back_to: int | None = None,
    in_parts: bool = False,
) -> int:
    """Write the edits, and return their revision, or 0 if a key has changed since it was read."""
    keys = Keys(client.namespace)
    common = replace(actor.audit("config", ""), rolled_back_to=rolled_back_to)
    audits = [replace(common, target=edit.key, before=edit.before, after=edit.after) for edit in edits]
    by_key = {config_key(keys, edit.key): edit for edit in edits}
    unchanged = [compare_mod(key, edit.revision) for key, edit in by_key.items()]
    writes = [put_op(key, edit.after) if edit.after else delete_op(key) for key, edit in by_key.items()]
    advice = (
        f"Here {len(edits)} values differ. First apply a file with a part of them, such as one group without "
        "--prune, and then the whole file again"
    )
    what = edits[0].key if len(edits) == 1 else "the configuration"
    with explained_limits(what, advice if in_parts and len(edits) > 1 else ""):
        return committed_at(client, audits, unchanged, writes)


def _read_stored(reader: Reader, wanted: WantedChange) -> dict[str, KeyValue]:
    names = {*wanted.values, *wanted.deleted, *wanted.pruned, *wanted.seen}
    own = (config_key(reader.keys, name) for name in names)
    groups = (under(group_key(reader.keys, prefix)) for prefix in wanted.pruned)
    return {config_name(reader.keys, kv): kv for kvs in reader.read_each((*own, *groups)) for kv in kvs}


# --- decisions ------------------------------------------------------------------------------------


def _edits(wanted: WantedChange, stored: Mapping[str, KeyValue]) -> Iterator[Edit]:
    """Yield an edit for each key that is asked for, also if it changes nothing."""
    if both := wanted.values.keys() & wanted.deleted:
        raise ConfigurationError(f"{named(both)} cannot be both set and deleted")
    groups = tuple(f"{prefix}/" for prefix in wanted.pruned)
    pruned = (key for key in sorted(stored) if f"{key}/".startswith(groups))
    for key in dict.fromkeys((*wanted.values, *wanted.deleted, *pruned)):
        kv = stored.get(key)
        before = kv.value.decode(errors="replace") if kv else ""
        after = _new_text(wanted, key, kv) if key in wanted.values else ""
        yield Edit(key, before, after, int(kv.mod_revision) if kv else 0)


def _new_text(wanted: WantedChange, key: str, kv: KeyValue | None) -> str:
    """Return the text to store. It is the stored one if that has the same value."""
    if not key:
        raise ConfigurationError("a configuration value needs a name")
    if kv is None and len(key.encode()) > NAME_BYTES_MAX:
        raise ConfigurationError(f"a key may have {NAME_BYTES_MAX} bytes at most")
    present = operators_value(kv.value) if kv else None
    value = wanted.values[key]
    if isinstance(value, TypedText):
        value = _typed(key, value.text, present)
    if is_too_deep(value):
        raise TooDeep
    if kv and is_masked(value) and (wanted.is_declared or key in wanted.seen):
        value = restored({key: value}, {key: present}, is_secret_setting)[key]
    if kv and kv.value and write_value(value) == write_value(present):
        return kv.value.decode(errors="replace")
    if is_masked(value):
        raise ConfigurationError(
            f"in {key}, {MASK} stands for a secret, but it is not clear for which one: write the secret out"
        )
    return write_value(value).decode()


def _typed(key: str, text: str, present: object) -> object:
    try:
        return typed_value(text, replacing=present)
    except ConfigurationError as error:
        raise ConfigurationError(f"{key}: {error}") from None


def _refuse_misplaced(wanted: WantedChange, asked: list[Edit], unknown: list[UnknownKey]) -> None:
    """A misspelt field is only warned of, because its code may come with the next deploy."""
    changed = {edit.key for edit in asked if edit.before != edit.after}
    wrong = {
        item.key: item for item in unknown if item.mistake is not KeyMistake.FIELD and item.key in changed
    }
    if not wrong:
        return
    first = next(iter(wrong.values()))
    values = {edit.key: operators_value(edit.after.encode()) for edit in asked if edit.after}
    if wanted.is_declared:
        fix = f"Use whole keys instead: {named(_corrected(first, values[first.key]))}"
    else:
        pairs: dict[str, object] = {}
        for key, value in values.items():
            pairs |= _corrected(wrong[key], value) if key in wrong else {key: value}
        fix = f"Run `jobguard config set {shlex.join(map(_pair, pairs, pairs.values()))}` instead"
    raise ConfigurationError(f"{first.reason}, so nothing was changed. {fix}")


def _corrected(mistake: UnknownKey, value: object) -> dict[str, object]:
    if mistake.mistake is KeyMistake.GROUP and isinstance(value, dict) and value:
        return {f"{mistake.key.strip('/')}/{name}": item for name, item in value.items()}
    return {mistake.nearest: value if mistake.mistake is KeyMistake.SLASH else "VALUE"}


def _pair(key: str, value: object) -> str:
    shown = masked_setting(key, value)
    text = editable_text(shown) if isinstance(shown, str) else write_value(shown).decode()
    return f"{key}={'VALUE' if MASK in text or len(text) > _SUGGESTED_MAX else text}"
