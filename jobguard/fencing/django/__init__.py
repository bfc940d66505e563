"""Guard Django's database against writes of a holder that has lost its lock.

Add "jobguard.fencing.django" to INSTALLED_APPS, and apply its migration. Then:

    with transaction.atomic():
        fence("outbox", jobguard.current())     # the first statement
        ...                                     # read and write

The table and the steps are those of `fencing.sqlalchemy`, so programs of both kinds can guard one resource.
"""

from typing import Any

from django.db import transaction

from jobguard.errors import Fenced
from jobguard.fencing import Holder, explain_row, idle_limit, refuse_unguarded, stored_cluster

__all__ = ["advance", "fence", "move"]

_TABLE = "jobguard_guards"
_UPSERT = (
    f"INSERT INTO {_TABLE} (resource, cluster, token) VALUES (%s, %s, %s) "
    "ON DUPLICATE KEY UPDATE token = token"
)


def fence(
    resource: str, holder: Holder, *, using: str | None = None, idle_timeout: float | None = None
) -> None:
    """Lock out all earlier holders of the resource. Raises Fenced if there has been a later holder.

    Make it the first statement in the outermost `transaction.atomic(using)`. On MySQL and MariaDB, an earlier
    read of any table may hide the former holder's writes. The same holder may call it again.

    This waits for an open transaction of the former holder. With `idle_timeout`, PostgreSQL closes this
    connection if this transaction sends no statement for so many seconds, so a successor waits no longer.
    """
    advance(resource, holder.fencing_token, holder.cluster_id, using=using, idle_timeout=idle_timeout)


def advance(
    resource: str, token: int, cluster_id: int, *, using: str | None = None, idle_timeout: float | None = None
) -> None:
    """Like `fence`, for when you know only the holder's token, such as one from a message."""
    refuse_unguarded(resource, token)
    connection = transaction.get_connection(using)
    if connection.get_autocommit():
        raise transaction.TransactionManagementError(
            f"fence {resource!r} and write in one transaction.atomic(using={connection.alias!r}), because "
            "otherwise a former holder can still write after its check"
        )
    if statement := idle_limit(connection.vendor, idle_timeout):
        with connection.cursor() as cursor:
            cursor.execute(statement)
    guards = _guards(using)
    cluster = str(cluster_id)
    # In MySQL the insert comes first, because an UPDATE of a missing row would lock a gap, and deadlock.
    if connection.vendor == "mysql":
        with connection.cursor() as cursor:
            cursor.execute(_UPSERT, [resource, cluster, token])
    passable = guards.filter(resource=resource, cluster=cluster, token__lte=token)
    if passable.update(token=token):
        return
    first = {"cluster": cluster, "token": token}
    row, _ = guards.select_for_update().get_or_create(resource=resource, defaults=first)
    if not passable.update(token=token):
        call = "jobguard.fencing.django.move({}, {}" + (f", using={using!r})" if using else ")")
        raise Fenced(explain_row(resource, token, cluster_id, row, _TABLE, call))


def move(old_cluster_id: int | str, new_cluster_id: int | str, *, using: str | None = None) -> int:
    """Make the guards of the old cluster accept tokens of the new one instead. Returns the number of guards.

    Call it only once no holder of the old cluster can run any more. An id is a number, or text as the store
    shows it, such as "18f7ce0140c3fcbb".
    """
    old = _guards(using).filter(cluster=stored_cluster(old_cluster_id))
    return int(old.update(cluster=stored_cluster(new_cluster_id), token=0))


def _guards(using: str | None) -> Any:
    """Return the guards in the database of `transaction.atomic(using)`, whatever a router would choose."""
    # The import is late, because Django imports apps before their models.
    from jobguard.fencing.django.models import Guard

    return Guard.objects.using(transaction.get_connection(using).alias)
