"""Revert one edit of a job, and keep what was edited afterwards.

Ann moves the digest to 03:00, and Bob then gives it an owner. Reverting Ann's edit restores only the time. If
Bob has moved it too, the revert would discard his time, and says so.
"""

from dataclasses import dataclass
from typing import Any

import msgspec

from jobguard import observe
from jobguard.client import Client
from jobguard.observe.differences import described, differences
from jobguard.observe.facts.schedules import defined
from jobguard.observe.reader import Reader
from jobguard.operate.definition import Definition
from jobguard.operate.schedules import definition_of, next_change
from jobguard.runs.keys import Keys
from jobguard.runs.records.encoding import decode
from jobguard.runs.records.schedule import StoredSchedule

# These fields are valid only in certain combinations, so they are reverted together.
_TIMES = ("cron", "every_seconds", "offset_seconds", "at", "zone", "dst", "business_days")


@dataclass(frozen=True, slots=True)
class WantedDefinition:
    """The definition that an operator asks for. `warning` names the later edits that a revert discards."""

    definition: Definition
    warning: str = ""


def revert(client: Client, job: str, revision: int) -> WantedDefinition:
    """Decide how to revert the job's first edit after `revision`. Raises NotFound if there is none."""
    keys = Keys(client.namespace)
    entry = next_change(Reader(client), keys, job, revision)
    if entry is None or not (entry.before and entry.after):
        raise observe.NotFound(f"the audit log has no edit of {job} after revision {revision}")
    edited = decode(entry.after.encode(), StoredSchedule)
    present = defined(client, job).record
    stored = client.get(keys.schedule(job))
    if stored and stored.create_revision > revision:
        raise observe.NotFound(f"{job} was removed and added again after this edit, so edit it instead")
    original = decode(entry.before.encode(), StoredSchedule)
    return _without_edit(original, edited, present)


def _without_edit(
    original: StoredSchedule, edited: StoredSchedule, present: StoredSchedule
) -> WantedDefinition:
    """Return the `present` definition without the edit that has turned `original` into `edited`."""
    before = _parts(original)
    after = _parts(edited)
    now = _parts(present)
    restored = {name: before.get(name) for name in before | after if before.get(name) != after.get(name)}
    # A part that has neither its original nor its edited value was edited again.
    edited_again = {name for name in restored if now.get(name) not in (before.get(name), after.get(name))}
    warning = _warning(edited, present, edited_again) if edited_again else ""
    return WantedDefinition(_joined(now | restored), warning)


def _warning(edited: StoredSchedule, present: StoredSchedule, parts: set[str]) -> str:
    """Say which later changes of these parts a revert discards."""
    later = differences(edited, present, arguments=False)
    discarded = [change for change in later if _part_of(change.field, parts)]
    return f"This also discards a later edit. {described(discarded)}."


def _parts(record: StoredSchedule) -> dict[str, Any]:
    """Split a definition into the parts that can be reverted alone."""
    fields = msgspec.structs.asdict(definition_of(record))
    times = {name: fields.pop(name) for name in _TIMES}
    # The default of `on_lost` equals the chosen "fail", so the type is part of a policy's value.
    policies = {name: (type(value), value) for name, value in fields.pop("policy").items()}
    return fields | policies | {"times": times}


def _joined(parts: dict[str, Any]) -> Definition:
    times = parts.pop("times")
    fields = {name: parts.pop(name) for name in Definition.__struct_fields__ if name in parts}
    policy = {name: typed[1] for name, typed in parts.items() if typed}
    return Definition(**fields, **times, policy=policy)


def _part_of(field: str, parts: set[str]) -> bool:
    """Return whether a field of a difference belongs to these parts. Its `times` include the end date."""
    owners = {"dst": ["times"], "business_days": ["times"], "times": ["times", "until"]}
    return not parts.isdisjoint(owners.get(field, [field]))
