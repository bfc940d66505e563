"""One candidate leads at a time. Others wait for their turn or observe."""

import itertools
import sys
import threading
from concurrent.futures import ThreadPoolExecutor
from datetime import UTC, datetime, timedelta
from types import FrameType
from typing import Any

import msgspec
import pytest

from jobguard.client import Client, put_op
from jobguard.election import Election
from jobguard.errors import NotHolder, OutcomeUnknown, Unavailable
from jobguard.lock import Seat, holders
from jobguard.locking import lock_queue
from jobguard.locking.blocks import Wait
from jobguard.locking.lock_queue import Place
from jobguard.session import Session, spare_sessions
from jobguard.watch import Batch, Watch
from tests.harness.compaction import compact
from tests.harness.patience import in_time
from tests.harness.ports import REFUSING
from tests.harness.stores import eventually


def test_one_candidate_leads_and_others_see_its_value(client: Client, other: Client) -> None:
    ours, theirs = client.election("beat"), other.election("beat")
    assert ours.leader() is None
    assert ours.campaign("host-1")
    assert ours.campaign("again")  # we lead already: nothing to do
    assert not theirs.campaign("host-2", timeout=0.05)
    leader = theirs.leader()
    assert leader is not None
    assert (leader.contender.value, leader.contender.kind) == ("host-1", "election")
    assert (leader.key, leader.token) == (ours.key, ours.create_revision)
    assert ours.is_leader()
    assert not theirs.is_leader()
    ours.resign()
    assert not ours.is_leader()
    assert theirs.leader() is None


def test_the_next_candidate_leads_when_the_leader_resigns(client: Client, other: Client) -> None:
    ours, theirs = client.election("beat"), other.election("beat")
    ours.campaign()
    first = ours.create_revision
    waiting = threading.Thread(target=theirs.campaign)
    waiting.start()
    eventually(lambda: candidates(client) == 2)
    ours.resign()
    waiting.join(30)
    assert theirs.is_leader()
    assert theirs.create_revision > first
    theirs.resign()


def test_resigning_ends_a_campaign_at_once(client: Client, other: Client) -> None:
    with client.election("beat"):
        candidate = other.election("beat", ttl=300)  # at each third of it, it would look again by itself
        won: list[bool] = []
        waiting = threading.Thread(target=lambda: won.append(candidate.campaign()))
        waiting.start()
        eventually(lambda: candidates(client) == 2)
        candidate.resign()
        waiting.join(30)
        assert won == [False]
        assert candidates(client) == 1


@pytest.mark.slow
def test_a_candidate_does_not_wait_for_the_block_that_it_is_in(client: Client, other: Client) -> None:
    with client.election("beat") as leader:
        with pytest.raises(RuntimeError, match="election 'beat' is held by a `with` block around this one"):
            other.election("beat").campaign()
        assert not other.election("beat").campaign(timeout=0.05)
        lost = threading.Event()
        leader.session.on_lost(lost.set)
        other.revoke(leader.session.lease_id)
        in_time(lost.wait(30))
        assert leader.campaign()  # on a new lease


@pytest.mark.slow
def test_leadership_ends_with_its_lease(client: Client, other: Client) -> None:
    leader = client.election("beat", ttl=4)
    leader.campaign()
    lost = threading.Event()
    leader.session.on_lost(lost.set)
    other.revoke(leader.session.lease_id)
    in_time(lost.wait(30))
    assert not leader.is_leader()
    with pytest.raises(NotHolder):
        leader.check()
    assert leader.campaign(timeout=30)  # in the same process, on a new lease
    leader.check()
    leader.resign()


def test_a_candidate_does_not_wait_for_its_own_lost_lease(client: Client) -> None:
    """After an outage of the store the old lease may live there for another TTL."""
    candidate = client.election("beat", ttl=300)
    candidate.campaign()
    old = candidate.guard
    candidate.session._lose("as it is when the store does not answer")
    assert not candidate.is_leader()
    assert candidate.campaign(timeout=30)
    assert candidates(client) == 1
    assert not client.txn((old,)).succeeded  # what the old lead has yet to write is refused
    candidate.resign()


def test_a_candidate_does_not_wait_for_its_entry_whose_answer_was_lost(
    client: Client, monkeypatch: pytest.MonkeyPatch
) -> None:
    monkeypatch.setattr(Session, "discard", Session.abandon)  # the store is away again: no lease is revoked
    candidate = client.election("beat", ttl=300)
    heard = client.txn_known

    def unheard(*args: Any) -> Any:
        heard(*args)
        raise OutcomeUnknown("its answer was lost")

    with monkeypatch.context() as patched:
        patched.setattr(client, "txn_known", unheard)
        with pytest.raises(OutcomeUnknown):
            candidate.campaign()
    assert candidates(client) == 1
    assert candidate.campaign(timeout=30)
    assert candidates(client) == 1
    candidate.resign()


def test_only_the_first_campaign_fails_if_the_store_is_down(
    client: Client, monkeypatch: pytest.MonkeyPatch
) -> None:
    """So a loop around an election's block outlasts the outage that has ended its leadership."""
    monkeypatch.setattr("jobguard.locking.waiting._PAUSE_S", 0)
    election, enter, errors = client.election("beat"), Place.enter, [Unavailable("no node answers")]

    def in_an_outage(*args: Any, **options: Any) -> Place | None:
        if errors:
            raise errors.pop()
        return enter(*args, **options)

    monkeypatch.setattr(Place, "enter", in_an_outage)
    with pytest.raises(Unavailable):
        election.campaign()
    for _ in range(2):
        with election:
            assert election.is_leader()
            errors.append(Unavailable("no node answers"))
    with pytest.raises(Unavailable):
        election.campaign(timeout=600)


def test_what_a_leader_writes_is_fenced_by_its_key(client: Client, other: Client) -> None:
    old, new = client.election("beat", ttl=600), other.election("beat")
    old.campaign()
    guard = old.guard
    assert client.txn([guard], [put_op(client.key("plan"), "old")]).succeeded
    other.delete(old.key)
    new.campaign()
    assert old.is_leader()  # it cannot know yet
    assert not client.txn([guard], [put_op(client.key("plan"), "late")]).succeeded
    assert other.txn([new.guard], [put_op(client.key("plan"), "new")]).succeeded
    old.resign()
    assert new.is_leader()
    assert other.txn([new.guard]).succeeded
    new.resign()


def test_observers_see_each_leader_and_its_value(client: Client, other: Client) -> None:
    seen: list[str | None] = []
    election = other.election("beat")

    def watch() -> None:
        for seat in client.election("beat").observe():
            seen.append(None if seat is None else seat.contender.value)
            if seat is not None and seat.contender.value == "bye":
                return

    audience = threading.Thread(target=watch)
    audience.start()
    eventually(lambda: seen == [None])
    election.campaign("first")
    eventually(lambda: seen[-1] == "first")
    election.proclaim("bye")
    audience.join(30)
    assert seen == [None, "first", "bye"]
    election.resign()
    with pytest.raises(NotHolder):
        election.proclaim("too late")


def test_a_leader_leads_since_the_end_of_its_wait_whatever_it_proclaims(
    client: Client, other: Client, monkeypatch: pytest.MonkeyPatch
) -> None:
    monkeypatch.setattr(lock_queue, "SHORT_WAIT_S", 0)
    first, second = client.election("beat"), other.election("beat")
    first.campaign("first")
    with ThreadPoolExecutor(1) as pool:
        campaign = pool.submit(second.campaign, "second")
        eventually(lambda: holders(client, kind="election")[0].waiters)
        resigned = datetime.now(UTC)
        first.resign()
        assert campaign.result(30)
    leader = second.leader()
    assert leader is not None
    assert datetime.fromisoformat(leader.contender.since) >= resigned - timedelta(milliseconds=1)
    second.proclaim("third")
    now = second.leader()
    assert now is not None
    assert now.contender == msgspec.structs.replace(leader.contender, value="third")
    second.resign()


def test_after_a_compaction_observers_get_what_is_new_and_nothing_twice(
    client: Client, other: Client, monkeypatch: pytest.MonkeyPatch
) -> None:
    leader, polls = other.election("beat"), itertools.count()

    class ProclaimMeanwhile(Watch):
        def poll(self, timeout: float) -> Batch | None:
            if next(polls) == 1:  # the first finds that its revision is gone
                leader.proclaim("second")
            return super().poll(timeout)

    leader.campaign("first")
    told = (seat and seat.contender.value for seat in client.election("beat").observe())
    assert next(told) == "first"
    for value in "ab":
        client.put(client.key("k"), value)
    compact(client)
    monkeypatch.setattr("jobguard.election.Watch", ProclaimMeanwhile)
    assert next(told) == "second"
    leader.resign()


def test_resigning_twice_or_without_leading_does_nothing(client: Client) -> None:
    election = client.election("beat")
    election.resign()
    election.campaign()
    election.resign()
    election.resign()
    with pytest.raises(NotHolder):
        _ = election.key


def test_a_resignation_between_winning_and_knowing_it_holds(
    client: Client, monkeypatch: pytest.MonkeyPatch
) -> None:
    """A signal handler may run between any two steps of the campaign."""
    election = client.election("beat")
    real = Election.__setattr__

    def at_the_worst_moment(self: Election, name: str, value: object) -> None:
        real(self, name, value)
        if name == "_elected" and value is not None:
            self.resign()

    monkeypatch.setattr(Election, "__setattr__", at_the_worst_moment)
    assert not election.campaign()
    assert not election.is_leader()
    assert election.leader() is None
    assert sum(len(spare) for spare in spare_sessions(client).values()) == 1


def test_a_signal_may_strike_anywhere_in_a_resignation() -> None:
    """The signal's handler resigns too, and must not wait for a lock of the call that it interrupts."""
    client = Client(f"http://{REFUSING}")
    struck: list[int] = []

    def strike(at: int) -> bool:
        """Resign once more before line number `at`. Returns False if there are fewer lines."""
        election, lines = client.election("beat"), itertools.count()
        place = Place(client, None, "root", "key")  # type: ignore[arg-type]
        election._waiting = Wait()
        election._waiting.stop_with(place.cancel)
        place._watch = client.watch("key", start_revision=1)

        def trace(frame: FrameType, event: str, arg: object) -> Any:
            if event == "line" and next(lines) == at:
                election.resign()
            return trace

        sys.settrace(trace)
        try:
            election.resign()
        finally:
            sys.settrace(None)
        assert place._watch.poll(30) is None
        return next(lines) > at

    def strike_everywhere() -> None:
        struck.append(sum(1 for _ in itertools.takewhile(strike, itertools.count())))

    threading.Thread(target=strike_everywhere, daemon=True).start()
    eventually(lambda: struck, what="the end of all resignations")
    assert struck[0] > 20


def candidates(client: Client) -> int:
    seats: list[Seat] = []
    for queue in holders(client, "beat", kind="election"):
        seats += [queue.holder, *queue.waiters]
    return len(seats)


def test_a_forked_child_of_the_leader_does_not_lead(client: Client, monkeypatch: pytest.MonkeyPatch) -> None:
    with client.election("x", 600) as election, monkeypatch.context() as child:
        assert election.is_leader()
        child.setattr(election.session, "_pid", -1)
        assert not election.is_leader()
