"""An attempt that was given up finishes after all, and `status` says whether that has doubled the work."""

from datetime import timedelta

import pytest
from msgspec.structs import replace

from jobguard import observe
from jobguard.observe.ids import run_id
from jobguard.observe.problems import Kind
from jobguard.operate.manual_runs import next_repeat
from jobguard.runs import claim_endings
from jobguard.runs.claims import Claimed
from jobguard.runs.records.run import Verdict
from jobguard.runs.transaction_parts import Transaction
from tests.celery.stage import ANN, START, Stage, concerns, job, operators


def success(stage: Stage, claimed: Claimed, traceback: str = "") -> Transaction[object]:
    record = claimed.open.record
    attempt = stage.attempt(record)
    done = record.ended(Verdict.RAN, finished=stage.now, nonce=attempt.nonce, host="h2", pid=8)
    how = {"attempt": attempt, "traceback": traceback, "counts_late": True, "is_complete": True}
    return claim_endings.finish(stage.keys, record.occurrence, token=claimed.token, done=done, **how)  # type: ignore[arg-type,return-value]


def superseded(stage: Stage, reruns: int) -> tuple[Claimed, Transaction[object]]:
    """Let the beat give up the first attempt. Return it, with the outcome that its worker has yet to send."""
    leader = stage.term(job(reruns=reruns))
    stage.at(60)
    leader.plan_due()
    first = stage.claim(1)
    outcome = success(stage, first)
    stage.lapse(1)
    stage.recover(leader)
    return first, outcome


def doubled(stage: Stage) -> list[observe.Concern]:
    return [concern for concern in concerns(stage) if concern.kind is Kind.DONE_TWICE]


def test_a_rerun_and_a_late_finish_are_two_for_a_day(stage: Stage) -> None:
    _, late = superseded(stage, reruns=1)
    rerun = stage.claim(1, n=2)
    for _ in range(2):
        late.send(stage.client)
    assert doubled(stage) == []
    success(stage, rerun).send(stage.client)
    (problem,) = doubled(stage)
    assert problem.is_trouble
    assert "was done twice: by h1 pid 7, and by h2 pid 8." in problem.text
    assert [(done.verdict, done.n) for done in stage.done()] == [(Verdict.RAN, 2)]
    stage.at(60 + 86_400)
    assert doubled(stage) == []


def test_a_repeat_and_a_late_finish_are_two(stage: Stage) -> None:
    first, late = superseded(stage, reruns=0)
    with operators(stage) as client:
        repeat = next_repeat(client, run_id(first.open.record.occurrence), actor=ANN)
    success(stage, stage.claim((repeat.nominal - START) / timedelta(minutes=1))).send(stage.client)
    assert doubled(stage) == []
    late.send(stage.client)
    assert len(doubled(stage)) == 1


@pytest.mark.parametrize(
    ("verdict", "error", "twice"),
    [(Verdict.UNRECORDED, "", 1), (Verdict.UNRECORDED, "it broke", 0), (Verdict.FAILED, "it broke", 0)],
)
def test_a_rerun_has_done_the_work_unless_it_has_an_error(
    stage: Stage, verdict: Verdict, error: str, twice: int
) -> None:
    _, late = superseded(stage, reruns=1)
    rerun = stage.claim(1, n=2)
    done = replace(rerun.open.record.ended(verdict, finished=stage.now, nonce="b"), error=error)
    claim_endings.finish(stage.keys, done.occurrence, token=rerun.token, done=done).send(stage.client)
    late.send(stage.client)
    assert len(doubled(stage)) == twice


@pytest.mark.parametrize("has_lapsed", [False, True])
@pytest.mark.parametrize("rewrites_attempt", [False, True])
def test_an_outcome_that_is_sent_twice_is_no_late_finish(
    stage: Stage, has_lapsed: bool, rewrites_attempt: bool
) -> None:
    leader = stage.term()
    stage.at(60)
    leader.plan_due()
    outcome = success(stage, stage.claim(1), traceback="a note" if rewrites_attempt else "")
    if has_lapsed:
        stage.lapse(1)
    assert outcome.send(stage.client) == outcome.send(stage.client)
    assert not stage.client.prefix(stage.keys.prefix("late-finishes")).kvs
