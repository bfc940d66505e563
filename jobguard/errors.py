"""All exceptions of jobguard, named for what the caller can do next.

After `Unavailable` nothing was done, so the caller can try again. After `OutcomeUnknown` the request may have
been done, so the caller must check first.
"""

__all__ = [
    "Compacted",
    "ConfigurationError",
    "Fenced",
    "JobguardError",
    "LeaseExists",
    "LeaseExpired",
    "LeaseNotFound",
    "LockLost",
    "NotAcquired",
    "NotGuarded",
    "NotHolder",
    "NotPermitted",
    "OutcomeUnknown",
    "ServerError",
    "Skipped",
    "Unavailable",
    "WrongCluster",
]

START_OR_ASK = "start the store, or ask `jobguard doctor`"
"""The advice in log lines about a store that does not answer."""
MAKE_ROOM = "run `jobguard cluster make-room`, or ask `jobguard cluster status` whether a disk is full"
"""The advice for a store that rejects writes for lack of space."""
NO_NODES = "the store is a PostgreSQL database, which has no nodes, users or quota for jobguard to manage"
"""The answer to commands and requests that are only for the other stores."""


class JobguardError(Exception):
    """The base class of jobguard's exceptions."""


class ConfigurationError(JobguardError, ValueError):
    """A setting or an argument is invalid. The message names it, and says what is expected."""


class Unavailable(JobguardError):
    """The store was unreachable, too slow or not ready. A write was definitely not applied."""


class OutcomeUnknown(JobguardError):
    """The request was sent, but no response arrived. It may have been applied, or may still be.

    If you resend a write, it may be applied twice. `Client.txn_until_known` repeats a transaction whose
    compares prevent that.
    """


class WrongCluster(OutcomeUnknown):
    """An endpoint belongs to a different cluster than the one that answered before.

    The request may have been done in that other cluster, but not in the one it was meant for.
    """


class ServerError(JobguardError):
    """The store refused the request, so nothing was done. `code` is the gRPC code."""

    def __init__(self, code: int, text: str) -> None:
        super().__init__(text)
        self.code = code
        self.text = text


class NotPermitted(ServerError):
    """The store needs a username, refused the password, or does not allow the user to do this."""


class LeaseNotFound(ServerError):
    """A put, a transaction or a revoke named a lease that has ended."""


class LeaseExists(ServerError):
    """The id that was chosen for a new lease is in use."""


class Compacted(ServerError):
    """The store has compacted its history, and no longer has the revision that was asked for.

    To continue, read the keys again, and watch from the answer's revision + 1.
    """

    def __init__(self, compact_revision: int = 0) -> None:
        super().__init__(11, "etcdserver: mvcc: required revision has been compacted")
        self.compact_revision = compact_revision


class LeaseExpired(JobguardError):
    """The session's lease has ended, or may have. This host detects that before the store does."""


class NotAcquired(JobguardError):
    """The lock was not free in time. The caller is no longer in its queue."""


class NotHolder(JobguardError):
    """Only the holder can do this, and the caller does not hold the lock or leadership."""


class LockLost(NotHolder):
    """The lock was lost, because its lease ended or an operator released it. It may have a new holder."""


class Fenced(JobguardError):
    """The write was refused, because the resource has seen the newer fencing token of a later holder."""


class NotGuarded(NotHolder):
    """This code is not the body of a task that jobguard guards, so there is no fencing token.

    `current()` raises it outside a scheduled run, and `held()` outside a task with a `jobguard` option.
    """


class Skipped(JobguardError):
    """A call of a task was skipped, because another call with the same key is active or has completed.

    Only tasks with a `jobguard` option have such a key.
    """
