"""An added node asks all members for its id, and believes the one that has applied most."""

import asyncio
from contextlib import AsyncExitStack
from dataclasses import replace
from pathlib import Path

import pytest

from jobguard_store.cluster import joining
from jobguard_store.cluster.joining import join
from jobguard_store.cluster.members import About
from jobguard_store.cluster.messages import Roster, RosterRequest
from jobguard_store.cluster.transport import encode_frame, read_frame
from jobguard_store.config import NodeConfig
from jobguard_store.errors import StartupError, TooOld
from jobguard_store.machine.commands import LEVEL
from jobguard_store.raft.configuration import Configuration, Member
from tests.harness.ports import free_ports

OURS = "http://127.0.0.1:1"


def knows(index: int, id: int, name: str = "", removed: tuple[int, ...] = ()) -> Roster:
    said = About(name=name, peer_urls=(OURS,), client_urls=(OURS,) if name else ()).encode()
    return Roster(
        cluster_id=7, configuration=Configuration((Member(id, True, said),), removed).encode(), index=index
    )


async def told_by(rosters: list[Roster], directory: Path) -> int:
    """Let a new node join members that answer with these rosters. Returns the id that it takes."""
    ports = free_ports(len(rosters))

    def answering(roster: Roster) -> object:
        async def answer(reader: asyncio.StreamReader, writer: asyncio.StreamWriter) -> None:
            assert isinstance(await read_frame(reader), RosterRequest)
            writer.write(encode_frame(roster))
            writer.close()

        return answer

    async with AsyncExitStack() as stack:
        for port, roster in zip(ports, rosters, strict=True):
            await stack.enter_async_context(
                await asyncio.start_server(answering(roster), "127.0.0.1", port)  # type: ignore[arg-type]
            )
        members = ",".join(f"m{port}=http://127.0.0.1:{port}" for port in ports)
        config = NodeConfig.from_flags(
            name="new",
            data_dir=directory,
            listen_peer_urls=OURS,
            initial_cluster=f"{members},new={OURS}",
            initial_cluster_state="existing",
        )
        return (await join(config)).member_id


OLD, BEHIND, AHEAD = knows(5, id=1, name="new"), knows(8, id=2), knows(12, id=3, removed=(1, 2))


@pytest.mark.parametrize("rosters", [[OLD, AHEAD], [AHEAD, OLD], [BEHIND, AHEAD], [OLD, BEHIND, AHEAD]])
def test_the_member_list_of_a_lagging_member_is_ignored(rosters: list[Roster], tmp_path: Path) -> None:
    assert asyncio.run(told_by(rosters, tmp_path)) == 3


def test_the_members_are_asked_at_least_once(tmp_path: Path, monkeypatch: pytest.MonkeyPatch) -> None:
    """The new node's host may have been paused until its time was over."""
    monkeypatch.setattr(joining, "JOIN_TIMEOUT_S", 0.0)
    assert asyncio.run(told_by([AHEAD], tmp_path)) == 3


def test_an_id_that_has_run_before_is_rejected_at_once_if_all_have_answered(tmp_path: Path) -> None:
    with pytest.raises(StartupError, match="ran before with data that is gone") as refused:
        asyncio.run(told_by([OLD, OLD], tmp_path))
    assert str(refused.value).startswith(f"{tmp_path} is empty, but member 1 (new)")


def test_a_build_that_cannot_read_the_log_gets_no_id(tmp_path: Path) -> None:
    configuration = replace(Configuration.decode(AHEAD.configuration), level=LEVEL + 1).encode()
    with pytest.raises(TooOld, match="the cluster needs a newer jobguard: its log is at level 3"):
        asyncio.run(told_by([replace(AHEAD, configuration=configuration)], tmp_path))
