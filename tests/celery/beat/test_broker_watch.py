"""A broker that dies while no run is due is reported in time, and a short outage is not."""

from collections.abc import Iterator
from datetime import UTC, datetime, timedelta
from typing import Any
from unittest.mock import Mock

import pytest
from celery import Celery

from jobguard import Client
from jobguard.alarms.rules import RESTART
from jobguard.alarms.sender import ALARM_ROUND_S
from jobguard.celery.beat import broker_watch
from jobguard.celery.beat.broker_watch import BROKER_TEST_S, QUIET_OUTAGE_S, BrokerWatch
from jobguard.celery.beat.handover import Handover
from jobguard.celery.beat.role import FAULT_AFTER_S, BeatAction, Condition, Role
from jobguard.celery.beat.scheduler import Scheduler
from jobguard.celery.beat.services import BeatStatus
from jobguard.runs.holds import NO_HOLD, Hold, HoldState
from jobguard.runs.keys import Keys
from jobguard.runs.records.schedule import Obstacle, Unfit
from jobguard.runs.transaction_parts import Fence
from tests.harness.clocks import VirtualTime
from tests.harness.ports import REFUSING
from tests.harness.sample_records import put

LEADS = Role(BeatAction.LEAD, "leader")


@pytest.fixture
def clock(monkeypatch: pytest.MonkeyPatch) -> VirtualTime:
    monkeypatch.setattr(broker_watch, "time", clock := VirtualTime())
    return clock


@pytest.fixture
def link(monkeypatch: pytest.MonkeyPatch) -> Iterator[Mock]:
    made = Mock()
    monkeypatch.setattr(broker_watch, "BrokerLink", made)
    yield made.return_value
    assert made.call_count <= 1, "one connection serves all tests"


def is_down_after(seconds: float, watch: BrokerWatch, clock: VirtualTime) -> bool:
    for _ in range(round(seconds / BROKER_TEST_S)):
        watch.test()
        clock.sleep(BROKER_TEST_S)
    return watch.is_down


def test_the_times_add_up_to_an_alarm_between_two_and_three_minutes() -> None:
    soonest_s = QUIET_OUTAGE_S + RESTART.total_seconds()
    assert soonest_s > 120
    assert soonest_s + BROKER_TEST_S + FAULT_AFTER_S + 3 * ALARM_ROUND_S < 180


def test_only_an_unbroken_outage_counts(app: Celery, clock: VirtualTime, link: Mock) -> None:
    watch = BrokerWatch(app, lambda: True)
    for error in (None, OSError(), None, OSError()):
        link.open.side_effect = error
        assert not is_down_after(80, watch, clock)
    assert is_down_after(20, watch, clock)
    link.open.side_effect = None
    assert not is_down_after(20, watch, clock)


def test_a_standby_leaves_the_broker_alone(app: Celery, clock: VirtualTime, link: Mock) -> None:
    assert not is_down_after(200, BrokerWatch(app, lambda: False), clock)
    assert not link.open.called


@pytest.mark.parametrize("is_held", [False, True])
def test_the_leader_suspects_a_dead_broker_except_in_a_hold(
    app: Celery, clock: VirtualTime, is_held: bool
) -> None:
    app.conf.broker_url = f"redis://{REFUSING}/0"
    loop = Scheduler(app, lazy=True)._loop
    now = datetime.now(UTC)
    hold = Hold(id="1", by="ann", since=now, covers_from=now, until=now + timedelta(hours=1))
    loop.term = Mock(definitions=Mock(hold=HoldState(hold) if is_held else NO_HOLD))
    loop.term.dispatcher.waits_for_broker.return_value = False
    loop.status = BeatStatus(LEADS, Mock())
    loop._handover = Mock()
    services: list[Any] = loop._services._all
    (thread,) = (service for service in services if getattr(service, "_name", "") == "jobguard-broker")
    ((_, test),) = thread._added
    test()
    clock.sleep(QUIET_OUTAGE_S)
    loop._carry_out(Role(BeatAction.HOLD, "leader"))
    loop.close()
    assert loop._handover.carry_out.call_args.kwargs == {"suspects_broker": not is_held}


@pytest.mark.parametrize(("obstacle", "error"), [(Obstacle.BROKER, "refused"), (Obstacle.SCHEDULER, "")])
def test_a_new_leader_tests_the_broker_that_its_predecessor_could_not_reach(
    client: Client, obstacle: Obstacle, error: str
) -> None:
    """Otherwise a restart that has repaired nothing would be followed by Recovered."""
    put(client, Keys(client.namespace).unfit(), Unfit(leader=1, error="refused", obstacle=obstacle))
    key = Keys(client.namespace).key("elections", "beat", "2", "nonce")
    fence = Fence(key, client.put(key, b"x").revision)
    handover = Handover(client, lambda: "refused", lambda: True)
    handover.carry_out(LEADS, fence, suspects_broker=False)
    handover._testing.wait(60)
    assert handover.added_to(Condition(), fence).broker_error == error
