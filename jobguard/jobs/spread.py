"""Delay each job by a fixed part of a window, so that jobs with one schedule do not all start at once."""

from datetime import timedelta
from hashlib import sha256


def delay_of(job: str, spread_s: float) -> timedelta:
    """Return how long the runs of a job are held back, which is less than `spread_s` seconds.

    Every beat and every later version must compute the same delay, or a run would look late or move.
    """
    if not spread_s:
        return timedelta()
    fraction = int.from_bytes(sha256(job.encode(errors="replace")).digest()[:4]) / 2**32
    return timedelta(milliseconds=int(fraction * spread_s * 1000))
