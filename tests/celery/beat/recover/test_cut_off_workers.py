"""What the leading beat does with a lapsed attempt whose body may have outlived its lease."""

import itertools
import math
from collections.abc import Callable
from dataclasses import replace
from types import SimpleNamespace
from typing import Any

import pytest

from jobguard.celery.ask_workers import Question, Reply
from jobguard.celery.beat.recover import cut_off_workers
from jobguard.celery.beat.recover.cut_off_workers import CutOffWorkers
from jobguard.etcd import wire
from jobguard.etcd.txn import delete_op, put_op
from jobguard.runs import claim_endings, claims
from jobguard.runs.records.run import Attempt, Verdict
from jobguard.system.clock import boottime
from tests.celery.stage import Stage, job
from tests.harness.workers import until

SPARED_S = 10


class Lapsed:
    """A run whose worker's lease has expired. Each question to that worker takes a second."""

    def __init__(self, stage: Stage, monkeypatch: pytest.MonkeyPatch, reruns: int = 0) -> None:
        self.stage, self.leader = stage, stage.term(job(reruns=reruns))
        self.answer: Callable[[], dict[str, Any]] = dict
        stage.at(60)
        self.leader.plan_due()
        (self.record,) = stage.open()
        self.run = self.record.occurrence
        self.attempt = Attempt(
            n=1, r=0, host="h", pid=7, nonce="a", since=stage.now, worker="w", spared_s=float(SPARED_S)
        )
        claims.claim(stage.keys, self.run, self.attempt, lease=0).send(stage.client)
        stage.lapse(1)
        monkeypatch.setattr(cut_off_workers, "time", SimpleNamespace(monotonic=itertools.count().__next__))
        monkeypatch.setattr(Question, "ask", lambda *_, **__: self._replies())
        self.replies_are_late_s = 0.0
        self.quiet_s = math.inf
        self.asking = CutOffWorkers(None, self.leader.store, lambda: self.quiet_s)
        self.recovery = replace(stage.term_of(self.leader).recovery, cut_off=self.asking)

    def _replies(self) -> dict[str, Reply]:
        asked_at = boottime() - self.replies_are_late_s
        return {worker: Reply(answer, asked_at) for worker, answer in self.answer().items()}

    def rounds(self, count: int) -> None:
        for _ in range(count):
            self.recovery.round()
            until(lambda: not self.asking._probe.is_open(), "the question has ended")


@pytest.fixture
def lapsed(stage: Stage, monkeypatch: pytest.MonkeyPatch) -> Lapsed:
    return Lapsed(stage, monkeypatch)


def test_a_silent_worker_gets_the_time_to_stop_the_body_and_the_next_run_waits(lapsed: Lapsed) -> None:
    stage = lapsed.stage
    stage.at(120)
    lapsed.leader.plan_due()
    claims.wait(stage.keys, stage.reject(2).waiting).send(stage.client)  # type: ignore[arg-type]
    lapsed.rounds(SPARED_S + 1)
    assert (stage.done(), len(stage.sent)) == ([], 2)
    lapsed.rounds(2)
    assert [each.verdict for each in stage.done()] == [Verdict.LOST]
    assert stage.sent[2:] == [("02:02:00", 1, 0)]


@pytest.mark.slow
def test_a_beat_without_the_broker_waits_longer_but_not_forever(lapsed: Lapsed) -> None:
    def refuse() -> dict[str, Any]:
        raise ConnectionRefusedError

    lapsed.answer = refuse
    lapsed.rounds(5 * SPARED_S)
    assert [bool(each.presumed_lost) for each in lapsed.stage.open()] == [False]
    lapsed.rounds(6 * SPARED_S)
    assert [bool(each.presumed_lost) for each in lapsed.stage.open()] == [True]


def test_a_rerun_waits_for_no_answer(stage: Stage, monkeypatch: pytest.MonkeyPatch) -> None:
    """A beat of 0.3.0 does the same. So a body with a rerun must not live on its worker's answers alone."""
    Lapsed(stage, monkeypatch, reruns=1).rounds(1)
    assert stage.sent[-1] == ("02:01:00", 2, 0)


def test_a_beat_that_the_worker_may_not_know_asks_before_a_rerun(
    stage: Stage, monkeypatch: pytest.MonkeyPatch
) -> None:
    lapsed = Lapsed(stage, monkeypatch, reruns=1)
    lapsed.quiet_s = 2 * SPARED_S
    lapsed.rounds(1)
    lapsed.quiet_s = math.inf
    lapsed.rounds(2)
    assert stage.sent[-1] == ("02:01:00", 1, 0)
    lapsed.rounds(1)
    assert stage.sent[-1] == ("02:01:00", 2, 0)


def test_a_beat_keeps_its_promise_however_long_the_worker_is_silent(
    stage: Stage, monkeypatch: pytest.MonkeyPatch
) -> None:
    lapsed = Lapsed(stage, monkeypatch, reruns=1)
    lapsed.quiet_s = SPARED_S - 1
    lapsed.rounds(3 * SPARED_S)
    assert stage.sent[-1] == ("02:01:00", 1, 0)
    lapsed.quiet_s = SPARED_S
    lapsed.rounds(1)
    assert stage.sent[-1] == ("02:01:00", 2, 0)


def test_a_claim_that_was_given_back_is_not_lost(lapsed: Lapsed) -> None:
    """That step also deletes the key of its pool process, which belongs to no run."""
    keys = lapsed.stage.keys
    goes = (delete_op(keys.attempt(lapsed.run, 1, 0)), delete_op(keys.child(1, "7-abc")))
    lapsed.answer = lambda: {"w": {"a": wire.encode(wire.TxnRequest(success=goes)).decode()}}
    lapsed.rounds(1)
    assert lapsed.stage.client.get(keys.attempt(lapsed.run, 1, 0)) is None


def test_the_outcome_counts_although_the_beat_holds_the_claim(lapsed: Lapsed) -> None:
    stage, lapsed.answer = lapsed.stage, lambda: {"w": {"a": ""}}
    lapsed.rounds(2 * SPARED_S)
    assert stage.client.get(stage.keys.active(lapsed.run))
    done = lapsed.record.ended(Verdict.RAN, nonce="a", finished=stage.now)
    step = claim_endings.finish(
        stage.keys, lapsed.run, token=1, done=done, attempt=lapsed.attempt, counts_late=True
    )
    step.send(stage.client)
    assert (stage.done(), stage.client.get(stage.keys.active(lapsed.run))) == ([done], None)


def test_an_answer_cannot_write_keys_outside_its_run(
    lapsed: Lapsed, caplog: pytest.LogCaptureFixture
) -> None:
    stage, key = lapsed.stage, lapsed.stage.keys.schedule("other")
    ending = wire.encode(wire.TxnRequest(success=(put_op(key, b"{}"),))).decode()
    lapsed.answer = lambda: {"w": {"a": ending}}
    lapsed.rounds(SPARED_S + 2)
    assert stage.client.get(key) is None
    assert "cannot record the answer of w" in caplog.text
    assert [bool(each.presumed_lost) for each in stage.open()] == [True]


def test_an_earlier_silence_does_not_count_after_the_worker_has_had_its_claim_again(lapsed: Lapsed) -> None:
    stage = lapsed.stage
    lapsed.rounds(SPARED_S - 1)
    claim_endings.regain(stage.keys, lapsed.run, lapsed.attempt.as_active(), 0).send(stage.client)
    lapsed.rounds(1)
    stage.lapse(1)
    lapsed.rounds(SPARED_S)
    assert stage.done() == []


@pytest.mark.parametrize(("late_s", "is_held"), [(3, True), (SPARED_S, False)])
def test_a_late_reply_keeps_the_claim_unless_it_is_older_than_the_time_that_it_would_give(
    lapsed: Lapsed, late_s: float, is_held: bool
) -> None:
    lapsed.answer = lambda: {"w": {"a": ""}}
    lapsed.replies_are_late_s = late_s
    lapsed.rounds(1)
    assert bool(lapsed.stage.client.get(lapsed.stage.keys.active(lapsed.run))) is is_held
