"""Run one node: give Raft what has happened, and carry out what Raft answers.

Raft answers with a Ready, which lists what to write, to send and to apply. Requests, peers' messages and
ticks do not each get a Ready of their own. They only schedule a round, which then serves everything that came
in one pass of the event loop. A round makes one proposal of all commands, confirms the leader once for all
reads, writes one batch to the disk, and writes once to each peer. The node's throughput comes from that.

Invariant: only `Replica` carries out a Ready, in the order of `_carry_out`, `_carry_out_writes` and
`_durable`. A vote is on this node's disk before it is sent, and a log entry before it is acknowledged.
"""

import asyncio
import contextlib
import logging
import random
import secrets
from functools import partial
from typing import Self

from jobguard_store.addresses import address
from jobguard_store.backup.schedule import Backups, BackupSchedule
from jobguard_store.cluster.members import data_is_gone, founders, was_removed
from jobguard_store.cluster.messages import (
    Ask,
    AskReply,
    Forward,
    ForwardRefused,
    MemberStep,
    PeerMessage,
    Question,
    Reconfigure,
    Reconfigured,
)
from jobguard_store.config import NodeConfig
from jobguard_store.counters import Load, clock
from jobguard_store.errors import StartupError
from jobguard_store.machine.commands import ANONYMOUS, Caller, Command
from jobguard_store.machine.results import Applied
from jobguard_store.node.applier import Adoption, AppliedState, Applier
from jobguard_store.node.compaction_and_quota import Space
from jobguard_store.node.credentials import Passwords
from jobguard_store.node.forward_to_leader import Requests
from jobguard_store.node.hanging_disk import DiskWatch, slow_fsync_s
from jobguard_store.node.journal import Journal, QueuedBatch, Writer
from jobguard_store.node.leader_duties import LeaderDuties
from jobguard_store.node.peer_connections import PeerConnections
from jobguard_store.node.rounds import Rounds
from jobguard_store.node.startup import Opened, open_file
from jobguard_store.node.vanished_file import FileWatch
from jobguard_store.raft.core import DataGone, Raft, Role
from jobguard_store.raft.log import RaftLog
from jobguard_store.raft.messages import HeartbeatReply, PreVoteRequest, Ready
from jobguard_store.snapshots.from_peers import SnapshotReceiver
from jobguard_store.snapshots.to_peers import SnapshotSender, interruptible
from jobguard_store.storage.database import Identity
from jobguard_store.storage.file_errors import DiskFull
from jobguard_store.tls import PeerTls

log = logging.getLogger("jobguard_store.replica")

SIZES_EVERY_TICKS = 10
# As in etcd, a heartbeat is late after so many intervals.
LATE_HEARTBEATS = 2
# The connections of a killed leader do not close at all members at the same moment. The first member to
# notice asks the others for a pre-vote. Another member that will notice within milliseconds holds its answer
# so long: if it refused at once, the first would ask again only some heartbeats later.
PRE_VOTE_HELD_S = 0.01


class Replica:
    """Runs one member: its Raft core, its state machine and its file."""

    def __init__(self, config: NodeConfig, opened: Opened, tls: PeerTls) -> None:
        loaded = opened.loaded
        database = opened.database
        self.config = config
        self.limits = config.request_limits(loaded.boot)
        self.durable_term = loaded.hard_state.term
        self._database = database
        self._writer = opened.writer
        self._loop = asyncio.get_running_loop()
        self._closed = False
        self._ticks = 0
        self._ticked_at = self._loop.time()
        # These are the leader and the term as of the last round.
        self._leadership: tuple[int | None, int] = (None, 0)
        self._transfers: list[asyncio.Future[None]] = []

        self.rounds = rounds = Rounds(self._round, on_failed=self._close)
        self.state = state = AppliedState(opened)
        self.raft = raft = Raft(
            node_id=opened.identity.member_id,
            hard_state=loaded.hard_state,
            log=RaftLog(loaded.base, loaded.entries, loaded.configuration or founders(opened.identity)),
            applied_index=loaded.applied_index,
            election_ticks=config.election_ticks,
            random=random.Random(secrets.randbits(64)),
        )
        self.journal = journal = Journal(database, opened.writer)
        self.disk = DiskWatch(config.heartbeat_s)
        self.file = FileWatch(database)
        self.peers = peers = PeerConnections(config, opened, tls, raft, journal, self.limits, rounds)
        self._transport = transport = peers.transport
        self._outgoing = peers.outgoing
        self._requests = requests = Requests(raft, self.limits, self._outgoing, transport, rounds.schedule)
        self.space = space = Space(config, opened, raft, journal, rounds, self.propose)
        self._applier = Applier(state, raft, journal, requests, peers, space, rounds)
        self._duties = LeaderDuties(raft, state.machine, requests.lessor, space.history, peers, loaded.boot)
        self._adoption = Adoption(raft, journal, self._applier, peers, space.log, rounds)
        self._receiver = SnapshotReceiver(database.arriving_path, transport.welcome, self._adoption.offer)
        self._sender = SnapshotSender(database, transport, raft, on_ended=rounds.schedule)
        self.backups = Backups(database, raft.snapshot_at, lambda: (state.applied_index, state.machine))
        self.backup_schedule = BackupSchedule(
            config, lambda: self.identity.cluster_id, lambda: space.sizes.total
        )
        self.passwords = Passwords()

    @property
    def identity(self) -> Identity:
        return self.peers.identity

    # --- requests of this node's callers ----------------------------------------------------------

    async def propose(self, command: Command, caller: Caller = ANONYMOUS) -> Applied:
        self.rounds.check_running()
        levels = self.peers.levels
        if command.level > levels.reached:
            await levels.wait_for(command.level)
            self.rounds.check_running()
        future = self._requests.proposals.submit(command, self._loop.time(), caller)
        self.rounds.schedule()
        return await future

    async def read_point(self) -> None:
        """Wait until everything that was acknowledged before this call is applied here."""
        self.rounds.check_running()
        future = self._requests.reads.wait(self._loop.time())
        self.rounds.schedule()
        await future

    async def caught_up(self, index: int) -> None:
        """Wait until log entry `index` is applied here."""
        self.rounds.check_running()
        if self.state.applied_index < index:
            await self._requests.reads.until_applied(index, self._loop.time())

    async def ask(self, question: Question, lease_id: int) -> AskReply:
        """Have the leader renew a lease, or say how long the lease still lives."""
        self.rounds.check_running()
        future = self._requests.lease_questions.put(question, lease_id, self._loop.time())
        self.rounds.schedule()
        return await future

    async def reconfigure(self, step: MemberStep, member: int, peer_urls: tuple[str, ...] = ()) -> None:
        """Change the cluster's members, and return once the change is applied here."""
        self.rounds.check_running()
        future = self.peers.changes.ask(step, member, peer_urls=peer_urls)
        self.rounds.schedule()
        await future

    async def flushed(self) -> None:
        """Wait until everything applied so far can be read from the file."""
        self.rounds.check_running()
        await self.journal.flushed()

    async def hand_over(self, heir: int | None = None) -> None:
        """Hand leadership over to member `heir`. Without one, choose the voter with the most complete log.

        Return once another member leads, or the attempt has failed. Commands that are proposed meanwhile wait
        for the next leader. Raises NotLeader, TransferRefused.
        """
        self.rounds.check_running()
        heir = self.raft.successor if heir is None else heir
        if heir is None or heir == self.raft.leader == self.raft.node_id:
            return
        self.raft.transfer(heir)
        self.rounds.schedule()
        ended: asyncio.Future[None] = self._loop.create_future()
        self._transfers.append(ended)
        await ended

    def _end_transfers(self) -> None:
        # Callers of `hand_over` wait until another member leads, or the attempt has failed.
        if self.raft.leader not in (None, self.raft.node_id) or self.raft.accepts_proposals:
            for ended in self._transfers:
                if not ended.done():
                    ended.set_result(None)
            self._transfers.clear()

    @property
    def writing(self) -> bool:
        """Whether any caller waits for a write, at this member or at another."""
        return bool(self._requests.proposals) or self.raft.last_index > self.raft.commit_index

    def slow_fsync_s(self) -> float:
        return slow_fsync_s(self._database.latest_fsyncs, clock())

    def load(self) -> Load:
        machine = self.state.machine
        watchers = self.state.watchers
        requests = self._requests
        return Load(
            keys=len(machine.keys),
            compact_revision=machine.compact_revision,
            watchers=len(watchers),
            slow_watchers=watchers.behind,
            pending_events=watchers.pending,
            proposals=len(requests.proposals),
            proposals_failed=requests.proposals.failed,
            reads_slow=requests.reads.slow,
            reads_failed=requests.reads.failed,
            leases_renewed=requests.lessor.renewed,
            fsyncs=self._database.fsyncs,
            commits=self._database.commits,
        )

    # --- a round ----------------------------------------------------------------------------------

    def _round(self) -> None:
        if self._adoption.under_way:
            return
        self._notice_leadership()
        self._requests.dispatch(self._loop.time(), disk_full=self.journal.disk_full)
        self.peers.changes.send_and_append()
        self.peers.levels.refuse_what_we_cannot_read()
        if self.raft.has_ready():
            self._carry_out(self.raft.ready())
        else:
            self._note_applied()
        self._adoption.drop_unneeded()
        self.peers.dial()
        self._transport.flush()
        self._end_transfers()
        if self.raft.has_ready():
            self.rounds.schedule()

    def _notice_leadership(self) -> None:
        raft = self.raft
        leadership = (raft.leader, raft.term)
        if leadership == self._leadership:
            return
        if raft.leader is not None:
            self.state.counts.leaders_seen += 1
            log.info("member %x leads in term %d", raft.leader, raft.term)
            self.peers.introduce()
        elif self._leadership[0] is not None:
            log.warning("no leader in term %d", raft.term)
        self._leadership = leadership
        self._requests.leader_changed()

    # --- a Ready, in its order --------------------------------------------------------------------

    def _carry_out(self, ready: Ready) -> None:
        for message in ready.messages:
            self._outgoing.post(message)
        # Send before writing, so that the followers' disks work while ours does.
        self._transport.flush()
        for offer in ready.offers:
            self.rounds.in_background(self._sender.send(offer))
        if ready.snapshot is not None:
            self._adoption.begin(ready.snapshot)
            self.rounds.in_background(self._adopt_first(ready))
        else:
            self._carry_out_writes(ready)

    async def _adopt_first(self, ready: Ready) -> None:
        await self._adoption.make_durable(ready.hard_state)
        if self.rounds.ended:
            return
        self._adoption.switch()
        self._carry_out_writes(ready)
        self._transport.flush()
        self.rounds.schedule()

    def _carry_out_writes(self, ready: Ready) -> None:
        for message in self.journal.persist(ready):
            self._outgoing.post(message)
        if ready.committed:
            self._applier.apply(ready.committed)
            self.space.log.applied(ready.committed)
        for read in ready.reads:
            self._requests.reads.confirmed(read.context, read.index)
        # `ready.reads_lost` needs nothing here: this round began with _notice_leadership, which has queued
        # those reads again, and perhaps they have been asked again since.
        self._note_applied()

    def _note_applied(self) -> None:
        if self.state.applied_index > self.raft.applied_index:
            self.raft.applied(self.state.applied_index)
        self._requests.applied(self.state.applied_index)

    def _durable(self, written: list[QueuedBatch]) -> None:
        for queued in written:
            if queued.hard_state is not None:
                self.raft.hard_state_persisted(queued.hard_state)
                self.durable_term = queued.hard_state.term
            if queued.last is not None:
                self.raft.persisted(queued.last)
            for message in queued.messages:
                self._outgoing.post(message)
            self.journal.durable(queued)
        self.state.history.recent.indexed(self._database.indexed_revision)
        self._transport.flush()

    # --- what happens outside ---------------------------------------------------------------------

    def _receive(self, message: PeerMessage) -> None:
        try:
            match message:
                case Forward() | ForwardRefused() | Ask() | AskReply():
                    self._requests.receive(message, self.state.applied_index)
                case Reconfigure() | Reconfigured():
                    self.peers.changes.receive(message)
                case HeartbeatReply():
                    self._transport.traffic[message.sender].answered(message.context)
                    self.raft.step(message)
                case PreVoteRequest() if not self.raft.hears_pre_votes:
                    self._loop.call_later(PRE_VOTE_HELD_S, self.rounds.handle, self.raft.step, message)
                case _:
                    self.raft.step(message)
        except DataGone:
            self.rounds.ended = True
            self.peers.expelled(data_is_gone(self.raft.node_id, self.identity.name))

    def _tick(self) -> None:
        # After a pause of the process, only one interval counts, however long the pause was. Otherwise this
        # node might begin an election although the leader is healthy.
        self._loop.call_later(self.config.heartbeat_s, self.rounds.handle, self._tick)
        now = self._loop.time()
        late = now - self._ticked_at > LATE_HEARTBEATS * self.config.heartbeat_s
        self.state.counts.late_heartbeats += late and self.raft.role is Role.LEADER
        self._ticked_at = now
        self.disk.tick(self._writer.current_write)
        self.raft.tick()
        self._requests.tick(now)
        self.space.trim_log()
        self.peers.changes.tick(now)
        self.peers.introduce()
        self._duties.tick(now, disk_full=self.journal.disk_full)
        self._ticks += 1
        if self._ticks % SIZES_EVERY_TICKS == 0:
            self.rounds.in_background(self.space.measure())
            self.rounds.in_background(self.file.look())

    # --- beginning and end ------------------------------------------------------------------------

    @classmethod
    async def start(cls, config: NodeConfig) -> Self:
        tls = PeerTls(config.peer_tls)
        opened = await open_file(config)
        replica = cls(config, opened, tls)
        try:
            await replica._join(opened.writer)
        except BaseException:
            await replica.stop()
            raise
        return replica

    async def _join(self, writer: Writer) -> None:
        writer.begin(
            self._database.write,
            on_durable=partial(self.rounds.handle, self._durable),
            on_full=self.journal.disk_filled,
            on_failed=self.rounds.fail,
        )
        if self.raft.node_id in self.peers.members.configuration.removed:
            reason = f"{was_removed(self.raft.node_id)}."
            # An expelled node asks at its next start whether it was replaced.
            with contextlib.suppress(DiskFull):
                await self.journal.expel(reason)
            raise StartupError(reason)
        self.peers.levels.refuse_what_we_cannot_read()
        alone = self.raft.configuration.ids == (self.raft.node_id,)
        try:
            await self._transport.listen(
                [address(url) for url in self.config.listen_peer_urls],
                on_message=partial(self.rounds.handle, self._receive),
                on_hello=self.peers.admit,
                on_snapshot=self._receiver.receive,
                roster=lambda: self.peers.roster(self.state.applied_index),
            )
        except StartupError as error:
            if not alone:
                raise
            log.warning("%s So no member can be added.", error)
        # The only voter of a cluster leads at once.
        while self.raft.configuration.voters == (self.raft.node_id,) and self.raft.role is Role.FOLLOWER:
            self.raft.tick()
        self.peers.dial()
        self.rounds.in_background(self.peers.found_cluster())
        self.rounds.in_background(self.journal.sweep())
        self.rounds.in_background(self.journal.trim())
        self.rounds.in_background(self.peers.wait_to_be_dialled())
        self.rounds.in_background(self._inspect())
        self.rounds.handle(self._tick)

    async def _inspect(self) -> None:
        """Check the pages of the file that the start did not read. A damaged page ends this node."""
        with contextlib.closing(self._database.inspection()) as inspection:
            await interruptible(inspection.walk, inspection.interrupt)

    def _close(self) -> None:
        """Send and write nothing more, because an unexpected error has ended this node."""
        self._applier.end()
        self.journal.abandon()
        self._transport.close()

    async def stop(self) -> None:
        if self._closed:
            return
        self._closed = True
        self.rounds.stop()
        self._applier.end()
        self.state.watchers.stop()
        self.passwords.close()
        self._requests.stop()
        self.peers.changes.stop()
        for ended in self._transfers:
            ended.cancel()
        self._adoption.stop()
        self._transport.flush()
        self._transport.close()
        # Background work and reads end first, because the writer must be the last to close the file.
        await self.rounds.stopped()
        await asyncio.to_thread(self.state.history.close)
        await self.journal.close()
