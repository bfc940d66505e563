"""Every reader gives a run the same state, after each step of its life."""

from collections.abc import Iterator
from typing import Any

import msgspec
import pytest

from jobguard import observe
from jobguard.client import Client
from jobguard.runs import beat_transactions, claim_endings
from jobguard.runs.claims import Claimed
from jobguard.runs.records.run import Outcome
from tests.runs.world import TWO, World, retry

# The steps, the word that pages show, and the answers to claims of attempt 1, its retry, and attempt 2.
LIVES = [
    ("", None, "unknown unknown unknown"),
    ("plan", "waiting", "granted predecessor predecessor"),
    ("plan publish", "waiting", "granted predecessor predecessor"),
    ("plan claim", "running", "running predecessor predecessor"),
    ("plan claim give_back", "waiting", "granted predecessor predecessor"),
    ("plan claim expire", "lapsed", "claimed predecessor predecessor"),
    ("plan claim abandon", "lapsed", "claimed predecessor predecessor"),
    ("plan claim finish", "ran", "done done done"),
    ("plan claim retry", "retrying", "claimed granted predecessor"),
    ("plan claim retry claim", "running", "claimed running predecessor"),
    ("plan claim retry claim give_back", "retrying", "claimed granted predecessor"),
    ("plan claim retry claim expire", "lapsed", "claimed claimed predecessor"),
    ("plan claim retry claim abandon", "lapsed", "claimed claimed predecessor"),
    ("plan claim retry claim expire reopen", "waiting", "claimed claimed granted"),
    ("plan claim expire reopen", "waiting", "claimed superseded granted"),
    ("plan claim expire reopen publish", "waiting", "claimed superseded granted"),
    ("plan claim expire reopen claim", "running", "claimed superseded running"),
    ("plan claim expire reopen claim give_back", "waiting", "claimed superseded granted"),
    ("plan claim expire reopen claim expire", "lapsed", "claimed superseded claimed"),
]
ATTEMPTS = ((1, 0), (1, 1), (2, 0))


@pytest.fixture
def world(client: Client) -> World:
    return World(client)


@pytest.fixture
def reader(world: World) -> Iterator[Client]:
    with Client(world.client.urls, namespace=world.keys.namespace, timeout=30) as client:
        yield client


def live(world: World, steps: str) -> None:
    keys, run = world.keys, world.occurrence
    claimed: Any = None
    attempt: Any = None
    for step in steps.split():
        match step:
            case "plan":
                world.plan()
            case "publish":
                world.do(beat_transactions.mark_published(keys, world.fence, world.open(), TWO))
            case "claim":
                record = world.open().record
                attempt = world.attempt("n1", record.n, record.r)
                claimed = world.claimed("n1", n=record.n, r=record.r)
            case "give_back":
                world.do(claim_endings.give_back(keys, run, attempt=attempt, lease=0, delete_child=False))
            case "expire":
                world.client.delete(keys.active(run))
            case "abandon":
                lost = msgspec.structs.replace(attempt, outcome=Outcome.LOST)
                world.do(claim_endings.abandon(keys, run, token=claimed.token, attempt=lost))
            case "retry":
                world.do(retry(world, claimed))
            case "reopen":
                world.do(
                    beat_transactions.reopen(keys, world.fence, world.open(), attempt=None, not_before=TWO)
                )
            case "finish":
                world.finish(claimed)
            case _:
                raise ValueError(step)


@pytest.mark.parametrize(("steps", "word"), [(steps, word) for steps, word, _ in LIVES if word])
def test_lists_and_pages_show_the_state(world: World, reader: Client, steps: str, word: str) -> None:
    live(world, steps)
    (listed,) = observe.runs(reader).items
    assert listed.verdict == observe.run(reader, listed.id).verdict == word
    assert observe.runs(reader, verdict=word, stale=True).items == [listed]


@pytest.mark.parametrize(("steps", "answers"), [(steps, answers) for steps, _, answers in LIVES])
def test_only_the_open_attempt_can_be_claimed_and_only_once(client: Client, steps: str, answers: str) -> None:
    for (n, r), expected in zip(ATTEMPTS, answers.split(), strict=True):
        live(world := World(client), steps)
        answer = world.claim("another", n, r)
        assert ("granted" if isinstance(answer, Claimed) else answer.reason) == expected, (n, r)
