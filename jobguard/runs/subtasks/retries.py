"""Follow the subtasks of a run that are retrying, until they end.

A run may have a million of them, so only a few are followed. A subtask takes another's place only if it has
retried more than twice as often. So one that never stops is found among many that soon succeed, and subtasks
that fail alike do not keep displacing each other, which would restart their time.
"""

from collections.abc import Iterable
from datetime import datetime

from msgspec.structs import replace

from jobguard.runs.records.run import Retries
from jobguard.runs.records.subtasks import RetryingSubtask, Series, Tally
from jobguard.runs.subtasks.counting import SubtaskRetry, unpacked

FOLLOWED_MAX = 10
# A subtask is identified by its series and its number.
_Place = tuple[str, int]


def followed(tally: Tally, reported: Iterable[SubtaskRetry], now: datetime) -> Tally:
    """Add the `reported` retries, and drop the subtasks that have ended or were given up."""
    kept: dict[_Place, RetryingSubtask] = {}
    for subtask in tally.retrying:
        series = tally.senders[subtask.sender]
        if not _is_settled(series, subtask.number):
            kept[subtask.sender, subtask.number] = subtask
        elif (unpacked(series.ended) & ~unpacked(series.failed)) >> subtask.number & 1:
            tally = replace(tally, retried_s=max(tally.retried_s, subtask.retries.seconds), retried_until=now)
    for retry in sorted(reported, key=lambda reported_retry: -reported_retry.count):
        sender, number = key = retry.subtask.sender, retry.subtask.number
        if known := kept.get(key):
            # The same report may come twice, and must count only once.
            if retry.count > known.retries.count:
                retries = replace(known.retries, at=now, count=retry.count, error=retry.error)
                kept[key] = replace(known, retries=retries)
        elif sender in tally.senders and (len(kept) < FOLLOWED_MAX or retry.count > 2 * _fewest(kept)[0]):
            if not _is_settled(tally.senders[sender], number):
                retries = Retries(since=now, at=now, count=retry.count, error=retry.error)
                kept[key] = RetryingSubtask(sender=sender, number=number, task=retry.task, retries=retries)
            if len(kept) > FOLLOWED_MAX:
                del kept[_fewest(kept)[1]]
    return replace(tally, retrying=tuple(kept.values()))


def _fewest(kept: dict[_Place, RetryingSubtask]) -> tuple[int, _Place]:
    return min((subtask.retries.count, key) for key, subtask in kept.items())


def _is_settled(series: Series, number: int) -> bool:
    return any(unpacked(bits) >> number & 1 for bits in (series.ended, series.lost, series.unreported))
