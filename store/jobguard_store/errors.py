"""The errors of a node, named for what the caller does next.

The texts and gRPC codes are exactly etcd's, because clients compare them. Any other exception is a bug and
ends the process. A restart then recovers the state from the log.
"""

from enum import IntEnum


class GrpcCode(IntEnum):
    OK = 0
    CANCELED = 1
    UNKNOWN = 2
    INVALID_ARGUMENT = 3
    DEADLINE_EXCEEDED = 4
    NOT_FOUND = 5
    ALREADY_EXISTS = 6
    PERMISSION_DENIED = 7
    RESOURCE_EXHAUSTED = 8
    FAILED_PRECONDITION = 9
    ABORTED = 10
    OUT_OF_RANGE = 11
    UNIMPLEMENTED = 12
    INTERNAL = 13
    UNAVAILABLE = 14
    DATA_LOSS = 15
    UNAUTHENTICATED = 16


class StoreError(Exception):
    """The request was not carried out, and will not be."""

    code: GrpcCode
    text = ""

    def __init__(self, text: str | None = None) -> None:
        super().__init__(text or self.text)


class InvalidRequest(StoreError):
    """The request can never succeed in this form."""

    code = GrpcCode.INVALID_ARGUMENT


class KeyNotProvided(InvalidRequest):
    text = "etcdserver: key is not provided"


class KeyNotFound(InvalidRequest):
    """A put with ignore_value or ignore_lease needs a key that exists, and this one does not.

    As in etcd, a txn with an empty operation gets this error, too.
    """

    text = "etcdserver: key not found"


class ValueProvided(InvalidRequest):
    text = "etcdserver: value is provided"


class LeaseProvided(InvalidRequest):
    text = "etcdserver: lease is provided"


class TooManyOps(InvalidRequest):
    text = "etcdserver: too many operations in txn request"


class DuplicateKey(InvalidRequest):
    text = "etcdserver: duplicate key given in txn request"


class InvalidSortOption(InvalidRequest):
    text = "etcdserver: invalid sort option"


class RequestTooLarge(InvalidRequest):
    text = "etcdserver: request is too large"


class MessageTooLarge(StoreError):
    """The request is too large to be read. The text is from etcd's gRPC layer."""

    code = GrpcCode.RESOURCE_EXHAUSTED

    def __init__(self, size: int, limit: int) -> None:
        super().__init__(f"grpc: received message larger than max ({size} vs. {limit})")


class NotAllKnow(StoreError):
    code = GrpcCode.FAILED_PRECONDITION

    def __init__(self, *members: str) -> None:
        super().__init__(
            "jobguard: not every member of the cluster can read what this request writes: "
            f"start {' and '.join(members)} with this version of jobguard first"
        )


class LeaseNotFound(StoreError):
    code = GrpcCode.NOT_FOUND
    text = "etcdserver: requested lease not found"


class MemberNotFound(StoreError):
    code = GrpcCode.NOT_FOUND
    text = "etcdserver: member not found"


class BadMemberURLs(InvalidRequest):
    text = "etcdserver: given member URLs are invalid"


class ReconfigurationRefused(StoreError):
    """A change of the member list was rejected."""

    code = GrpcCode.FAILED_PRECONDITION


class MemberExists(ReconfigurationRefused):
    text = "etcdserver: member ID already exist"


class PeerURLExists(ReconfigurationRefused):
    text = "etcdserver: Peer URLs already exists"


class NotEnoughStartedMembers(ReconfigurationRefused):
    text = "etcdserver: re-configuration failed due to not enough started members"


class TooManyLearners(ReconfigurationRefused):
    text = "etcdserver: too many learner members in cluster"


class NotALearner(ReconfigurationRefused):
    text = "etcdserver: can only promote a learner member"


class LearnerNotReady(ReconfigurationRefused):
    text = "etcdserver: can only promote a learner member which is in sync with leader"


class UnhealthyCluster(ReconfigurationRefused):
    """The leader does not reach a majority of the voters that the cluster would have after the change."""

    code = GrpcCode.UNAVAILABLE
    text = "etcdserver: unhealthy cluster"


class LeaseExists(StoreError):
    code = GrpcCode.FAILED_PRECONDITION
    text = "etcdserver: lease already exists"


class LeaseTTLTooLarge(StoreError):
    code = GrpcCode.OUT_OF_RANGE
    text = "etcdserver: too large lease TTL"


class Compacted(StoreError):
    """The revision asked for was compacted. Revisions before `compact_revision` can no longer be read."""

    code = GrpcCode.OUT_OF_RANGE
    text = "etcdserver: mvcc: required revision has been compacted"

    def __init__(self, compact_revision: int = 0) -> None:
        super().__init__()
        self.compact_revision = compact_revision


class FutureRevision(StoreError):
    code = GrpcCode.OUT_OF_RANGE
    text = "etcdserver: mvcc: required revision is a future revision"


class TooManyRequests(StoreError):
    code = GrpcCode.RESOURCE_EXHAUSTED
    text = "etcdserver: too many requests"


class NoSpace(StoreError):
    """This node's disk is full, or a member exceeds its quota. Writes that take space are rejected."""

    code = GrpcCode.RESOURCE_EXHAUSTED
    text = "etcdserver: mvcc: database space exceeded"


class DiskHangs(StoreError):
    """This node's disk does not finish a write, so it refuses a login. Another node may accept it."""

    code = GrpcCode.UNAVAILABLE
    text = "jobguard: this node's disk hangs"


class CorruptCluster(StoreError):
    """A member's data differs from the others'. Writes are rejected until an operator clears the alarm."""

    code = GrpcCode.DATA_LOSS
    text = "etcdserver: corrupt cluster"


class DamagedFile(StoreError):
    """A backup of this node's file could not be restored, so none was made."""

    code = GrpcCode.DATA_LOSS
    text = (
        "its file is damaged, but its memory still has the data. Do not restart it. If it is the only node, "
        'run `jobguard store backup FILE --from-memory`. See "A backup finds damage" in docs/operations.md'
    )


class NoLeader(StoreError):
    """No leader is known. Nothing was proposed, so it is safe to try again."""

    code = GrpcCode.UNAVAILABLE
    text = "etcdserver: no leader"


class NotTheLeader(StoreError):
    code = GrpcCode.FAILED_PRECONDITION
    text = "etcdserver: not leader"


class BadTransferee(StoreError):
    code = GrpcCode.FAILED_PRECONDITION
    text = "etcdserver: bad leader transferee"


class LeaderChanged(StoreError):
    """The write was lost when the leader changed, and is never applied."""

    code = GrpcCode.UNAVAILABLE
    text = "etcdserver: leader changed"


class ServerStopped(StoreError):
    code = GrpcCode.UNAVAILABLE
    text = "etcdserver: server stopped"


class RecipeRefused(StoreError):
    """A lock or an election rejected the request."""

    code = GrpcCode.UNKNOWN


class SessionExpired(RecipeRefused):
    """The lease ended while its owner waited for the lock."""

    text = "mutex: session is expired"


class NotElected(RecipeRefused):
    text = "election: not leader"


class NobodyElected(RecipeRefused):
    text = "election: no leader"


class LeaderKeyNotProvided(RecipeRefused):
    text = '"leader" field must be provided'


class InvalidDowngradeTarget(InvalidRequest):
    text = "etcdserver: invalid downgrade target version"


class WrongDowngradeFormat(InvalidRequest):
    text = "etcdserver: wrong downgrade target version format"


class NoDowngrade(StoreError):
    code = GrpcCode.FAILED_PRECONDITION
    text = "etcdserver: no inflight downgrade job"


class AuthRefused(StoreError):
    """A change of users or roles was rejected."""

    code = GrpcCode.FAILED_PRECONDITION


class AuthNotEnabled(AuthRefused):
    text = "etcdserver: authentication is not enabled"


class RootUserNotExist(AuthRefused):
    text = "etcdserver: root user does not exist"


class RootRoleNotExist(AuthRefused):
    text = "etcdserver: root user does not have root role"


class UserExists(AuthRefused):
    text = "etcdserver: user name already exists"


class UserNotFound(AuthRefused):
    text = "etcdserver: user name not found"


class RoleExists(AuthRefused):
    text = "etcdserver: role name already exists"


class RoleNotFound(AuthRefused):
    text = "etcdserver: role name not found"


class RoleNotGranted(AuthRefused):
    text = "etcdserver: role is not granted to the user"


class PermissionNotGranted(AuthRefused):
    text = "etcdserver: permission is not granted to the role"


class UserEmpty(InvalidRequest):
    """The request names no user, or has no token while authentication is on."""

    text = "etcdserver: user name is empty"


class RoleEmpty(InvalidRequest):
    text = "etcdserver: role name is empty"


class PermissionNotGiven(InvalidRequest):
    text = "etcdserver: permission not given"


class InvalidAuthManagement(InvalidRequest):
    """The request would delete the user root or the role root while authentication is on.

    Without root, no user could switch authentication off again.
    """

    text = "etcdserver: invalid auth management"


class AuthFailed(InvalidRequest):
    text = "etcdserver: authentication failed, invalid user ID or password"


class AuthRevisionOld(InvalidRequest):
    """Users or roles have changed since the caller's token was checked, so it has to be checked again."""

    text = "etcdserver: revision of auth store is old"


class NoPasswordUser(StoreError):
    code = GrpcCode.UNKNOWN
    text = "auth: authentication failed, password was given for no password user"


class PermissionDenied(StoreError):
    code = GrpcCode.PERMISSION_DENIED
    text = "etcdserver: permission denied"


class InvalidAuthToken(StoreError):
    """The token is unknown or expired, or ended with a restart of this node or a change of the password."""

    code = GrpcCode.UNAUTHENTICATED
    text = "etcdserver: invalid auth token"


class OutcomeUnknown(Exception):
    """The request may or may not have been carried out."""

    # If a write ends with this code, clients assume that its outcome is unknown.
    code = GrpcCode.UNAVAILABLE


class RequestTimedOut(OutcomeUnknown):
    def __init__(self, text: str = "etcdserver: request timed out") -> None:
        super().__init__(text)


class DeadlineExceeded(OutcomeUnknown):
    """The time that the client set in the Grpc-Timeout header is over."""

    code = GrpcCode.DEADLINE_EXCEEDED

    def __init__(self) -> None:
        super().__init__("context deadline exceeded")


class StartupError(Exception):
    """The node cannot start, or must end. The message is for its operator."""


class TooOld(StartupError):
    def __init__(self, what: str, level: int, ours: int) -> None:
        super().__init__(
            f"{what} needs a newer jobguard: its log is at level {level}, and this one reads level {ours}."
        )


class Removed(StartupError):
    """This node was removed from the cluster, and stops."""


class DatabaseDamaged(StartupError):
    """The node's database file is damaged."""


class DatabaseNewer(StartupError):
    """The node's database file was written by a newer version of jobguard."""


class DatabaseInUse(StartupError):
    """Another process has the node's database file open."""


class DatabaseUnusable(StartupError):
    """The node's database file cannot be used now, but may be undamaged."""
