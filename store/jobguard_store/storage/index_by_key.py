"""Keep the tables `versions` and `live`, which are sorted by key, up to date with the history.

History grows at its end, so a commit of forty puts touches only a page or two of it. The tables sorted by key
would need two more pages for each put, each written twice: to the write-ahead log and to the database. That
would be half of all the work in a busy cluster.

So these tables lag behind. New rows first wait in `unindexed`, a table in the writer's memory that is sorted
by key. When they take up enough space, a round begins, which adds them to the tables in key order. Each
commit adds the rows of some neighbouring keys, because these share pages.

Even in memory, SQLite copies each page that a commit changes. So new rows come to the end of the table
`arrived`, and are sorted into `unindexed` a thousand at a time.

A crash during a round does no harm. After the restart, the round begins again with all of its rows, and newer
ones. Rows that are in the tables already are skipped. Each key's rows are added in order, so `live` ends up
with the newest.
"""

from collections.abc import Sequence
from dataclasses import dataclass, replace

from sqlalchemy import Connection, text

from jobguard_store.machine.results import ChangeEvent
from jobguard_store.storage.file_errors import Damage
from jobguard_store.storage.tables import driver

# A round begins once so many bytes wait. With a million keys, a round touches most pages, so more changes in
# it make each one cheaper. They wait in the node's memory, which holds them for watchers anyway.
ROUND_WEIGHT = 16 << 20
ROW_WEIGHT = 256
SLICE_ROWS = 256
ARRIVED_ROWS = 1024

KeyPosition = tuple[bytes, int, int]  # key, mod_revision, sub
_START: KeyPosition = (b"", 0, 0)

_PREPARE = (
    "CREATE TEMP TABLE arrived (key BLOB, mod_revision INTEGER, sub INTEGER)",
    "CREATE TEMP TABLE unindexed (key BLOB, mod_revision INTEGER, sub INTEGER,"
    " PRIMARY KEY (key, mod_revision, sub)) WITHOUT ROWID",
    "CREATE TEMP TRIGGER written AFTER INSERT ON main.history BEGIN"
    " INSERT INTO arrived VALUES (NEW.key, NEW.mod_revision, NEW.sub); END",
)
_LACKING = text("""
    INSERT INTO temp.unindexed SELECT key, mod_revision, sub FROM history WHERE mod_revision > :revision
""")
_REVISIONS = text(
    "SELECT count(DISTINCT mod_revision) FROM temp.unindexed WHERE mod_revision BETWEEN :oldest AND :newest"
)
_SORT = "INSERT INTO temp.unindexed SELECT key, mod_revision, sub FROM temp.arrived ORDER BY 1, 2, 3"
_SORTED = "DELETE FROM temp.arrived"
_LEFT = (
    "FROM temp.unindexed"
    " WHERE (key, mod_revision, sub) > (:key, :mod_revision, :sub) AND mod_revision <= :goal"
)
_SLICE = f"{_LEFT} AND (key, mod_revision, sub) <= (:end_key, :end_revision, :end_sub)"
_END = f"SELECT key, mod_revision, sub {_LEFT} ORDER BY 1, 2, 3 LIMIT 1 OFFSET :rows"
_LAST = f"SELECT key, mod_revision, sub {_LEFT} ORDER BY 1 DESC, 2 DESC, 3 DESC LIMIT 1"
_INDEX_SLICE = f"INSERT OR IGNORE INTO versions SELECT key, mod_revision, sub {_SLICE} ORDER BY 1, 2, 3"
_FORGET = f"DELETE {_SLICE}"


@dataclass(frozen=True, slots=True)
class IndexProgress:
    """How far `versions` and `live`, the tables sorted by key, have caught up with the history.

    The tables hold everything up to `revision`. Newer rows are added in rounds, each of which may take
    several commits. `waiting` counts the bytes that are left for the next round, and `arrived` the new rows
    that are not sorted yet. The current round will reach the revision `goal`, and `after` is the last row
    that it has indexed.
    """

    revision: int
    waiting: int = 0
    arrived: int = 0
    goal: int | None = None
    after: KeyPosition = _START

    @property
    def due(self) -> bool:
        """Whether the next commit should add some waiting rows to the tables sorted by key."""
        return self.goal is not None or self.waiting >= ROUND_WEIGHT

    def written(self, events: Sequence[ChangeEvent]) -> IndexProgress:
        if not events:
            return self
        weight = ROW_WEIGHT * len(events) + sum(len(event.record.value) for event in events)
        return replace(self, waiting=self.waiting + weight, arrived=self.arrived + len(events))


def prepare(tx: Connection, revision: int) -> IndexProgress:
    """Create the table `unindexed` with all history rows after `revision`. A trigger adds each new row."""
    for statement in _PREPARE:
        tx.exec_driver_sql(statement)
    tx.execute(_LACKING, {"revision": revision})
    return IndexProgress(revision)


def refuse_gaps(tx: Connection, progress: IndexProgress, newest: int) -> None:
    """Raise Damage if history lacks a revision between the last indexed one and `newest`.

    Each revision changes at least one key. So if a revision has no row, the file has lost data.
    """
    lacking = {"oldest": progress.revision + 1, "newest": newest}
    if tx.execute(_REVISIONS, lacking).scalar() != newest - progress.revision:
        raise Damage(f"history lacks a revision between {progress.revision} and {newest}")


def refuse_leftovers(tx: Connection) -> None:
    """Raise Damage if `unindexed`, the table of waiting rows, is not empty after all rows were indexed."""
    if tx.exec_driver_sql("SELECT count(*) FROM temp.unindexed").scalar():
        raise Damage("history has a row at a position that is not possible")


def index_all(tx: Connection, revision: int, newest: int) -> None:
    """Add all history after `revision` to the tables sorted by key, in a file that is not in use yet."""
    prepare(tx, revision)
    refuse_gaps(tx, IndexProgress(revision), newest)
    rows: int = tx.exec_driver_sql("SELECT count(*) FROM temp.unindexed").scalar_one()
    index_slice(tx, IndexProgress(revision), newest, rows + 1)
    refuse_leftovers(tx)


def sort_arrived(tx: Connection, progress: IndexProgress) -> IndexProgress:
    """Move the rows of `arrived` to `unindexed`."""
    driver(tx).execute(_SORT)
    driver(tx).execute(_SORTED)
    return replace(progress, arrived=0)


def index_slice(tx: Connection, progress: IndexProgress, newest: int, rows: int) -> IndexProgress:
    """Add up to `rows` of the waiting rows to `versions` and `live`, the tables sorted by key.

    A round adds all rows up to some revision, in key order, over several calls. If no round is under way,
    begin one that goes up to the revision `newest`.
    """
    if progress.goal is None:
        progress = replace(sort_arrived(tx, progress), goal=newest, waiting=0, after=_START)
    left = {**dict(zip(("key", "mod_revision", "sub"), progress.after, strict=True)), "goal": progress.goal}
    execute = driver(tx).execute
    full = execute(_END, {**left, "rows": rows - 1}).fetchone()
    end = full or execute(_LAST, left).fetchone()
    if end is not None:
        slice_ = {**left, **dict(zip(("end_key", "end_revision", "end_sub"), end, strict=True))}
        execute(_INDEX_SLICE, slice_)
        execute(_FORGET, slice_)
    if full is not None:
        return replace(progress, after=full)
    assert progress.goal is not None
    return IndexProgress(progress.goal, progress.waiting, progress.arrived)
