"""What the sender of alarms remembers from one round to the next."""

from datetime import UTC, datetime, timedelta

from msgspec.structs import replace

from jobguard.alarms.memory import Memory
from jobguard.observe.facts.workers import Route
from jobguard.observe.health.concern import system_concern
from jobguard.observe.problems import Kind


def test_the_time_without_workers_continues_while_a_job_is_shown_as_stopped() -> None:
    """A very frequent job counts as stopped just before its waiting run is overdue."""
    memory, began, gone = Memory(), datetime(2026, 1, 1, tzinfo=UTC), Route(task="t", problem="no worker")
    for seconds, kind, route in (
        (0, Kind.WAITING, gone),
        (50, Kind.STOPPED, None),
        (60, Kind.NOT_STARTED, gone),
    ):
        concern = replace(system_concern(Kind.NO_WORKER), kind=kind, jobs=["poll"], route=route)
        memory = memory.seeing([concern], began + timedelta(seconds=seconds))
    assert memory.unserved_since == {"poll": began}
