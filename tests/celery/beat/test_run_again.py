"""A run that has ended is started again by an operator, and the leading beat sends it."""

from datetime import UTC, datetime, timedelta

from jobguard.observe import run_id
from jobguard.operate.audited import Actor
from jobguard.operate.manual_runs import run_again
from tests.celery.stage import START, Stage, finish, operators

ANN = Actor(by="ann", via="test", reason="the database is back")


def test_an_ended_run_is_sent_again_with_its_planned_time(stage: Stage) -> None:
    leader = stage.term()
    stage.at(60)
    leader.plan_due()
    finish(stage, stage.claim(1))
    (ended,) = stage.done()
    stage.now = datetime.now(UTC)
    stage.sent.clear()
    with operators(stage) as operator:
        again = run_again(operator, run_id(ended.occurrence), actor=ANN)
        assert run_again(operator, run_id(ended.occurrence), actor=ANN) is None
    assert again
    assert again.nominal == START + timedelta(seconds=60, microseconds=1)
    stage.now = datetime.now(UTC) + timedelta(seconds=2)  # it is due when it was asked for
    for _ in range(3):
        stage.upkeep(leader)
    assert stage.sent == [("02:01:00", 1, 0)]
