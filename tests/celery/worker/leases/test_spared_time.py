"""Until when bodies may outlive their worker's lease, by what the worker has heard."""

from functools import reduce

import pytest

from jobguard.celery.task.pool.shared_files import WorkerLease
from jobguard.celery.worker.leases.spared_time import Beats, Event, Promised, Reached, Regained, SparedTime

NOW = 100.0
LEASE = WorkerLease(7, NOW + 2, 10)
TWO_BEATS = Beats(frozenset("ab"))


def times(*events: Event, lease: WorkerLease = LEASE, remote_control: bool = True) -> tuple[float, float]:
    """Return until when a body with a rerun may run, and until when one without."""
    heard = SparedTime(remote_control).after(Regained(7))
    before = heard.added_to(lease if lease.id == 7 else LEASE, WorkerLease(), NOW - 5)
    now = reduce(SparedTime.after, events, heard).added_to(lease, before, NOW)
    return now.no_rerun_until, now.spared_until


@pytest.mark.parametrize(
    ("events", "expected"),
    [
        pytest.param([TWO_BEATS, Promised("a", 109), Promised("b", 108)], (108, 108), id="all promise"),
        pytest.param([TWO_BEATS, Promised("a", 109)], (102, 102), id="one beat is silent"),
        pytest.param([Promised("a", 109)], (102, 102), id="no beat is known"),
        pytest.param([TWO_BEATS, Beats(), Promised("a", 109), Promised("b", 109)], (102, 102), id="one asks"),
    ],
)
def test_a_body_with_a_rerun_needs_the_promise_of_every_beat(
    events: list[Event], expected: tuple[float, float]
) -> None:
    assert times(*events) == expected


@pytest.mark.parametrize(
    ("read", "until"),
    [([TWO_BEATS], 108), ([Beats(frozenset("abc"))], 102), ([Beats(), TWO_BEATS], 102)],
    ids=["the same beats", "a new beat", "a beat has asked"],
)
def test_a_promise_outlasts_a_read_of_the_election(read: list[Event], until: float) -> None:
    """A database whose commits hang still answers reads."""
    assert times(TWO_BEATS, Promised("a", 109), *read, Promised("b", 108)) == (until, until)


def test_remote_control_alone_gives_no_time_to_a_body_with_a_rerun() -> None:
    """A beat of 0.3.0 starts the rerun without asking, and so would any beat behind a split broker."""
    assert times(TWO_BEATS, Reached(110)) == (102, 110)


def test_a_promise_that_comes_after_the_lease_is_too_late() -> None:
    assert times(Beats(frozenset("a")), Promised("a", 109), lease=WorkerLease(7, 99, 10)) == (99, 99)


def test_without_remote_control_only_a_body_without_a_rerun_gets_more_time() -> None:
    assert times(remote_control=False) == (102, 152)


def test_a_new_lease_gives_time_only_when_it_has_the_claims() -> None:
    new = WorkerLease(8, NOW + 10, 10)
    assert times(lease=new) == (102, 102)
    assert times(Regained(8), lease=new)[1] == 110
