"""Page through the verdicts of ended runs, the latest first, and list the jobs that have any.

Verdicts are stored under done/<job>/<planned time>, and there are two ways to page through them:

- `ByEnd` sorts them by the revision that wrote them, and by key if several share it. This order never
  changes, so no run is left out between two pages.
- `ByPlannedTime` reads a window of time, which is one range of keys for each job. So the history outside of
  the window costs nothing.

A filtered page reads a bounded number of verdicts. If it is not full by then, its cursor resumes there.
"""

from collections.abc import Callable, Iterator, Sequence
from dataclasses import dataclass
from datetime import UTC, datetime, timedelta

import msgspec

from jobguard.client import Client
from jobguard.etcd.wire import KeyValue, RangeRequest, int64
from jobguard.observe.ids import opaque, transparent
from jobguard.observe.paging import BadCursor
from jobguard.observe.reader import ConsistentRead, KeyValues, Reader, last_written
from jobguard.runs.keys import moment, stamp
from jobguard.runs.records.encoding import readable
from jobguard.runs.records.run import Done

EARLIEST = datetime(1970, 1, 1, tzinfo=UTC)
LATEST = datetime(9999, 12, 31, tzinfo=UTC)
_PARTS = 4  # readings for one page
READ_MAX = 5000  # verdicts in one reading of a window, with a filter
_SCANNED_MAX = 500  # the same without a window
_TOGETHER = 100  # ranges in one transaction; etcd allows 128
_SECOND = timedelta(seconds=1)
_INSTANT = timedelta(microseconds=1)
_ALL, _COUNT = RangeRequest(), RangeRequest(count_only=True)
_LAST = RangeRequest(sort_order="DESCEND", limit=int64(1))

IsWanted = Callable[[Done], bool]
Position = tuple[int, bytes]  # where a page by end has ended: the revision and the key of its last verdict


def job_names(client: Client, *, limit: int = 0, stale: bool = False) -> list[str]:
    """Return the names of all planned jobs, and of removed ones that have a summary, sorted."""
    schedules, summaries = _names_under(Reader(client, stale), "schedules", "summaries", limit=limit)
    return sorted(schedules | summaries)[: limit or None]


def names_in_history(reader: Reader) -> list[str]:
    """Return the names of all jobs that may have ended runs."""
    # Where no beat runs, hosts write summaries only now and then, so a new job of theirs may have none.
    schedules, by_hosts, summaries = _names_under(reader, "schedules", "once", "summaries")
    if not summaries:  # no beat that keeps them has led yet, so look at each verdict
        (summaries,) = _names_under(reader, "done")
    return sorted(schedules | by_hosts | summaries)


def _names_under(reader: Reader, *parts: str, limit: int = 0) -> list[set[str]]:
    found = reader.read(*(reader.part(each, keys_only=True, limit=limit) for each in parts))
    return [{reader.keys.parts(kv.key)[1] for kv in kvs} for kvs in found.ranges]


# --- in the order in which the runs have ended ----------------------------------------------------


class ByEnd:
    """Reads the verdicts of one job, or of all jobs."""

    def __init__(self, reader: Reader, job: str | None) -> None:
        self._reader = reader
        self._prefix = reader.keys.prefix("done", *((job,) if job else ()))
        self.revision = 0

    def page(
        self, limit: int, cursor: str | None, is_wanted: IsWanted | None
    ) -> tuple[list[Done], str | None]:
        """Return up to `limit` runs after `cursor`, and the cursor of the next page."""
        position = None if cursor is None else _position(cursor)
        found: list[Done] = []
        size = max(limit + 1, _SCANNED_MAX) if is_wanted else limit + 1
        for _ in range(_PARTS):
            part, is_last = self._part(size, position)
            for kv in part:
                position = (int(kv.mod_revision), kv.key)
                found += filter(is_wanted, readable([kv], Done))
                if len(found) == limit:
                    return found, None if is_last and kv is part[-1] else _cursor_at(position)
            if is_last:
                return found, None
        return found, position and _cursor_at(position)

    def _part(self, size: int, position: Position | None) -> tuple[list[KeyValue], bool]:
        """Return about `size` verdicts that follow `position`, and whether they are the last."""
        revision, key = position or (0, b"")
        rest = [kv for kv in self._written(revision, revision) if kv.key > key] if position else []
        older = list(self._written(0, revision - 1 if position else 0, size))
        is_last = len(older) < size
        if not is_last:
            # Verdicts of one transaction share a revision, and `size` may have cut some of them off.
            # So read all verdicts of the oldest revision again.
            edge = older[-1].mod_revision
            older = [kv for kv in older if kv.mod_revision != edge] + list(self._written(edge, edge))
        return sorted((*rest, *older), key=lambda kv: (-kv.mod_revision, kv.key)), is_last

    def _written(self, oldest: int, newest: int, limit: int = 0) -> KeyValues:
        """Return the verdicts from revision `oldest` to `newest`, the newest first. 0 sets no limit."""
        asked = last_written(self._prefix, limit, min_mod_revision=oldest, max_mod_revision=newest)
        snapshot = self._reader.read(asked)
        self.revision = self.revision or snapshot.revision
        return snapshot.ranges[0]


def _position(cursor: str) -> Position:
    try:
        revision, _, key = transparent(cursor).partition(" ")
        return int(revision), key.encode()
    except ValueError:
        raise BadCursor from None


def _cursor_at(position: Position) -> str:
    return opaque(f"{position[0]} {position[1].decode()}")


# --- in the order of their planned times ----------------------------------------------------------


@dataclass
class ByPlannedTime:
    """Reads the verdicts of some jobs whose runs were due from `since` on and before `until`."""

    reader: Reader
    jobs: Sequence[str]
    since: datetime
    until: datetime
    revision: int = 0

    def page(
        self, limit: int, cursor: str | None, is_wanted: IsWanted | None
    ) -> tuple[list[Done], str | None]:
        """Return up to `limit` runs after `cursor`, and the cursor of the next page."""
        position = _read_cursor(cursor)
        found: list[Done] = []
        end = min(self.until, position[0] + _INSTANT) if position else self.until
        for _ in range(_PARTS):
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
        keys = self.reader.keys
        # Without the Z, a time comes before all others of its second.
        first, last = (stamp(_second(each)).removesuffix("Z") for each in (start, end - _INSTANT + _SECOND))
        for position in range(0, len(self.jobs), _TOGETHER):
            asked = [
                msgspec.structs.replace(
                    request, key=keys.key("done", job, first), range_end=keys.key("done", job, last)
                )
                for job in self.jobs[position : position + _TOGETHER]
            ]
            answer = self.reader.read(*asked)
            self.revision = self.revision or answer.revision
            yield answer


def in_reach(time: datetime) -> datetime:
    """Return the time, or the nearest one that every time zone can express."""
    return min(max(time, EARLIEST), LATEST)


def _second(time: datetime) -> datetime:
    return time.replace(microsecond=0)


def _decoded(answer: ConsistentRead) -> Iterator[Done]:
    return (done for kvs in answer.ranges for done in readable(kvs, Done))


def _read_cursor(cursor: str | None) -> tuple[datetime, str] | None:
    """Return the planned time and the job of the last run on a page. Runs of one time are sorted by job."""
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
