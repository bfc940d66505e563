"""Keep the member list as of the last applied log entry, and decide which peers may connect.

This list never decides a vote. Raft counts votes by the last configuration in its log, applied or not.
"""

from __future__ import annotations

from collections.abc import Mapping

import msgspec

from jobguard_store.cluster.member_info import MemberInfo
from jobguard_store.cluster.messages import Hello, Unwelcome
from jobguard_store.errors import TooOld
from jobguard_store.raft.configuration import Configuration, Member
from jobguard_store.storage.database import Identity
from jobguard_store.storage.meta import Life


class About(msgspec.Struct, frozen=True, omit_defaults=True):
    """What Raft's configuration stores about a member, as JSON that all later builds must be able to read.

    The member reports its name and client URLs itself, once it runs. If a learner `wants_vote`, the leader
    makes it a voter as soon as it has caught up.
    """

    name: str = ""
    peer_urls: tuple[str, ...] = ()
    client_urls: tuple[str, ...] = ()
    wants_vote: bool = False

    def encode(self) -> bytes:
        return msgspec.json.encode(self)


def about(member: Member) -> About:
    return msgspec.json.decode(member.data or b"{}", type=About)


def founders(identity: Identity) -> Configuration:
    """Return the cluster's first configuration, with its founders. It is empty if this node joined later."""
    members = [
        Member(member.id, True, About(member.name, member.peer_urls).encode())
        for member in identity.initial_members
    ]
    return Configuration(tuple(sorted(members, key=lambda member: member.id)))


def data_is_gone(member_id: int, name: str) -> str:
    return (
        f"member {member_id:x} ({name}) ran before with data that is gone: run `jobguard cluster member "
        f"replace {name}`, and start it again. If most members have lost their data, keep the data of the "
        "others, and run `jobguard store recover` on one of them"
    )


def was_removed(member_id: int) -> str:
    return (
        f"member {member_id:x} was removed from the cluster: to bring it back, run `jobguard cluster member "
        "add` (unless it was replaced), and start it again"
    )


def life_of(hello: Hello) -> Life:
    return Life(hello.disk, hello.boot, hello.nonce)


class Members:
    """The current member list, and each peer's last known start, which shows if it has lost data since."""

    def __init__(self, configuration: Configuration, lives: Mapping[int, Life]) -> None:
        self.configuration = configuration
        self._lives = dict(lives)

    def list(self) -> list[MemberInfo]:
        return [
            MemberInfo(member.id, said.name, said.peer_urls, said.client_urls, not member.voter)
            for member in self.configuration.members
            for said in (about(member),)
        ]

    def refusal(self, hello: Hello) -> Unwelcome | None:
        """Return why a peer must not connect, or None if it may.

        A peer that lost its data, or runs on an old copy of it, has forgotten its votes and the entries that
        it acknowledged. It could help to elect a leader that lacks committed entries. So it has to join again
        under a new id.
        """
        if hello.sender in self.configuration.removed:
            return Unwelcome(reason=was_removed(hello.sender), fatal=True)
        if hello.level < self.configuration.level:
            return Unwelcome(
                reason=str(TooOld("the cluster", self.configuration.level, hello.level)), too_old=True
            )
        before = self._lives.get(hello.sender)
        now = life_of(hello)
        # `boot` counts the starts. If the peer has restarted but the count has not grown, the data is an old
        # copy. A copy that was made after the last start looks like a restart. An unknown peer may connect,
        # because our log may lack the entry that adds it, and it may need our vote.
        if before in (None, now) or (before.disk == now.disk and before.boot < now.boot):
            return None
        if_a_copy = f"But this may be a copy of {hello.name}: if the original runs, only delete the copy"
        return Unwelcome(reason=f"{data_is_gone(hello.sender, hello.name)}. {if_a_copy}", fatal=True)

    def needs_call_back(self, hello: Hello) -> bool:
        """Whether this is a new start, which may connect if it answers at the member's peer URLs."""
        return not self.knows(hello) and self.refusal(hello) is None

    def knows(self, hello: Hello) -> bool:
        return self._lives.get(hello.sender) == life_of(hello)

    def met(self, hello: Hello) -> None:
        self._lives[hello.sender] = life_of(hello)
