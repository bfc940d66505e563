"""Find the tools that a new schema disturbs: backups that may not read it, and logical replicas.

jobguard cannot prevent either without giving rights to a role, or changing another server. So it tells
the user.
"""

import msgspec


class Neighbours(msgspec.Struct, frozen=True, kw_only=True):
    """The roles and publications that need a person's attention. All names are quoted for SQL.

    `readers` are logins that may read the application's tables, but not jobguard's. `publications` are those
    that include all tables.
    """

    readers: list[str] = []
    publications: list[str] = []

    def about_backups(self) -> dict[str, str]:
        """Return the text and the fix of the warning about `readers`."""
        roles = ", ".join(self.readers)
        return {
            "text": f"A full pg_dump by the role {roles} fails unless it has rights on the schema jobguard.",
            "fix": "if your backups use such a role, run in psql:\n"
            f"  GRANT USAGE ON SCHEMA jobguard TO {roles}; "
            f"GRANT SELECT ON ALL TABLES IN SCHEMA jobguard TO {roles}; "
            f"GRANT SELECT ON ALL SEQUENCES IN SCHEMA jobguard TO {roles};\n"
            'if not, run:\n  jobguard acknowledge "backup role"',
        }

    def about_replicas(self) -> dict[str, str]:
        """Return the text and the fix of the warning about `publications`."""
        return {
            "text": f"jobguard's tables are part of the publication {', '.join(self.publications)}. "
            "A subscriber that lacks them stops, and gets none of the application's rows either.",
            "fix": "for each subscriber, run:\n"
            '  jobguard cluster sql | psql -v ON_ERROR_STOP=1 "$SUBSCRIBER_URL"\n'
            "and there, in psql:\n  ALTER SUBSCRIPTION name REFRESH PUBLICATION;\n"
            "then run:\n  jobguard acknowledge publication",
        }

    def warnings(self) -> list[dict[str, str]]:
        return [self.about_backups()] * bool(self.readers) + [self.about_replicas()] * bool(self.publications)


# Fifty tables are enough to recognize a backup's role, and keep this cheap. A login that may write is not for
# backups. A schema that is still to be made is unreadable, unless the login may read everything.
NEIGHBOURS_QUERY = """\
WITH theirs AS MATERIALIZED (
        SELECT c.oid FROM pg_class c JOIN pg_namespace n ON n.oid = relnamespace
        WHERE c.oid >= 16384 AND relkind = 'r' AND relpersistence = 'p' AND nspname <> 'jobguard'
            AND NOT EXISTS (SELECT FROM pg_depend
                            WHERE classid = 'pg_class'::regclass AND objid = c.oid AND deptype = 'e')
        ORDER BY c.oid LIMIT 50
    ), ours AS MATERIALIZED (
        SELECT oid, relnamespace FROM pg_class
        WHERE oid IN (SELECT objid FROM pg_depend WHERE classid = 'pg_class'::regclass
                      AND refclassid = 'pg_namespace'::regclass AND refobjid = to_regnamespace('jobguard'))
            AND relkind IN ('r', 'S')
    )
    SELECT json_build_object(
        'readers', ARRAY(
            SELECT quote_ident(rolname) FROM pg_roles r
            WHERE rolcanlogin AND NOT pg_has_role(r.oid, 'pg_read_all_data', 'USAGE')
                AND has_database_privilege(r.oid, current_database(), 'CONNECT')
                AND (SELECT bool_and(has_table_privilege(r.oid, oid, 'SELECT'))
                        AND NOT bool_and(has_table_privilege(r.oid, oid, 'INSERT')) FROM theirs)
                AND (SELECT bool_and(has_schema_privilege(r.oid, relnamespace, 'USAGE')
                        AND has_table_privilege(r.oid, oid, 'SELECT')) FROM ours) IS NOT TRUE
            ORDER BY rolname LIMIT 10),
        'publications', ARRAY(
            SELECT quote_ident(pubname) FROM pg_publication WHERE puballtables ORDER BY pubname LIMIT 10))"""
