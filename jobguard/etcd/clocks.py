"""Read the store's clock from its answers. It is the clock that most of its nodes agree on.

A clock is kept as its distance from this host's `boottime`, which is never set and also counts while the host
sleeps. So a reading stays valid when this host's wall clock jumps, and the jump shows at once.
"""

import logging
import time
from collections.abc import Iterable, Iterator
from contextlib import suppress
from email.utils import parsedate_to_datetime
from functools import lru_cache
from typing import NamedTuple, Self

import msgspec

from jobguard.errors import ConfigurationError
from jobguard.etcd import wire
from jobguard.etcd.endpoints import Address, Endpoints, Node
from jobguard.etcd.http import AnswerLost, Endpoint, NotConnected
from jobguard.system.clock import boottime
from jobguard.system.threads import write_log

log = logging.getLogger("jobguard.client")

AGREE_S = 2.0
"""Two clocks agree if they differ by no more than this. The store's answers have whole seconds."""

_DATE_LAG_S = 1.1
"""How far an answer's Date may be behind the store's clock: it has whole seconds, and a node may renew
it only every tenth of a second."""

_CLOCKS_KEPT_S = 10.0
"""While some clocks disagree, the nodes are asked for theirs this often."""
_CLOCK_TIMEOUT_S = 0.5
# A load balancer gets so many new connections, which reach most of the nodes behind it.
_BALANCED_ASKS = 6


class Clock(NamedTuple):
    """The least and the most by which a wall clock can be ahead of this host's `boottime`, in seconds."""

    least: float
    most: float

    @classmethod
    def of_answer(cls, date: bytes, asked: float, answered: float) -> Self:
        """Read an answer's Date. `asked` and `answered` are by `boottime`."""
        # The node took the date at an unknown moment between question and answer. So a pause of this process
        # widens the range, and does not look like an offset.
        read = _seconds(date)
        return cls(read - answered, read + _DATE_LAG_S - asked)

    def ahead_of(self, other: Clock) -> float:
        """Return how many seconds this clock is ahead of `other`, to half a second; 0 if they may agree."""
        if self.least > other.most:
            return self.least - other.most + _DATE_LAG_S / 2
        if self.most < other.least:
            return self.most - other.least - _DATE_LAG_S / 2
        return 0.0

    def agrees_with(self, other: Clock) -> bool:
        return abs(self.ahead_of(other)) <= AGREE_S


# This is cached, because beats look at their clocks several times a second.
@lru_cache(maxsize=16)
def _seconds(date: bytes) -> float:
    return parsedate_to_datetime(date.decode()).timestamp()


def majority_offset(offsets: Iterable[float]) -> float:
    """Return the median of the nodes' offsets from this host's clock, which a minority cannot move.

    With an even number of nodes, this host's clock breaks the tie. There must be at least one offset.
    """
    ordered = sorted(offsets)
    return min(ordered[(len(ordered) - 1) // 2], ordered[len(ordered) // 2], key=abs)


def offset_text(offset: float) -> str:
    """Return words such as `60 s ahead of`."""
    return f"{abs(offset):.0f} s {'ahead of' if offset > 0 else 'behind'}"


def our_clock() -> Clock:
    before = boottime()
    now = time.time()
    after = boottime()
    return Clock(now - after, now - before)


class _Vote(NamedTuple):
    """The clock of the store's majority, and what was known when the nodes were asked for it.

    `answering` is the clock of the node that had answered last, `at` is by `boottime`, and `odd` names the
    nodes that disagree with the majority.
    """

    majority: Clock
    answering: Clock
    at: float
    odd: frozenset[str] = frozenset()


class StoreClock:
    """What one client knows about the store's clock."""

    def __init__(self) -> None:
        # This is the last answer's Date, with the times of the request and of the answer.
        self.last_date = (b"", 0.0, 0.0)
        self._vote: _Vote | None = None

    def offset(self, endpoints: Endpoints) -> float | None:
        """Return by how many seconds the store's clock is ahead of this host's. This may ask the nodes."""
        if not self.last_date[0]:
            return None
        answering = Clock.of_answer(*self.last_date)
        vote = self._vote
        offset = answering.ahead_of(our_clock())
        if vote and abs(offset) <= AGREE_S and answering.agrees_with(vote.majority):
            return offset
        if vote is None or not _still_holds(vote, answering):
            vote = self._vote = self._new_vote(endpoints, answering)
        return (answering if answering.agrees_with(vote.majority) else vote.majority).ahead_of(our_clock())

    def _new_vote(self, endpoints: Endpoints, answering: Clock) -> _Vote:
        # Refresh the old vote first, so that other threads do not ask the nodes, too.
        if (before := self._vote) is not None:
            self._vote = before._replace(answering=answering, at=boottime())
        if before is None and len(endpoints.nodes) == 1 and answering.agrees_with(our_clock()):
            # Most likely there is no other node to ask.
            return _Vote(answering, answering, boottime())
        clocks, size = _clocks_of_nodes(endpoints)
        clocks = clocks or [("", answering)]
        size = size or len(endpoints.nodes)
        ours = our_clock()
        by_offset = [(clock.ahead_of(ours), clock) for _, clock in clocks]
        # One node alone does not overrule the earlier majority.
        if before is not None and len(clocks) == 1 < size:
            by_offset.append((before.majority.ahead_of(ours), before.majority))
        majority = dict(by_offset)[majority_offset(offset for offset, _ in by_offset)]
        odd = {name: clock for name, clock in clocks if not clock.agrees_with(majority)}
        for name in sorted(odd.keys() - (before.odd if before else set())):
            text = "the clock of the store's node %s is %s the majority's, so it is ignored: fix it (NTP)"
            write_log(log.warning, text, name, offset_text(odd[name].ahead_of(majority)))
        return _Vote(majority, answering, boottime(), frozenset(odd))


def _still_holds(vote: _Vote, answering: Clock) -> bool:
    """Whether the nodes need not be asked for their clocks again, although some clocks disagree."""
    # If no node has answered since the vote, asking them would only block.
    if answering == vote.answering:
        return True
    is_news = not answering.agrees_with(vote.majority) and not answering.agrees_with(vote.answering)
    return not is_news and boottime() - vote.at < _CLOCKS_KEPT_S


def _clocks_of_nodes(endpoints: Endpoints) -> tuple[list[tuple[str, Clock]], int]:
    """Ask the nodes until most agree. Return their names and clocks, and the number of members."""
    members: dict[int, wire.Member] = {}
    clocks: dict[int, Clock] = {}
    silent = set()
    for endpoint in _ways_to_nodes(endpoints, members, clocks):
        if endpoint in silent:
            continue
        if (heard := _ask_for_clock(endpoints, endpoint)) is None:
            silent.add(endpoint)
            continue
        answer, clock = heard
        members.update((int(member.ID), member) for member in answer.members)
        clocks[answer.member_id] = clock
        agreeing = sum(clock.agrees_with(other) for other in clocks.values())
        if 2 * agreeing > len(members) or len(clocks) >= len(members):
            break
    names = {id: member.name for id, member in members.items()}
    return [(names.get(id) or f"{id:x}", clock) for id, clock in clocks.items()], len(members)


def _ways_to_nodes(
    endpoints: Endpoints, members: dict[int, wire.Member], heard: dict[int, Clock]
) -> Iterator[Address]:
    """Yield the endpoints, and then other ways to the `members`. The caller keeps filling the dicts."""
    first = endpoints.next()[0]
    ours = [node.endpoint for node in sorted(endpoints.nodes, key=lambda node: node is not first)]
    yield from ours
    if len(ours) >= len(members):
        return
    yield from ours[:1] * _BALANCED_ASKS
    for id, member in tuple(members.items()):
        if id not in heard:
            # etcd may announce a Unix socket, which is no valid endpoint here.
            with suppress(ConfigurationError):
                yield from map(Endpoint.parse, member.clientURLs[:1])


def _ask_for_clock(endpoints: Endpoints, endpoint: Address) -> tuple[wire.MemberListResponse, Clock] | None:
    # Ask on a new connection, which a load balancer may lead to another node.
    node = Node(endpoint, endpoints.certificates, endpoints.login)
    asked = boottime()
    try:
        answer = node.exchange("/v3/cluster/member/list", b"{}", time.monotonic() + _CLOCK_TIMEOUT_S)
        if answer.status != 200 or not answer.date:
            return None
        clock = Clock.of_answer(answer.date, asked, boottime())
        return wire.decode(answer.body, wire.MemberListResponse), clock
    except NotConnected, AnswerLost, msgspec.DecodeError:
        return None
    finally:
        node.close()
