"""How a member receives a snapshot, and what it does with anything else that a peer sends."""

import asyncio
from collections.abc import AsyncIterator, Callable
from contextlib import asynccontextmanager
from hashlib import sha256
from pathlib import Path
from typing import Any

import pytest

from jobguard_store.addresses import Address
from jobguard_store.cluster.messages import (
    Hello,
    Roster,
    SnapshotEnd,
    SnapshotHello,
    SnapshotPart,
    SnapshotTaken,
    Unwelcome,
    Welcome,
)
from jobguard_store.cluster.transport import Transport, encode_frame, read_frame
from jobguard_store.errors import ServerStopped
from jobguard_store.raft.configuration import FIRST_LEVEL, Configuration
from jobguard_store.raft.messages import EntryId, Snapshot, SnapshotOffer
from jobguard_store.snapshots import from_peers
from jobguard_store.snapshots.from_peers import SnapshotReceiver
from jobguard_store.storage.snapshot import Staged
from jobguard_store.tls import PeerTls
from tests.harness.members import eventually, soon
from tests.harness.ports import free_ports
from tests.store.storage.member import TERM, member_on_a_new_file

CLUSTER = 7
NAME = Snapshot(EntryId(TERM, 3), Configuration.of((1, 2)))
HELLO = Hello(cluster_id=CLUSTER, sender=2, to=1, boot=1, nonce=1, name="s2")
OFFER = SnapshotOffer(sender=2, to=1, term=TERM, snapshot=NAME)
TORN = (None, b"", b"\xff\xff\xff\xff\x80", b"\0\0\0\x02\x84\xc1", encode_frame(HELLO))


def state() -> bytes:
    with member_on_a_new_file() as member:
        member.put("a", "b", "c")
        member.flush()
        cut = member.database.cut(member.database.leaving_path)
        cut.copy(NAME)
        cut.close()
        return member.database.leaving_path.read_bytes()


class Receiver:
    """Member 1, which knows member 2, and the snapshots that it has received."""

    def __init__(self, folder: Path) -> None:
        self.taken: list[Staged] = []
        self.failed: list[BaseException] = []
        self.path = folder / "node.arriving.sqlite"
        self.take: Callable[[Staged], None] = self.taken.append
        (port,) = free_ports(1)
        self.address = Address("127.0.0.1", port)
        self.receiver = SnapshotReceiver(self.path, welcome=Welcome(sender=1), take=self._take)
        self.transport = Transport(
            Hello(cluster_id=CLUSTER, sender=1, to=0, boot=1, nonce=1, name="s1"),
            PeerTls(),
            on_lost=lambda _: None,
            on_reachable=lambda _: None,
            on_expelled=lambda _: None,
            on_failed=self.failed.append,
            required_level=lambda: FIRST_LEVEL,
        )

    async def listen(self) -> None:
        await self.transport.listen(
            [self.address],
            on_message=self.failed.append,
            on_hello=self._meet,
            on_snapshot=self.receiver.receive,
            roster=lambda: Roster(cluster_id=CLUSTER, configuration=b""),
        )

    async def _take(self, staged: Staged, _offer: SnapshotOffer) -> None:
        self.take(staged)

    async def _meet(self, _hello: Hello) -> Unwelcome | None:
        return None

    async def nothing_is_left(self) -> None:
        await eventually(lambda: not self.path.exists() and not self.receiver._busy, "the place to be free")
        assert self.failed == []


async def say(receiver: Receiver, *said: object) -> tuple[asyncio.StreamReader, asyncio.StreamWriter]:
    reader, writer = await asyncio.open_connection(receiver.address.host, receiver.address.port)
    for each in said:
        writer.write(each if isinstance(each, bytes) else encode_frame(each))
    return reader, writer


async def deliver(receiver: Receiver, content: bytes, *ends: object, offer: SnapshotOffer = OFFER) -> Any:
    """Send a snapshot, and return the receiver's last answer, or None if it hangs up."""
    reader, writer = await say(receiver, SnapshotHello(hello=HELLO, offer=offer, size=len(content)))
    try:
        answer = await soon(read_frame(reader))
        if isinstance(answer, Welcome):
            half = len(content) // 2
            for each in (SnapshotPart(data=content[:half]), SnapshotPart(data=content[half:]), *ends):
                writer.write(each if isinstance(each, bytes) else encode_frame(each))
            answer = await soon(read_frame(reader))
        return answer
    except EOFError, ConnectionError:
        return None
    finally:
        writer.close()


def whole(content: bytes) -> SnapshotEnd:
    return SnapshotEnd(digest=sha256(content).digest())


@asynccontextmanager
async def receiving(folder: Path) -> AsyncIterator[Receiver]:
    receiver = Receiver(folder)
    await receiver.listen()
    receiver.transport.follow({2: (Address("127.0.0.1", 1),)})
    try:
        yield receiver
    finally:
        receiver.transport.close()


async def test_a_whole_snapshot_is_accepted(tmp_path: Path) -> None:
    async with receiving(tmp_path) as receiver:
        content = state()
        assert await deliver(receiver, content, whole(content)) == SnapshotTaken()
        (staged,) = receiver.taken
        assert (staged.name, staged.machine.revision) == (NAME, 4)
        await receiver.nothing_is_left()


async def test_a_damaged_snapshot_is_dropped_and_the_next_one_accepted(
    tmp_path: Path,
) -> None:
    async with receiving(tmp_path) as receiver:
        content = state()
        rotten = content[:5000] + bytes([content[5000] ^ 1]) + content[5001:]
        refused = [
            await deliver(receiver, rotten, whole(content)),
            await deliver(receiver, b"x" * 5000, whole(b"x" * 5000)),
            await deliver(receiver, b"", whole(b"")),
            await deliver(receiver, content, SnapshotPart(data=b"more"), whole(content + b"more")),
            await deliver(receiver, content, offer=SnapshotOffer(sender=3, to=1, term=1, snapshot=NAME)),
            await deliver(receiver, content, offer=SnapshotOffer(sender=2, to=3, term=1, snapshot=NAME)),
        ]
        assert [isinstance(answer, Unwelcome) for answer in refused] == [True] * 6, refused
        for end in TORN[1:]:
            assert await deliver(receiver, content[:-10], end, b"\0" * 4, b"\0") is None
            await receiver.nothing_is_left()
        _, writer = await say(receiver, SnapshotHello(hello=HELLO, offer=OFFER, size=len(content)))
        await eventually(receiver.path.exists)
        writer.transport.abort()
        await receiver.nothing_is_left()
        assert receiver.taken == []
        assert await deliver(receiver, content, whole(content)) == SnapshotTaken()


async def test_a_stranger_cannot_send_a_snapshot(tmp_path: Path) -> None:
    async with receiving(tmp_path) as receiver:
        for hello in (
            Hello(cluster_id=8, sender=2, to=1, boot=1, nonce=1, name="s2"),
            Hello(cluster_id=CLUSTER, sender=5, to=1, boot=1, nonce=1, name="s5"),
        ):
            reader, writer = await say(receiver, SnapshotHello(hello=hello, offer=OFFER, size=1))
            assert isinstance(await soon(read_frame(reader)), Unwelcome)
            writer.close()
        reader, writer = await say(
            receiver, SnapshotHello(hello=HELLO, offer=OFFER, size=1), SnapshotPart(data=b"x")
        )
        with pytest.raises((EOFError, ConnectionError)):  # it did not wait to be welcome
            await soon(read_frame(reader))
        writer.close()
        await receiver.nothing_is_left()


async def test_one_snapshot_at_a_time_and_a_silent_sender_is_dropped(
    tmp_path: Path, monkeypatch: pytest.MonkeyPatch
) -> None:
    async with receiving(tmp_path) as receiver:
        content = state()
        reader, writer = await say(receiver, SnapshotHello(hello=HELLO, offer=OFFER, size=len(content)))
        assert isinstance(await soon(read_frame(reader)), Welcome)
        second = await deliver(receiver, content, whole(content))
        assert isinstance(second, Unwelcome)
        assert "another snapshot" in second.reason
        with monkeypatch.context() as soon_silent:
            soon_silent.setattr(from_peers, "SILENT_S", 0.1)
            writer.write(encode_frame(SnapshotPart(data=content[:100])))  # it waits that long for the next
            with pytest.raises((EOFError, ConnectionError)):
                await soon(read_frame(reader))
        writer.close()
        await receiver.nothing_is_left()
        assert await deliver(receiver, content, whole(content)) == SnapshotTaken()


async def test_a_member_that_stops_accepts_no_snapshot(tmp_path: Path) -> None:
    async with receiving(tmp_path) as receiver:

        def stopped(_: Staged) -> None:
            raise ServerStopped

        receiver.take = stopped
        content = state()
        assert await deliver(receiver, content, whole(content)) is None
        await receiver.nothing_is_left()
