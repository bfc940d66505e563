"""Simulate whole members in virtual time: the store's own code, from a client's call to the row in SQLite.

A history follows from its seed alone. So one that breaks can be replayed.
"""

import asyncio
import contextlib
import gc
import random
import secrets
import tempfile
from collections import Counter
from collections.abc import Iterator
from dataclasses import dataclass
from itertools import count
from pathlib import Path
from typing import Any
from unittest import mock

from jobguard_store.config import EXISTING
from jobguard_store.errors import MemberNotFound, PeerURLExists
from jobguard_store.node import applier, journal, replica, startup
from jobguard_store.node.node import Node
from jobguard_store.raft.core import Role
from jobguard_store.serving import watches as watchers
from tests.simulation.invariants import Broken
from tests.simulation.whole.clients import KEYS, Client, Lease, Record, compact, hold, watch
from tests.simulation.whole.host import REFUSED, UNKNOWN, Host
from tests.simulation.whole.loop import Loop
from tests.simulation.whole.network import Network
from tests.simulation.whole.writer import SteppedWriter

NO_TLS = replica.PeerTls()
CALM_S = 5.0
PATIENCE_S = 60.0  # for a healed cluster to answer
MEMBERS_MAX = 5
STEP_S = 0.00005  # what one callback takes, on average
FAULTS = (
    *("kill", "kill", "power", "kill all", "stop", "pause", "hand over"),
    *("isolate", "silence", "part", "reset", "heal", "heal", "slow disk", "full disk", "lose data"),
)


@dataclass(frozen=True, slots=True, kw_only=True)
class Temper:
    """What happens in a history, and how often."""

    members: int = 3
    clients: int = 5
    seconds: float = 8.0
    pause: float = 0.05  # between two requests of a client
    trouble_pause: float = 0.5
    change_pause: float = 0.0  # between changes of membership, or 0
    snapshot_count: int = 10  # so few that a member that was away needs a snapshot
    disk_delay: float = 0.002
    many_keys: int = applier.MANY_KEYS  # few: commands are applied on a thread; -1: all are
    faults: tuple[str, ...] = FAULTS

    @classmethod
    def draw(cls, random: random.Random) -> Temper:
        return cls(
            members=random.choice((1, 3, 3, 3, 3, 5)),
            clients=random.choice((2, 5)),
            pause=random.choice((0.02, 0.05, 0.2)),
            trouble_pause=random.choice((0.3, 1.0, 3.0)),
            change_pause=random.choice((0.0, 0.0, 2.0)),
            snapshot_count=random.choice((10, 30, 10_000)),
            disk_delay=random.choice((0.002, 0.002, 0.03)),
            many_keys=random.choice((-1, 0, applier.MANY_KEYS)),
        )


class World:
    """One history: the members, their clients, and the faults that they meet."""

    def __init__(self, seed: int, folder: Path, temper: Temper | None = None) -> None:
        self.random = random.Random(seed)
        self.temper = temper or Temper.draw(self.random)
        self.folder = folder
        self.now = 0.0
        self.busy = True
        self.steps = 0
        self.trace: list[tuple[Any, ...]] = []
        self.seen: Counter[str] = Counter()
        self.record = Record()
        self.network = Network(self)
        self.clients = Loop(self, "clients")
        self.loops = [self.clients]
        names = [f"s{number + 1}" for number in range(self.temper.members)]
        self.hosts = {name: Host(self, name, _cluster(names)) for name in names}
        self._leases: dict[int, Lease] = {}
        self._held: set[tuple[str, int]] = set()  # members and the leases that they know
        self._leaders: dict[int, str] = {}
        self._states: dict[int, tuple[int, ...]] = {}
        self._adopting: set[str] = set()
        self._revisions: dict[str, int] = {}  # by member

    def note(self, *what: Any) -> None:
        self.trace.append((f"{self.now:.4f}", *what))

    def some_host(self) -> Host:
        return self.random.choice([host for host in self.hosts.values() if not host.retired])

    def run(self) -> None:
        story = self.clients.create_task(self._story())
        try:
            with (
                mock.patch.object(applier, "MANY_KEYS", self.temper.many_keys),
                mock.patch.object(watchers, "MANY_EVENTS", self.temper.many_keys),
                mock.patch.object(journal, "PART_EVENTS", max(self.temper.many_keys, 1)),
            ):
                while not story.done() and not self.clients.surprises:
                    self._advance()
        finally:
            for host in self.hosts.values():
                host.kill()
        for context in self.clients.surprises:
            raise context["exception"]
        story.result()

    def _advance(self) -> None:
        loop = min(self.loops, key=lambda loop: loop.next_at)
        self.now = max(self.now, loop.next_at)
        self.steps += 1
        loop.run_next()
        loop.free_at = max(loop.free_at, self.now + self.random.expovariate(1 / STEP_S))
        if loop is not self.clients:
            self._watch(self.hosts[loop.name])

    # -- What must hold after every step

    def _watch(self, host: Host) -> None:
        if host.node is None or host.node._replica.rounds.ended:
            return
        member = host.node._replica
        raft, machine = member.raft, member.state.machine
        if raft.role is Role.LEADER and self._leaders.setdefault(raft.term, host.name) != host.name:
            raise Broken(f"{host.name} and {self._leaders[raft.term]} lead term {raft.term}")
        if machine.revision < self._revisions.get(host.name, 0):
            raise Broken(f"{host.name} goes from revision {self._revisions[host.name]} to {machine.revision}")
        self._revisions[host.name] = machine.revision
        state = (machine.revision, machine.compact_revision, len(machine.keys), len(machine.leases))
        known = self._states.setdefault(member.state.applied_index, state)
        if known != state:
            raise Broken(
                f"{host.name} is at {state} after {member.state.applied_index}, others were at {known}"
            )
        if member._adoption.under_way and host.name not in self._adopting:
            self.seen["switched to a snapshot"] += 1
        (self._adopting.add if member._adoption.under_way else self._adopting.discard)(host.name)
        for lease in self._leases.values():
            if lease.ended is None:
                self._look_at(lease, host.name, there=lease.id in machine.leases)

    def _look_at(self, lease: Lease, host: str, *, there: bool) -> None:
        if there:
            self._held.add((host, lease.id))
        elif (host, lease.id) in self._held:
            lease.ended = self.now
            if self.now < lease.until:
                raise Broken(f"ended before its time: {lease}")

    def forget(self, host: str) -> None:
        """Allow a member that has died to come back at an earlier revision: it applies its log again."""
        self._adopting.discard(host)
        self._revisions.pop(host, None)
        self._held = {held for held in self._held if held[0] != host}

    # -- The story

    async def _story(self) -> None:
        """Make trouble, heal everything, and then expect all members to answer and to agree."""
        self._heal()
        numbers = count()
        tasks = [
            asyncio.ensure_future(Client(self, self.record, self.random).live(lambda: str(next(numbers))))
            for _ in range(self.temper.clients)
        ]
        tasks += [
            asyncio.ensure_future(each)
            for each in (hold(self, self._leases), compact(self, self.record), self._replace_who_lost_data())
        ]
        watchers = [
            asyncio.ensure_future(watch(self, seen, prev_kv=prev_kv))
            for seen, prev_kv in zip(self.record.seen, (True, False), strict=True)
        ]
        if self.temper.change_pause:
            tasks.append(asyncio.ensure_future(self._change_members()))
        with contextlib.suppress(TimeoutError):
            async with asyncio.timeout(self.temper.seconds):
                await self._trouble()
        self._heal()
        await asyncio.sleep(CALM_S)
        self.busy = False
        await asyncio.gather(*tasks)
        await self._agree()
        await self._until(
            lambda: all(seen and seen[-1][0] >= self.record.revision for seen in self.record.seen)
        )
        for watcher in watchers:
            watcher.cancel()
        self.record.judge()

    async def _until(self, condition: Any) -> None:
        deadline = self.now + PATIENCE_S
        while not condition():
            if self.now > deadline:
                raise Broken("everything healed, and not everybody is served")
            await asyncio.sleep(0.1)

    async def _agree(self) -> None:
        client, hashes = Client(self, self.record, self.random), {}
        for host in tuple(self.hosts.values()):
            deadline = self.now + PATIENCE_S
            while not host.retired and host.name not in hashes:
                if self.now > deadline:
                    raise Broken(f"everything healed, and {host.name} does not answer")
                if all([await client.once(host, key, 5.0) for key in KEYS]):
                    with contextlib.suppress(*REFUSED, *UNKNOWN):
                        hashes[host.name] = await host.ask(lambda node: node.hash_kv(0), 5.0)
                await asyncio.sleep(0.1)
        if len(set(hashes.values())) != 1:
            raise Broken(f"they hold what is not the same: {hashes}")

    async def _change_members(self) -> None:
        while self.busy:
            await asyncio.sleep(self.random.expovariate(1 / self.temper.change_pause))
            host = self.some_host()
            there = [each for each in self.hosts.values() if not each.retired]
            if len(there) > 1 and host.node is not None and self.random.random() < 0.5:
                member = host.node.header().member_id
                await self._change(lambda node, member=member: node.remove_member(member))
            elif len(there) < MEMBERS_MAX:
                await self._add_member()

    async def _add_member(self) -> None:
        name = f"s{len(self.hosts) + 1}"
        urls = (f"http://{name}:2380",)
        if await self._change(lambda node: node.add_member(urls, is_learner=False)):
            self.hosts[name] = Host(self, name, _cluster([*self.hosts, name]), EXISTING)
            self.hosts[name].start()

    async def _replace_who_lost_data(self) -> None:
        """Remove a member that has lost its data, and add it under a new id, as its error text says."""
        while self.busy:
            await asyncio.sleep(0.1)
            for host in self.hosts.values():
                if host.retired and (member := host.lost) is not None:
                    self.seen["refused without data"] += 1
                    if await self._change(lambda node, member=member: node.remove_member(member)):
                        await self._add_member()
                    return

    async def _change(self, work: Any) -> bool:
        """Change the members, and try again until this or an earlier try has done it."""
        while self.busy:
            try:
                await self.some_host().ask(work, 10.0)
            except MemberNotFound, PeerURLExists:
                return True
            except (*REFUSED, *UNKNOWN) as error:
                self.note("not changed", repr(error))
                await asyncio.sleep(0.5)
            else:
                self.seen["members changed"] += 1
                return True
        return False

    # -- Trouble

    async def _trouble(self) -> None:
        while True:
            await asyncio.sleep(self.random.expovariate(1 / self.temper.trouble_pause))
            fault, host = self.random.choice(self.temper.faults), self.some_host()
            leaders = [each for each in self.hosts.values() if _leads(each.node)]
            if leaders and self.random.random() < 0.4:
                host = self.random.choice(leaders)
            self.note(fault, host.name)
            self.seen[fault] += 1
            await self._do(fault, host)

    async def _do(self, fault: str, host: Host) -> None:
        names, soon = list(self.hosts), self.random.choice((0.1, 1.0, 4.0))
        from_it, to_it = {(host.name, name) for name in names}, {(name, host.name) for name in names}
        match fault:
            case "kill" | "power":
                host.kill(silently=fault == "power")
                self.clients.call_later(soon, host.start)
            case "kill all":
                for each in self.hosts.values():
                    each.kill()
                    self.clients.call_later(self.random.uniform(0, soon), each.start)
            case "lose data" if self._may_lose_data(host):
                host.lose_data()
                await self._do("kill all", host)  # as in a power cut that destroys one disk
            case "stop":
                host.stop()
            case "pause":
                host.pause(soon)
            case "hand over":
                with contextlib.suppress(*REFUSED, *UNKNOWN):
                    await host.ask(lambda node: node.hand_over(), 3.0)
            case "isolate":
                self.network.hold(from_it | to_it)
            case "silence":
                self.network.hold(from_it)
            case "part":
                self.network.hold((a, b) for a in names for b in names if self.random.random() < 0.3)
            case "reset":
                self.network.reset(host.name)
            case "slow disk":
                host.disk.delay = self.random.choice((0.05, 0.3, 1.5))
            case "full disk":
                host.disk.full = True
            case "heal":
                self._heal()

    def _may_lose_data(self, host: Host) -> bool:
        """Whether a member may lose its data: once in a history, and only if all others have met it.

        A member that has never met it would let it in again under its old id.
        """
        others = [each.node for each in self.hosts.values() if each is not host]
        once = not any(each.lost for each in self.hosts.values())
        if host.node is None or len(others) < 2 or self.temper.change_pause or not once:
            return False
        member = host.node.header().member_id
        return all(node is not None and member in node._replica.peers.members._lives for node in others)

    def _heal(self) -> None:
        self.network.hold(())
        for host in self.hosts.values():
            host.disk.delay, host.disk.full = self.temper.disk_delay, False
            host.start()


def _cluster(names: list[str]) -> str:
    return ",".join(f"{name}=http://{name}:2380" for name in names)


def _leads(node: Node | None) -> bool:
    return node is not None and node._replica.raft.role is Role.LEADER


@contextlib.contextmanager
def simulated(seed: int) -> Iterator[None]:
    """Make everything random in the members follow from `seed`, and replace their writers' threads."""
    dice = random.Random(seed)
    with (
        mock.patch.object(secrets, "randbits", dice.getrandbits),
        mock.patch.object(startup, "Writer", SteppedWriter),
        mock.patch.object(replica, "PeerTls", return_value=NO_TLS),  # it reads the system's certificates
        mock.patch.object(gc, "freeze"),
    ):
        yield


def live(seed: int, temper: Temper | None = None) -> World:
    """Run the whole history of `seed`. An error has the last events in a note, and how to replay it."""
    with tempfile.TemporaryDirectory(prefix="jobguard-whole-") as folder, simulated(seed):
        world = World(seed, Path(folder), temper)
        try:
            world.run()
        except Exception as failure:
            tail = "\n".join(" ".join(map(str, line)) for line in world.trace[-30:])
            failure.add_note(f"{tail}\n{world.temper}\nreplay: make sim SEED={seed} ARGS=--whole")
            raise
    return world
