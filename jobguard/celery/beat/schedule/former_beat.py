"""Find out when Celery's own beat, or redbeat's, last sent each entry of `beat_schedule`.

A team may switch jobguard off during a long outage of the store. When it is switched on again, the runs that
the other beat has sent meanwhile must not be caught up. And at the first switch, a run may be due between
that beat's end and our start.

That beat's record stays as it is while jobguard runs the jobs. So we note beside its file that we have taken
over. Otherwise a move to a new store would look like the first switch, and our runs would count as missed.
The runs that we write into redbeat's entries (redbeat_runs.py) are no part of that record.

We also rename Celery's file. If jobguard were switched off, Celery would find in it that every crontab job is
overdue, and would send them all again.
"""

import dbm
import os
import shelve
import sys
from collections.abc import Iterator, Mapping
from dataclasses import replace
from datetime import datetime, timedelta
from pathlib import Path
from typing import Any

from celery import Celery
from celery.utils.log import get_logger
from celery.utils.time import maybe_make_aware

from jobguard.celery.scheduler_tables import RedbeatKeys
from jobguard.jobs.times import DAY, Every, due_between
from jobguard.operate.moved_times import missed
from jobguard.runs.records.run import Done
from jobguard.runs.records.schedule import StoredSchedule

logger = get_logger("jobguard.beat")

_IN_THE_SWITCH = "it was due while jobguard was being switched on, and the former beat has not recorded it"
_RETIRED = ".before-jobguard"
# Each kind of dbm has its own files.
_DBM_SUFFIXES = ("", ".db", ".dat", ".dir", ".bak", ".pag")


def last_sent(app: Celery, schedule_filename: str | None) -> dict[str, datetime]:
    """Return the times by the entries' names, as far as they can be read on this host."""
    sent: list[tuple[datetime, str]] = []
    for entries in (_in_file(schedule_filename), _in_redis(app)):
        try:
            # An entry that has never run has the time at which that beat first saw it.
            used = [entry for entry in entries if entry.total_run_count]
            sent += [(maybe_make_aware(entry.last_run_at), entry.name) for entry in used]
        except Exception as error:  # noqa: BLE001 - a pickle or Redis may raise anything
            logger.warning(
                "jobguard: cannot read what a beat without jobguard has sent (%s). If one ran since jobguard "
                "was last on, its latest runs may be repeated",
                error,
            )
    return {name: moment for moment, name in sorted(sent)}


def retire_file(schedule_filename: str) -> bool:
    """Rename Celery's file, so that only `last_sent` finds it. Return False if that must be tried again."""
    # The result is empty for a file that is no database, such as /dev/null.
    if not dbm.whichdb(schedule_filename):
        return True
    try:
        # A beat that has the file open keeps it current, and SQLite would lose its last writes.
        if _is_open(schedule_filename):
            return False
        for suffix in _DBM_SUFFIXES:
            retired = Path(f"{schedule_filename}{_RETIRED}{suffix}")
            try:
                Path(f"{schedule_filename}{suffix}").replace(retired)
            except FileNotFoundError:
                # A part of an earlier file must not be read together with this one.
                retired.unlink(missing_ok=True)
    except OSError as error:
        logger.warning(
            "jobguard: cannot rename the file of Celery's own beat (%s). Delete it before you switch "
            "jobguard off, or that beat repeats every crontab job",
            error,
        )
    return True


def _is_open(schedule_filename: str) -> bool:
    """Whether a process has the SQLite file open. The last close removes its log, also a killed beat's."""
    log = Path(f"{schedule_filename}-wal")
    if not log.exists():
        return False
    written = max(log.stat().st_mtime, os.stat(schedule_filename).st_mtime)
    dbm.open(schedule_filename, "w").close()
    if log.exists():
        return True
    # `doctor` takes a recent write for a running beat's.
    os.utime(schedule_filename, (written, written))
    return False


class TakeoverNote:
    """A file which says that jobguard has planned the jobs since the former beat's latest run.

    It has the time of that run. So it no longer applies once that beat has sent another one.
    """

    SUFFIX = ".taken-over"

    def __init__(self, schedule_filename: str, sent: Mapping[str, datetime]) -> None:
        self._file = Path(f"{schedule_filename}{self.SUFFIX}")
        self._text = f"jobguard has taken over after the run of {max(sent.values()).isoformat()}\n".encode()

    def exists(self) -> bool:
        try:
            return self._file.read_bytes() == self._text
        except OSError:
            return False

    def write(self) -> None:
        try:
            self._file.write_bytes(self._text)
        except OSError as error:
            logger.warning(
                "jobguard: cannot note that this beat has taken over (%s). If you move to a new store within "
                "a day, it may report runs as missed that have taken place",
                error,
            )


def unsent(job: StoredSchedule, sent: datetime, now: datetime) -> Done | None:
    """Return a verdict for the runs of a new job that were due since the former beat last `sent` it.

    They are not caught up, because that beat may have been killed before it saved them, or another host's
    beat may have sent them. If the first run is over a day old, that beat's record is ignored as stale.
    """
    times = job.times
    # Celery counts an interval from the last run.
    if isinstance(times, Every):
        times = replace(times, offset=timedelta(seconds=int(sent.timestamp())) % times.period)
    due = due_between(times, sent, job.since)
    return missed(job, due, _IN_THE_SWITCH, now) if due and now - due[0] < DAY else None


def _in_file(schedule_filename: str | None) -> Iterator[Any]:
    names = (schedule_filename, f"{schedule_filename}{_RETIRED}") if schedule_filename else ()
    if name := next(filter(dbm.whichdb, names), None):
        with shelve.open(name, "r") as saved:
            yield from saved.get("entries", {}).values()


def _in_redis(app: Celery) -> Iterator[Any]:
    if redbeat := sys.modules.get("redbeat.schedulers"):
        stored = RedbeatKeys(app)
        keys = stored.by_name()
        for name in keys.keys() & app.conf.beat_schedule.keys():
            if not stored.is_last_run_ours(name):
                yield redbeat.RedBeatSchedulerEntry.from_key(keys[name], app)
