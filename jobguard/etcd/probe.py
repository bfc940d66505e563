"""Find out whether the store is up. A store that reads but cannot commit is down."""

from jobguard.errors import OutcomeUnknown, Unavailable
from jobguard.etcd.client import EtcdClient
from jobguard.etcd.txn import delete_op, get_op


def probe_store(client: EtcdClient, timeout_s: float | None = None) -> None:
    """Raise Unavailable if the store could not record a run now. This changes nothing."""
    key = client.key("nothing")
    # Nodes need a quorum even for a read. But a database serves reads while a commit waits for an absent
    # standby. A transaction that might write waits behind that commit, although `failure` is never chosen.
    never = (delete_op(key),) if client.endpoints.kind.may_read_while_stuck else ()
    try:
        client.txn(success=(get_op(key),), failure=never, timeout=timeout_s)
    except OutcomeUnknown as error:
        raise Unavailable(str(error)) from error


def try_to_write(client: EtcdClient) -> None:
    """Raise JobguardError unless a write succeeds. Only that ends an outage.

    Nodes whose disks hang still answer reads, and so pass `probe_store`. The write is a short lease, which
    needs no permission, and leaves nothing behind.
    """
    client.grant(5)
