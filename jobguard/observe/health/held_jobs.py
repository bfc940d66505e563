"""Say that a deploy holds all jobs, or that its hold has run out.

While `jobguard hold` is on, no run starts. Without this concern, an operator would see only that jobs are not
running, and not who has stopped them.
"""

from collections.abc import Callable, Iterable, Iterator
from datetime import datetime, timedelta
from typing import Any

from jobguard.observe.health.concern import Concern, system_concern
from jobguard.observe.problems import Kind
from jobguard.observe.wording import named, utc_minute
from jobguard.runs.holds import HoldPhase, HoldState, staying
from jobguard.runs.records.worker import Worker

_MENTIONED_FOR = timedelta(days=1)


def held_jobs(state: HoldState, now: datetime, workers: Callable[[], Iterable[Worker]]) -> Iterator[Concern]:
    end = utc_minute(state.end)
    awaits_restart = state.phase is HoldPhase.AWAITS_RESTART
    is_recent = now - state.end < _MENTIONED_FOR
    if hold := state.active(now):
        end = f"the beats and workers have restarted, or {end}" if awaits_restart else end
        yield system_concern(Kind.HELD, since=hold.since, by=hold.by, who=hold.who, end=end)
    elif (hold := state.expired(now)) and is_recent:
        why = "its time was up" if state.end == hold.until else "its process had died or lost the store"
        yield system_concern(Kind.HOLD_EXPIRED, hold.id, since=state.end, who=hold.who, end=end, why=why)
    elif (hold := state.latest) and awaits_restart and is_recent:
        staying_now = staying(workers())
        if old := {staying_now[name].worker for name in hold.old_workers if name in staying_now}:
            facts: dict[str, Any] = {"who": hold.who, "end": end, "names": named(old)}
            yield system_concern(Kind.NOT_RESTARTED, hold.id, since=state.end, **facts)
