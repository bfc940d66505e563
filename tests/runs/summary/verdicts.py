"""Verdicts of one job, at times that are counted in minutes."""

from datetime import UTC, datetime, timedelta
from typing import Any

from jobguard.runs.records.run import Done, Verdict

START = datetime(2026, 12, 21, tzinfo=UTC)
HOUR, DAY = 60, 1440
RAN, FAILED = Verdict.RAN, Verdict.FAILED


def at(minute: float) -> datetime:
    return START + timedelta(minutes=minute)


def run(minute: float, verdict: Verdict = RAN, **fields: Any) -> Done:
    fields = {"nominal": at(minute), "error": "timed out" * (verdict is FAILED)} | fields
    return Done.new(job="poll", verdict=verdict, nonce="n", finished=at(minute + 0.1), **fields)


def repeat(minute: float, of: float, verdict: Verdict = RAN) -> Done:
    return run(minute, verdict, nominal=at(of) + timedelta.resolution, trigger="manual")
