"""Refuse writes of a lock's former holder in your own database, through SQLAlchemy or Django, or in Redis.

A lock cannot stop a holder that was paused until its lease expired, and then continues. But the resource can
refuse it. A guard in the resource remembers the largest fencing token it has seen, and refuses a smaller one
in the same transaction as the write.

This needs two rules:

1. Call `fence` before the first *read* of the resource, not only before the write. Otherwise a former holder
   can still write after its successor has read, and the successor then overwrites or repeats that write.
   On MySQL and MariaDB it must be the transaction's first statement, because a read of any table fixes what
   all later reads see.
2. Tokens can be compared only within one cluster, so the guard remembers the cluster's id. After a change of
   the cluster the operator calls `move`, once nothing of the old cluster runs any more.
"""

from typing import Protocol

from jobguard.errors import Fenced

EXACT_COLLATION = "utf8mb4_bin"
"""By default, MariaDB and MySQL ignore case and accents, so two resources could share one guard."""


class Holder(Protocol):
    """A held Lock, an Election that leads, or the run that `jobguard.current()` returns."""

    @property
    def fencing_token(self) -> int: ...

    @property
    def cluster_id(self) -> int: ...


class GuardRow(Protocol):
    """A row in a table of guards, which is the same for SQLAlchemy and Django."""

    resource: str
    cluster: str
    token: int


def explain_other_cluster(resource: str, guard_cluster: int, holder_cluster: int, move_call: str) -> str:
    """Explain why a guard refuses a token of another cluster, and which call makes it accept such tokens."""
    return (
        f"{resource!r} is guarded for cluster {guard_cluster:x}, not {holder_cluster:x}: "
        "the store has been replaced. If this holder is from the old store, it is rightly refused: change "
        "nothing. Only if it is from the present store, and no "
        f"holder from the old one is still running, call {move_call}"
    )


def explain_row(resource: str, token: int, cluster_id: int, row: GuardRow, table: str, move_call: str) -> str:
    """Explain why a row in a table of guards has refused a token. `move_call` has a {} for each cluster."""
    if row.cluster != str(cluster_id):
        call = move_call.format(f'"{int(row.cluster):x}"', f'"{cluster_id:x}"')
        return explain_other_cluster(resource, int(row.cluster), cluster_id, call)
    late = f"{resource!r} has seen token {row.token}; {token} came too late"
    if row.resource == resource:
        return late
    shared = f"{late}. It shares the guard of {row.resource!r}, because the table ignores the difference"
    # No collation that both MariaDB and MySQL have tells names apart by trailing spaces.
    if row.resource.rstrip(" ") == resource.rstrip(" "):
        return f"{shared}: rename one of them"
    return f"{shared}: rename one of them, or stop their holders and run {make_names_exact(table)}"


def make_names_exact(table: str) -> str:
    """Return the statement that makes a table of guards in MariaDB or MySQL tell `a` from `A`."""
    return f"ALTER TABLE {table} MODIFY resource VARCHAR(255) COLLATE {EXACT_COLLATION} NOT NULL"


def stored_cluster(cluster_id: int | str) -> str:
    """Return a cluster's id as guards store it. The id is a number, or hex as the store shows it."""
    return str(int(cluster_id, 16) if isinstance(cluster_id, str) else cluster_id)


def refuse_unguarded(resource: str, token: int) -> None:
    """Raise Fenced if the token is 0. A run has that token if it began while the store was unreachable."""
    if not token:
        raise Fenced(f"{resource!r} is fenced, and this run has no token: the store was unreachable")
