"""Schedules made while beats run are planned by the leading beat, and by the beat that takes over."""

from collections.abc import Iterator

import pytest

from jobguard import Client, schedules
from jobguard.operate.audited import Actor
from jobguard.schedules import Definition
from tests.harness.beats import Beats, Message, beats
from tests.harness.clocks import HOUR_S
from tests.harness.workers import Bench, until

pytestmark = [pytest.mark.slow, pytest.mark.covers("B11")]

ANN = Actor(by="ann", via="test", reason="asked for")


@pytest.fixture
def stage(bench: Bench) -> Iterator[Beats]:
    with beats(bench) as found:
        yield found


@pytest.fixture
def operator(bench: Bench) -> Iterator[Client]:
    with Client([bench.store.url], namespace=bench.namespace, timeout=30) as client:
        yield client


def there(stage: Beats, queue: str = "celery") -> list[Message]:
    return [each for each in stage.messages(queue) if each.header.job == "made"]


def made(stage: Beats, more_than: int = 0, queue: str = "celery") -> list[Message]:
    def ask() -> list[Message] | None:
        found = there(stage, queue)
        return found if len(found) > more_than else None

    return until(ask, "a message of the schedule that was made")


EVERY_QUARTER = Definition(task="beats.made", every_seconds=0.25, args=[1], kwargs={"a": 2})


def test_a_schedule_is_planned_changed_and_removed(stage: Beats, operator: Client) -> None:
    """No new election makes the beat read the store again. How soon: tests/simulation/fleet/delays.py."""
    leader = stage.start(TEST_SCHEDULE={"work": HOUR_S}, TEST_TTL=HOUR_S)
    until(lambda: leader.leads, "it leads")
    schedules.add(operator, "made", EVERY_QUARTER, actor=ANN)
    message = made(stage)[-1]
    assert (message.headers["task"], message.headers["argsrepr"]) == ("beats.made", "[1]")
    moved = Definition(task="beats.made", every_seconds=0.25, options={"queue": "other"})
    schedules.change(operator, "made", moved, actor=ANN)
    made(stage, queue="other")
    schedules.remove(operator, "made", actor=ANN)
    # The beat reads changes in order. So when it sends this job, it has read the removal.
    later = Definition(task="beats.made", every_seconds=0.25, options={"queue": "later"})
    schedules.add(operator, "later", later, actor=ANN)
    begun, sent = len(until(lambda: stage.messages("later"), "the later job is sent")), there(stage, "other")
    until(lambda: len(stage.messages("later")) >= begun + 3, "it is sent three times more")
    assert there(stage, "other") == sent


def test_the_beat_that_takes_over_plans_a_new_schedule_too(stage: Beats, operator: Client) -> None:
    leader, follower = (stage.start(TEST_SCHEDULE={"work": 3600}) for _ in range(2))
    until(lambda: leader.leads or follower.leads, "one leads")
    until(
        lambda: len(stage.bench.client.prefix(stage.bench.keys.prefix("elections")).kvs) == 2, "one follows"
    )
    if follower.leads:
        leader, follower = follower, leader
    schedules.add(operator, "made", EVERY_QUARTER, actor=ANN)
    made(stage)
    leader.stop()
    until(lambda: follower.leads, "the other one leads")
    made(stage, more_than=len(made(stage)))
