"""Keep in touch with the other members: find them, let them in, and leave if they remove this node.

When a log entry adds a member, this node connects to it before the entry is committed, because the new
member's acknowledgement may be needed to commit it. Users see only `members`, the list without uncommitted
changes.
"""

import asyncio
import contextlib
import logging
import secrets
from dataclasses import replace

from jobguard_store.addresses import Address, address
from jobguard_store.cluster.call_back import REFUSE_AFTER_S, call_back, no_answer
from jobguard_store.cluster.command_levels import CommandLevels
from jobguard_store.cluster.hold_back_commits import Outgoing
from jobguard_store.cluster.identity import NO_CLUSTER, hash_of_founders
from jobguard_store.cluster.joining import agree_on_id, has_seen_a_cluster, removed
from jobguard_store.cluster.member_changes import MemberChanges
from jobguard_store.cluster.members import Members, about, life_of, was_removed
from jobguard_store.cluster.messages import Hello, Roster, Unwelcome
from jobguard_store.cluster.transport import Transport
from jobguard_store.config import NodeConfig, RequestLimits
from jobguard_store.errors import Removed, StartupError
from jobguard_store.node.journal import DISK_FULL_RETRY_S, Journal
from jobguard_store.node.rounds import Rounds
from jobguard_store.node.startup import Opened
from jobguard_store.raft.configuration import NOBODY, Configuration
from jobguard_store.raft.core import Raft
from jobguard_store.storage.file_errors import DiskFull
from jobguard_store.tls import PeerTls

log = logging.getLogger("jobguard_store.replica")


class PeerConnections:
    """This node's place among the members: its identity, the member list, and the transport to the others."""

    def __init__(
        self,
        config: NodeConfig,
        opened: Opened,
        tls: PeerTls,
        raft: Raft,
        journal: Journal,
        limits: RequestLimits,
        rounds: Rounds,
    ) -> None:
        identity = opened.identity
        loaded = opened.loaded
        self._config = config
        self.identity = identity
        self._raft = raft
        self._journal = journal
        self._rounds = rounds
        self._loop = asyncio.get_running_loop()
        # The transport dials the members of this configuration.
        self._dialled = NOBODY
        self._admitting = asyncio.Lock()
        # For each member, this is the nonce of the last start that has answered at its peer URLs.
        self._called_back: dict[int, int] = {}
        self._founders_that_asked: set[str] = set()
        self._storing_id = False
        # This is set once the member list has this node's name and client URLs.
        self.introduced = asyncio.Event()
        self.members = Members(raft.log.configuration_at(loaded.applied_index), loaded.lives)
        hello = Hello(
            cluster_id=identity.cluster_id,
            sender=identity.member_id,
            to=0,
            boot=loaded.boot,
            nonce=secrets.randbits(63),
            name=identity.name,
            disk=loaded.disk,
            peer_urls=config.initial_advertise_peer_urls,
            level=config.level,
        )
        self.transport = Transport(
            hello,
            tls,
            on_lost=self._lost,
            on_reachable=lambda _: rounds.schedule(),
            on_expelled=self.expelled,
            on_failed=rounds.fail,
            required_level=lambda: raft.configuration.level,
            on_founder=self._founder_asked,
        )
        self.outgoing = Outgoing(self.transport)
        self.changes = MemberChanges(raft, self.outgoing.post, limits)
        self.levels = CommandLevels(
            raft,
            loaded.machine,
            self.members,
            own_level=config.level,
            level_of_peer=self.transport.reported_level,
            timeout_s=limits.leader_wait_s,
            pause_s=config.heartbeat_s,
        )

    async def found_cluster(self) -> None:
        """Agree with the other founders on the cluster's id, unless this node knows it."""
        if self.identity.cluster_id != NO_CLUSTER:
            return
        agreed = replace(self.identity, cluster_id=await agree_on_id(self._config, self._founders_that_asked))
        self._storing_id = True
        while True:
            try:
                await self._journal.write_identity(agreed)
                break
            except DiskFull:
                log.error(
                    "the disk of %s is full: this node joins once there is space", self._config.data_dir
                )
                await asyncio.sleep(DISK_FULL_RETRY_S)
        self.identity = agreed
        self._storing_id = False
        log.info("member %s belongs to the new cluster %x", agreed.name, agreed.cluster_id)
        self.transport.founded(agreed.cluster_id)
        self._rounds.schedule()

    def _founder_asked(self, name: str) -> None:
        if any(name == member.name for member in self.identity.initial_members):
            self._founders_that_asked.add(name)

    def roster(self, applied_index: int) -> Roster:
        """Return the answer to a RosterRequest."""
        us = self.identity
        empty = us.cluster_id == NO_CLUSTER
        return Roster(
            cluster_id=us.cluster_id,
            configuration=(NOBODY if empty else self.members.configuration).encode(),
            index=applied_index,
            # While it stores an id, this node must not count as an empty founder, or another would draw one.
            founders=0 if self._storing_id else hash_of_founders(us.initial_members),
            has_seen_a_cluster=empty and has_seen_a_cluster(self._config),
            nonce=self.transport.hello.nonce,
        )

    def dial(self) -> None:
        if self._raft.configuration is not self._dialled and self.identity.cluster_id != NO_CLUSTER:
            self._dialled = self._raft.configuration
            others = [member for member in self._dialled.members if member.id != self.identity.member_id]
            self.transport.follow(
                {member.id: tuple(map(address, about(member).peer_urls)) for member in others}
            )

    def configured(self, configuration: Configuration) -> None:
        """Use `configuration` as the member list from now on, because its log entry has been applied."""
        if configuration.level > self.members.configuration.level:
            log.info("all members can read log commands of level %d", configuration.level)
        gone = set(configuration.removed).difference(self.members.configuration.removed)
        self.members.configuration = configuration
        self.introduce()
        for member in gone:
            # The leader notifies a removed member. If that fails, closing its connection makes it redial and
            # be refused.
            self._loop.call_later(self._config.election_s, self.transport.close_inbound, member)
        if self.identity.member_id in gone:
            self._rounds.in_background(self._leave())

    def introduce(self) -> None:
        """Ask the leader to enter this node's name and client URLs in the member list if they are missing."""
        us = self.members.configuration.member(self.identity.member_id)
        name = self.identity.name
        client_urls = self._config.advertise_client_urls
        if us is not None and (about(us).name, about(us).client_urls) == (name, client_urls):
            self.introduced.set()
        else:
            self.changes.introduce(name, client_urls)

    async def admit(self, hello: Hello) -> Unwelcome | None:
        """Return why a peer must not connect, or None if it may."""
        if self.members.needs_call_back(hello) and self._called_back.get(hello.sender) != hello.nonce:
            # The call holds no lock, so a silent address delays no other peer. It also outlasts this
            # connection: if DNS is slow, the peer is refused for now, and is admitted at its next try.
            addresses = self.transport.addresses_of_sender(hello)
            calling = self._rounds.in_background(self._call_back(hello, addresses))
            await asyncio.wait([calling], timeout=REFUSE_AFTER_S)
            if not calling.done():
                return no_answer(hello, addresses)
            if refusal := calling.result():
                return refusal
        async with self._admitting:
            refusal = self.members.refusal(hello)
            if refusal is None and not self.members.knows(hello):
                try:
                    # Store which disk the peer runs on before it may connect. If it ever comes back without
                    # its data, it must not keep its id, because it has forgotten log entries that it
                    # acknowledged.
                    await self._journal.remember(hello.sender, life_of(hello))
                except DiskFull:
                    return Unwelcome(reason="its disk is full, so it cannot record this node's identity")
            if refusal is None:
                self.members.met(hello)
            return refusal

    async def _call_back(self, hello: Hello, addresses: tuple[Address, ...]) -> Unwelcome | None:
        refusal = await call_back(hello, addresses, self.transport.tls)
        if refusal is None:
            self._called_back[hello.sender] = hello.nonce
        return refusal

    async def wait_to_be_dialled(self) -> None:
        """Wait until a leader connects to this new member, and sends it the member list."""
        while not self._raft.configuration.members:
            # If this node has been removed again, no leader ever connects to it. So it has to ask.
            if await removed(self._config, self.identity):
                self.expelled(was_removed(self.identity.member_id))
                return
            await asyncio.sleep(self._config.election_s)

    def expelled(self, reason: str) -> None:
        """End this node for good, because its peers reject it."""
        self._rounds.in_background(self._end_for_good(f"{reason}."))

    async def _end_for_good(self, reason: str) -> None:
        # Note it in the file, so that this node cannot start again. Peers recognize an old copy of a disk by
        # its count of starts, which is too low. Each start raises the count, so after enough of them they
        # would let the node in.
        if not self._journal.disk_full:
            with contextlib.suppress(DiskFull):
                await self._journal.expel(reason)
        self._rounds.fail(StartupError(reason))

    async def _leave(self) -> None:
        """Have the process stop this node, because the node was removed from the cluster."""
        reason = f"{was_removed(self.identity.member_id)}."
        with contextlib.suppress(DiskFull):
            await self._journal.expel(reason)
        # Until the process stops it, the node keeps working. The request to remove it may have come to this
        # very node, and the caller still waits for the answer.
        self._rounds.end_process(Removed(reason))

    def _lost(self, peer: int) -> None:
        self.transport.traffic[peer].lost()
        self._rounds.handle(self._raft.peer_lost, peer)
