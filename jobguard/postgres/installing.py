"""Decide whether a process creates the schema, upgrades it, or keeps out of the way of a restore.

`pg_restore` fails if the schema exists, or if rows are written before it has added the primary keys. So a
process that has used the schema waits before it creates it again, and no process uses an incomplete one.

A restore creates all schemas before any table. So if the application's tables are there and the schema is
not, no restore is about to bring it, and the wait is short.
"""

from collections.abc import Iterator
from contextlib import contextmanager
from enum import Enum, auto

from jobguard.postgres.config_readers import is_of_reader
from jobguard.postgres.schema import APPLY, EDITION, InstalledSchema

WAIT_S = 30.0
WAIT_IF_VACANT_S = 3600.0
"""A large dump may take long to arrive. Meanwhile the application's jobs could not work either."""

INCOMPLETE = f"the schema jobguard is incomplete, as during a restore; if none is running, repair it: {APPLY}"
GONE = (
    "the schema jobguard is gone, so jobguard waits for a restore; if none will come, restart a beat or run: "
    f"{APPLY}"
)


class SchemaStep(Enum):
    USE = auto()
    CREATE = auto()
    UPGRADE = auto()
    ASK_THE_OWNER = auto()
    WAIT_FOR_THE_REST = auto()
    WAIT_FOR_A_RESTORE = auto()
    LEAVE_IT = auto()


def next_step(installed: InstalledSchema, *, gone_s: float | None, only_reads: bool) -> SchemaStep:
    """`gone_s` says for how long this process has missed the schema. It is None if it has never used one."""
    if not installed.is_begun:
        if only_reads:
            return SchemaStep.LEAVE_IT if gone_s is None else SchemaStep.WAIT_FOR_A_RESTORE
        wait_s = WAIT_IF_VACANT_S if installed.is_vacant else WAIT_S
        return SchemaStep.CREATE if gone_s is None or gone_s >= wait_s else SchemaStep.WAIT_FOR_A_RESTORE
    if installed.is_whole and installed.edition >= EDITION:
        return SchemaStep.USE
    # Wait for the index too, or an upgrade would add it before the restore does.
    if not (installed.is_whole and installed.has_index):
        return SchemaStep.WAIT_FOR_THE_REST
    return SchemaStep.UPGRADE if installed.may_upgrade else SchemaStep.ASK_THE_OWNER


def ask_the_owner(installed: InstalledSchema) -> str:
    return (
        "the schema jobguard is older than this program, and this role may not upgrade it: "
        f"as the role {installed.owner}, run {APPLY}"
    )


_readers: list[None] = []


@contextmanager
def only_reading() -> Iterator[None]:
    """Keep all threads of this process from creating the schema, during a command that only reads."""
    _readers.append(None)
    try:
        yield
    finally:
        _readers.pop()


_visited: set[str] = set()


def create_only_for_writes(url: str) -> None:
    """Keep this process's reads from creating the schema there, because strangers can cause them."""
    _visited.add(url)


def only_reads(url: str, *, is_plain_read: bool) -> bool:
    return bool(_readers) or is_of_reader.get() or (is_plain_read and url in _visited)
