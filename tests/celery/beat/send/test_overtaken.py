"""A beat that has resigned holds a run back only if the store shows that others have dealt with it."""

import msgspec
import pytest

from jobguard.celery.beat.leader_store import LeaderStore
from jobguard.celery.beat.send.overtaken import is_overtaken
from jobguard.errors import Unavailable
from jobguard.runs.records.encoding import encode
from jobguard.runs.records.run import Ground, Open, Verdict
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
    ("verdict", "ground", "expected"),
    [
        (Verdict.RAN, "", True),
        (Verdict.LATE, Ground.NO_WORKER, True),
        (Verdict.UNCLAIMED, Ground.BROADCAST, True),
        (Verdict.UNCLAIMED, "", False),
    ],
)
def test_an_ended_run_is_overtaken_unless_it_was_left_to_plain_workers(
    stage: Stage, store: LeaderStore, run: Open, verdict: Verdict, ground: str, expected: bool
) -> None:
    done = run.ended(verdict, ground=ground, finished=stage.now, nonce="successor")
    stage.client.delete(stage.keys.open(run.occurrence))
    stage.client.put(stage.keys.done(run.occurrence), encode(done))
    assert is_overtaken(store, run) is expected


def test_a_run_is_sent_if_the_store_does_not_answer(
    store: LeaderStore, run: Open, monkeypatch: pytest.MonkeyPatch
) -> None:
    def fail(**_: object) -> None:
        raise Unavailable("no node answers")

    with monkeypatch.context() as patch:
        patch.setattr(store.client, "txn", fail)
        assert not is_overtaken(store, run)
