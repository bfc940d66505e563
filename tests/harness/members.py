"""Run the members of a cluster in this process, with real files, loopback sockets and short time-outs.

All waits have a deadline of many times what they wait for, because the host may not run this process for a
second or two.
"""

import asyncio
from collections.abc import AsyncIterator, Awaitable, Callable, Coroutine, Mapping
from contextlib import asynccontextmanager, nullcontext
from pathlib import Path
from typing import Any
from unittest import mock

import uvloop

from jobguard_store import config
from jobguard_store.config import SNAPSHOT_COUNT, NodeConfig
from jobguard_store.machine.commands import Put, Range
from jobguard_store.node.answers import Answer
from jobguard_store.node.node import Node
from jobguard_store.raft.leader import Leadership
from tests.harness.patience import ANSWER_S, OutOfTime
from tests.harness.ports import free_ports

HEARTBEAT_MS = 40
ELECTION_MS = 400
ELECTION_TICKS = ELECTION_MS // HEARTBEAT_MS
NEVER = 1_000_000  # ticks
# Long enough that no request fails during an election, or a pause of the host.
PATIENT: dict[str, Any] = {"LEADER_WAIT_ELECTIONS": 40, "REQUEST_TIMEOUT_S": 25.0}


def run(story: Coroutine[Any, Any, None]) -> None:
    """Run a test on an event loop of its own, and fail if a task leaves an error behind."""

    async def strictly() -> None:
        surprises: list[dict[str, Any]] = []
        asyncio.get_running_loop().set_exception_handler(lambda _, context: surprises.append(context))
        await story
        assert surprises == [], surprises

    with asyncio.Runner(loop_factory=uvloop.new_event_loop) as runner:  # as the process does
        runner.run(strictly())


async def eventually[T](
    condition: Callable[[], T], what: str = "the condition", within: float = ANSWER_S
) -> T:
    """Call `condition` until its answer is truthy, and return that. Fail after `within` seconds."""
    loop = asyncio.get_running_loop()
    deadline = loop.time() + within
    while not (answer := condition()):
        if loop.time() >= deadline:
            raise OutOfTime(f"{what} did not come true within {within} s")
        await asyncio.sleep(0.005)
    return answer


async def heartbeats(count: int) -> None:
    """Let some heartbeats pass, for tests of what must not happen meanwhile."""
    await asyncio.sleep(count * HEARTBEAT_MS / 1000)


async def soon[T](work: Awaitable[T], within: float = ANSWER_S) -> T:
    return await asyncio.wait_for(work, within)


class Members:
    """The members of a cluster. Each one runs or is stopped."""

    def __init__(
        self,
        directory: Path,
        size: int,
        election_ms: int = ELECTION_MS,
        snapshot_count: int = SNAPSHOT_COUNT,
        tls: Mapping[str, Any] | None = None,
        patient: bool = True,
    ) -> None:
        """Configure the members without starting them.

        `tls` has the flags for peers that speak only TLS. With `patient` requests wait longer than a test
        does.
        """
        ports = free_ports(size)
        names = [f"s{number + 1}" for number in range(size)]
        urls = [f"{'https' if tls else 'http'}://127.0.0.1:{port}" for port in ports]
        together = ",".join(f"{name}={url}" for name, url in zip(names, urls, strict=True))
        self.configs = [
            NodeConfig.from_flags(
                name=name,
                data_dir=directory / name,
                listen_client_urls=f"http://127.0.0.1:{number + 1}",  # only said, never listened on
                listen_peer_urls=url,
                initial_cluster=together,
                heartbeat_interval=HEARTBEAT_MS,
                election_timeout=election_ms,
                snapshot_count=snapshot_count,
                **(tls or {}),
            )
            for number, (name, url) in enumerate(zip(names, urls, strict=True))
        ]
        self.nodes: list[Node | None] = [None] * size
        self._patient = patient

    def __getitem__(self, number: int) -> Node:
        node = self.nodes[number]
        assert node is not None, f"member {number} is stopped"
        return node

    @property
    def running(self) -> list[Node]:
        return [node for node in self.nodes if node is not None]

    async def start(self, number: int) -> Node:
        assert self.nodes[number] is None
        with mock.patch.multiple(config, **PATIENT) if self._patient else nullcontext():
            node = self.nodes[number] = await Node.start(self.configs[number])
        return node

    async def stop(self, number: int) -> None:
        await soon(self[number].stop())
        self.nodes[number] = None

    async def stop_all(self) -> None:
        for number, node in enumerate(self.nodes):
            if node is not None:
                await self.stop(number)

    async def leader(self) -> int:
        """Wait until all running members agree on a leader, and return its number."""
        return await eventually(self._leader_or_none, "one leader") - 1

    def _leader_or_none(self) -> int | None:
        leaders = {node.status().leader for node in self.running}
        if len(leaders) != 1:
            return None
        leader = leaders.pop()
        for number, node in enumerate(self.nodes):
            if node is not None and node.header().member_id == leader:
                return number + 1  # never falsy
        return None

    async def followers(self) -> list[int]:
        leader = await self.leader()
        return [number for number, node in enumerate(self.nodes) if node is not None and number != leader]

    async def settled(self) -> None:
        """Wait until the entries with which members introduce themselves are applied everywhere."""

        def is_settled(node: Node) -> bool:
            raft = node._replica.raft
            level, last = node._replica.peers.members.configuration.level, raft.last_index
            introduced = node._replica.peers.introduced.is_set()
            return introduced and level == node.config.level and raft.applied_index == last

        await eventually(lambda: all(is_settled(node) for node in self.running), "all is applied")

    def elect_after(self, ticks: int) -> None:
        """Set after how many ticks of silence the running members elect another leader, and the old one steps
        down.

        With NEVER a leader leads until it hands over or its connections close.
        """
        for node in self.running:
            raft = node._replica.raft
            leadership = [] if raft._leadership is None else [raft._leadership]
            for each in (raft, raft._election_timer, *leadership):
                each._election_ticks = ticks
            raft._election_timer._timeout = ticks


@asynccontextmanager
async def members(
    directory: Path,
    size: int = 3,
    election_ms: int = ELECTION_MS,
    snapshot_count: int = SNAPSHOT_COUNT,
    tls: Mapping[str, Any] | None = None,
    patient: bool = True,
    disk_may_lag: bool = False,
) -> AsyncIterator[Members]:
    """Start a cluster, and stop it at the end.

    With `disk_may_lag` a leader with a slow disk hands over. Other tests exclude that, because it would
    happen by chance.
    """
    cluster = Members(directory, size, election_ms, snapshot_count, tls, patient)
    with nullcontext() if disk_may_lag else mock.patch.object(Leadership, "disk_lags", False):
        try:
            for number in range(size):
                await cluster.start(number)
            yield cluster
        finally:
            await cluster.stop_all()


async def put(node: Node, key: str, value: str, lease: int = 0) -> int:
    """Put a key, and return the revision."""
    answer = await soon(node.propose(Put(key.encode(), value.encode(), lease)))
    return answer.revision


async def get(node: Node, key: str, *, serializable: bool = False, revision: int = 0) -> str | None:
    answer: Answer = await soon(node.range(Range(key.encode(), revision=revision), serializable=serializable))
    return answer.result.kvs[0].value.decode() if answer.result.kvs else None


def pass_time(leader: Node, seconds: float) -> None:
    """Let leases expire as if so many seconds had passed."""
    lessor = leader._replica._requests.lessor
    assert lessor.term, "it counts their time"
    for lease in lessor._expiries:
        lessor._expiries[lease] -= seconds
    lessor._queue = sorted((deadline, lease) for lease, deadline in lessor._expiries.items())
