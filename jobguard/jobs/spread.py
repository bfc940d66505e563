"""Delay each job by a fixed part of a window, so that jobs with one schedule do not all start at once."""

from datetime import datetime, timedelta
from hashlib import sha256
from itertools import islice, takewhile

from jobguard.jobs.times import times_of

_COMPARED_MAX = 1000


def delay_of(job: str, spread_s: float) -> timedelta:
    """Return how long the runs of a job are held back, which is less than `spread_s` seconds.

    Every beat and every later version must compute the same delay, or a run would look late or move.
    """
    if not spread_s:
        return timedelta()
    fraction = int.from_bytes(sha256(job.encode(errors="replace")).digest()[:4]) / 2**32
    return timedelta(milliseconds=int(fraction * spread_s * 1000))


def owed_since(old: str, new: str, *, delay: timedelta, old_since: datetime, now: datetime) -> datetime:
    """Return from when on runs are owed, if a job's times change `now` from the fingerprint `old` to `new`.

    That is `now`, unless runs are being held back that the new times have too, as with another end date.
    """
    since = max(now - delay, old_since)
    try:
        held = _between(old, since, now)
        return since if held and held == _between(new, since, now) else now
    except ValueError:
        return now  # only the beat knows such times, and it holds none of them back


def _between(fingerprint: str, start: datetime, end: datetime) -> list[datetime]:
    return list(
        islice(takewhile(lambda each: each <= end, times_of(fingerprint).after(start)), _COMPARED_MAX)
    )
