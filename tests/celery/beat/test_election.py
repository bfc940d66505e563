"""One beat leads: its clock agrees with the store's, and it resigns when it is told to."""

import logging
import socket
import time
from collections.abc import Iterator
from contextlib import contextmanager
from datetime import UTC, datetime, timedelta
from threading import Event
from typing import Any

import pytest

from jobguard.celery.beat.election import BeatElection
from jobguard.celery.beat.leader_store import LeadershipEnded
from jobguard.client import Client
from jobguard.runs.transaction_parts import Fence
from jobguard.settings import Settings
from jobguard.system.beat_pulse import STALLED_S
from tests.harness.beats import campaigning
from tests.harness.clocks import HOUR_S
from tests.harness.ports import refusing_port
from tests.harness.workers import PATIENCE_S, Bench, until

TTL_S = 20


@contextmanager
def candidate(bench: Bench, ttl_s: float = TTL_S) -> Iterator[BeatElection]:
    settings = Settings(
        endpoints=(bench.store.url,), namespace=bench.namespace, session_ttl=ttl_s, beat_ttl=ttl_s
    )
    campaign = campaigning(settings)
    try:
        yield campaign
    finally:
        campaign.close()


def wait_for_lead(campaign: BeatElection) -> Fence:
    return until(campaign.fence, "it leads")


def test_when_the_leader_resigns_the_other_beat_leads_at_once(bench: Bench) -> None:
    """It waits neither for the end of the lease nor for its own next look at the queue."""
    with candidate(bench, HOUR_S) as first:
        fence = wait_for_lead(first)
        kv = bench.client.get(fence.key)
        assert kv
        assert kv.create_revision == fence.create_revision
        with candidate(bench, HOUR_S) as second:
            until(lambda: len(bench.client.prefix(bench.keys.prefix("elections")).kvs) == 2, "it stands by")
            assert second.fence() is None
            first.close()
            assert first.fence() is None
            assert wait_for_lead(second).create_revision > fence.create_revision


def test_a_beat_whose_endpoints_lead_to_two_clusters_does_not_lead(
    bench: Bench, monkeypatch: pytest.MonkeyPatch
) -> None:
    with monkeypatch.context() as patch, candidate(bench) as campaign:
        fence = wait_for_lead(campaign)
        patch.setattr(Client, "_is_replaced_by", lambda *_: False)
        campaign._client._cluster_id = 1
        campaign.resign()
        until(lambda: campaign.met_another_cluster, "it notices")
        until(lambda: "belong together" in campaign.problem, "it says so")
        assert campaign.fence() is None
        patch.setattr(Client, "_is_replaced_by", lambda *_: True)
        assert wait_for_lead(campaign).create_revision > fence.create_revision
        assert not campaign.met_another_cluster


def test_a_beat_that_is_closed_before_its_election_does_not_campaign(bench: Bench) -> None:
    """Its process is about to end, and its place in the queue would keep all others out."""
    asked, told = Event(), Event()

    def objection(_: Client) -> str:
        asked.set()
        told.wait(PATIENCE_S)
        return ""

    with candidate(bench) as first:
        wait_for_lead(first)
        settings = Settings(endpoints=(bench.store.url,), namespace=bench.namespace, session_ttl=TTL_S)
        second = campaigning(settings, objection)
        assert asked.wait(PATIENCE_S)
        second.close()
        told.set()
        second._thread.join(5)
        assert not second._thread.is_alive()


def test_a_leader_that_is_unsure_of_its_namespace_soon_checks_again(
    bench: Bench, monkeypatch: pytest.MonkeyPatch
) -> None:
    monkeypatch.setattr("jobguard.celery.beat.election._EARLY_OWNER_CHECK_S", 0.0)
    monkeypatch.setattr("jobguard.celery.beat.election._OWNER_CHECK_S", 3600.0)
    answers = iter([""] * 3)  # before the election, and twice as the leader
    settings = Settings(endpoints=(bench.store.url,), namespace=bench.namespace, session_ttl=TTL_S)
    campaign = campaigning(settings, lambda _: next(answers, "another store"), lambda: True)
    try:
        until(lambda: campaign.refuses_to_lead, "it has found the other store")
        assert campaign.fence() is None
    finally:
        campaign.close()


def test_leadership_that_the_store_has_ended_is_won_again_under_a_new_fence(bench: Bench) -> None:
    with candidate(bench) as campaign:
        fence = wait_for_lead(campaign)
        bench.client.delete(fence.key)
        campaign.resign(fence)
        again = wait_for_lead(campaign)
        assert again.create_revision > fence.create_revision
        campaign.resign(fence)  # as after a late rejection of the old fence
        assert campaign.fence() == again


@pytest.mark.skipif(not hasattr(time, "CLOCK_BOOTTIME"), reason="the test moves that clock")
def test_a_beat_leads_on_after_a_long_election_of_the_store(
    bench: Bench, monkeypatch: pytest.MonkeyPatch
) -> None:
    """Until the store has a leader, no renewal succeeds. But no lease expires either."""
    read = time.clock_gettime
    passed_s = {time.CLOCK_BOOTTIME: TTL_S + 1.0}
    with candidate(bench) as campaign, monkeypatch.context() as patch:
        fence = wait_for_lead(campaign)
        until(lambda: campaign._election.session._recovery_s or None, "its thread looks after the lease")
        patch.setattr(time, "clock_gettime", lambda clock: read(clock) + passed_s.get(clock, 0.0))
        assert campaign.fence() is None
        assert campaign.may_recover()
        campaign._election.session._renew()
        assert campaign.fence() == fence


@pytest.mark.covers("B5", "P14")
@pytest.mark.parametrize(("offset", "text"), [(61.0, "61 s behind"), (-61.0, "61 s ahead of")])
def test_a_beat_whose_clock_is_off_says_so_and_does_not_lead(
    bench: Bench, monkeypatch: pytest.MonkeyPatch, caplog: pytest.LogCaptureFixture, offset: float, text: str
) -> None:
    caplog.set_level(logging.ERROR)
    with monkeypatch.context() as patch, candidate(bench) as campaign:
        patch.setattr(Client, "clock_offset", lambda self: offset)
        until(lambda: text in caplog.text or None, "it says so")
        until(lambda: campaign.fence() is None or None, "it does not lead")
        patch.setattr(Client, "clock_offset", lambda self: 0.4)
        fence = wait_for_lead(campaign)
        patch.setattr(Client, "clock_offset", lambda self: offset)
        until(lambda: campaign.fence() is None or None, "it steps down")
        until(lambda: bench.client.get(fence.key) is None or None, "and resigns")


def test_a_beat_says_once_that_its_clock_is_off(
    bench: Bench, monkeypatch: pytest.MonkeyPatch, caplog: pytest.LogCaptureFixture
) -> None:
    """The offset is known to a second, so it differs from one look to the next."""
    looks = []
    monkeypatch.setattr(Client, "ping", lambda _: looks.append("it"))
    monkeypatch.setattr(Client, "clock_offset", lambda _: 60.0 + len(looks) % 2)
    with candidate(bench):
        until(lambda: len(looks) > 3 or None, "it has looked several times")
    assert caplog.text.count("it does not lead until they agree") == 1


@pytest.mark.covers("B6", "P14")
def test_a_clock_that_jumps_ends_leadership_at_once(bench: Bench, monkeypatch: pytest.MonkeyPatch) -> None:
    """By the next renewal of the lease, an hour of runs could have been planned ahead."""
    with monkeypatch.context() as patch, candidate(bench) as campaign:
        wait_for_lead(campaign)
        real = time.time
        assert campaign.clock() > datetime.now(UTC) - timedelta(seconds=60)
        patch.setattr("jobguard.etcd.clocks.time", Jumped(real() + 3600))
        assert campaign.fence() is None
        with pytest.raises(LeadershipEnded):  # in a turn that began before
            campaign.clock()


class Jumped:
    """The module `time`, an hour later by the wall clock."""

    def __init__(self, now: float) -> None:
        self.time = lambda: now

    def __getattr__(self, name: str) -> Any:
        return getattr(time, name)


@pytest.mark.covers("B8", "P5")
def test_a_leader_that_finishes_no_turn_resigns_for_the_next_beat(
    bench: Bench, monkeypatch: pytest.MonkeyPatch, caplog: pytest.LogCaptureFixture
) -> None:
    """Its turns fail, or one of them hangs at the broker, while its lease is still renewed."""
    clock = Standing()
    monkeypatch.setattr("jobguard.celery.beat.election.time", clock)
    with candidate(bench) as stuck:
        wait_for_lead(stuck)
        with candidate(bench) as other:
            until(lambda: len(bench.client.prefix(bench.keys.prefix("elections")).kvs) == 2, "it stands by")

            def a_moment_later() -> Fence | None:
                clock.move(STALLED_S / 10)
                return other.fence()

            fence = until(a_moment_later, "the other one leads")
            assert stuck.fence() is None
            assert "has not finished a tick for" in caplog.text
            for _ in range(3):  # while it works it leads
                other.tick_finished()
                clock.move(STALLED_S / 2)
                clock.wait_for_looks(2)
                assert other.fence() == fence
        assert wait_for_lead(stuck).create_revision > fence.create_revision


def test_a_beat_is_no_candidate_while_its_tick_hangs(bench: Bench, monkeypatch: pytest.MonkeyPatch) -> None:
    """It was listed as the standby, and would have led again without planning anything."""
    monkeypatch.setattr("jobguard.celery.beat.election.time", clock := Standing())
    with candidate(bench) as stuck:
        wait_for_lead(stuck)
        clock.move(1)
        stuck.tick_returned()
        clock.move(STALLED_S)
        until(lambda: stuck.fence() is None, "it resigns")
        clock.wait_for_looks(3)
        assert not bench.client.prefix(bench.keys.prefix("elections")).kvs
        stuck.tick_returned()
        wait_for_lead(stuck)


class Standing:
    """The module `time` with a monotonic clock that moves only when the test says so."""

    def __init__(self) -> None:
        self._now, self._looks = 0.0, 0

    def monotonic(self) -> float:
        self._looks += 1
        return self._now

    def move(self, seconds: float) -> None:
        self._now += seconds

    def wait_for_looks(self, count: int) -> None:
        """Wait until the campaign has read the clock so many times."""
        before = self._looks
        until(lambda: self._looks >= before + count, "the campaign looks at the clock")

    def __getattr__(self, name: str) -> Any:
        return getattr(time, name)


def test_a_bug_in_the_campaign_does_not_end_it(
    bench: Bench, monkeypatch: pytest.MonkeyPatch, caplog: pytest.LogCaptureFixture
) -> None:
    once = iter([ZeroDivisionError("a bug")])
    original = Client.ping

    def ping(self: Client) -> None:
        for error in once:
            raise error
        original(self)

    monkeypatch.setattr(Client, "ping", ping)
    with candidate(bench) as campaign:
        wait_for_lead(campaign)
    assert "a bug" in caplog.text


@pytest.mark.covers("B3")
def test_without_a_store_it_says_so_once_and_goes_on_trying(caplog: pytest.LogCaptureFixture) -> None:
    urls = tuple(f"http://127.0.0.1:{refusing_port()}" for _ in range(2))
    campaign = campaigning(Settings(endpoints=urls, timeout=0.2))
    until(lambda: "cannot stand for election" in caplog.text or None, "it says so")
    assert all(f"{url}: Connection refused" in caplog.text for url in urls)
    assert "start the store, or ask `jobguard doctor`" in caplog.text
    assert campaign.fence() is None
    campaign.close()


def test_closing_does_not_wait_for_a_call_that_hangs(monkeypatch: pytest.MonkeyPatch) -> None:
    hangs, released, returned = Event(), Event(), Event()

    def ping() -> None:
        hangs.set()
        released.wait(PATIENCE_S)
        returned.set()

    campaign = BeatElection(Settings(endpoints=(f"http://127.0.0.1:{refusing_port()}",), timeout=0.2))
    monkeypatch.setattr(campaign._client, "ping", ping)
    campaign.start()
    assert hangs.wait(PATIENCE_S)
    campaign.close()
    assert not returned.is_set()
    released.set()


@pytest.mark.covers("T3")
def test_the_socket_timeout_that_beat_sets_does_not_affect_us(bench: Bench) -> None:
    """Beat sets 30 s. Here it is much less, so a quiet watch outlasts it."""
    before = socket.getdefaulttimeout()
    socket.setdefaulttimeout(0.05)
    try:
        with (
            candidate(bench) as campaign,
            Client([bench.store.url], namespace=bench.namespace, timeout=30) as client,
            client.watch("quiet") as watch,
        ):
            fence = wait_for_lead(campaign)
            assert watch.poll(0.5) is None
            client.put("quiet", "no more")
            assert watch.poll(PATIENCE_S) is not None
            assert campaign.fence() == fence
    finally:
        socket.setdefaulttimeout(before)


@pytest.mark.parametrize(
    ("chosen", "ttl"),
    [
        ({}, 4),
        ({"SESSION_TTL": "15"}, 15),
        ({"BEAT_TTL": "3"}, 3),
        ({"SESSION_TTL": "6", "BEAT_TTL": "9"}, 6),
    ],
)
def test_a_dead_beat_is_followed_sooner_than_a_dead_worker_unless_told_otherwise(
    bench: Bench, monkeypatch: pytest.MonkeyPatch, chosen: dict[str, str], ttl: int
) -> None:
    for name, value in {"ENDPOINTS": bench.store.url, "NAMESPACE": bench.namespace, **chosen}.items():
        monkeypatch.setenv(f"JOBGUARD_{name}", value)
    campaign = campaigning(Settings.from_environment())
    try:
        wait_for_lead(campaign)
        assert campaign._election.session.ttl == ttl
    finally:
        campaign.close()
