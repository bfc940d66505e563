"""What the Raft paper leaves open: flow control, hints, lists of messages, and the edges of the object."""

import dataclasses
import itertools
from typing import Any

import msgspec
import pytest

from jobguard_store.raft.configuration import Configuration, Member
from jobguard_store.raft.core import NotLeader, Raft, Role
from jobguard_store.raft.leader import Limits
from jobguard_store.raft.log import RaftLog
from jobguard_store.raft.messages import (
    MESSAGES,
    NOTHING,
    AppendEntries,
    AppendRefusal,
    Entry,
    EntryId,
    EntryKind,
    HardState,
    Heartbeat,
    HeartbeatReply,
    PreVote,
    PreVoteRequest,
    Snapshot,
    Vote,
)
from jobguard_store.raft.voters import Outcome, index_on_quorum, quorum_size, tally
from tests.store.raft.alone import (
    append,
    candidate,
    carry_out,
    finish,
    leader,
    log_of,
    node,
    of,
    reply,
    settled_leader,
    tell,
    vote_request,
)

# -- Majorities


def test_what_a_majority_holds() -> None:
    """Compare with the definition for up to five voters, wherever each of them is."""
    for voters in range(1, 6):
        for matches in itertools.product(range(4), repeat=voters):
            held = [index for index in range(4) if 2 * sum(match >= index for match in matches) > voters]
            assert index_on_quorum(matches) == max(held)


@pytest.mark.covers("R15")
def test_two_majorities_share_a_voter() -> None:
    for voters in range(1, 10):
        assert 2 * quorum_size(voters) > voters


def test_an_election_is_pending_until_it_cannot_turn() -> None:
    """Try all votes of up to five voters, and all that the silent ones may still say."""
    for voters in range(1, 6):
        for said in itertools.product((True, False, None), repeat=voters):
            votes = {voter: vote for voter, vote in enumerate(said) if vote is not None}
            silent = said.count(None)
            ends = {2 * (said.count(True) + more) > voters for more in range(silent + 1)}
            expected = Outcome.PENDING if len(ends) == 2 else Outcome.WON if ends == {True} else Outcome.LOST
            strangers = {voters: True, voters + 1: False}
            assert tally(votes | strangers, range(voters)) is expected


# -- Messages


def test_every_message_has_a_code_and_survives_the_wire() -> None:
    entries = (Entry(3, 2, EntryKind.NORMAL, b"\x00x"), Entry(4, 2, EntryKind.NOOP, b""))
    values: dict[str, Any] = {
        "sender": 1,
        "to": 2,
        "term": 3,
        "last": EntryId(2, 4),
        "previous": EntryId(2, 2),
        "hint": EntryId(1, 1),
        "entries": entries,
        "snapshot": Snapshot(EntryId(2, 4), Configuration((Member(1, True, b"\x00a"),), removed=(7,))),
    }
    for kind in MESSAGES:
        fields = {field.name: values.get(field.name, 1) for field in dataclasses.fields(kind)}
        if kind is AppendRefusal:
            fields["previous"] = 2
        for flag in {"granted", "at_leaders_wish"} & set(fields):
            fields[flag] = True
        message = kind(**fields)
        assert msgspec.msgpack.decode(msgspec.msgpack.encode(message), type=kind) == message


def test_neither_an_echo_nor_a_message_for_another_node_is_heard() -> None:
    raft = node()
    asked = vote_request(2, term=5, last=EntryId(9, 9))
    assert tell(raft, dataclasses.replace(asked, sender=1), dataclasses.replace(asked, to=3)) == []
    assert raft.term == 0


def test_answers_of_other_nodes_than_members_do_not_count() -> None:
    raft = candidate()
    carry_out(raft)
    tell(raft, Vote(sender=9, to=1, term=1, granted=True))
    assert raft.role is Role.CANDIDATE
    raft = settled_leader()
    raft.propose([b"x"])
    carry_out(raft)
    refusal = AppendRefusal(sender=9, to=1, term=1, previous=1, hint=NOTHING)
    beat = HeartbeatReply(sender=9, to=1, term=1, context=0)
    assert tell(raft, reply(raft, 9), refusal, beat) == []
    assert raft.commit_index == 1


def test_no_message_of_a_term_leaves_before_the_term_is_durable() -> None:
    raft = node()
    raft.step(append(EntryId(3, 3), term=4))
    ready = raft.ready()
    assert ready.messages == ()
    assert of(AppendRefusal, ready.messages_after_persist) != []
    raft.step(Heartbeat(sender=2, to=1, term=4, commit=0, context=5))
    later = raft.ready()
    assert later.messages == (), "the write is still under way, and this Ready has none of its own"
    assert of(HeartbeatReply, later.messages_after_persist) != []
    finish(raft, ready)
    raft.step(Heartbeat(sender=2, to=1, term=4, commit=0, context=6))
    assert of(HeartbeatReply, raft.ready().messages) != []


def test_unsent_promises_of_an_earlier_term_are_dropped() -> None:
    """It has acknowledged entries that a newer leader replaces before they are written."""
    raft = node()
    raft.step(append(NOTHING, log_of(1, 1), term=1))
    raft.step(append(NOTHING, log_of(2), term=2, sender=3))
    ready = raft.ready()
    assert [entry.term for entry in ready.entries] == [2]
    assert {message.term for message in ready.messages_after_persist} == {2}


def test_acknowledgements_of_one_turn_are_one_message() -> None:
    raft = node(term=1)
    entries = log_of(1, 1, 1)
    for i, entry in enumerate(entries):
        raft.step(append(EntryId(1 if i else 0, i), [entry], term=1))
    (answer,) = raft.ready().messages_after_persist
    assert answer == reply(raft, 2, match=3).__class__(sender=1, to=2, term=1, match=3)


# -- The object


def test_an_idle_node_asks_for_nothing() -> None:
    raft = settled_leader()
    tell(raft, HeartbeatReply(sender=2, to=1, term=1, context=0))
    assert not raft.has_ready()
    assert raft.ready().__class__(messages=()) == raft.ready()


def test_a_node_restarts_from_its_disk() -> None:
    raft = node(terms=(1, 1, 2), term=3, vote=2, applied=2)
    assert (raft.term, raft.voted_for, raft.last_index) == (3, 2, 3)
    assert (raft.commit_index, raft.applied_index) == (2, 2)
    assert not raft.has_ready(), "all of it is durable, and what is applied is applied"


def test_a_log_can_begin_after_a_base() -> None:
    raft = Raft(
        node_id=1,
        hard_state=HardState(4),
        log=RaftLog(EntryId(4, 10), [Entry(11, 4, EntryKind.NORMAL, b"x")], Configuration.of([1, 2, 3])),
        applied_index=10,
        random=node()._election_timer._random,
    )
    tell(raft, append(EntryId(4, 11), [Entry(12, 5, EntryKind.NORMAL, b"y")], term=5, commit=12))
    assert (raft.last_index, raft.commit_index) == (12, 12)


def test_a_long_backlog_is_applied_in_parts() -> None:
    raft = node(terms=[1] * 10, limits=Limits(committed=4))
    tell(raft, Heartbeat(sender=2, to=1, term=1, commit=0, context=0))
    raft.step(append(EntryId(1, 10), term=1, commit=10))
    parts = []
    while raft.has_ready():
        ready = raft.ready()
        parts.append(len(ready.committed))
        assert not raft.has_ready(), "the next part waits until this one is applied"
        finish(raft, ready)
    assert parts == [4, 4, 2]


@pytest.mark.covers("S11")
def test_followers_refuse_reads_and_proposals_and_name_the_leader() -> None:
    raft = node()
    for ask in (lambda: raft.propose([b"x"]), lambda: raft.read_index(1)):
        with pytest.raises(NotLeader) as refusal:
            ask()
        assert refusal.value.leader is None
    assert not raft.has_ready()


# -- Flow control


@pytest.mark.covers("R20")
def test_a_paused_follower_stops_nobody_else() -> None:
    raft = settled_leader(limits=Limits(in_flight=1))
    for item in (b"a", b"b", b"c"):
        raft.propose([item])
        carry_out(raft)
        tell(raft, reply(raft, 3))
    assert raft.commit_index == raft.last_index


def test_a_probe_goes_out_once_until_it_is_answered() -> None:
    raft = leader()
    raft.propose([b"a"])
    assert of(AppendEntries, carry_out(raft)) == []
    (again,) = of(AppendEntries, tell(raft, HeartbeatReply(sender=2, to=1, term=1, context=0)))
    assert (again.to, len(again.entries)) == (2, 2)


def test_a_late_refusal_changes_nothing() -> None:
    raft = settled_leader()
    raft.propose([b"a"])
    carry_out(raft)
    tell(raft, reply(raft, 2))
    late = AppendRefusal(sender=2, to=1, term=1, previous=1, hint=NOTHING)
    assert of(AppendEntries, tell(raft, late)) == []


def test_heartbeats_wait_neither_for_room_nor_for_the_disk() -> None:
    """They need no room in flight and no disk. A leader that cannot write goes on leading."""
    raft = settled_leader(limits=Limits(in_flight=1))
    raft.propose([b"a"])
    carry_out(raft)
    raft.propose([b"b"])
    raft.ready()  # .. and the disk never finishes
    raft.tick()
    assert {beat.to for beat in of(Heartbeat, raft.ready().messages)} == {2, 3}


# -- Reads


@pytest.mark.covers("R6")
def test_no_answer_of_an_earlier_term_confirms_a_read() -> None:
    raft = settled_leader()
    raft.read_index(1)
    (context,) = {beat.context for beat in of(Heartbeat, carry_out(raft))}
    tell(raft, append(NOTHING, term=2))
    assert raft.role is Role.FOLLOWER
    raft.step(HeartbeatReply(sender=3, to=1, term=1, context=context))
    assert not raft.has_ready()


# -- The election timer


def ticks_until_it_asks(raft: Raft) -> int:
    """Let time pass until the follower asks for an election."""
    ticks = 0
    while raft.role is Role.FOLLOWER:
        raft.tick()
        ticks += 1
    return ticks


@pytest.mark.parametrize(
    ("hint", "ticks"),
    [
        # The first asks when the others are just ready to grant it, and no other asks at the same time.
        (False, {(3, 1): 11, (3, 2): 13, (5, 1): 11, (5, 2): 13, (5, 3): 15, (5, 4): 17}),
        (True, {(3, 1): 0, (3, 2): 2, (5, 1): 0, (5, 2): 2, (5, 3): 4, (5, 4): 6}),
    ],
    ids=["silence", "closed connection"],
)
def test_voters_take_turns_to_follow_a_leader(hint: bool, ticks: dict[tuple[int, int], int]) -> None:
    asked = {}
    for voters, node_id in ticks:
        raft = Raft(
            node_id=node_id,
            hard_state=HardState(1),
            log=RaftLog(NOTHING, (), Configuration.of(range(1, voters + 1))),
            applied_index=0,
            random=node()._election_timer._random,
        )
        raft.step(Heartbeat(sender=voters, to=node_id, term=1, commit=0, context=0))
        if hint:
            raft.peer_lost(voters)
        asked[voters, node_id] = ticks_until_it_asks(raft)
    assert asked == ticks


def test_a_node_whose_turn_failed_waits_for_a_random_time() -> None:
    waited = set()
    for seed in range(100):
        raft = node(seed=seed)
        tell(raft, Heartbeat(sender=3, to=1, term=1, commit=0, context=0))
        for _ in range(11):
            raft.tick()
        refusals = [PreVote(sender=peer, to=1, term=1, granted=False) for peer in (2, 3)]
        carry_out(raft)
        tell(raft, *refusals)
        waited.add(ticks_until_it_asks(raft))
    assert waited == set(range(10, 20))


# -- Hints


def test_after_a_hint_pre_votes_and_their_votes_are_granted() -> None:
    raft = node(terms=(1,))
    tell(raft, append(EntryId(1, 1), term=1, sender=3))
    ask = PreVoteRequest(sender=2, to=1, term=2, last=EntryId(1, 1))
    assert [vote.granted for vote in of(PreVote, tell(raft, ask))] == [False]
    raft.peer_lost(3)
    carry_out(raft)
    assert tell(raft, vote_request(2, term=2, last=EntryId(1, 1))) == [], "no pre-vote announced it"
    assert [vote.granted for vote in of(PreVote, tell(raft, ask))] == [True]
    assert [vote.granted for vote in of(Vote, tell(raft, vote_request(2, term=2, last=EntryId(1, 1))))] == [
        True
    ]


def test_another_peers_loss_means_nothing_to_a_follower() -> None:
    raft = node()
    tell(raft, Heartbeat(sender=2, to=1, term=1, commit=0, context=0))
    raft.peer_lost(3)
    assert not raft.has_ready()
    assert raft.leader == 2


def test_a_candidate_ignores_hints() -> None:
    raft = candidate()
    carry_out(raft)
    raft.peer_lost(2)
    assert not raft.has_ready()


# -- A disk slower than an election timeout


@pytest.mark.parametrize("voters", [1, 3])
def test_a_candidate_whose_disk_is_slow_stays_in_its_term(voters: int) -> None:
    raft = candidate(voters=voters) if voters > 1 else node(voters=1)
    while raft.role is not Role.CANDIDATE:
        raft.tick()
    term, ready = raft.term, raft.ready()
    for _ in range(100):  # many election timeouts: each would give up a vote that was nearly durable
        raft.tick()
        assert (raft.role, raft.term, raft.has_ready()) == (Role.CANDIDATE, term, False)
    finish(raft, ready)
    tell(raft, *(Vote(sender=peer, to=1, term=term, granted=True) for peer in range(2, voters + 1)))
    assert (raft.role, raft.term) == (Role.LEADER, term)


def test_a_candidate_waits_an_election_timeout_for_the_others_once_its_vote_is_durable() -> None:
    raft = candidate(election_ticks=10)
    ready = raft.ready()
    for _ in range(100):
        raft.tick()
    finish(raft, ready)
    for _ in range(9):
        raft.tick()
        assert raft.role is Role.CANDIDATE
    for _ in range(10):
        raft.tick()
    assert raft.role is Role.PRE_CANDIDATE


def test_a_candidate_whose_disk_is_slow_votes_for_a_faster_one() -> None:
    raft = candidate()
    slow = raft.ready()
    votes = of(Vote, tell(raft, vote_request(term=raft.term + 1, last=raft.log.last)))
    assert [vote.granted for vote in votes] == [True]
    finish(raft, slow)
    assert (raft.role, raft.term) == (Role.FOLLOWER, slow.hard_state.term + 1)
