"""Find the ended runs that were due in a window of time, of any number of jobs, the latest due first.

Verdicts are stored under done/<job>/<due time>. So the runs of a window are one range of keys for each job,
and the history outside of the window costs nothing.
"""

from collections.abc import Callable, Iterator, Sequence
from dataclasses import dataclass
from datetime import UTC, datetime, timedelta

import msgspec

from jobguard.client import Client
from jobguard.etcd.wire import RangeRequest, int64
from jobguard.observe.consistent_reads import BadCursor, ConsistentRead, opaque, read, transparent, under
from jobguard.runs.keys import Keys, moment, stamp
from jobguard.runs.records.encoding import readable
from jobguard.runs.records.run import Done

EARLIEST = datetime(1970, 1, 1, tzinfo=UTC)
LATEST = datetime(9999, 12, 31, tzinfo=UTC)
PARTS = 4
READ_MAX = 5000
"""How many verdicts a part has. If a page is not full after the last part, its cursor resumes there."""
_TOGETHER = 100  # ranges in one transaction; etcd allows 128
_SECOND = timedelta(seconds=1)
_INSTANT = timedelta(microseconds=1)
_ALL, _COUNT = RangeRequest(), RangeRequest(count_only=True)
_LAST = RangeRequest(sort_order="DESCEND", limit=int64(1))


def job_names(client: Client, *, limit: int = 0, stale: bool = False) -> list[str]:
    """Return the names of all planned jobs, and of removed ones that have a summary, sorted."""
    schedules, summaries = _names_under(client, ("schedules", "summaries"), limit, stale)
    return sorted(schedules | summaries)[: limit or None]


def names_in_history(client: Client, *, stale: bool = False) -> list[str]:
    """Return the names of all jobs that may have ended runs."""
    # Where no beat runs, hosts write summaries only now and then, so a new job of theirs may have none.
    schedules, by_hosts, summaries = _names_under(client, ("schedules", "once", "summaries"), 0, stale)
    if not summaries:  # no beat that keeps them has led yet, so look at each verdict
        (summaries,) = _names_under(client, ("done",), 0, stale)
    return sorted(schedules | by_hosts | summaries)


def _names_under(client: Client, kinds: Sequence[str], limit: int, stale: bool) -> list[set[str]]:
    keys = Keys(client.namespace)
    asked = [under(keys.prefix(kind), keys_only=True, limit=limit) for kind in kinds]
    return [{keys.parts(kv.key)[1] for kv in kvs} for kvs in read(client, asked, stale=stale).ranges]


@dataclass
class DueRuns:
    """Reads the verdicts of some jobs whose runs were due from `since` on and before `until`."""

    client: Client
    jobs: Sequence[str]
    since: datetime
    until: datetime
    stale: bool
    revision: int = 0

    def page(
        self, limit: int, cursor: str | None, is_wanted: Callable[[Done], bool] | None
    ) -> tuple[list[Done], str | None]:
        """Return up to `limit` runs after `cursor`, and the cursor of the next page."""
        position = _read_cursor(cursor)
        found: list[Done] = []
        end = min(self.until, position[0] + _INSTANT) if position else self.until
        for _ in range(PARTS):
            start = self._start_of_part(end, READ_MAX if is_wanted else 4 * limit)
            last = start <= self.since
            part = [*self._due(start, end), *(self._missed_across() if last else ())]
            part.sort(key=lambda done: done.job)
            part.sort(key=lambda done: done.nominal, reverse=True)
            found += [done for done in filter(is_wanted, part) if not position or _follows(done, position)]
            if len(found) > limit or (len(found) == limit and not last):
                return found[:limit], _write_cursor(found[limit - 1].nominal, found[limit - 1].job)
            if last:
                return found, None
            end = start
        return found, _write_cursor(end - _INSTANT)

    def _start_of_part(self, end: datetime, size: int) -> datetime:
        """Return the beginning of the last part before `end` in which at most `size` runs were due.

        The part is empty only if no run was due since `since`. It has more runs if a single second has them.
        """
        start, empty = _second(self.since), _second(end) + _SECOND  # nothing was due from `empty` on
        count, share = self._count(start, end), 0.5
        while count > size and empty - start > _SECOND:
            middle = _second(empty - max((empty - start) * min(size / count, share), _SECOND))
            if later := self._count(middle, end):
                start, count = middle, later
            else:
                empty = middle
        return start

    def _count(self, start: datetime, end: datetime) -> int:
        return sum(sum(answer.counts) for answer in self._ask(start, end, _COUNT))

    def _due(self, start: datetime, end: datetime) -> Iterator[Done]:
        for answer in self._ask(start, end, _ALL):
            yield from (done for done in _decoded(answer) if max(start, self.since) <= done.nominal < end)

    def _missed_across(self) -> Iterator[Done]:
        """Yield records of many missed runs, of which the first was due before the window."""
        for answer in self._ask(EARLIEST, self.since, _LAST):
            yield from (
                done for done in _decoded(answer) if done.until and done.nominal < self.since <= done.until
            )

    def _ask(self, start: datetime, end: datetime, request: RangeRequest) -> Iterator[ConsistentRead]:
        """Send `request` for each job, with the keys from the second of `start` to the one before `end`."""
        if end <= start:
            return
        keys = Keys(self.client.namespace)
        # Without the Z, a time comes before all others of its second.
        first, last = (stamp(_second(each)).removesuffix("Z") for each in (start, end - _INSTANT + _SECOND))
        for position in range(0, len(self.jobs), _TOGETHER):
            asked = [
                msgspec.structs.replace(
                    request, key=keys.key("done", job, first), range_end=keys.key("done", job, last)
                )
                for job in self.jobs[position : position + _TOGETHER]
            ]
            answer = read(self.client, asked, stale=self.stale)
            self.revision = self.revision or answer.revision
            yield answer


def in_reach(time: datetime) -> datetime:
    """Return the time, or the nearest one that every time zone can express."""
    return min(max(time, EARLIEST), LATEST)


def _second(time: datetime) -> datetime:
    return time.replace(microsecond=0)


def _decoded(answer: ConsistentRead) -> Iterator[Done]:
    return (done for kvs in answer.ranges for done in readable(kvs, Done))


# --- cursors: the due time and the job of the last run on a page. Runs of one time are sorted by job. ------


def _read_cursor(cursor: str | None) -> tuple[datetime, str] | None:
    if cursor is None:
        return None
    try:
        _, due, job = transparent(cursor).split(" ", 2)
        return in_reach(moment(due)), job
    except ValueError:
        raise BadCursor from None


def _write_cursor(due: datetime, job: str = "") -> str:
    return opaque(f"due {stamp(due)} {job}")


def _follows(done: Done, position: tuple[datetime, str]) -> bool:
    return done.nominal < position[0] or (done.nominal == position[0] and done.job > position[1])
