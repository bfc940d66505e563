"""Which open runs wait for another run, and which jobs starve."""

from datetime import timedelta
from itertools import product
from typing import Any

import pytest

from jobguard.celery.beat.recover.open_runs import OpenRuns
from jobguard.runs import claims
from jobguard.runs.keys import Occurrence
from jobguard.runs.records.encoding import encode
from jobguard.runs.records.run import Open, Verdict
from jobguard.runs.state import RunState
from jobguard.runs.transaction_parts import Seen
from jobguard.runs.whereabouts import Workers
from tests.celery.stage import (
    START,
    Stage,
    finish,
    job,
)


class Walked(dict[Any, Any]):
    """A dict that counts how often it is iterated."""

    walks = 0

    def items(self) -> Any:
        self.walks += 1
        return super().items()


OPEN = Seen(Open(n=1, r=0, job="a", nominal=START, task="t"), 1)


def test_finding_the_next_run_of_a_job_does_not_search_all_open_runs_each_time() -> None:
    """With 40 backfills of a thousand runs each, a round once took so long that the leader resigned."""
    waiting = [Occurrence(f"job {number % 2}", START + timedelta(days=number)) for number in range(100)]
    states = Walked({each: RunState(OPEN, begun=each == waiting[0]) for each in waiting})
    open_runs = OpenRuns(states)
    assert [each for each in waiting if not open_runs.must_wait(each)] == waiting[:2]
    assert states.walks == 2  # for the open runs, and for those that have begun


def test_whether_a_run_must_wait_follows_the_plain_rule_in_every_case() -> None:
    """Try all combinations of four runs, three of them of one job: absent, open, running, or both."""
    known = [Occurrence("a", START + timedelta(days=day)) for day in range(3)] + [Occurrence("b", START)]
    for states in product(range(4), repeat=len(known)):
        opened = [each for each, state in zip(known, states, strict=True) if state & 1]
        running = [each for each, state in zip(known, states, strict=True) if state & 2]
        open_runs = OpenRuns(
            {each: RunState(OPEN if each in opened else None, begun=each in running) for each in known}
        )
        for one in opened:
            others = [each for each in known if each.job == one.job and each != one]
            runs = any(each in running for each in others)
            is_first = one in running or not any(each in opened and each < one for each in others)
            assert open_runs.must_wait(one) is (runs or not is_first), (one, states)


def test_a_run_that_has_lost_its_turn_is_sent_again_when_the_job_is_free(stage: Stage) -> None:
    """A planned run was faster. The pauses between copies grow, and the job may be busy each time."""
    leader = stage.term()
    backfilled = Open(
        n=1, r=0, job="work", nominal=START, task="tasks.work", overlap="wait", trigger="backfill"
    )
    stage.client.put(stage.keys.open(backfilled.occurrence), encode(backfilled))
    stage.recover(leader)
    for minute in (1, 2, 3):
        stage.at(60 * minute)
        leader.plan_due()
        planned, waiting = stage.claim(minute), stage.reject(0).waiting
        assert waiting is not None
        step = claims.wait(stage.keys, waiting)
        assert step.read(stage.client.txn(step.compare, step.success, step.failure)) is None
        stage.recover(leader)
        assert len(stage.sent) == 2 * minute
        finish(stage, planned)
        stage.recover(leader)
        stage.recover(leader)
        assert stage.sent[2 * minute :] == [("02:00:00", 1, 0)]


@pytest.mark.parametrize(
    ("are_busy", "policy", "waiting"),
    [(True, {}, [2, 4]), (False, {}, [4]), (True, {"start_deadline": 60}, [4])],
    ids=["busy workers", "no workers", "a chosen deadline"],
)
def test_one_run_outwaits_a_queue_that_is_longer_than_the_period(
    stage: Stage, are_busy: bool, policy: dict[str, int], waiting: list[int]
) -> None:
    leader = stage.term(job(**policy))
    stage.fleet.state, stage.fleet.are_busy = Workers.QUEUED, are_busy
    for minute in range(1, 5):
        stage.at(60 * minute)
        leader.plan_due()
        stage.at(60 * minute + 45)
        stage.recover(leader)
    assert [each.nominal.minute for each in stage.open()] == waiting
    assert {each.verdict for each in stage.done()} == {Verdict.LATE}
