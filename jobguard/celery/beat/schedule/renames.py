"""Recognise a job that a deploy has only renamed, so that it continues where its former name has stopped."""

from collections import defaultdict
from collections.abc import Iterable

from jobguard.runs.records.schedule import StoredSchedule

_Work = tuple[str, str, str]


def former_names(removed: Iterable[StoredSchedule], added: Iterable[StoredSchedule]) -> dict[str, str]:
    """Map each new job to the removed one with the same task, arguments and times, if the pair is certain."""
    old = _by_work(removed)
    new = _by_work(added)
    return {names[0]: old[work][0] for work, names in new.items() if len(names) == len(old[work]) == 1}


def _by_work(schedules: Iterable[StoredSchedule]) -> dict[_Work, list[str]]:
    names = defaultdict(list)
    for schedule in schedules:
        names[schedule.task, schedule.call_digest, schedule.fingerprint].append(schedule.job)
    return names
