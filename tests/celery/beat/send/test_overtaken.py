"""A beat that has resigned holds a run back only if the store shows that others have dealt with it."""

import msgspec
import pytest

from jobguard.celery.beat.leader_store import LeaderStore
from jobguard.celery.beat.send.overtaken import is_overtaken
from jobguard.errors import Unavailable
from jobguard.runs.records.encoding import encode
from jobguard.runs.records.run import Ground, Open, Verdict
from jobguard.runs.whereabouts import Workers
from tests.celery.stage import Stage, job


@pytest.fixture
def store(stage: Stage) -> LeaderStore:
    leader = stage.term(job())
    stage.at(60)
    leader.plan_due()
    return leader.store


@pytest.fixture
def run(stage: Stage, store: LeaderStore) -> Open:
    (opened,) = stage.open()
    return opened


@pytest.mark.parametrize(
    ("change", "expected"), [({"unguarded": "w9@old"}, False), ({"published": 2}, True), ({"n": 2}, True)]
)
def test_an_open_run_is_overtaken_once_it_has_been_sent(
    stage: Stage, store: LeaderStore, run: Open, change: dict[str, object], expected: bool
) -> None:
    stage.client.put(stage.keys.open(run.occurrence), encode(msgspec.structs.replace(run, **change)))
    assert is_overtaken(store, run) is expected


def test_a_claim_shows_that_before_the_successor_has_noted_it(
    stage: Stage, store: LeaderStore, run: Open
) -> None:
    assert not is_overtaken(store, run)
    stage.claim(1)
    assert is_overtaken(store, run)


@pytest.mark.parametrize(
    ("verdict", "ground"),
    [
        (Verdict.RAN, ""),
        (Verdict.LATE, Ground.NO_WORKER),
        (Verdict.UNCLAIMED, Ground.BROADCAST),
        (Verdict.UNCLAIMED, Ground.OTHER),
    ],
)
def test_an_ended_run_is_overtaken(
    stage: Stage, store: LeaderStore, run: Open, verdict: Verdict, ground: str
) -> None:
    done = run.ended(verdict, ground=ground, finished=stage.now, nonce="successor")
    stage.client.delete(stage.keys.open(run.occurrence))
    stage.client.put(stage.keys.done(run.occurrence), encode(done))
    assert is_overtaken(store, run)


@pytest.mark.parametrize("has_sent", [True, False])
def test_a_run_that_was_left_to_plain_workers_is_overtaken_only_if_the_successor_has_sent_it(
    stage: Stage, monkeypatch: pytest.MonkeyPatch, has_sent: bool
) -> None:
    hourly = job(every_s=3600, start_deadline=120)
    blocked = stage.term(hourly)
    monkeypatch.setattr(blocked.dispatcher, "dispatch_all", lambda _: None)
    stage.at(3600)
    blocked.plan_due()
    (run,) = stage.open()
    successor = stage.term(hourly)
    first = Workers.GUARDED if has_sent else Workers.MIXED
    for seconds, workers in ((3640, first), (3680, Workers.MIXED), (3730, Workers.MIXED)):
        stage.fleet.state = workers
        stage.at(seconds)
        stage.recover(successor)
    assert [done.verdict for done in stage.done()] == [Verdict.UNCLAIMED]
    assert bool(stage.sent) is is_overtaken(blocked.store, run) is has_sent


def test_a_run_is_sent_if_the_store_does_not_answer(
    store: LeaderStore, run: Open, monkeypatch: pytest.MonkeyPatch
) -> None:
    def fail(**_: object) -> None:
        raise Unavailable("no node answers")

    with monkeypatch.context() as patch:
        patch.setattr(store.client, "txn", fail)
        assert not is_overtaken(store, run)
