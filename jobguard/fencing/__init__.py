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

import logging
import math
import numbers
from functools import cache
from typing import Protocol

from jobguard.errors import ConfigurationError, Fenced

log = logging.getLogger("jobguard.fencing")

EXACT_COLLATION = "utf8mb4_bin"
"""By default, MariaDB and MySQL ignore case and accents, so two resources could share one guard."""

_IDLE_SETTING = "idle_in_transaction_session_timeout"
_IDLE_MS_MAX = 2**31 - 1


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


def idle_limit(database: str, idle_timeout: float | None) -> str:
    """Return the statement that has the `database` end this transaction once it has been idle for so long.

    It is empty if there is no `idle_timeout`, or if the database is not PostgreSQL.
    """
    if idle_timeout is None:
        return ""
    if not isinstance(idle_timeout, numbers.Real) or not 0 < idle_timeout < math.inf:
        raise ConfigurationError(f"idle_timeout must be a positive number of seconds, not {idle_timeout!r}")
    if database != "postgresql":
        _warn_of_no_idle_limit(database)
        return ""
    ms = min(math.ceil(idle_timeout * 1000), _IDLE_MS_MAX)
    # A limit of 0 means that there is none, and a shorter one stays.
    return (
        f"SELECT set_config('{_IDLE_SETTING}', '{ms}', true) "
        f"WHERE CAST(current_setting('{_IDLE_SETTING}') AS interval) NOT BETWEEN '1 ms' AND '{ms} ms'"
    )


@cache
def _warn_of_no_idle_limit(database: str) -> None:
    log.warning(
        "jobguard: idle_timeout works only on PostgreSQL. On %s, a holder that freezes in a fenced "
        "transaction keeps its successor waiting until you end its connection",
        database,
    )


def refuse_unguarded(resource: str, token: int) -> None:
    """Raise Fenced if the token is 0. A run has that token if it began while the store was unreachable."""
    if not token:
        raise Fenced(f"{resource!r} is fenced, and this run has no token: the store was unreachable")
