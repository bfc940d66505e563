"""The judge of `make chaos-network` accepts a short outage, and finds each kind of violation."""

from dataclasses import replace

import pytest

from tests.processes.network.judge import Event, Record, longest_stale_s, longest_wait_s, violations


def outage(*, writes_resume: int = 5, watch_resumes: int = 7) -> Record:
    """Return a fault from second 0 to 25. One write precedes the outage, and two a second follow it."""
    events = [Event("s1", "took", "s1", -1)]
    for half_seconds in (1, *range(2 * writes_resume, 60)):
        at = half_seconds / 2
        events.append(Event("s1", "wrote", f"s1/{half_seconds}", at))
        events.append(Event("s1", "saw", f"s1/{half_seconds}", max(at, watch_resumes)))
    return Record(
        fault="leader loses power",
        began=0,
        ended=25,
        dropped_packets=100,
        clients=("s1",),
        hit=("s1",),
        events=tuple(events),
        stored=frozenset(event.subject for event in events),
        starts=("10:00:00", "10:00:03"),
        verdicts=("ran", "ran"),
        problems=(),
    )


SHORT = outage()


def test_a_short_outage_is_measured_and_accepted() -> None:
    assert longest_wait_s(SHORT, "s1") == 4.5
    assert longest_stale_s(SHORT, "s1") == 6.5
    assert violations(SHORT) == []


def with_event(event: Event) -> Record:
    return replace(SHORT, events=(*SHORT.events, event))


@pytest.mark.parametrize(
    ("record", "violation"),
    [
        (replace(SHORT, stored=SHORT.stored - {"s1/1"}), "the acknowledged write s1/1 is missing"),
        (with_event(Event("s1", "lost", "s1", 15)), "client s1 lost the lock s1"),
        (with_event(Event("s2", "took", "s1", 15)), "the lock s1 went to a second holder"),
        (replace(SHORT, starts=("10:00:00", "10:00:00")), "the run of 10:00:00 started 2 times"),
        (outage(writes_resume=26), "writer s1 did not recover during the fault"),
        (outage(watch_resumes=26), "watcher s1 did not recover during the fault"),
        (outage(watch_resumes=12), "watcher s1 was stale for 11.5 s"),
        (replace(SHORT, dropped_packets=0), "no packet was dropped, so the trial proves nothing"),
        (outage(writes_resume=1), "writer s1 never had to wait, so the trial proves nothing"),
        (replace(SHORT, problems=("the hashes differ",)), "the hashes differ"),
    ],
)
def test_each_violation_is_found(record: Record, violation: str) -> None:
    assert violation in violations(record)
