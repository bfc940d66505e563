"""A worker's locks outlive its lease for as long as no beat may free them."""

import math
from collections.abc import Iterator
from dataclasses import replace
from types import SimpleNamespace

import pytest

from jobguard.celery.beat.election import beat_name
from jobguard.celery.beat.recover.cut_off_workers import CutOffWorkers
from jobguard.celery.task.pool.shared_files import Activity, Rival, Sparing, WorkerDirectory, WorkerLease
from jobguard.celery.worker.leases.lock_lease import LockLeaseKeeper
from jobguard.runs import call_limits
from jobguard.runs.call_limits import QueuedCall
from jobguard.session import State
from tests.celery.stage import START, Stage, shared_of

TTL = 600
OUR_BEAT = frozenset({beat_name()})


class Holder:
    """A worker with a call that has a lock, and the leading beat."""

    def __init__(self, stage: Stage, directory: WorkerDirectory, beats: frozenset[str] = OUR_BEAT) -> None:
        self.stage, self.leader, self.beats = stage, stage.term(), beats
        self.shared = shared_of(stage.client, stage.keys, directory=directory)
        self.shared.session = SimpleNamespace(ttl=TTL)  # type: ignore[assignment]
        self.keeper = LockLeaseKeeper(self.shared)
        self.keeper.is_wanted = True
        self.get_lease()
        assert self.shared.lock_session
        self.session = self.shared.lock_session
        turn = QueuedCall(name="export", host="h", pid=7, nonce="a", since=START)
        call_limits.enter(
            stage.keys, turn, lease=self.lease, only_if_free=True, lock_lease=self.session.lease_id
        ).send(stage.client)
        directory.new_report_file(7).write(Activity.STOPPABLE, "a", self.lease, Sparing(Rival.CALL))

    def get_lease(self) -> None:
        self.lease = self.stage.client.grant(TTL).id
        self.keeper.keep(self.lease, self.beats)

    def is_locked_after_a_round(self, *, quiet_s: float = math.inf) -> bool:
        asking = CutOffWorkers(None, self.leader.store, lambda: quiet_s)
        replace(self.stage.term_of(self.leader).recovery, cut_off=asking).round()
        return bool(self.stage.client.prefix(self.stage.keys.turns("export")).kvs)


@pytest.fixture
def holder(stage: Stage, directory: WorkerDirectory, request: pytest.FixtureRequest) -> Iterator[Holder]:
    made = Holder(stage, directory, getattr(request, "param", OUR_BEAT))
    with made.session:
        yield made


def test_the_beat_frees_the_lock_of_a_dead_worker_once_its_promise_is_over(holder: Holder) -> None:
    assert holder.is_locked_after_a_round()
    holder.stage.client.revoke(holder.lease)
    assert holder.is_locked_after_a_round(quiet_s=TTL - 1)
    assert not holder.is_locked_after_a_round(quiet_s=TTL + 1)


@pytest.mark.parametrize("holder", [frozenset({"another beat"})], indirect=True)
def test_a_beat_whose_promise_the_worker_does_not_ask_for_frees_nothing(holder: Holder) -> None:
    holder.stage.client.revoke(holder.lease)
    assert holder.is_locked_after_a_round()


def test_a_worker_that_is_back_in_time_keeps_its_lock(holder: Holder) -> None:
    holder.stage.client.revoke(holder.lease)
    holder.get_lease()
    assert holder.is_locked_after_a_round()
    assert (holder.session.state, holder.shared.locks_go_with) == (State.HELD, holder.lease)


def test_a_worker_that_is_back_too_late_gets_a_new_lock_lease_only_after_the_body_has_ended(
    holder: Holder,
) -> None:
    holder.stage.client.revoke(holder.lease)
    assert not holder.is_locked_after_a_round()
    for _ in range(2):
        holder.get_lease()
        assert (holder.shared.lock_session, holder.session.state) == (holder.session, State.LOST)
    holder.shared.directory.forget(7)
    holder.get_lease()
    assert holder.shared.lock_session
    with holder.shared.lock_session as new:
        assert new is not holder.session


def test_without_a_beat_new_calls_use_the_worker_s_own_lease(holder: Holder) -> None:
    holder.keeper.keep(holder.lease, frozenset())
    assert holder.shared.locks_go_with == 0


@pytest.mark.parametrize("rival", [Rival.CALL, Rival.CALL_OR_RERUN])
def test_a_body_with_a_lock_needs_both_the_promises_and_the_lock_lease(rival: Rival) -> None:
    lease = WorkerLease(spared_until=900, no_rerun_until=30, locks_until=75)
    assert lease.for_body(7, 15, Sparing(rival)).expires_at == 30
    assert replace(lease, no_rerun_until=90).for_body(7, 15, Sparing(rival)).expires_at == 75
