"""Say that a deploy holds all jobs, or that its hold has expired. It reads nothing."""

from collections.abc import Iterator
from datetime import UTC, datetime, timedelta

from jobguard.observe.health.concern import Concern, system_concern
from jobguard.observe.problems import Kind
from jobguard.runs.holds import HoldState

_MENTIONED_FOR = timedelta(days=1)


def held_jobs(state: HoldState, now: datetime) -> Iterator[Concern]:
    end = f"{state.end.astimezone(UTC):%Y-%m-%d %H:%M} UTC"
    if hold := state.active(now):
        end = f"the workers have restarted, or {end}" if hold.old_workers else end
        yield system_concern(Kind.HELD, since=hold.since, by=hold.by, who=hold.who, end=end)
    elif (hold := state.expired(now)) and now - state.end < _MENTIONED_FOR:
        why = "its time was up" if state.end == hold.until else "its process had died or lost the store"
        yield system_concern(Kind.HOLD_EXPIRED, hold.id, since=state.end, who=hold.who, end=end, why=why)
