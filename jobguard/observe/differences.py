"""Say field by field how two schedules of a job differ, in the words of the form that edits them.

The preview of an edit, its dry run and the audit log all say "Must start within: from one period to 30 min".
"""

import re
from collections.abc import Iterable
from typing import Any

import msgspec

from jobguard.inputs.masking import value_text
from jobguard.jobs.policy import ABOUT
from jobguard.jobs.preview import by_the_clock
from jobguard.observe.wording import duration
from jobguard.runs.records.schedule import MESSAGE_FIELDS, StoredSchedule

OVERLAP = {"skip": "the next is skipped", "queue-one": "the next waits for it", "allow": "both run"}
DST = {"once": "run once", "skip": "do not run if it is skipped", "both": "run twice if it repeats"}

_LABELS = {
    "times": "Schedule",
    "dst": "If the clocks skip or repeat its time",
    "business_days": "Business days",
    "task": "Task",
    "version": "Version",
    "disabled": "Disabled",
    "args": "Arguments",
    "arguments": "Arguments",
    "kwargs": "Keyword arguments",
    "options": "Message options",
    "overlap": "If runs overlap",
    "on_lost": "If its worker dies",
    "catch_up": "After an outage",
    "start_deadline": "Must start within",
    "spread": "Spread over",
    "after": "Runs after",
} | {name: row.label for name, row in ABOUT.items()}
_DST_IN_TEXT = re.compile(r" dst=(\w+)")
_VALUE_MAX = 300


class FieldChange(msgspec.Struct, frozen=True, kw_only=True):
    """A field of a job that an edit changes. `field` is its name for programs, and the rest is for people.

    `before` and `after` are empty if the values are not shown, or differ only in what is masked or cut off.
    """

    field: str
    label: str
    before: str = ""
    after: str = ""

    @property
    def text(self) -> str:
        return f"{self.label}: from {self.before} to {self.after}" if self.after else f"{self.label}: changed"


def differences(before: StoredSchedule, after: StoredSchedule, *, arguments: bool) -> list[FieldChange]:
    """Return the fields that differ. The values of arguments are shown, masked, only with `arguments`."""
    names = after.changed_facts(before)
    # A schedule's text includes `dst`, and its policy may repeat it.
    if "times" in names and "dst" not in names:
        names.insert(1, "dst")
    changes = []
    for name in names:
        label = _LABELS.get(name, name)
        is_call = name in (*MESSAGE_FIELDS, "arguments")
        old, new = ("" if is_call and not arguments else _in_words(side, name) for side in (before, after))
        if old != new:
            changes.append(FieldChange(field=name, label=label, before=old, after=new))
        # The schedule's text says where the runs of other days go.
        elif name not in ("times", "dst") and not (name == "business_days" and _same_days(before, after)):
            changes.append(FieldChange(field=name, label=label))
    return changes


def _same_days(*schedules: StoredSchedule) -> bool:
    calendars = (schedule.business_days for schedule in schedules)
    return len({calendar and (calendar.weekend, calendar.holidays) for calendar in calendars}) == 1


def described(changes: Iterable[FieldChange]) -> str:
    return "; ".join(change.text for change in changes)


def _in_words(schedule: StoredSchedule, name: str) -> str:
    value = schedule.facts.get(name)
    match name:
        case "times":
            return by_the_clock(_DST_IN_TEXT.sub("", schedule.text))
        case "dst":
            written = _DST_IN_TEXT.search(schedule.text)
            policy = value or (written[1] if written else "once")
            return DST.get(policy, policy)
        case "args" | "kwargs" | "options":
            return value_text(value, _VALUE_MAX) if value else "none"
        case "on_lost" | "overlap" | "catch_up" | "start_deadline":
            return policy_in_words(name, value, fail_chosen=schedule.fail_chosen)
        case "spread" | "alert_if_waiting" | "alert_if_running":
            return duration(value) if value else "none"
        case "business_days" if value:
            return str(value.summary)
        case "after" if value:
            return ", ".join(value)
        case "disabled":
            return "yes" if value else "no"
    return "none" if value in (None, "") else str(value)


def policy_in_words(name: str, value: Any, *, fail_chosen: bool) -> str:
    """Put a stored policy into words. A value that only newer code knows stays as it is."""
    match name, value:
        case "on_lost", {"rerun": times}:
            return f"it runs again, {'once' if times == 1 else f'{times} times'} at most"
        case "on_lost", _ if fail_chosen:
            return "it is lost, and not run again"
        case "on_lost", _:
            return "it is lost, unless it can resume at a checkpoint"
        case "catch_up", {"all": count}:
            return f"the latest {count} missed runs are caught up"
        case "catch_up", "last":
            return "the latest missed run is caught up"
        case "catch_up", "none":
            return "missed runs are not caught up"
        case "overlap", str():
            return OVERLAP.get(value, value)
        case "start_deadline", _:
            return duration(value) if value else "one period"
    return str(value)
