"""A run whose worker is silent is reported as lost at once, but stays open for its outcome."""

from datetime import timedelta

import pytest
from msgspec.structs import replace

from jobguard import observe
from jobguard.observe.ids import run_id
from jobguard.observe.problems import Kind
from jobguard.operate.manual_runs import next_repeat
from jobguard.runs import claim_endings, claims
from jobguard.runs.claims import Claimed
from jobguard.runs.records.encoding import first_readable
from jobguard.runs.records.run import Attempt, Outcome, Verdict
from jobguard.runs.recovery import OUTCOME_WAIT
from tests.celery.stage import ANN, START, Stage, concerns, job, operators

HOUR_S = 3600
GIVEN_UP_S = HOUR_S + 30


class Silent:
    """The beat has just given up asking the worker of a spared body."""

    def __init__(self, stage: Stage, every_s: int = HOUR_S, **policy: object) -> None:
        self.stage = stage
        self.job = job("work", every_s, 0, **policy)
        stage.at(HOUR_S - 1)
        self.leader = stage.term(self.job)
        stage.at(HOUR_S)
        self.leader.plan_due()
        (self.record,) = stage.open()
        self.run = self.record.occurrence
        self.attempt = Attempt(n=1, r=0, host="h", pid=7, nonce="a", since=stage.now, spared_s=15.0)
        claimed = claims.claim(stage.keys, self.run, self.attempt, lease=0).send(stage.client)
        assert isinstance(claimed, Claimed)
        self.token = claimed.token
        stage.lapse(60)
        self.recover_at(GIVEN_UP_S)

    def recover_at(self, seconds: float) -> None:
        self.stage.at(seconds)
        self.stage.recover(self.leader)

    def finish(self) -> None:
        done = self.record.ended(Verdict.RAN, finished=self.stage.now, nonce="a")
        claim_endings.finish(
            self.stage.keys,
            self.run,
            token=self.token,
            done=done,
            attempt=self.attempt,
            counts_late=True,
            is_complete=True,
        ).send(self.stage.client)

    def verdicts(self) -> list[Verdict]:
        return [done.verdict for done in self.stage.done()]

    def problem(self) -> observe.Concern:
        (concern,) = concerns(self.stage)
        return concern


@pytest.fixture
def silent(stage: Stage) -> Silent:
    return Silent(stage)


def test_the_loss_is_urgent_at_once_and_no_repeat_is_advised(silent: Silent) -> None:
    problem = silent.problem()
    assert (silent.verdicts(), problem.kind, problem.urgent) == ([], Kind.LOST, True)
    assert "03:05:30 UTC, the outcome still counts." in problem.text
    assert "do not repeat the run yet" in problem.fix
    assert "runs again" not in problem.fix


def test_an_outcome_that_arrives_after_two_minutes_is_a_success(silent: Silent) -> None:
    silent.recover_at(GIVEN_UP_S + 120)
    silent.finish()
    assert (silent.verdicts(), concerns(silent.stage)) == ([Verdict.RAN], [])


def test_without_an_outcome_the_same_problem_becomes_final_and_advises_a_repeat(silent: Silent) -> None:
    before = silent.problem()
    silent.recover_at(GIVEN_UP_S + OUTCOME_WAIT.total_seconds() - 1)
    assert silent.verdicts() == []
    silent.recover_at(GIVEN_UP_S + OUTCOME_WAIT.total_seconds())
    after = silent.problem()
    assert (silent.verdicts(), after.cause, after.since) == ([Verdict.LOST], before.cause, before.since)
    assert "runs again" in after.fix


def test_the_lost_attempt_has_ended_when_its_run_has(silent: Silent) -> None:
    silent.recover_at(GIVEN_UP_S + OUTCOME_WAIT.total_seconds())
    (done,) = silent.stage.done()
    attempt = first_readable([silent.stage.client.get(silent.stage.keys.attempt(silent.run, 1))], Attempt)
    assert attempt
    assert attempt.ended == done.finished < silent.stage.now


def test_a_success_after_the_verdict_changes_no_verdict_but_ends_the_advice_to_repeat(silent: Silent) -> None:
    silent.recover_at(GIVEN_UP_S + OUTCOME_WAIT.total_seconds())
    silent.finish()
    problem = silent.problem()
    assert (silent.verdicts(), problem.kind) == ([Verdict.LOST], Kind.UNRECORDED)
    assert "runs again" not in problem.fix


def test_a_known_death_is_final_at_once(silent: Silent) -> None:
    stage = silent.stage
    died = replace(silent.attempt, outcome=Outcome.LOST, error="killed")
    claim_endings.abandon(stage.keys, silent.run, token=silent.token, attempt=died).send(stage.client)
    stage.recover(silent.leader)
    assert [done.detail for done in stage.done()] == ["killed"]


@pytest.mark.parametrize("overlap", ["skip", "queue-one"])
def test_the_next_run_does_not_wait(stage: Stage, overlap: str) -> None:
    silent = Silent(stage, every_s=60, overlap=overlap)
    stage.at(HOUR_S + 60)
    silent.leader.plan_due()
    assert silent.verdicts() == [Verdict.LOST]
    # A run that takes turns is always sent by the round that follows its plan.
    if overlap == "queue-one":
        stage.recover(silent.leader)
    assert stage.sent[-1] == ("03:01:00", 1, 0)
    stage.claim(61)


def test_a_new_leader_makes_way_in_its_first_round_also_after_an_outage(stage: Stage) -> None:
    silent = Silent(stage, every_s=60, overlap="queue-one")
    stage.at(HOUR_S + 60)
    successor = stage.term(silent.job)
    successor.plan_due()
    stage.recover(successor, after_outage=True)
    assert (silent.verdicts(), stage.sent[-1]) == ([Verdict.LOST], ("03:01:00", 1, 0))


def test_a_next_run_that_may_overlap_leaves_it_open(stage: Stage) -> None:
    silent = Silent(stage, every_s=60, overlap="allow")
    stage.at(HOUR_S + 60)
    silent.leader.plan_due()
    stage.recover(silent.leader)
    silent.finish()
    assert (silent.verdicts(), stage.sent[-1]) == ([Verdict.RAN], ("03:01:00", 1, 0))


def test_a_trigger_is_warned_that_the_run_may_still_be_running(silent: Silent) -> None:
    with operators(silent.stage) as client:
        (warning,) = {observe.overlap(client, "work"), observe.job(client, "work").overlap}
    assert ("may still be running" in warning, "skipped" in warning) == (True, False)


def test_a_repeat_makes_the_loss_final(silent: Silent) -> None:
    with operators(silent.stage) as client:
        repeat = next_repeat(client, run_id(silent.run), actor=ANN)
    silent.finish()
    assert silent.verdicts() == [Verdict.LOST]
    assert [run.occurrence for run in silent.stage.open()] == [repeat]
    assert silent.stage.attempt(silent.record).outcome == Outcome.LOST


def test_a_body_that_is_still_running_gets_its_claim_back_and_a_new_wait(silent: Silent) -> None:
    stage = silent.stage
    assert claim_endings.regain(stage.keys, silent.run, silent.attempt.as_active(), 0).send(stage.client)
    assert concerns(stage) == []
    stage.lapse(60)
    silent.recover_at(GIVEN_UP_S + 1000)
    (record,) = stage.open()
    assert record.presumed_lost
    assert record.presumed_lost.until == START + timedelta(seconds=GIVEN_UP_S + 1000) + OUTCOME_WAIT
