"""The SQL that creates or upgrades jobguard's tables and functions, and the two numbers that describe them.

A program refuses a schema with a higher `VERSION`, so only a change that older programs cannot work with
raises it. Every change raises the `EDITION`. A program upgrades a schema with a lower edition, and uses one
with a higher edition as it is.
"""

from pathlib import Path

import msgspec

VERSION = 1
EDITION = 2
WRITE_LOCK = int.from_bytes(b"jobguard")
"""The number of the advisory lock on which writers take turns."""

APPLY = 'jobguard cluster sql | psql "$DATABASE_URL"'

# Read from the catalog, which needs no rights. The first edition, that of 0.4.0, has no such function.
_INSTALLED_EDITION = """\
SELECT coalesce(max(substring(prosrc FROM '[0-9]+')::int), 1) FROM pg_proc
    WHERE pronamespace = to_regnamespace('jobguard') AND proname = 'edition'"""


class Installed(msgspec.Struct, frozen=True, kw_only=True):
    """What a database has of the schema. Roles are quoted for SQL."""

    edition: int
    owner: str | None  # of the tables, if there are any
    may_upgrade: bool


INSTALLED_QUERY = f"""\
SELECT json_build_object(
    'edition', ({_INSTALLED_EDITION}),
    'owner', relowner::regrole::text, 'may_upgrade', coalesce(pg_has_role(relowner, 'USAGE'), true))
FROM (SELECT) one
LEFT JOIN pg_class ON relnamespace = to_regnamespace('jobguard') AND relname = 'keys'""".encode()


def schema_sql() -> str:
    """Return one statement that creates the schema, or brings it up to this program's edition."""
    folder = Path(__file__).parent
    script = (folder / "install.sql").read_text()
    for name, text in {
        "definitions": (folder / "schema.sql").read_text(),
        "installed_edition": _INSTALLED_EDITION,
        "edition": EDITION,
        "write_lock": WRITE_LOCK,
    }.items():
        script = script.replace(f"{{{name}}}", str(text))
    return script
