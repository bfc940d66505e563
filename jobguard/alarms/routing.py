"""Decide which receivers get a message, and to which incident of an on-call service it belongs. Pure.

Invariant: an alarm's acknowledgement and its end go to the receivers that got the alarm.
"""

import re
from collections.abc import Collection, Iterable, Mapping, Sequence
from datetime import timedelta

from jobguard.runs.records.alarm import Alarm

ALWAYS = "always"
"""As in Apprise, a URL with this tag gets every message."""

BURST, BURST_WINDOW = 10, timedelta(minutes=10)
"""So many messages, or new incidents, may come within this time. Further ones are combined."""


def receivers_of(owners: Collection[str], tags: Mapping[str, Sequence[str]]) -> list[str]:
    """Choose the receivers for jobs with these `owners`, given each receiver's `tags`.

    An owner's alarms go to the receivers with its tag. All other alarms, also those about no job, go to the
    receivers without a tag. If that would leave an alarm without any receiver, all of them get it.
    """
    always = {name for name, own in tags.items() if ALWAYS in own}
    default = {name for name, own in tags.items() if not own} or always or {*tags}
    chosen = set(always)
    for owner in {*map(_tag, owners)} or {""}:
        chosen |= {name for name, own in tags.items() if owner in map(_tag, own)} or default
    return [name for name in tags if name in chosen]


def _tag(owner: str) -> str:
    """Spell an owner as a tag: "Platform team" is platform-team."""
    return "-".join(re.findall(r"[^\W_]+", owner.casefold()))


def incident_of(new: Alarm, replaced: Sequence[Alarm], others: Iterable[Alarm]) -> str:
    """Name the incident of a new alarm. It is a new one, unless only its jobs' error has changed.

    The rest of a burst shares one, too. But a problem of the store or the beats always gets its own.
    """
    if same_jobs := [each for each in replaced if each.jobs.keys() == new.jobs.keys()]:
        return same_jobs[0].incident
    recent = sorted((each.began, each.incident) for each in others if each.jobs)
    recent = [each for each in recent if new.at - each[0] < BURST_WINDOW]
    if new.jobs and len(recent) >= BURST:
        return recent[-1][1]
    return f"{new.cause} {new.at.isoformat()}"


def is_shared(alarm: Alarm, receiver: str, alarms: Iterable[Alarm]) -> bool:
    """Whether a receiver's incident also stands for one of the other open `alarms`, and so must stay open."""
    return any(
        each.incident == alarm.incident and receiver in each.receivers and each.cause != alarm.cause
        for each in alarms
    )
