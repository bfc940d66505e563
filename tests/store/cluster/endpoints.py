"""One end of the transport between members, and messages to send through it."""

import asyncio
from typing import Any

from jobguard_store.addresses import Address
from jobguard_store.cluster.messages import Hello, Roster, SnapshotHello, Unwelcome
from jobguard_store.cluster.transport import Transport
from jobguard_store.raft.configuration import FIRST_LEVEL
from jobguard_store.raft.messages import AppendEntries, Entry, EntryId, EntryKind
from jobguard_store.tls import PeerTls

CLUSTER = 99


class Endpoint:
    """A member's transport, and what it has reported."""

    def __init__(
        self,
        member: int,
        *,
        cluster: int = CLUSTER,
        refusal: Unwelcome | None = None,
        peer_urls: tuple[str, ...] = (),
        tls: PeerTls | None = None,
        reads: int = FIRST_LEVEL,
        level: int = FIRST_LEVEL,
    ) -> None:
        """`reads` is the level that this member can read, `level` the one that its peers must read."""
        self.messages: list[Any] = []
        self.lost: list[int] = []
        self.reachable: list[int] = []
        self.expelled: list[str] = []
        self.failed: list[BaseException] = []
        hello = Hello(
            cluster_id=cluster,
            sender=member,
            to=0,
            boot=1,
            nonce=1,
            name=f"s{member}",
            peer_urls=peer_urls,
            level=reads,
        )
        self.transport = Transport(
            hello,
            tls or PeerTls(),
            on_lost=self.lost.append,
            on_reachable=self.reachable.append,
            on_expelled=self.expelled.append,
            on_failed=self.failed.append,
            required_level=lambda: level,
        )
        self.refusal = refusal

    async def listen(self, address: Address) -> None:
        roster = Roster(cluster_id=self.transport.hello.cluster_id, configuration=b"")
        await self.transport.listen(
            [address],
            on_message=self.messages.append,
            on_hello=self.meet,
            on_snapshot=self.receive,
            roster=lambda: roster,
        )

    async def meet(self, hello: Hello) -> Unwelcome | None:
        return self.refusal

    async def receive(
        self, delivery: SnapshotHello, reader: asyncio.StreamReader, writer: asyncio.StreamWriter
    ) -> None:
        self.messages.append(delivery)


def append(to: int, number: int, size: int = 1) -> AppendEntries:
    entry = Entry(number, 3, EntryKind.NORMAL, bytes(size))
    return AppendEntries(
        sender=3 - to, to=to, term=3, previous=EntryId(3, number - 1), entries=(entry,), commit=0
    )
