"""The runs of a backfill follow each other between two rounds, by the same rules as in a round."""

from collections.abc import Iterator
from datetime import UTC, datetime, timedelta
from math import inf
from types import SimpleNamespace
from typing import Any

import pytest

from jobguard import Client, schedules
from jobguard.celery.beat import term
from jobguard.celery.beat.recover.recovery import Recovery
from tests.celery.stage import ANN, START, Stage, finish, job, operators
from tests.harness.stores import eventually

MINUTE = timedelta(minutes=1)
# A backfilled run is planned this many minutes after the original one.
SHIFT = timedelta.resolution / MINUTE


@pytest.fixture
def operator(stage: Stage) -> Iterator[Client]:
    with operators(stage) as client:
        yield client


def backfill(operator: Client, first: int, count: int) -> None:
    start = START + first * MINUTE
    schedules.backfill(operator, "work", start, start + count * MINUTE, count=count, actor=ANN)


@pytest.fixture
def recovery(stage: Stage, operator: Client) -> Recovery:
    """A round has sent the first of the runs of 02:10, 02:11 and 02:12."""
    recovery = stage.term_of(stage.term()).recovery
    backfill(operator, 10, 3)
    stage.now = datetime.now(UTC)
    recovery.round()
    return recovery


def sent(stage: Stage) -> list[str]:
    return [time for time, *_ in stage.sent]


def test_the_next_run_starts_without_a_round_once_the_last_has_ended(
    stage: Stage, recovery: Recovery
) -> None:
    claimed = stage.claim(10 + SHIFT)
    recovery.next_turns()
    assert sent(stage) == ["02:10:00"]
    finish(stage, claimed)
    recovery.next_turns()
    finish(stage, stage.claim(11 + SHIFT))
    recovery.next_turns()
    assert sent(stage) == ["02:10:00", "02:11:00", "02:12:00"]
    finish(stage, stage.claim(12 + SHIFT))
    recovery.next_turns()
    assert recovery.lines.seconds_to_look() == inf


def test_no_run_overtakes_one_that_was_just_added(stage: Stage, operator: Client, recovery: Recovery) -> None:
    claimed = stage.claim(10 + SHIFT)
    backfill(operator, 5, 2)
    recovery.next_turns()
    assert sent(stage) == ["02:10:00"]
    finish(stage, claimed)
    recovery.next_turns()
    assert sent(stage) == ["02:10:00", "02:05:00"]


def test_an_operators_action_brings_the_next_round_forward(
    stage: Stage, operator: Client, monkeypatch: pytest.MonkeyPatch
) -> None:
    if not stage.client.endpoints.kind.has_nodes:
        pytest.skip("a database is not watched for operators' actions")
    monkeypatch.setattr(term, "_IDLE_S", 3600)
    leading = stage.term_of(stage.term(job(every_s=1e9)))

    def step() -> bool:
        leading.step({}, after_outage=False, just_joined=False)
        return bool(stage.sent)

    try:
        stage.now = datetime.now(UTC)
        assert not step()
        schedules.trigger(operator, "work", actor=ANN)
        stage.now = datetime.now(UTC) + MINUTE / 60
        leading.wait(3600)
        eventually(step)
    finally:
        leading.end()


@pytest.mark.parametrize(("awaiting", "in_line"), [(1000, 0), (1000, 1000), (1, 2000)])
def test_runs_that_only_wait_keep_no_follower_waiting(awaiting: int, in_line: int) -> None:
    counts = {"open_runs": range(awaiting + in_line + 1), "awaiting": awaiting, "in_line": in_line}
    recovery: Any = SimpleNamespace(has_proceeded=False, **counts)
    assert term._recovery_pause_s(recovery) < 1.1
