"""The schema as 0.4.0 created and used it."""

import psycopg

from jobguard.postgres.schema import INSTALLED_QUERY
from tests.harness import releases
from tests.postgres.conftest import Admin, value

# What 0.4.0 sends to put the key "a".
OLD_PUT = """
SELECT jobguard.require_version(1);
SELECT jobguard.upkeep(0, 0, false, true);
SELECT jobguard.answer('put', '{"key": "YQ==", "value": "b2xk"}', true)"""
FUNCTIONS = """
SELECT array_agg(pg_get_functiondef(oid) ORDER BY oid::regprocedure::text) FROM pg_proc
WHERE pronamespace = 'jobguard'::regnamespace"""


def create_as_0_4(url: str) -> None:
    with psycopg.connect(url) as old:
        old.execute((releases.build("c577a33b") / "jobguard/postgres/schema.sql").read_text())
        old.execute(OLD_PUT)


def edition(admin: Admin) -> int:
    return int(value(admin, INSTALLED_QUERY.decode())["edition"])
