"""One member of the cluster, as the API and the process use it: reads, writes, watches, leases, members.

Requests must be valid. The API checks them before it calls a node.
"""

import asyncio
import contextlib
from collections.abc import AsyncGenerator
from typing import Self

from jobguard_store.backup.schedule import BackupPart, BackupSchedule
from jobguard_store.cluster.identity import new_id
from jobguard_store.cluster.member_info import MemberInfo
from jobguard_store.cluster.messages import MemberStep, Question
from jobguard_store.config import NodeConfig
from jobguard_store.counters import Load, Traffic
from jobguard_store.errors import (
    AuthFailed,
    AuthNotEnabled,
    AuthRevisionOld,
    BadTransferee,
    Compacted,
    DamagedFile,
    DiskHangs,
    NoLeader,
    NoPasswordUser,
    NoSpace,
    NotTheLeader,
    RequestTimedOut,
    StoreError,
    TooManyRequests,
)
from jobguard_store.machine.auth import Auth
from jobguard_store.machine.commands import (
    ANONYMOUS,
    AlarmKind,
    Authenticate,
    Caller,
    Command,
    Range,
    Role,
    Txn,
    User,
)
from jobguard_store.machine.results import Alarm, HistoricRange, TxnResult
from jobguard_store.machine.txn import check_revision
from jobguard_store.node.answers import Answer, Header, LeaseStatus, NodeStatus
from jobguard_store.node.credentials import HASH_OF_NO_PASSWORD, digest, new_token
from jobguard_store.node.replica import Replica
from jobguard_store.raft.core import NotLeader
from jobguard_store.raft.leader import TransferRefused
from jobguard_store.serving.history import Interest, is_historic
from jobguard_store.serving.watches import Subscription
from jobguard_store.snapshots.to_peers import Overtaken
from jobguard_store.storage.file_errors import DiskFull
from jobguard_store.storage.history import Hash

# A write takes about this long.
GIVE_WAY_S = 0.002


class Node:
    """One member of the cluster. Call it only on the event loop that it was started on.

    A request that raises StoreError was not carried out. One that raises OutcomeUnknown may have been. A
    request fails with NoLeader when there has been no leader for three election timeouts. It fails with
    RequestTimedOut after 5 s plus two election timeouts.
    """

    def __init__(self, config: NodeConfig, replica: Replica) -> None:
        self.config = config
        self.counts = replica.state.counts
        self._replica = replica
        # The server sets this to uvicorn's version, if it must do without its fast path and without gRPC.
        self.unsupported_uvicorn = ""

    @classmethod
    async def start(cls, config: NodeConfig) -> Self:
        """Open the file and begin to run, without waiting for a leader. Raises StartupError."""
        return cls(config, await Replica.start(config))

    async def stop(self) -> None:
        await self._replica.stop()

    async def transfer_leadership(self, heir: int) -> None:
        """Make member `heir` the leader. Raises NotTheLeader, BadTransferee, RequestTimedOut."""
        replica = self._replica
        try:
            async with asyncio.timeout(replica.limits.timeout_s):
                await replica.hand_over(heir)
        except NotLeader:
            raise NotTheLeader from None
        except TransferRefused:
            raise BadTransferee from None
        except TimeoutError:
            pass
        if replica.raft.leader != heir:
            raise RequestTimedOut("etcdserver: request timed out, leader transfer took too long")

    async def hand_over(self) -> None:
        """Hand leadership over before this node stops, which spares the other members an election."""
        with contextlib.suppress(NotLeader, TransferRefused, StoreError, TimeoutError):
            async with asyncio.timeout(self.config.election_s):
                await self._replica.hand_over()

    async def introduced(self) -> None:
        """Wait until the member list has this node's name and client URLs."""
        await self._replica.peers.introduced.wait()

    async def failed(self) -> BaseException:
        """Wait for an error that must end this process, and return it."""
        return await self._replica.rounds.failure

    def fail(self, error: BaseException) -> None:
        self._replica.rounds.fail(error)

    # --- facts ------------------------------------------------------------------------------------

    def header(self) -> Header:
        us = self._replica.identity
        machine = self._replica.state.machine
        return Header(us.cluster_id, us.member_id, machine.revision, self._replica.durable_term)

    @property
    def has_leader(self) -> bool:
        return self._replica.raft.leader is not None

    @property
    def disk_full(self) -> bool:
        return self._replica.journal.disk_full

    @property
    def disk_hangs(self) -> bool:
        return self._replica.disk.hangs

    @property
    def slow_fsync_s(self) -> float:
        """How long an fsync takes if the disk is too slow, or else 0."""
        return self._replica.slow_fsync_s()

    @property
    def file_is_gone(self) -> bool:
        return self._replica.file.is_gone

    @property
    def copying_members(self) -> tuple[int, ...]:
        """The new members that are running, but have not received enough data to introduce themselves."""
        new = (member.id for member in self.members() if member.is_learner and not member.name)
        return tuple(filter(self._replica.peers.transport.reaches, new))

    @property
    def lease_ttl_min(self) -> int:
        """The shortest TTL that a lease may have, in seconds: 1.5 election timeouts, rounded up."""
        return -(-3 * self.config.election_timeout_ms // 2000)

    def members(self) -> list[MemberInfo]:
        """Return the members as this node knows them. For the newest list, call `read_barrier` first."""
        return self._replica.peers.members.list()

    @property
    def is_learner(self) -> bool:
        member = self._replica.peers.members.configuration.member(self._replica.identity.member_id)
        return member is not None and not member.voter

    def status(self) -> NodeStatus:
        replica = self._replica
        raft = self._replica.raft
        errors = [] if self.has_leader else [NoLeader.text]
        errors += [f"memberID:{alarm.member} alarm:{alarm.kind.name} " for alarm in self.alarms()]
        errors += ["its disk hangs"] if self.disk_hangs else []
        errors += ["its data file is gone, so do not restart it"] if self.file_is_gone else []
        errors += [f"{name} runs an older jobguard" for name in replica.peers.levels.older()]
        return NodeStatus(
            db_size=replica.space.sizes.total,
            db_size_in_use=replica.space.sizes.in_use,
            quota_used=replica.space.used,
            leader=raft.leader,
            raft_index=raft.commit_index,
            raft_term=replica.durable_term,
            applied_index=replica.state.applied_index,
            errors=tuple(errors),
            is_learner=self.is_learner,
        )

    def load(self) -> Load:
        return self._replica.load()

    def traffic(self) -> dict[int, Traffic]:
        others = [member.id for member in self.members() if member.id != self.header().member_id]
        return {member: self._replica.peers.transport.traffic[member] for member in others}

    def alarms(self) -> list[Alarm]:
        """Return the alarms that are on, and one for this node if its disk is full."""
        replica = self._replica
        ours = Alarm(replica.identity.member_id, AlarmKind.NOSPACE)
        return sorted({*replica.state.machine.alarms, *([ours] if replica.journal.disk_full else ())})

    async def give_space_back(self) -> None:
        """Delete compacted revisions, and shrink the file. This also happens after each compaction."""
        self._replica.rounds.check_running()
        await self._replica.space.give_back()

    @property
    def backup_schedule(self) -> BackupSchedule:
        return self._replica.backup_schedule

    async def backup(self, *, from_memory: bool = False) -> AsyncGenerator[BackupPart]:
        """Yield a backup of all that is acknowledged now. Raises DamagedFile, NoSpace, TooManyRequests."""
        await self.read_barrier()
        await self._replica.flushed()
        try:
            async with contextlib.aclosing(self._replica.backups.parts(from_memory=from_memory)) as parts:
                async for part in parts:
                    yield part
        except DiskFull:
            raise NoSpace from None
        except DamagedFile:
            self.backup_schedule.note_damage()
            raise
        except Overtaken:
            raise TooManyRequests from None

    # --- members ----------------------------------------------------------------------------------

    async def add_member(self, peer_urls: tuple[str, ...], *, is_learner: bool) -> int:
        """Add a member, and return its id. Without `is_learner`, it becomes a voter once it has caught up.

        All methods that change members return once the change is applied here. They raise
        ReconfigurationRefused and MemberNotFound.
        """
        member = new_id()
        await self._replica.reconfigure(
            MemberStep.ADD_LEARNER if is_learner else MemberStep.ADD, member, peer_urls
        )
        return member

    async def promote_member(self, member: int) -> None:
        await self._replica.reconfigure(MemberStep.PROMOTE, member)

    async def remove_member(self, member: int) -> None:
        await self._replica.reconfigure(MemberStep.REMOVE, member)

    async def move_member(self, member: int, peer_urls: tuple[str, ...]) -> None:
        await self._replica.reconfigure(MemberStep.MOVE, member, peer_urls)

    # --- writes -----------------------------------------------------------------------------------

    async def propose(self, command: Command) -> Answer:
        """Have `command` committed, and return its result once it is applied here."""
        return await self._propose(command, ANONYMOUS)

    async def _propose(self, command: Command, caller: Caller) -> Answer:
        replica = self._replica
        if replica.journal.disk_full:
            raise NoSpace
        applied = await replica.propose(command, caller)
        result = applied.result
        if isinstance(result, TxnResult) and is_historic(result):
            try:
                result = await replica.state.history.fill(result)
            except Compacted:
                # The writes are done, but a part of the result can no longer be read.
                raise RequestTimedOut from None
        return Answer(result, applied.revision)

    async def give_way(self) -> None:
        """Pause for a moment, so that other requests are served. Long work calls this after each part."""
        # After a shorter pause, a write would have to wait for several parts of the long work.
        await asyncio.sleep(GIVE_WAY_S if self.is_writing else 0)

    @property
    def is_writing(self) -> bool:
        """Whether any caller waits for a write."""
        return self._replica.writing

    # --- reads ------------------------------------------------------------------------------------

    async def read_barrier(self) -> None:
        """Wait until everything that was acknowledged before this call is applied here."""
        await self._replica.read_point()

    async def range(self, request: Range, *, serializable: bool) -> Answer:
        """Read keys as they were at `request.revision` (0: now). Raises Compacted, FutureRevision.

        A `serializable` read is answered at once from what is applied here, which may be old.
        """
        if not serializable:
            await self.read_barrier()
        replica = self._replica
        replica.rounds.check_running()
        result = replica.state.machine.range(request)
        revision = replica.state.machine.revision
        self.counts.ranges += 1
        if isinstance(result, HistoricRange):
            return Answer(await replica.state.history.range(result), revision)
        return Answer(result, revision)

    async def read_txn(self, txn: Txn, *, serializable: bool) -> Answer:
        """Run a transaction that only reads, without a log entry. A `serializable` one may read old data."""
        if not serializable:
            await self.read_barrier()
        replica = self._replica
        replica.rounds.check_running()
        result = replica.state.machine.read_txn(txn)
        revision = replica.state.machine.revision
        self.counts.txn(result)
        return Answer(await replica.state.history.fill(result), revision)

    async def hash_kv(self, revision: int) -> Hash:
        """Hash this member's keys as they were at `revision` (0: now). Raises Compacted, FutureRevision."""
        replica = self._replica
        replica.rounds.check_running()
        if replica.journal.disk_full:
            raise NoSpace
        machine = replica.state.machine
        if revision > 0:
            check_revision(revision, machine.revision, machine.compact_revision)
        at = revision if revision > 0 else machine.revision
        await replica.flushed()
        return await replica.state.history.hash_kv(at)

    def watch(
        self,
        key: bytes,
        range_end: bytes = b"",
        start_revision: int = 0,
        *,
        prev_kv: bool = False,
        no_put: bool = False,
        no_delete: bool = False,
    ) -> Subscription:
        """Return an iterator of the events from `start_revision` on (0: from now on).

        The iterator raises Compacted if it still has to read a revision that was compacted. With `prev_kv`,
        each event has the key's previous value. Without it, some events may have that value nevertheless.
        """
        self._replica.rounds.check_running()
        interest = Interest(key, range_end, prev_kv, no_put, no_delete)
        return self._watch(interest, start_revision)

    def _watch(self, interest: Interest, start_revision: int) -> Subscription:
        return self._replica.state.watchers.watch(interest, start_revision)

    # --- leases -----------------------------------------------------------------------------------

    async def keepalive(self, lease_id: int) -> int:
        """Renew a lease. Return the TTL that it was granted, or 0 if it has expired or never existed."""
        answer = await self._replica.ask(Question.RENEW, lease_id)
        return answer.granted if answer.remaining > 0 else 0

    async def time_to_live(self, lease_id: int, *, keys: bool) -> LeaseStatus:
        replica = self._replica
        answer = await replica.ask(Question.REMAINING, lease_id)
        await replica.caught_up(answer.index)
        replica.rounds.check_running()
        attached = replica.state.machine.leases.keys(lease_id) if keys else ()
        return LeaseStatus(answer.remaining, answer.granted, tuple(attached))

    async def leases(self) -> list[int]:
        await self.read_barrier()
        self._replica.rounds.check_running()
        return self._replica.state.machine.leases.ids()

    # --- users ------------------------------------------------------------------------------------

    @property
    def authentication_is_on(self) -> bool:
        """Whether authentication is on in the state that this node has applied, which may be old."""
        return self._replica.state.machine.auth.enabled

    def require_root(self) -> None:
        """Do nothing, because callers in this process may do everything. GuardedNode checks all others."""

    async def auth(self) -> Auth:
        """Return all users and roles."""
        await self.read_barrier()
        self._replica.rounds.check_running()
        return self._replica.state.machine.auth

    async def user(self, name: str) -> User:
        return (await self.auth()).user(name)

    async def role(self, name: str) -> Role:
        return (await self.auth()).role(name)

    async def hash_password(self, password: str) -> bytes:
        """Hash a password for a command, because the log must not hold the password itself."""
        return await self._replica.passwords.hash(password)

    async def authenticate(self, name: str, password: str) -> str:
        """Check a password, and return a new token. Raises AuthNotEnabled, AuthFailed, NoPasswordUser."""
        # A login is a write. Refuse it before the read, which a node that cannot write may never finish.
        if self.disk_full and self.authentication_is_on:
            raise NoSpace
        if self.disk_hangs and self.authentication_is_on:
            raise DiskHangs
        await self.read_barrier()
        replica = self._replica
        while True:
            replica.rounds.check_running()
            auth = replica.state.machine.auth
            if not auth.enabled:
                raise AuthNotEnabled
            if not await replica.passwords.fits(name, password, _hash_of(auth, name)):
                raise AuthFailed
            token = new_token()
            try:
                await self._propose(Authenticate(name, digest(token), auth.revision), ANONYMOUS)
            except AuthRevisionOld:
                # The users have changed meanwhile, and perhaps this very password.
                continue
            return token


def _hash_of(auth: Auth, name: str) -> bytes:
    if name not in auth.users:
        return HASH_OF_NO_PASSWORD
    password = auth.users[name].password
    if password is None:
        raise NoPasswordUser
    return password
