"""One beat leads: its clock agrees with the store's, and it resigns when it is told to."""

import socket
import time
from collections.abc import Iterator
from contextlib import contextmanager
from datetime import UTC, datetime, timedelta
from threading import Event
from typing import Any
from unittest import mock

import pytest

from jobguard.alarms.sender import EmptiedWatch
from jobguard.celery.beat.leader_store import LeadershipEnded
from jobguard.celery.beat.role import ElectionSeat
from jobguard.client import Client
from jobguard.errors import Unavailable
from jobguard.runs.transaction_parts import Fence
from jobguard.settings import Settings
from tests.harness.beats import Campaign, Owner, campaigning
from tests.harness.clocks import HOUR_S
from tests.harness.patience import in_time
from tests.harness.ports import refusing_port
from tests.harness.workers import PATIENCE_S, Bench, until

TTL_S = 20


@contextmanager
def candidate(bench: Bench, ttl_s: float = TTL_S) -> Iterator[Campaign]:
    settings = Settings(
        endpoints=(bench.store.url,), namespace=bench.namespace, session_ttl=ttl_s, beat_ttl=ttl_s
    )
    campaign = campaigning(settings)
    try:
        yield campaign
    finally:
        campaign.close()


def wait_for_lead(campaign: Campaign) -> Fence:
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


@pytest.mark.slow
def test_a_beat_whose_endpoints_lead_to_two_clusters_does_not_lead(
    bench: Bench, monkeypatch: pytest.MonkeyPatch
) -> None:
    with monkeypatch.context() as patch, candidate(bench) as campaign:
        fence = wait_for_lead(campaign)
        patch.setattr(Client, "_is_replaced_by", lambda *_: False)
        campaign._client._cluster_id = 1
        campaign.resign()
        until(lambda: campaign.role.state == "two stores", "it notices")
        until(lambda: "belong together" in campaign.role.why, "it says so")
        assert campaign.fence() is None
        patch.setattr(Client, "_is_replaced_by", lambda *_: True)
        assert wait_for_lead(campaign).create_revision > fence.create_revision
        until(lambda: campaign.role.is_healthy, "it is healthy again")


def test_a_beat_that_is_closed_before_its_election_does_not_campaign(bench: Bench) -> None:
    """Its process is about to end, and its place in the queue would keep all others out."""
    asked, told = Event(), Event()

    def objection() -> str:
        asked.set()
        told.wait(PATIENCE_S)
        return ""

    with candidate(bench) as first:
        wait_for_lead(first)
        settings = Settings(endpoints=(bench.store.url,), namespace=bench.namespace, session_ttl=TTL_S)
        second = campaigning(settings, Owner(objection))
        in_time(asked.wait(PATIENCE_S))
        second.close()
        told.set()
        second.thread.join(PATIENCE_S)
        assert len(bench.client.prefix(bench.keys.prefix("elections")).kvs) == 1


def test_a_leader_that_is_unsure_of_its_namespace_soon_checks_again(
    bench: Bench, monkeypatch: pytest.MonkeyPatch
) -> None:
    monkeypatch.setattr("jobguard.celery.beat.election._EARLY_S", 0.0)
    monkeypatch.setattr("jobguard.celery.beat.election._LEADER_S", 3600.0)
    answers = iter([""] * 3)  # before the election, and twice as the leader
    settings = Settings(endpoints=(bench.store.url,), namespace=bench.namespace, session_ttl=TTL_S)
    campaign = campaigning(settings, Owner(lambda: next(answers, "another store"), lambda: True))
    try:
        until(lambda: campaign.role.state == "stands back", "it has found the other store")
        until(lambda: campaign.fence() is None, "it resigns")
    finally:
        campaign.close()


def test_leadership_that_the_store_has_ended_is_won_again_under_a_new_fence(bench: Bench) -> None:
    with candidate(bench) as campaign:
        fence = wait_for_lead(campaign)
        bench.client.delete(fence.key)
        campaign.resign()
        assert wait_for_lead(campaign).create_revision > fence.create_revision


@pytest.mark.skipif(not hasattr(time, "CLOCK_BOOTTIME"), reason="the test moves that clock")
def test_a_beat_leads_on_after_a_long_election_of_the_store(
    bench: Bench, monkeypatch: pytest.MonkeyPatch
) -> None:
    """Until the store has a leader, no renewal succeeds. But no lease expires either."""
    read = time.clock_gettime
    passed_s = {time.CLOCK_BOOTTIME: TTL_S + 1.0}
    # After that jump, the store would have only half a second to show that our clock is still right.
    monkeypatch.setattr(Client, "clock_offset", lambda _: 0.0)
    with candidate(bench) as campaign, monkeypatch.context() as patch:
        fence = wait_for_lead(campaign)
        session = campaign._election.session
        until(lambda: session._recovery_s or None, "its thread looks after the lease")
        with mock.patch.object(Client, "keepalive", side_effect=Unavailable("the store has no leader")):
            patch.setattr(time, "clock_gettime", lambda clock: read(clock) + passed_s.get(clock, 0.0))
            assert campaign.fence() is None
            assert campaign._leading_seat() is ElectionSeat.UNCERTAIN
        session._renew()
        assert campaign.fence() == fence


@pytest.mark.covers("B5", "P14")
@pytest.mark.parametrize(("offset", "text"), [(61.0, "61 s behind"), (-61.0, "61 s ahead of")])
def test_a_beat_whose_clock_is_off_says_so_and_does_not_lead(
    bench: Bench, monkeypatch: pytest.MonkeyPatch, offset: float, text: str
) -> None:
    with monkeypatch.context() as patch, candidate(bench) as campaign:
        patch.setattr(Client, "clock_offset", lambda self: offset)
        until(lambda: text in campaign.role.why, "it says so")
        until(lambda: campaign.fence() is None or None, "it does not lead")
        patch.setattr(Client, "clock_offset", lambda self: 0.4)
        fence = wait_for_lead(campaign)
        patch.setattr(Client, "clock_offset", lambda self: offset)
        until(lambda: campaign.fence() is None or None, "it steps down")
        until(lambda: bench.client.get(fence.key) is None or None, "and resigns")


@pytest.mark.covers("B6", "P14")
def test_a_clock_that_jumps_ends_leadership_at_once(bench: Bench, monkeypatch: pytest.MonkeyPatch) -> None:
    """By the next renewal of the lease, an hour of runs could have been planned ahead."""
    with monkeypatch.context() as patch, candidate(bench) as campaign:
        wait_for_lead(campaign)
        real = time.time
        assert campaign.clock() > datetime.now(UTC) - timedelta(seconds=60)
        patch.setattr("jobguard.etcd.clocks.time", Jumped(real() + 3600))
        assert campaign.fence() is None
        with pytest.raises(LeadershipEnded):  # in a tick that began before
            campaign.clock()


class Jumped:
    """The module `time`, an hour later by the wall clock."""

    def __init__(self, now: float) -> None:
        self.time = lambda: now

    def __getattr__(self, name: str) -> Any:
        return getattr(time, name)


def test_a_store_that_was_still_forming_at_the_first_check_has_not_lost_its_data(
    bench: Bench, monkeypatch: pytest.MonkeyPatch
) -> None:
    with Client(bench.store.url, namespace=bench.namespace, timeout=30) as client:
        watch = EmptiedWatch(client)
        with monkeypatch.context() as patch:
            patch.setattr(client, "cluster_id", lambda: 0)
            watch.check()
        watch.check()
        assert client.get(bench.keys.emptied()) is None


def test_a_bug_in_a_check_does_not_end_the_campaign(bench: Bench, monkeypatch: pytest.MonkeyPatch) -> None:
    with monkeypatch.context() as patch:
        patch.setattr(Client, "ping", lambda _: 1 / 0)
        with candidate(bench) as campaign:
            until(lambda: "division by zero" in campaign.role.why, "it says so")
            patch.undo()
            wait_for_lead(campaign)


@pytest.mark.covers("B3")
def test_without_a_store_it_says_what_it_has_tried() -> None:
    urls = tuple(f"http://127.0.0.1:{refusing_port()}" for _ in range(2))
    campaign = campaigning(Settings(endpoints=urls, timeout=0.2))
    why = until(lambda: campaign.role.why, "it says so")
    assert all(f"{url}: Connection refused" in why for url in urls)
    assert "start the store, or ask `jobguard doctor`" in why
    assert campaign.fence() is None
    campaign.close()


def test_closing_does_not_wait_for_a_call_that_hangs(monkeypatch: pytest.MonkeyPatch) -> None:
    hangs, released, returned = Event(), Event(), Event()

    def ping(_: Client) -> None:
        hangs.set()
        released.wait(PATIENCE_S)
        returned.set()

    monkeypatch.setattr(Client, "ping", ping)
    campaign = campaigning(Settings(endpoints=(f"http://127.0.0.1:{refusing_port()}",), timeout=0.2))
    in_time(hangs.wait(PATIENCE_S))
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
            in_time(watch.poll(PATIENCE_S))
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
