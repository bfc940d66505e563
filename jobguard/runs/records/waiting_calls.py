"""Say how many calls wait in a worker for their `limit`. The calls themselves are not in the store."""

from collections.abc import Iterable
from datetime import datetime

import msgspec

from jobguard.runs.records.encoding import Record
from jobguard.system.struct_types import build_decoders

_KEYS_MAX = 100


class CallBacklog(msgspec.Struct, frozen=True, kw_only=True):
    """The calls that wait for the key `name`, and since when the next of them has waited."""

    name: str
    calls: int
    since: datetime

    @property
    def task(self) -> str:
        """The name of the task, or the `name` that several tasks share."""
        return self.name.partition("(")[0]

    def without_arguments(self) -> CallBacklog:
        return self if self.name.endswith("()") else msgspec.structs.replace(self, name=f"{self.task}(…)")


class WaitingCalls(Record, frozen=True, kw_only=True):
    """The calls that wait in one worker, stored under waiting-calls/<lease> on that lease."""

    backlogs: tuple[CallBacklog, ...]


build_decoders(WaitingCalls)


def added_up(backlogs: Iterable[CallBacklog]) -> list[CallBacklog]:
    """Return one backlog for each name, the largest first. Of very many, small ones are listed by task."""
    largest = _by_name(backlogs)
    return _by_name((*largest[:_KEYS_MAX], *map(CallBacklog.without_arguments, largest[_KEYS_MAX:])))


def _by_name(backlogs: Iterable[CallBacklog]) -> list[CallBacklog]:
    sums: dict[str, CallBacklog] = {}
    for backlog in backlogs:
        known = sums.get(backlog.name)
        calls = backlog.calls + (known.calls if known else 0)
        sums[backlog.name] = CallBacklog(
            name=backlog.name, calls=calls, since=min(backlog.since, (known or backlog).since)
        )
    return sorted(sums.values(), key=lambda backlog: (-backlog.calls, backlog.name))
