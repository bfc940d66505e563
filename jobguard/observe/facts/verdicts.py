"""Page through the verdicts of ended runs, the latest first, and list the jobs that have any.

Verdicts are stored under done/<job>/<planned time>, and there are two ways to page through them:

- `ByEnd` sorts them by the revision that wrote them, and by key if several share it. This order never
  changes, so no run is left out between two pages.
- `ByPlannedTime` reads a window of time, which is one range of keys for each job. So its cost depends on the
  number of jobs, and not on the length of their history.

A filtered page reads a bounded number of verdicts. If it is not full by then, its cursor resumes there.
"""

from collections.abc import Callable, Iterator, Sequence, Set
from dataclasses import dataclass
from datetime import UTC, datetime, timedelta
from itertools import batched

from jobguard.client import Client
from jobguard.etcd.txn import segment
from jobguard.etcd.wire import KeyValue
from jobguard.observe.ids import opaque, transparent
from jobguard.observe.paging import BadCursor
from jobguard.observe.reader import KeyValues, Reader, last_keys, last_written
from jobguard.runs.keys import moment, stamp
from jobguard.runs.periods import is_undone
from jobguard.runs.records.encoding import readable
from jobguard.runs.records.run import Done
from jobguard.runs.summary.job_summary import ended_after
from jobguard.runs.summary.setbacks import KEPT

EARLIEST = datetime(1970, 1, 1, tzinfo=UTC)
LATEST = datetime(9999, 12, 31, tzinfo=UTC)
# With a filter, one page takes up to `_PARTS` readings of `_SCANNED_MAX` verdicts each.
_SCANNED_MAX = 500
_PARTS = 4
# With a filter, one page of a time window reads at most this many verdicts.
READ_MAX = 20_000
# etcd allows this many ranges in one transaction.
_TOGETHER = 128
# Setbacks age from a run's end, and an operator may end a run before it is due.
_SPOTLESS_FOR = KEPT - timedelta(hours=12)
_LATER_MAX = 3000
_SECOND = timedelta(seconds=1)
_INSTANT = timedelta(microseconds=1)

IsWanted = Callable[[Done], bool]
# A page of `ByEnd` ends at the revision and the key of its last verdict.
Position = tuple[int, bytes]


def job_names(client: Client, *, limit: int = 0, stale: bool = False) -> list[str]:
    """Return the names of all planned jobs, and of removed ones that have a summary, sorted."""
    schedules, summaries = _names_under(Reader(client, stale), "schedules", "summaries", limit=limit)
    return sorted(schedules | summaries)[: limit or None]


def names_in_history(reader: Reader) -> list[str]:
    """Return the names of all jobs that may have ended runs."""
    # Where no beat runs, hosts write summaries only now and then, so a new job of theirs may have none.
    schedules, by_hosts, summaries = _names_under(reader, "schedules", "once", "summaries")
    # No beat that writes summaries has led yet, so take the names from the verdicts.
    if not summaries:
        (summaries,) = _names_under(reader, "done")
    return sorted(schedules | by_hosts | summaries)


def _names_under(reader: Reader, *parts: str, limit: int = 0) -> list[set[str]]:
    reading = reader.read(*(reader.part(part, keys_only=True, limit=limit) for part in parts))
    return [{reader.keys.parts(kv.key)[1] for kv in kvs} for kvs in reading.ranges]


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
        verdicts: list[Done] = []
        size = max(limit + 1, _SCANNED_MAX) if is_wanted else limit + 1
        for _ in range(_PARTS):
            part, is_last = self._part(size, position)
            for kv in part:
                position = (int(kv.mod_revision), kv.key)
                verdicts += filter(is_wanted, readable([kv], Done))
                if len(verdicts) == limit:
                    return verdicts, None if is_last and kv is part[-1] else _cursor_at(position)
            if is_last:
                return verdicts, None
        return verdicts, position and _cursor_at(position)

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
    """Reads the verdicts of some jobs whose runs were due from `since` on and before `until`.

    It merges the jobs' histories. First it reads a few of the latest verdicts of each job, and then more of
    those jobs that could have another one for the page.
    """

    reader: Reader
    jobs: Sequence[str]
    since: datetime
    until: datetime
    revision: int = 0

    def page(
        self, limit: int, cursor: str | None, is_wanted: IsWanted | None
    ) -> tuple[list[Done], str | None]:
        """Return up to `limit` runs after `cursor`, and the cursor of the next page."""
        verdicts: list[Done] = []
        size = max(limit + 1, _SCANNED_MAX) if is_wanted else limit + 1
        for scanned, done in enumerate(self._latest_first(_read_cursor(cursor), size), 1):
            if is_wanted is None or is_wanted(done):
                if len(verdicts) == limit:
                    return verdicts, _write_cursor(verdicts[-1])
                verdicts.append(done)
            if is_wanted and scanned >= READ_MAX:
                return verdicts, _write_cursor(done)
        return verdicts, None

    def _latest_first(self, position: tuple[datetime, str] | None, size: int) -> Iterator[Done]:
        """Yield the verdicts that follow `position`. Read only as far as the next `size` of them require."""
        end = min(self.until, position[0] + _INSTANT) if position else self.until
        # For each job, this is the key before which it has not been read yet.
        unread = dict.fromkeys(self.jobs, _key_end(end - _INSTANT + _SECOND))
        waiting: list[Done] = []
        while unread or waiting:
            # The first `size` verdicts are certain once no job has an unread one that could come before them.
            edge = _key_end(waiting[size - 1].nominal) if len(waiting) >= size else b""
            if behind := [job for job, before in unread.items() if before > edge]:
                more = self._read_on(behind, unread, size)
                waiting += (done for done in more if not position or _follows(done, position))
                waiting.sort(key=lambda done: (LATEST - done.nominal, done.job))
            else:
                yield from waiting[:size]
                del waiting[:size]

    def _read_on(self, jobs: Sequence[str], unread: dict[str, bytes], size: int) -> Iterator[Done]:
        """Yield the next verdicts of `jobs`, about `size` in all.

        `unread` has the end of the last key that was read of each job, as long as it may have more.
        """
        # Read at least two verdicts of each job. If all jobs were due at the same time, the second one shows
        # that the job has no further run at that time.
        limit = 2 + size // len(jobs)
        first = _key_end(self.since)
        for part in batched(jobs, _TOGETHER, strict=False):
            prefixes = {job: self.reader.keys.prefix("done", job) for job in part}
            asked = (last_keys(prefix, limit, end=prefix + unread[job]) for job, prefix in prefixes.items())
            answer = self.reader.read(*asked)
            self.revision = self.revision or answer.revision
            for (job, prefix), kvs in zip(prefixes.items(), answer.ranges, strict=True):
                if len(kvs) == limit and (before := kvs[-1].key.removeprefix(prefix)) > first:
                    unread[job] = before
                else:
                    del unread[job]
                yield from filter(self._is_within, readable(kvs, Done))

    def _is_within(self, done: Done) -> bool:
        """A record of many missed runs also counts if only its first ones were due before the window."""
        return done.nominal < self.until and self.since <= (done.until or done.nominal)


@dataclass(frozen=True, slots=True)
class Spotless:
    """The `jobs` that had no recent undone run at this `revision`. A search for such runs may skip them."""

    jobs: Set[str]
    revision: int

    def since(self, reader: Reader, start: datetime) -> Set[str]:
        """Return the jobs that surely have no undone run that was due from `start` on."""
        if start < datetime.now(UTC) - _SPOTLESS_FOR:
            return set()
        later = reader.read(ended_after(reader.keys, self.revision, limit=_LATER_MAX, newest=True))
        (kvs,) = later.ranges
        if len(kvs) == _LATER_MAX or later.revision < self.revision:
            return set()
        return self.jobs - {done.job for done in readable(kvs, Done) if is_undone(done)}


def _key_end(time: datetime) -> bytes:
    """Return what follows the job in a key that comes before all verdicts of this second."""
    # Within a second, keys are not in the order of their times: "00Z" follows "00.000001Z".
    return segment(stamp(time.replace(microsecond=0)).removesuffix("Z")).encode()


def in_reach(time: datetime) -> datetime:
    """Return the time, or the nearest one that every time zone can express."""
    return min(max(time, EARLIEST), LATEST)


def _read_cursor(cursor: str | None) -> tuple[datetime, str] | None:
    """Return the planned time and the job of the last run on a page. Runs of one time are sorted by job."""
    if cursor is None:
        return None
    try:
        _, due, job = transparent(cursor).split(" ", 2)
        return in_reach(moment(due)), job
    except ValueError:
        raise BadCursor from None


def _write_cursor(last: Done) -> str:
    return opaque(f"due {stamp(last.nominal)} {last.job}")


def _follows(done: Done, position: tuple[datetime, str]) -> bool:
    return done.nominal < position[0] or (done.nominal == position[0] and done.job > position[1])
