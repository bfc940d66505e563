"""Processes that are suspended between two lines, because their host does not run them."""

import threading
from collections.abc import Callable
from types import SimpleNamespace
from typing import Any

import pytest
from celery.app.task import Context

from jobguard.celery.beat.election import BeatElection
from jobguard.celery.task.options.call_limits import LimitedCall
from jobguard.celery.task.pool.shared_files import WorkerDirectory
from jobguard.celery.worker.main_process import MainProcess
from jobguard.celery.worker.shared import Shared
from jobguard.celery.worker.worker_entry import advertisement
from jobguard.client import Client
from jobguard.etcd.txn import put_op
from jobguard.etcd.wire import TxnRequest, encode
from jobguard.settings import Settings
from tests.celery.stage import Stage
from tests.harness.beats import campaigning
from tests.harness.patience import in_time
from tests.harness.workers import until


class Lease:
    """A worker's lease as the store tells it: in whole seconds, on a clock that the test moves."""

    def __init__(self, monkeypatch: pytest.MonkeyPatch, *, stands_still_s: float = 0.0) -> None:
        self.now, self.ends, self.term, self.asked = 0.0, 5.0, 7, 0
        self.stands_still_s = stands_still_s
        self.then: Callable[[], None] = lambda: None
        clock = SimpleNamespace(monotonic=lambda: self.now, sleep=self.sleep)
        monkeypatch.setattr("jobguard.celery.task.options.call_limits.time", clock)

    def sleep(self, seconds: float) -> None:
        self.now += seconds
        self.then()

    def time_to_live(self, lease: int) -> Any:
        left = int(self.ends - self.now) if self.now < self.ends else -1
        answer = SimpleNamespace(TTL=left, term=self.term, cluster_id=7)
        self.asked += 1
        if self.asked > 1:
            self.now += self.stands_still_s  # before the answer is read
        return answer

    @property
    def is_renewed(self) -> bool:
        process: Any = SimpleNamespace(client=self)
        option: Any = None
        return LimitedCall(
            process, option, None, Context({}), "work()", "nonce", unscheduled=True
        )._is_renewed(1)


@pytest.mark.parametrize("stands_still_s", [0.0, 0.4, 2.0, 4.0])
def test_a_pause_of_ours_is_no_renewal_of_a_dead_workers_lease(
    monkeypatch: pytest.MonkeyPatch, stands_still_s: float
) -> None:
    """Otherwise the dead worker's message would be dropped as a second delivery, and the call be lost."""
    assert not Lease(monkeypatch, stands_still_s=stands_still_s).is_renewed


def test_a_renewal_is_one(monkeypatch: pytest.MonkeyPatch) -> None:
    lease = Lease(monkeypatch)

    def renew() -> None:
        lease.ends = max(lease.ends, 1.5 + lease.now // 1.5 * 1.5 + 5)

    lease.then = renew
    assert lease.is_renewed


def test_a_new_leader_of_the_store_renews_nothing(monkeypatch: pytest.MonkeyPatch) -> None:
    """A new leader begins every TTL anew, also that of a worker which has died."""
    lease = Lease(monkeypatch)

    def elect() -> None:
        if lease.now >= 2 and lease.term == 7:
            lease.ends, lease.term = lease.now + 5, 8

    lease.then = elect
    assert not lease.is_renewed
    assert lease.now >= 7


def test_a_beat_that_is_closed_just_before_its_campaign_does_not_stand_for_election(
    stage: Stage, monkeypatch: pytest.MonkeyPatch
) -> None:
    """It resigned before it entered the line, and its place kept all others out for as long as its lease."""
    asks, closed = threading.Event(), threading.Event()

    def ttl(_: BeatElection) -> float:
        asks.set()
        closed.wait(20)
        return 60

    monkeypatch.setattr(BeatElection, "_ttl", ttl)
    campaign = campaigning(Settings(endpoints=stage.client.urls, namespace=stage.keys.namespace))
    in_time(asks.wait(20))
    campaign.close()
    closed.set()
    until(lambda: not campaign._campaigning.is_open(), "its campaign has ended")
    assert not stage.client.prefix(stage.keys.prefix("elections")).kvs


def test_a_transaction_that_is_left_while_the_one_before_it_is_sent_stays(
    stage: Stage, directory: WorkerDirectory, monkeypatch: pytest.MonkeyPatch
) -> None:
    key = stage.keys.key("test")
    settings = Settings(endpoints=stage.client.urls, namespace=stage.keys.namespace)
    main = MainProcess(Shared(settings, directory, "w1@test"), advertisement("w1@test", "prefork", 1))
    first, second = (encode(TxnRequest(success=(put_op(key, value),))) for value in ("1", "2"))
    known = Client.txn_until_known

    def meanwhile(self: Client, *args: Any, **options: Any) -> Any:
        monkeypatch.setattr(Client, "txn_until_known", known)
        answer = self.txn_until_known(*args, **options)
        directory.leave_unsent("n", second)
        return answer

    directory.leave_unsent("n", first)
    monkeypatch.setattr(Client, "txn_until_known", meanwhile)
    for left, value in (({"n": second}, b"1"), ({}, b"2"), ({}, b"2")):
        main.outbox.send_unsent()
        kv = stage.client.get(key)
        assert (directory.unsent(), kv and kv.value) == (left, value)
