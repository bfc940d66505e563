"""Which Commit messages are held back, and which are sent at once."""

import asyncio
from collections import defaultdict
from typing import Any, cast

from jobguard_store.cluster.hold_back_commits import Outgoing
from jobguard_store.cluster.messages import AskReply, Question
from jobguard_store.cluster.transport import Transport
from jobguard_store.counters import Traffic
from jobguard_store.raft.messages import AppendEntries, Commit, EntryId, Heartbeat
from tests.harness.members import eventually


class Posted:
    """A fake transport that records the posted messages."""

    def __init__(self) -> None:
        self.messages: list[Any] = []
        self.flushes = 0
        self.traffic = defaultdict[int, Traffic](Traffic)

    def post(self, message: Any) -> bool:
        self.messages.append(message)
        return True

    def flush(self) -> None:
        self.flushes += 1


def commit(index: int, to: int = 2) -> Commit:
    return Commit(sender=1, to=to, term=1, commit=index)


def append(index: int, to: int = 2) -> AppendEntries:
    return AppendEntries(sender=1, to=to, term=1, previous=EntryId(1, index), entries=(), commit=index)


def ask_reply(to: int = 2) -> AskReply:
    return AskReply(sender=1, to=to, context=1, question=Question.BARRIER, index=5)


def outgoing() -> tuple[Outgoing, Posted]:
    posted = Posted()
    return Outgoing(cast(Transport, posted)), posted


async def test_an_append_replaces_a_commit_that_is_held_back() -> None:
    messages, posted = outgoing()
    messages.post(commit(5))
    messages.post(append(6))
    await eventually(lambda: posted.flushes)
    assert posted.messages == [append(6)]


async def test_without_an_append_the_newest_commit_is_sent_after_a_moment() -> None:
    messages, posted = outgoing()
    messages.post(commit(5))
    messages.post(commit(6))
    messages.post(commit(6, to=3))
    assert posted.messages == []
    await eventually(lambda: posted.flushes)
    assert posted.messages == [commit(6), commit(6, to=3)]


async def test_a_peer_that_waits_for_a_commit_gets_it_at_once() -> None:
    messages, posted = outgoing()
    messages.awaited(2, 6)
    messages.post(commit(5))
    messages.post(commit(6))
    assert posted.messages == [commit(5), commit(6)]
    messages.post(commit(7))
    assert len(posted.messages) == 2
    messages.post(ask_reply())
    assert posted.messages[2:] == [commit(7), ask_reply()]


async def test_nothing_else_is_held_or_reordered() -> None:
    messages, posted = outgoing()
    beat = Heartbeat(sender=1, to=2, term=1, commit=5, context=0)
    messages.post(commit(5))
    for message in (beat, ask_reply(to=3), append(5, to=3)):
        messages.post(message)
    assert posted.messages == [beat, ask_reply(to=3), append(5, to=3)]
    await asyncio.sleep(0)
