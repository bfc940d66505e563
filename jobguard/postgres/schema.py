"""The SQL that creates or upgrades jobguard's tables and functions, and the two numbers that describe them.

A program refuses a schema with a higher `VERSION`, so only a change that older programs cannot work with
raises it. Every change of behaviour raises the `EDITION`. A program upgrades a schema with a lower edition,
and uses one with a higher edition as it is.

The files in sql/ both create the schema and upgrade it, while older programs use it. So when you change one:

- Raise `EDITION`, unless only names or comments change. An upgrade may need the owner of the schema.
- Keep each released function, with its arguments and its result. Other arguments make a second function.
- Add a table instead of a column, because ALTER TABLE waits for a running pg_dump, and so would all jobs.
  But a new table that is not UNLOGGED stops logical replicas until it exists there, so tell the users.
- Put a statement that locks a table behind an IF, so that it runs only once.
"""

from pathlib import Path

import msgspec

from jobguard.postgres.neighbours import NEIGHBOURS_QUERY

VERSION = 1
EDITION = 6
WRITE_LOCK = int.from_bytes(b"jobguard")
"""The number of the advisory lock on which writers take turns."""
POLL_ALLOWED_S = 1.2
"""The function `upkeep` does not count a pause of this length between two polls as an outage."""

# The files in sql/ that install.sql runs, in this order, as a part of its block of PL/pgSQL.
_PARTS = (
    "tables", "basics", "commits", "ranges", "transactions", "leases", "changes",
    "restarts", "requests", "polls",
)  # fmt: skip

APPLY = 'jobguard cluster sql | psql -v ON_ERROR_STOP=1 "$DATABASE_URL"'

# Read from the catalog, which needs no rights. A schema that names no edition has the first.
INSTALLED_EDITION = """\
SELECT coalesce(max(substring(prosrc FROM 'edition constant text := ([0-9]+)')::int), 1) FROM pg_proc
    WHERE pronamespace = to_regnamespace('jobguard') AND proname = 'require_version'"""


# A restore adds the primary keys after it has loaded all data.
_IS_WHOLE = """(
        SELECT count(*) = 3 FROM pg_class WHERE relnamespace = to_regnamespace('jobguard')
            AND relname IN ('leases_pkey', 'keys_pkey', 'changes_pkey'))"""


class InstalledSchema(msgspec.Struct, frozen=True, kw_only=True):
    """What a database has of the schema. The role is quoted for SQL.

    The schema `is_begun` if it has a table or a function. A restore adds the primary keys (`is_whole`) before
    the index (`has_index`). `owner` owns the tables, if there are any. The database `is_vacant` if it has no
    table at all, and not even an empty schema jobguard. `now` is by the server's clock.
    """

    is_begun: bool
    is_whole: bool
    has_index: bool
    edition: int
    owner: str | None
    may_upgrade: bool
    is_vacant: bool
    server_version: str
    now: float


INSTALLED_QUERY = f"""\
WITH ours AS (SELECT relname, relowner FROM pg_class WHERE relnamespace = to_regnamespace('jobguard'))
SELECT json_build_object(
    'is_begun', EXISTS (SELECT FROM ours)
        OR EXISTS (SELECT FROM pg_proc WHERE pronamespace = to_regnamespace('jobguard')),
    'is_whole', {_IS_WHOLE},
    'has_index', EXISTS (SELECT FROM ours WHERE relname = 'keys_by_lease'),
    'edition', ({INSTALLED_EDITION}),
    'owner', relowner::regrole::text, 'may_upgrade', coalesce(pg_has_role(relowner, 'USAGE'), true),
    'server_version', split_part(current_setting('server_version'), ' ', 1), 'now', extract(epoch FROM now()),
    'is_vacant', to_regnamespace('jobguard') IS NULL AND NOT EXISTS (
        SELECT FROM pg_class c WHERE oid >= 16384 AND relkind = 'r' AND relpersistence = 'p' AND NOT EXISTS (
            SELECT FROM pg_depend WHERE classid = 'pg_class'::regclass AND objid = c.oid AND deptype = 'e')))
FROM (SELECT) one LEFT JOIN ours ON relname = 'keys'""".encode()


def schema_sql() -> str:
    """Return one statement that creates the schema, or brings it up to this program's edition."""
    folder = Path(__file__).with_name("sql")
    script = (folder / "install.sql").read_text()
    for name, text in {
        "definitions": "\n".join((folder / f"{part}.sql").read_text() for part in _PARTS),
        "installed_edition": INSTALLED_EDITION,
        "is_whole": _IS_WHOLE,
        "neighbours": NEIGHBOURS_QUERY,
        "edition": EDITION,
        "write_lock": WRITE_LOCK,
        "poll_allowed_s": POLL_ALLOWED_S,
    }.items():
        script = script.replace(f"{{{name}}}", str(text))
    return script
