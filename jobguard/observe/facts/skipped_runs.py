"""Find the runs that a job's latest pause has skipped.

An operator pauses the digest on Friday, and resumes it on Monday. The answer says that three runs were
skipped, and how to start them.

The verdicts say which runs those are. If no beat has led meanwhile, some have no verdict yet, and follow from
the job's times.

Invariant: no run is offered whose work a repeat or a backfill has done, or is about to do.
"""

from collections.abc import Collection, Iterator, Sequence
from datetime import datetime, timedelta
from heapq import nlargest
from itertools import dropwhile, islice, takewhile
from typing import NamedTuple

import msgspec

from jobguard.client import Client
from jobguard.jobs.times import due_between
from jobguard.observe.ids import run_id
from jobguard.observe.reader import KeyValues, Reader, last_keys, readable_by_name
from jobguard.runs.keys import Keys, Occurrence, period_of
from jobguard.runs.periods import is_repeat, is_undone
from jobguard.runs.records.encoding import first_readable, readable
from jobguard.runs.records.run import BY_HAND, Done, Ground
from jobguard.runs.records.schedule import Control, Cursor, StoredSchedule

JOBS_READ = 200
RUNS_READ = 200
LATELY = timedelta(days=1)
# Because of rounding, the stored end of a pause may be this far ahead of the store's clock.
_CLOCKS = timedelta(seconds=1)


class SkippedRuns(msgspec.Struct, frozen=True, kw_only=True):
    """The runs that a pause has skipped.

    - `count` is their number. With `at_least`, there may be more.
    - `first` and `last` are when they were due.
    - `end`: a backfill from `first` to this time starts them.
    - `run_id` names the last one, which can be started again. It is empty until a beat has recorded that run.
    - `by_hosts`: only the job's hosts can start them.
    - `is_latest`: the job has had no other run since.
    """

    job: str
    count: int
    at_least: bool = False
    first: datetime
    last: datetime
    end: datetime
    run_id: str = ""
    by_hosts: bool = False
    is_latest: bool = False


class _Span(NamedTuple):
    first: datetime
    last: datetime
    # This is 0 if the beat has not counted the runs.
    runs: int


def skipped_by_pause(client: Client, job: str) -> SkippedRuns | None:
    """Return the runs that the job's present or latest pause has skipped; None if there are none."""
    reader = Reader(client)
    control = first_readable(reader.read_one(reader.keys.control(job)), Control)
    return _skipped(reader, job, control) if control else None


def skipped_lately(
    client: Client, *, among: Collection[str] | None = None, stale: bool = False
) -> list[SkippedRuns]:
    """Return what the pauses have skipped that ended within a day. With `among`, only those jobs count."""
    reader = Reader(client, stale)
    now = client.store_time() + _CLOCKS
    wanted = [reader.part("controls")] if among is None else [reader.keys.control(job) for job in among]
    kvs = (kv for of_job in reader.read_each(wanted) for kv in of_job)
    pauses = readable_by_name(reader.keys, kvs, Control)
    ends = [
        (pause.until, job)
        for job, pause in pauses.items()
        if pause.until and now - LATELY < pause.until <= now
    ]
    jobs = sorted(job for _, job in nlargest(JOBS_READ, ends))
    return [skipped for job in jobs if (skipped := _skipped(reader, job, pauses[job]))]


def _skipped(reader: Reader, job: str, control: Control) -> SkippedRuns | None:
    keys = reader.keys
    now = reader.client.store_time()
    until = now if control.pauses(now) else control.until or now
    done = keys.prefix("done", job)
    # A run's key sorts after the keys of its repeats, so the one more key shows if the oldest run has one.
    during = last_keys(done, RUNS_READ + 1, end=keys.done(Occurrence(job, until + timedelta(seconds=1))))
    planned, cursors, stored, newest, opened = reader.read(
        keys.schedule(job),
        keys.cursor(job),
        during,
        last_keys(done, 2),
        reader.part("open", job, keys_only=True),
    ).ranges
    verdicts = list(readable(stored, Done))
    recorded = list(_recorded(verdicts[:RUNS_READ], control))
    unplanned = _unplanned(planned, cursors, control, until)
    spans = [*recorded, *(_Span(nominal, nominal, 1) for nominal in unplanned)]
    started = [keys.occurrence(kv.key).nominal for kv in opened]
    started += [verdict.nominal for verdict in verdicts if not is_undone(verdict)]
    if repeated := {period_of(nominal) for nominal in started if is_repeat(nominal)}:
        spans = _latest_stretch(spans, repeated, planned)
    if not spans:
        return None
    last = max(span.last for span in spans)
    return SkippedRuns(
        job=job,
        count=sum(span.runs or 1 for span in spans),
        at_least=RUNS_READ in (len(recorded), len(unplanned)) or not all(span.runs for span in spans),
        first=min(span.first for span in spans),
        last=last,
        end=min(last + timedelta(seconds=1), until),
        run_id=run_id(Occurrence(job, last)) if any(span.first == last for span in recorded) else "",
        by_hosts=not planned,
        is_latest=not _has_run_after(keys, (newest, opened), last),
    )


def _latest_stretch(spans: Sequence[_Span], repeated: set[datetime], planned: KeyValues) -> list[_Span]:
    """Return the latest skipped runs in a row that are not `repeated`, so a backfill of them doubles none."""
    schedule = first_readable(planned, StoredSchedule)
    times = schedule.times if schedule else None
    pieces: list[_Span | None] = []
    for span in sorted(spans):
        if not any(span.first <= nominal <= span.last for nominal in repeated):
            pieces.append(span)
            continue
        due = due_between(times, span.first - timedelta.resolution, span.last) if span.runs != 1 else []
        pieces += [None if nominal in repeated else _Span(nominal, nominal, 1) for nominal in due] or [None]
    latest_first = dropwhile(lambda piece: piece is None, reversed(pieces))
    return [piece for piece in takewhile(bool, latest_first) if piece]


def _recorded(newest_first: Sequence[Done], control: Control) -> Iterator[_Span]:
    """Yield the skipped runs back to the start of the pause. Without `since`, the verdicts show it."""
    for done in newest_first:
        if done.read_reason()[0] is Ground.PAUSED:
            if control.since and done.finished < control.since:
                return
            yield _Span(done.nominal, done.until or done.nominal, done.count)
        elif not control.since and done.trigger not in BY_HAND and control.skips(done.nominal):
            return


def _unplanned(planned: KeyValues, cursors: KeyValues, control: Control, until: datetime) -> list[datetime]:
    """Return the times of the runs that the next leading beat will skip."""
    schedule = first_readable(planned, StoredSchedule)
    cursor = first_readable(cursors, Cursor)
    if schedule is None or schedule.times is None:
        return []
    after = max(cursor.nominal, schedule.since) if cursor else schedule.since
    due = takewhile(lambda nominal: nominal + schedule.delay < until, schedule.times.after(after))
    return list(islice(due, RUNS_READ))


def _has_run_after(keys: Keys, newest: Sequence[KeyValues], moment: datetime) -> bool:
    return any(keys.occurrence(kv.key).nominal > moment for kvs in newest for kv in kvs)
