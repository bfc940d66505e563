"""What a database says about itself, for `jobguard status` and `jobguard doctor`."""

import msgspec

from jobguard.etcd import wire
from jobguard.postgres.neighbours import Neighbours
from jobguard.postgres.schema import EDITION, INSTALLED_EDITION
from jobguard.system.struct_types import build_decoders


class DatabaseStatus(wire.StatusResponse, frozen=True):
    """The answer to a request for the status, with the cluster's past.

    `former_id` is the cluster before this one, whose last writes may be lost, or 0 if there was none. This
    cluster `began` at a time in seconds since 1970. If there was a former cluster, `first_revision` is this
    cluster's first revision, or 0 once that cannot be read any more. `kept_revision` is the former cluster's
    last revision that was not lost, or 0 if that is unknown.
    """

    former_id: int = 0
    began: float = 0.0
    first_revision: int = 0
    kept_revision: int = 0
    neighbours: Neighbours = Neighbours()


class Server(msgspec.Struct, frozen=True, kw_only=True):
    """The server, as jobguard's role finds it. The two names are quoted for SQL.

    `has_alembic_and_schemas` says that Alembic is in use, and that the application has several schemas.
    """

    role: str
    database: str
    is_standby: bool
    is_read_only: bool
    has_schema: bool
    # Whether the role may use the schema, or create what is missing of it.
    has_rights: bool
    # `owner` owns the schema. `shared_role` is a role of which both the owner and this role are members.
    owner: str | None
    shared_role: str | None
    # If the tables need an upgrade that this role may not make, this is their owner.
    upgrader: str | None
    synchronous_commit: bool
    fsync: bool
    # Whether commits wait for a synchronous standby that does not answer.
    lacks_standby: bool
    is_pooled: bool
    # jobguard may have so many `connections`, including its present ones. `limit` is the tightest limit for
    # all programs together, and `limited_by` is the statement that sets it, without the number.
    connections: int
    present_connections: int
    limit: int
    limited_by: str
    has_alembic_and_schemas: bool


SERVER_PATH = "/postgresql"
SERVER_QUERY = f"""\
WITH sessions AS (
    SELECT usename = session_user AS of_role, datname = current_database() AS of_database,
        application_name = current_setting('application_name') AS of_jobguard
    FROM pg_stat_activity WHERE datid IS NOT NULL AND usesysid IS NOT NULL
), others AS (
    SELECT * FROM sessions WHERE NOT (of_role AND of_database AND of_jobguard)
), limits (most, taken, limited_by) AS (
    SELECT current_setting('max_connections')::int,
        (SELECT count(*) FROM others) + current_setting('superuser_reserved_connections')::int
            + coalesce(current_setting('reserved_connections', true)::int, 0),
        'ALTER SYSTEM SET max_connections ='
    UNION ALL
    SELECT rolconnlimit, (SELECT count(*) FROM others WHERE of_role),
        concat('ALTER ROLE ', quote_ident(rolname), ' CONNECTION LIMIT')
    FROM pg_roles WHERE rolname = session_user
    UNION ALL
    SELECT datconnlimit, (SELECT count(*) FROM others WHERE of_database),
        concat('ALTER DATABASE ', quote_ident(datname), ' CONNECTION LIMIT')
    FROM pg_database WHERE datname = current_database()
)
SELECT json_build_object(
    'role', quote_ident(current_user), 'database', quote_ident(current_database()),
    'is_standby', pg_is_in_recovery(), 'is_read_only', current_setting('transaction_read_only')::boolean,
    'has_schema', ours.oid IS NOT NULL,
    'has_rights', CASE WHEN ours.oid IS NULL THEN has_database_privilege(current_database(), 'CREATE')
        ELSE has_schema_privilege(ours.oid, 'USAGE') AND coalesce((
            SELECT bool_and(has_table_privilege(oid, needed))
            FROM pg_class, unnest('{{SELECT, INSERT, UPDATE, DELETE}}'::text[]) needed
            WHERE relnamespace = ours.oid AND relkind = 'r'), has_schema_privilege(ours.oid, 'CREATE'))
            AND NOT EXISTS (SELECT FROM pg_proc
                WHERE pronamespace = ours.oid AND NOT has_function_privilege(oid, 'EXECUTE'))
        END,
    'owner', ours.nspowner::regrole::text,
    'shared_role', (
        SELECT roleid::regrole::text FROM pg_auth_members
        WHERE member = ours.nspowner AND NOT pg_has_role(member, 'USAGE') AND pg_has_role(roleid, 'USAGE')
            AND has_database_privilege(roleid, current_database(), 'CREATE')
        ORDER BY roleid LIMIT 1),
    'upgrader', (
        SELECT relowner::regrole::text FROM pg_class WHERE relnamespace = ours.oid AND relname = 'keys'
            AND NOT pg_has_role(relowner, 'USAGE') AND ({INSTALLED_EDITION}) < {EDITION}),
    'synchronous_commit', current_setting('synchronous_commit') <> 'off',
    'lacks_standby', EXISTS (
        SELECT FROM pg_stat_activity WHERE wait_event = 'SyncRep' AND query_start < now() - interval '5 s')
        OR current_setting('synchronous_standby_names') <> '' AND NOT pg_is_in_recovery()
        AND current_setting('synchronous_commit') <> 'local' AND NOT EXISTS (SELECT FROM pg_stat_replication),
    'fsync', current_setting('fsync')::boolean,
    'has_alembic_and_schemas', EXISTS (SELECT FROM pg_class WHERE relname = 'alembic_version') AND (
        SELECT count(DISTINCT relnamespace) > 1 FROM pg_class
        WHERE oid >= 16384 AND relkind = 'r' AND relpersistence = 'p'
            AND relnamespace IS DISTINCT FROM ours.oid),
    'is_pooled', pg_backend_pid() <> %d,
    'present_connections', (SELECT count(*) FROM sessions) - (SELECT count(*) FROM others),
    'connections', most - taken, 'limit', most, 'limited_by', limited_by)
FROM limits LEFT JOIN pg_namespace ours ON nspname = 'jobguard'
WHERE most >= 0 ORDER BY most - taken LIMIT 1""".encode()


build_decoders(DatabaseStatus)
