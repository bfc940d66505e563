"""Apply committed commands to the store's newest state: keys, leases, revisions, alarms, users and roles.

Invariant: nodes that apply the same commands in the same order end in the same state. So nothing here reads a
clock, draws randomness, opens a file, or awaits. A refusal is a result, too, so `apply` returns a StoreError
and never raises it.
"""

import contextlib
from collections.abc import Iterable, Mapping
from typing import assert_never

from jobguard_store.errors import (
    Compacted,
    CorruptCluster,
    FutureRevision,
    LeaseExists,
    LeaseNotFound,
    LeaseTTLTooLarge,
    NoSpace,
    StoreError,
)
from jobguard_store.machine import txn as txns
from jobguard_store.machine.auth import Auth
from jobguard_store.machine.commands import (
    ANONYMOUS,
    AlarmKind,
    AuthChange,
    AuthCommand,
    Authenticate,
    Caller,
    Command,
    Compact,
    DeleteRange,
    EnableAuth,
    ExpireLease,
    GrantLease,
    LowerAlarm,
    Put,
    RaiseAlarm,
    Range,
    RevokeLease,
    Txn,
)
from jobguard_store.machine.keyspace import Keyspace, LeaseTable
from jobguard_store.machine.results import (
    Alarm,
    AlarmResult,
    Applied,
    Authenticated,
    AuthResult,
    CompactResult,
    ExpireResult,
    GrantResult,
    HistoricRange,
    RangeResult,
    Record,
    Result,
    RevokeResult,
    Rows,
    TxnResult,
)

# This is etcd's limit, which keeps an expiry time in nanoseconds within an int64.
TTL_MAX_S = 9_000_000_000


class Machine:
    """The newest state of the store, in memory."""

    __slots__ = ("alarms", "auth", "compact_revision", "keys", "leases", "revision")

    def __init__(self) -> None:
        self.revision = 1
        # -1 means that nothing has been compacted.
        self.compact_revision = -1
        self.keys = Keyspace()
        self.leases = LeaseTable()
        # Each active alarm maps to whether an operator raised it by hand.
        self.alarms: dict[Alarm, bool] = {}
        self.auth = Auth()

    @classmethod
    def restore(
        cls,
        *,
        revision: int,
        compact_revision: int,
        records: Iterable[Record],
        leases: Mapping[int, int],
        alarms: Mapping[Alarm, bool],
        auth: Auth,
    ) -> Machine:
        """Rebuild the state from stored rows. Raises KeyError if the lease of a record does not exist."""
        machine = cls()
        machine.revision = revision
        machine.compact_revision = compact_revision
        machine.keys = Keyspace(records)
        machine.leases = LeaseTable(leases, machine.keys)
        machine.alarms = dict(alarms)
        machine.auth = auth
        return machine

    def replace_with(self, other: Machine) -> None:
        """Take over the state of `other`. All code that refers to this machine then sees the new state."""
        for name in self.__slots__:
            setattr(self, name, getattr(other, name))

    def copy(self) -> Machine:
        """Return a machine whose keys and leases do not change with this one's."""
        machine = Machine()
        machine.replace_with(self)
        machine.keys = self.keys.copy()
        machine.leases = self.leases.copy()
        return machine

    @property
    def level(self) -> int:
        """The highest level of all commands that led to this state. All members can read that level.

        A command's level says how new a build must be to read it.
        """
        return EnableAuth.level if self.auth.revision > 1 else Put.level

    # --- commands -----------------------------------------------------------------------------------

    def deletions_at_most(self, command: Command) -> int:
        """Return how many keys a command may delete at most."""
        match command:
            case Range() | Put():
                return 0
            case Txn():
                return max(
                    sum(map(self.deletions_at_most, branch)) for branch in (command.success, command.failure)
                )
            case DeleteRange():
                return self.keys.count(command.key, command.range_end)
            case RevokeLease() | ExpireLease():
                return len(self.leases.attached(command.id))
            case _:
                return 0

    def apply_to_copy(
        self, command: Command, entry_term: int, caller: Caller = ANONYMOUS
    ) -> tuple[Machine, Applied]:
        """Apply `command` to a copy, and return the copy and the result.

        So a command that takes long can run on a thread. Meanwhile, this machine may be read, but must not
        change.
        """
        machine = Machine()
        machine.replace_with(self)
        # A refused command changes nothing, so it does not need a copy.
        with contextlib.suppress(StoreError):
            self._check_allowed(command, caller)
            machine = self.copy()
        return machine, machine.apply(command, entry_term, caller)

    def apply(self, command: Command, entry_term: int, caller: Caller = ANONYMOUS) -> Applied:
        """Apply one committed command. `entry_term` is the term of its log entry."""
        try:
            # Check again, because the caller's permissions may have changed since the request came in.
            self._check_allowed(command, caller)
            match command:
                case Put():
                    return self._put(command)
                case Txn():
                    return self._txn(command)
                case DeleteRange():
                    writer = self._writer()
                    return self._written(writer.delete(command), writer)
                case Range():
                    return self._unchanged(self.range(command))
                case GrantLease():
                    return self._grant(command)
                case RevokeLease():
                    return self._end_lease(command.id, RevokeResult())
                case ExpireLease():
                    return self._expire(command, entry_term)
                case Compact():
                    return self._compact(command)
                case RaiseAlarm():
                    return self._raise_alarm(command)
                case LowerAlarm():
                    return self._lower_alarm(command)
                case _ if isinstance(command, AuthCommand):
                    return self._change_auth(command)
                case never:
                    assert_never(never)
        except StoreError as refusal:
            # The error is kept as a result, so its traceback must not keep our frames alive.
            refusal.__traceback__ = None
            return Applied(refusal, Rows(self.revision))

    def _check_allowed(self, command: Command, caller: Caller) -> None:
        if self.auth.enabled:
            self.auth.check(caller, command, self.leases)
        if self.alarms:
            self._check_alarms(command)

    def _put(self, command: Put) -> Applied:
        # As in etcd: a put reports a missing lease first, but a put within a txn reports a missing key first.
        if command.lease and command.lease not in self.leases:
            raise LeaseNotFound
        txns.check_put(command, self.keys, self.leases)
        writer = self._writer()
        return self._written(writer.put(command), writer)

    def _txn(self, command: Txn) -> Applied:
        path = txns.TxnPath(command, self.keys)
        txns.check(path, self.keys, self.leases, self.revision, self.compact_revision)
        writer = self._writer()
        return self._written(txns.run(path, writer, self.keys), writer)

    def _grant(self, command: GrantLease) -> Applied:
        if command.id == 0:
            # 0 means "no lease" everywhere, so it cannot be an id.
            raise LeaseNotFound
        if command.ttl > TTL_MAX_S:
            raise LeaseTTLTooLarge
        if command.id in self.leases:
            raise LeaseExists
        self.leases.grant(command.id, command.ttl)
        rows = Rows(self.revision, leases=((command.id, command.ttl),))
        return Applied(GrantResult(command.id, command.ttl), rows)

    def _end_lease(self, lease: int, result: Result) -> Applied:
        if lease not in self.leases:
            raise LeaseNotFound
        writer = self._writer()
        for key in self.leases.keys(lease):
            writer.delete(DeleteRange(key))
        self.leases.drop(lease)
        return self._written(result, writer, leases=((lease, 0),))

    def _expire(self, command: ExpireLease, entry_term: int) -> Applied:
        # An old leader that was paused may propose this late, and it is then forwarded to the new leader.
        # Meanwhile, the new leader may have renewed the lease.
        if command.term != entry_term:
            return self._unchanged(ExpireResult(expired=False))
        return self._end_lease(command.id, ExpireResult())

    def _compact(self, command: Compact) -> Applied:
        if command.revision <= self.compact_revision:
            raise Compacted(self.compact_revision)
        if command.revision > self.revision:
            raise FutureRevision
        self.compact_revision = command.revision
        rows = Rows(self.revision, compact_revision=command.revision)
        return Applied(CompactResult(), rows)

    def _raise_alarm(self, command: RaiseAlarm) -> Applied:
        alarm = Alarm(command.member, command.kind)
        self.alarms = {**self.alarms, alarm: command.by_hand or self.alarms.get(alarm, False)}
        return self._alarmed(alarm)

    def _lower_alarm(self, command: LowerAlarm) -> Applied:
        alarm = Alarm(command.member, command.kind)
        by_hand = self.alarms.get(alarm)
        if by_hand is None or (by_hand and not command.by_hand):
            return self._unchanged(AlarmResult(None))
        self.alarms = {other: self.alarms[other] for other in self.alarms if other != alarm}
        return self._alarmed(alarm)

    def _alarmed(self, alarm: Alarm) -> Applied:
        rows = Rows(self.revision, alarms=self.alarms)
        return Applied(AlarmResult(alarm), rows)

    def _change_auth(self, command: AuthCommand) -> Applied:
        change = self.auth.change(command)
        if change != AuthChange(self.auth.enabled, self.auth.revision):
            self.auth = self.auth.after(change)
        result: Result = AuthResult()
        if isinstance(command, Authenticate):
            result = Authenticated(command.user, command.token)
        # `auth` is set even if no user or role changed. It tells each member to update its table of tokens.
        return Applied(result, Rows(self.revision, auth=change))

    def _check_alarms(self, command: Command) -> None:
        # Alarms come from the log, never from this member's own disk, because all members must decide alike.
        if isinstance(command, RaiseAlarm | LowerAlarm | AuthCommand):
            return
        if self.is_on(AlarmKind.CORRUPT):
            raise CorruptCluster
        if self.is_on(AlarmKind.NOSPACE) and txns.may_grow(command):
            raise NoSpace

    def is_on(self, kind: AlarmKind) -> bool:
        return any(alarm.kind is kind for alarm in self.alarms)

    def _writer(self) -> txns.KeyWriter:
        return txns.KeyWriter(self.keys, self.leases, self.revision)

    def _written(
        self, result: Result, writer: txns.KeyWriter, leases: tuple[tuple[int, int], ...] = ()
    ) -> Applied:
        self.revision = writer.revision
        return Applied(result, Rows(self.revision, writer.events, leases))

    def _unchanged(self, result: Result) -> Applied:
        return Applied(result, Rows(self.revision))

    # --- reads --------------------------------------------------------------------------------------

    def range(self, request: Range) -> RangeResult | HistoricRange:
        """Answer a read from the newest state. Raises FutureRevision, Compacted.

        For an older revision, return a HistoricRange, which the node answers from its file.
        """
        if request.revision > 0:
            txns.check_revision(request.revision, self.revision, self.compact_revision)
        return txns.read(request, self.keys, self.revision)

    def read_txn(self, txn: Txn) -> TxnResult:
        """Run a txn that only reads. Raises FutureRevision, Compacted.

        For a read of an older revision, the result is a HistoricRange, which the node answers from its file.
        """
        assert not txns.writes(txn), "a txn with writes goes through the log"
        path = txns.TxnPath(txn, self.keys)
        txns.check(path, self.keys, self.leases, self.revision, self.compact_revision)
        return txns.run(path, self._writer(), self.keys)
