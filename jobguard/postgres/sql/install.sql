-- Creates or upgrades the tables and functions of jobguard. They need no extension and no superuser.
--
-- jobguard runs this by itself. If its role may not, run it as the owner of the schema jobguard:
--
--     jobguard cluster sql | psql -v ON_ERROR_STOP=1 "$DATABASE_URL"
--
-- It is one statement, so it happens whole or not at all. It is safe to repeat, and safe while jobguard is
-- running, also the previous release. It leaves a newer schema as it is, and locks none of your tables.

DO $install$
DECLARE
    caller     text := current_setting('role');
    patience   text := current_setting('lock_timeout');
    verbosity  text := current_setting('client_min_messages');
    ours       oid;
    owner      oid;
    rights     aclitem[];
    earlier    oid[];
    permission text;
BEGIN
PERFORM pg_advisory_xact_lock({write_lock});
ours := (SELECT oid FROM pg_namespace WHERE nspname = 'jobguard');
IF ({installed_edition}) > {edition} THEN
    RETURN;
END IF;
-- Jobs wait from here on. Two seconds let autovacuum make way for a new index.
PERFORM set_config('lock_timeout', '2s', true), set_config('client_min_messages', 'warning', true);

-- What is new belongs to the owner of what is there. At first, that is the role from which this login has
-- its right to create. So logins that are rotated can all use the schema, if they share that role.
owner := (SELECT relowner FROM pg_class WHERE relnamespace = ours AND relname = 'keys');
rights := (SELECT coalesce(nspacl, acldefault('n', nspowner)) FROM pg_namespace WHERE oid = ours);
IF ours IS NULL AND current_setting('is_superuser') = 'off' AND has_table_privilege('pg_database', 'SELECT')
THEN
    rights := (SELECT coalesce(datacl, acldefault('d', datdba)) FROM pg_database
               WHERE datname = current_database());
END IF;
owner := coalesce(owner, (
    SELECT grantee FROM aclexplode(rights)
    WHERE privilege_type = 'CREATE' AND pg_has_role(nullif(grantee, 0), 'USAGE')
    ORDER BY pg_get_userbyid(grantee) <> current_user, grantee <> grantor, grantee LIMIT 1));
IF pg_has_role(owner, CASE WHEN current_setting('server_version_num')::int < 160000 THEN 'MEMBER' ELSE 'SET' END)
THEN
    PERFORM set_config('role', pg_get_userbyid(owner), true);
END IF;

-- CREATE SCHEMA IF NOT EXISTS would need the right to create a schema, even if this one exists.
IF ours IS NULL THEN
    CREATE SCHEMA jobguard;
END IF;
earlier := ARRAY(SELECT oid FROM pg_class WHERE relnamespace = ours
                 UNION ALL SELECT oid FROM pg_proc WHERE pronamespace = ours);

{definitions}
-- A new table or function gets the grants of the old ones, or an upgrade would lock their users out.
FOR permission IN
    SELECT format('GRANT %s ON %s TO %s', privilege_type, object,
                  CASE grantee WHEN 0 THEN 'PUBLIC' ELSE grantee::regrole::text END)
    FROM (
        SELECT added.oid, 'TABLE ' || added.oid::regclass, model.relacl FROM pg_class added, pg_class model
        WHERE added.relnamespace = ours AND added.relkind = 'r' AND model.oid = 'jobguard.keys'::regclass
        UNION ALL
        SELECT added.oid, 'FUNCTION ' || added.oid::regprocedure, coalesce(model.proacl, acldefault('f', model.proowner))
        FROM pg_proc added, pg_proc model
        WHERE added.pronamespace = ours AND model.oid = 'jobguard.write_lock'::regproc
    ) objects (oid, object, grants), aclexplode(grants)
    WHERE oid <> ALL (earlier)
LOOP
    EXECUTE permission;
END LOOP;

PERFORM set_config('role', caller, true), set_config('lock_timeout', patience, true),
    set_config('client_min_messages', verbosity, true);
END $install$;
