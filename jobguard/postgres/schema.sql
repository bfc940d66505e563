-- The tables and functions of jobguard. install.sql runs this file as a part of one block of PL/pgSQL.
--
-- They make a key-value store in which each write has a number, its revision. For each request a client calls
-- require_version, upkeep and answer, in one round trip. Requests and answers are the JSON of etcd's v3 API.
--
-- Writers take turns on one transaction-level advisory lock, so revisions commit in order. Readers do not
-- wait for it. Nothing runs in the background: requests expire the leases and delete old changes.
--
-- The same text creates the schema and upgrades it, while older programs use it. So whoever changes it must:
--   * raise EDITION in schema.py;
--   * keep each released function, with its arguments and its result. Other arguments make a second function;
--   * add a table instead of a column, because ALTER TABLE waits for a running pg_dump, and so would all jobs.
--     But a new table that is not UNLOGGED stops logical replicas until it exists there, so tell the users;
--   * put a statement that locks a table behind an IF, so that it runs only once.

-- === Tables ================================================================================================

-- One row, which seldom changes. The current revision is not in it, because a long transaction of the
-- application keeps vacuum from removing old versions of a row, and every request would have to skip them.
CREATE TABLE IF NOT EXISTS jobguard.store (
    version       integer NOT NULL,            -- of this schema
    cluster_id    bigint  NOT NULL,            -- a new one tells clients that writes may have been lost
    former_id     bigint,                      -- the cluster before this one, if there was one
    began         timestamptz NOT NULL DEFAULT now(),  -- this cluster
    origin        text,                        -- the server, timeline and database that last served it
    term          bigint  NOT NULL DEFAULT 1,  -- grows whenever leases get their full TTL again
    compacted     bigint  NOT NULL DEFAULT 0,  -- earlier revisions cannot be read any more
    skipped_from  bigint  NOT NULL DEFAULT 1,  -- the revision jumped from here ...
    skipped_to    bigint  NOT NULL DEFAULT 1   -- ... to here at the last restart
);
IF (SELECT relreplident FROM pg_class WHERE oid = 'jobguard.store'::regclass) <> 'f' THEN
    ALTER TABLE jobguard.store REPLICA IDENTITY FULL;  -- a publication of all tables would forbid updates
END IF;

-- One row that says when the last request was served. A crash or a failover empties it.
CREATE UNLOGGED TABLE IF NOT EXISTS jobguard.pulse (
    at    timestamptz NOT NULL,
    boot  text        NOT NULL
);

-- One row while it is undecided whether a failover has lost writes. See the function `is_decided`.
CREATE UNLOGGED TABLE IF NOT EXISTS jobguard.doubt (
    until    timestamptz NOT NULL,
    vouched  boolean     NOT NULL,
    boot     text        NOT NULL
);

CREATE TABLE IF NOT EXISTS jobguard.leases (
    id       bigint      PRIMARY KEY,
    ttl_s    bigint      NOT NULL,  -- 0 once it has expired, while its keys are deleted in steps
    expires  timestamptz NOT NULL,
    excused  boolean     NOT NULL DEFAULT false  -- it got more time after a silence, with no renewal since
);

CREATE TABLE IF NOT EXISTS jobguard.keys (
    key              bytea  PRIMARY KEY,
    create_revision  bigint NOT NULL,
    mod_revision     bigint NOT NULL,
    version          bigint NOT NULL,
    lease            bigint NOT NULL,  -- 0 if it has none
    value            bytea  NOT NULL
) WITH (autovacuum_vacuum_scale_factor = 0.02);
IF to_regclass('jobguard.keys_by_lease') IS NULL THEN
    CREATE INDEX keys_by_lease ON jobguard.keys (lease) WHERE lease <> 0;
END IF;

-- The writes of the last five minutes, for watches and for reads at a past revision.
CREATE TABLE IF NOT EXISTS jobguard.changes (
    revision  bigint      NOT NULL,
    position  bigint      GENERATED ALWAYS AS IDENTITY,
    at        timestamptz NOT NULL DEFAULT now(),
    key       bytea       NOT NULL,
    before    jobguard.keys,  -- null if the key was created
    after     jobguard.keys,  -- null if the key was deleted
    PRIMARY KEY (revision, position)
) WITH (autovacuum_vacuum_scale_factor = 0.05);

-- A restore adds the primary keys last. So one that broke off has left them out.
IF to_regclass('jobguard.leases_pkey') IS NULL THEN
    ALTER TABLE jobguard.leases ADD PRIMARY KEY (id);
END IF;
IF to_regclass('jobguard.keys_pkey') IS NULL THEN
    ALTER TABLE jobguard.keys ADD PRIMARY KEY (key);
END IF;
IF to_regclass('jobguard.changes_pkey') IS NULL THEN
    ALTER TABLE jobguard.changes ADD PRIMARY KEY (revision, position);
END IF;

-- === Small parts ===========================================================================================

-- Every later version of the schema keeps these two functions, so that older clients get a clear refusal.
-- The edition is in the first one, because a restore of 0.4.0's dump replaces that, and leaves newer functions.
CREATE OR REPLACE FUNCTION jobguard.require_version(known integer) RETURNS void LANGUAGE plpgsql AS $$
DECLARE
    edition constant text := {edition};
    stored  integer := (SELECT max(version) FROM jobguard.store);
BEGIN
    PERFORM set_config('jobguard.edition', edition, true);
    IF stored > known THEN
        RAISE 'the schema jobguard has version %, and this program knows only version %: upgrade it',
            stored, known USING ERRCODE = 'JG000';
    END IF;
END $$;

CREATE OR REPLACE FUNCTION jobguard.require_version(known integer, needed_edition integer) RETURNS void
LANGUAGE plpgsql AS $$
BEGIN
    PERFORM jobguard.require_version(known);
    IF coalesce(nullif(current_setting('jobguard.edition', true), '')::integer, 1) < needed_edition THEN
        RAISE 'the schema jobguard needs an upgrade' USING ERRCODE = 'JG002';
    END IF;
END $$;

-- The number of the writers' advisory lock: "jobguard" in ASCII.
CREATE OR REPLACE FUNCTION jobguard.write_lock() RETURNS bigint LANGUAGE sql IMMUTABLE AS $$
    SELECT 7669456886925718116
$$;

-- A restore in one transaction locks the tables one by one. A request that held one and waited for another
-- could have the restore cancelled as a deadlock. So a request takes them all first, and soon gives up.
CREATE OR REPLACE FUNCTION jobguard.lock_tables() RETURNS void LANGUAGE plpgsql SET lock_timeout = '200ms' AS $$
BEGIN
    LOCK jobguard.store, jobguard.pulse, jobguard.doubt, jobguard.leases, jobguard.keys, jobguard.changes
    IN ACCESS SHARE MODE;
END $$;

-- Wait for the other writers. The commit is durable even where synchronous_commit is off.
CREATE OR REPLACE FUNCTION jobguard.begin_writing() RETURNS void LANGUAGE plpgsql AS $$
BEGIN
    PERFORM pg_advisory_xact_lock(jobguard.write_lock());
    IF current_setting('synchronous_commit') = 'off' THEN
        PERFORM set_config('synchronous_commit', 'on', true);
    END IF;
END $$;

CREATE OR REPLACE FUNCTION jobguard.revision() RETURNS bigint LANGUAGE plpgsql STABLE AS $$
BEGIN
    RETURN greatest((SELECT skipped_to FROM jobguard.store), (SELECT max(revision) FROM jobguard.changes));
END $$;

-- Undo the request, and answer with this gRPC code and text.
CREATE OR REPLACE FUNCTION jobguard.refuse(code integer, reason text) RETURNS void LANGUAGE plpgsql AS $$
BEGIN
    RAISE USING ERRCODE = 'JG001', MESSAGE = reason, DETAIL = code;
END $$;

CREATE OR REPLACE FUNCTION jobguard.number(message jsonb, field text) RETURNS bigint
LANGUAGE sql IMMUTABLE AS $$
    SELECT coalesce((message ->> field)::bigint, 0)
$$;

CREATE OR REPLACE FUNCTION jobguard.bytes(message jsonb, field text) RETURNS bytea
LANGUAGE sql IMMUTABLE AS $$
    SELECT decode(coalesce(message ->> field, ''), 'base64')
$$;

CREATE OR REPLACE FUNCTION jobguard.base64(data bytea) RETURNS text LANGUAGE sql IMMUTABLE AS $$
    SELECT replace(encode(data, 'base64'), chr(10), '')
$$;

-- The first key after those that a message names.
CREATE OR REPLACE FUNCTION jobguard.range_end(message jsonb) RETURNS bytea LANGUAGE sql IMMUTABLE AS $$
    SELECT CASE coalesce(message ->> 'range_end', '')
        WHEN '' THEN jobguard.bytes(message, 'key') || decode('00', 'hex')
        WHEN 'AA==' THEN decode(repeat('ff', 2049), 'hex')  -- no end: keys have at most 2048 bytes
        ELSE jobguard.bytes(message, 'range_end')
    END
$$;

CREATE OR REPLACE FUNCTION jobguard.as_json(k jobguard.keys, keys_only boolean) RETURNS jsonb
LANGUAGE sql STABLE AS $$
    SELECT jsonb_build_object(
        'key', jobguard.base64(k.key), 'create_revision', k.create_revision, 'mod_revision', k.mod_revision,
        'version', k.version, 'lease', k.lease,
        'value', CASE WHEN keys_only THEN '' ELSE jobguard.base64(k.value) END)
$$;

-- === Keys ==================================================================================================

-- The keys of a range as they were at a past revision.
CREATE OR REPLACE FUNCTION jobguard.keys_at(low bytea, high bytea, past bigint) RETURNS SETOF jobguard.keys
LANGUAGE sql STABLE AS $$
    SELECT * FROM jobguard.keys WHERE key >= low AND key < high AND mod_revision <= past
    UNION ALL
    SELECT (before).* FROM jobguard.changes
    WHERE revision > past AND key >= low AND key < high AND (before).mod_revision <= past
$$;

-- `latest` is the revision at which the request began.
CREATE OR REPLACE FUNCTION jobguard.read_range(request jsonb, latest bigint) RETURNS jsonb
LANGUAGE plpgsql AS $$
DECLARE
    low       bytea   := jobguard.bytes(request, 'key');
    high      bytea   := jobguard.range_end(request);
    past      bigint  := jobguard.number(request, 'revision');
    most      bigint  := nullif(greatest(least(jobguard.number(request, 'limit'), 2000000000), 0), 0);
    keys_only boolean := request ? 'keys_only';
    is_plain  boolean := request - '{key, range_end, limit, keys_only, serializable}'::text[] = '{}';
    total     bigint;
    kvs       jsonb;
BEGIN
    -- One key more than the limit shows whether there are more.
    IF is_plain THEN  -- as most requests are, so it has a cached plan
        kvs := to_jsonb(ARRAY(
            SELECT jobguard.as_json(k, keys_only) FROM jobguard.keys k
            WHERE key >= low AND key < high ORDER BY key LIMIT most + 1));
        IF most IS NULL OR jsonb_array_length(kvs) <= most THEN
            RETURN jsonb_build_object('count', jsonb_array_length(kvs), 'kvs', kvs);
        END IF;
    END IF;

    IF past > latest THEN
        PERFORM jobguard.refuse(11, 'etcdserver: mvcc: required revision is a future revision');
    ELSIF past > 0 THEN
        IF past < (SELECT compacted FROM jobguard.store) THEN
            PERFORM jobguard.refuse(11, 'etcdserver: mvcc: required revision has been compacted');
        END IF;
        total := (SELECT count(*) FROM jobguard.keys_at(low, high, past));
    ELSE
        total := (SELECT count(*) FROM jobguard.keys WHERE key >= low AND key < high);
    END IF;
    IF total = 0 OR request ? 'count_only' THEN
        RETURN jsonb_build_object('count', total);
    ELSIF NOT is_plain THEN
        EXECUTE format(
            'SELECT to_jsonb(ARRAY(SELECT jobguard.as_json(k, $4) FROM (
                 SELECT * FROM %s WHERE key >= $1 AND key < $2
                     AND mod_revision >= $6 AND ($7 = 0 OR mod_revision <= $7)
                     AND create_revision >= $8 AND ($9 = 0 OR create_revision <= $9)
                 ORDER BY %I %s, key LIMIT $5) k))',
            CASE WHEN past > 0 THEN 'jobguard.keys_at($1, $2, $3)' ELSE 'jobguard.keys' END,
            CASE WHEN request ->> 'sort_target' IN ('VERSION', '1') THEN 'version'
                 WHEN request ->> 'sort_target' IN ('CREATE', '2') THEN 'create_revision'
                 WHEN request ->> 'sort_target' IN ('MOD', '3') THEN 'mod_revision'
                 WHEN request ->> 'sort_target' IN ('VALUE', '4') THEN 'value'
                 ELSE 'key' END,
            CASE WHEN request ->> 'sort_order' IN ('DESCEND', '2') THEN 'DESC' ELSE 'ASC' END)
        INTO kvs USING low, high, past, keys_only, most + 1,
            jobguard.number(request, 'min_mod_revision'), jobguard.number(request, 'max_mod_revision'),
            jobguard.number(request, 'min_create_revision'), jobguard.number(request, 'max_create_revision');
    END IF;
    IF jsonb_array_length(kvs) > most THEN
        RETURN jsonb_build_object('count', total, 'kvs', kvs - -1, 'more', true);
    END IF;
    RETURN jsonb_build_object('count', total, 'kvs', kvs);
END $$;

CREATE OR REPLACE FUNCTION jobguard.put(request jsonb, new_revision bigint) RETURNS jsonb
LANGUAGE plpgsql AS $$
DECLARE
    wanted   bytea := jobguard.bytes(request, 'key');
    previous jobguard.keys := (SELECT k FROM jobguard.keys k WHERE key = wanted);
    written  jobguard.keys := ROW(
        wanted, coalesce(previous.create_revision, new_revision), new_revision,
        coalesce(previous.version, 0) + 1,
        jobguard.number(request, 'lease'), jobguard.bytes(request, 'value'));
BEGIN
    IF previous.key IS NULL THEN
        INSERT INTO jobguard.keys VALUES (written.*);
    ELSE
        UPDATE jobguard.keys
        SET (mod_revision, version, lease, value)
            = (new_revision, written.version, written.lease, written.value)
        WHERE key = wanted;
    END IF;
    INSERT INTO jobguard.changes (revision, key, before, after)
    VALUES (new_revision, wanted, previous, written);
    RETURN '{}';
END $$;

CREATE OR REPLACE FUNCTION jobguard.delete_range(request jsonb, new_revision bigint) RETURNS jsonb
LANGUAGE plpgsql AS $$
DECLARE
    low     bytea := jobguard.bytes(request, 'key');
    high    bytea := jobguard.range_end(request);
    deleted bigint;
BEGIN
    WITH gone AS (DELETE FROM jobguard.keys k WHERE key >= low AND key < high RETURNING key, k)
    INSERT INTO jobguard.changes (revision, key, before) SELECT new_revision, key, k FROM gone ORDER BY key;
    GET DIAGNOSTICS deleted = ROW_COUNT;
    RETURN jsonb_build_object('deleted', deleted);
END $$;

-- === Transactions ==========================================================================================

-- Whether a compare holds for every key in its range. A missing key has the numbers 0, and no value.
CREATE OR REPLACE FUNCTION jobguard.holds(compare jsonb) RETURNS boolean LANGUAGE plpgsql AS $$
DECLARE
    low    bytea := jobguard.bytes(compare, 'key');
    high   bytea := jobguard.range_end(compare);
    field  text  := CASE WHEN compare ->> 'target' IN ('CREATE', '1') THEN 'create_revision'
                         WHEN compare ->> 'target' IN ('MOD', '2') THEN 'mod_revision'
                         WHEN compare ->> 'target' IN ('VALUE', '3') THEN 'value'
                         WHEN compare ->> 'target' IN ('LEASE', '4') THEN 'lease'
                         ELSE 'version' END;
    signs  integer[] := CASE WHEN compare ->> 'result' IN ('GREATER', '1') THEN '{1}'
                             WHEN compare ->> 'result' IN ('LESS', '2') THEN '{-1}'
                             WHEN compare ->> 'result' IN ('NOT_EQUAL', '3') THEN '{-1, 1}'
                             ELSE '{0}' END;
    operand bigint;
BEGIN
    IF field = 'value' THEN
        RETURN coalesce((
            SELECT bool_and(sign(byteacmp(value, jobguard.bytes(compare, field)))::integer = ANY (signs))
            FROM jobguard.keys WHERE key >= low AND key < high), false);
    END IF;
    operand := jobguard.number(compare, field);
    RETURN coalesce((
        SELECT bool_and(btint8cmp(
            CASE field WHEN 'create_revision' THEN create_revision WHEN 'mod_revision' THEN mod_revision
                       WHEN 'lease' THEN lease ELSE version END, operand) = ANY (signs))
        FROM jobguard.keys WHERE key >= low AND key < high), btint8cmp(0, operand) = ANY (signs));
END $$;

CREATE OR REPLACE FUNCTION jobguard.branch(txn jsonb, succeeded boolean) RETURNS jsonb
LANGUAGE sql IMMUTABLE AS $$
    SELECT coalesce(txn -> CASE WHEN succeeded THEN 'success' ELSE 'failure' END, '[]')
$$;

-- Choose the branch of a transaction, and of those inside it. As in etcd, compares see none of its writes.
-- The result is an array: whether it has succeeded, and then the choice of each operation, or null.
CREATE OR REPLACE FUNCTION jobguard.choose(txn jsonb) RETURNS jsonb LANGUAGE plpgsql AS $$
DECLARE
    compares  jsonb   := coalesce(txn -> 'compare', '[]');
    succeeded boolean := true;
    ops       jsonb;
    op        jsonb;
    choices   jsonb[];
BEGIN
    FOR i IN 0 .. jsonb_array_length(compares) - 1 LOOP
        succeeded := jobguard.holds(compares -> i);
        EXIT WHEN NOT succeeded;
    END LOOP;
    choices[0] := to_jsonb(succeeded);
    ops := jobguard.branch(txn, succeeded);
    FOR i IN 1 .. jsonb_array_length(ops) LOOP
        op := ops -> i - 1;
        IF op ? 'request_txn' THEN
            choices[i] := jobguard.choose(op -> 'request_txn');
        ELSIF op -> 'request_put' ? 'lease' THEN
            PERFORM jobguard.require_lease(op -> 'request_put');
        END IF;
    END LOOP;
    RETURN to_jsonb(choices);
END $$;

-- Carry out the chosen operations. All their writes get the revision after `latest`. `reached` is that
-- revision once something has been written.
CREATE OR REPLACE FUNCTION jobguard.apply(
    txn jsonb, choices jsonb, latest bigint, INOUT reached bigint, OUT answer jsonb
) LANGUAGE plpgsql AS $$
DECLARE
    ops       jsonb := jobguard.branch(txn, (choices -> 0)::boolean);
    op        jsonb;
    kind      text;
    response  jsonb;
    nested    record;
    responses jsonb[] := '{}';
BEGIN
    FOR i IN 1 .. jsonb_array_length(ops) LOOP
        op := ops -> i - 1;
        IF op ? 'request_txn' THEN
            nested := jobguard.apply(op -> 'request_txn', choices -> i, latest, reached);
            reached := nested.reached;
            responses[i] := jsonb_build_object('response_txn', nested.answer);
            CONTINUE;
        ELSIF op ? 'request_range' THEN
            kind := 'response_range';
            response := jobguard.read_range(op -> 'request_range', latest);
        ELSIF op ? 'request_put' THEN
            kind := 'response_put';
            response := jobguard.put(op -> 'request_put', latest + 1);
            reached := latest + 1;
        ELSE
            kind := 'response_delete_range';
            response := jobguard.delete_range(op -> 'request_delete_range', latest + 1);
            reached := CASE WHEN response -> 'deleted' = '0' THEN reached ELSE latest + 1 END;
        END IF;
        responses[i] := jsonb_build_object(
            kind, response || jsonb_build_object('header', jsonb_build_object('revision', reached)));
    END LOOP;
    answer := jsonb_build_object('header', '{}'::jsonb, 'succeeded', choices -> 0, 'responses', responses);
END $$;

-- === Leases ================================================================================================

CREATE OR REPLACE FUNCTION jobguard.require_lease(put jsonb) RETURNS void LANGUAGE plpgsql AS $$
DECLARE
    wanted bigint := jobguard.number(put, 'lease');
BEGIN
    IF wanted <> 0 AND NOT EXISTS (SELECT FROM jobguard.leases WHERE id = wanted AND ttl_s > 0) THEN
        PERFORM jobguard.refuse(5, 'etcdserver: requested lease not found');
    END IF;
END $$;

CREATE OR REPLACE FUNCTION jobguard.grant_lease(wanted bigint, asked_s bigint) RETURNS jsonb
LANGUAGE plpgsql AS $$
DECLARE
    granted_s bigint := greatest(asked_s, 2);
BEGIN
    IF granted_s > 9000000000 THEN
        PERFORM jobguard.refuse(11, 'etcdserver: too large lease TTL');
    END IF;
    INSERT INTO jobguard.leases VALUES (wanted, granted_s, clock_timestamp() + granted_s * interval '1 s')
    ON CONFLICT DO NOTHING;
    IF NOT FOUND THEN
        PERFORM jobguard.refuse(9, 'etcdserver: lease already exists');
    END IF;
    RETURN jsonb_build_object('ID', wanted, 'TTL', granted_s);
END $$;

CREATE OR REPLACE FUNCTION jobguard.renew_lease(wanted bigint) RETURNS jsonb LANGUAGE plpgsql AS $$
DECLARE
    granted_s bigint;
BEGIN
    -- A renewal need not wait for the disk, because every lease gets its full TTL after a crash.
    PERFORM set_config('synchronous_commit', 'off', true);
    UPDATE jobguard.leases SET expires = clock_timestamp() + ttl_s * interval '1 s', excused = false
    WHERE id = wanted AND ttl_s > 0 RETURNING ttl_s INTO granted_s;
    RETURN jsonb_build_object('ID', wanted, 'TTL', coalesce(granted_s, 0));
END $$;

CREATE OR REPLACE FUNCTION jobguard.revoke_lease(wanted bigint) RETURNS jsonb LANGUAGE plpgsql AS $$
DECLARE
    new_revision bigint := jobguard.revision() + 1;
BEGIN
    DELETE FROM jobguard.leases WHERE id = wanted AND ttl_s > 0;
    IF NOT FOUND THEN
        PERFORM jobguard.refuse(5, 'etcdserver: requested lease not found');
    END IF;
    WITH gone AS (DELETE FROM jobguard.keys k WHERE lease = wanted AND lease <> 0 RETURNING key, k)
    INSERT INTO jobguard.changes (revision, key, before) SELECT new_revision, key, k FROM gone ORDER BY key;
    RETURN '{}';
END $$;

-- Delete expired leases, and stop after about a thousand keys, so that other writers keep moving. A lease with
-- more keys than that ends at once, but its keys go in steps. Short leases come first: they hold the claims.
CREATE OR REPLACE FUNCTION jobguard.expire_leases() RETURNS void LANGUAGE plpgsql AS $$
DECLARE
    most          constant integer := 1000;
    expired       bigint;
    new_revision  bigint;
    deleted       integer;
    total         integer := 0;
BEGIN
    FOR expired IN
        SELECT id FROM jobguard.leases WHERE expires < now() ORDER BY ttl_s = 0, ttl_s, expires LIMIT 200
    LOOP
        new_revision := jobguard.revision() + 1;
        WITH gone AS (
            DELETE FROM jobguard.keys k
            WHERE key = ANY (ARRAY(SELECT key FROM jobguard.keys WHERE lease = expired AND lease <> 0 LIMIT most))
            RETURNING key, k)
        INSERT INTO jobguard.changes (revision, key, before) SELECT new_revision, key, k FROM gone ORDER BY key;
        GET DIAGNOSTICS deleted = ROW_COUNT;
        IF deleted < most THEN
            DELETE FROM jobguard.leases WHERE id = expired;
        ELSE
            UPDATE jobguard.leases SET ttl_s = 0 WHERE id = expired AND ttl_s > 0;
        END IF;
        total := total + deleted;
        EXIT WHEN total >= most;
    END LOOP;
END $$;

CREATE OR REPLACE FUNCTION jobguard.describe_lease(wanted bigint, with_keys boolean) RETURNS jsonb
LANGUAGE sql AS $$
    SELECT jsonb_build_object('ID', wanted) || coalesce((
        SELECT jsonb_build_object(
            'TTL', greatest(floor(extract(epoch FROM expires - clock_timestamp())), 0)::bigint,
            'grantedTTL', ttl_s,
            'keys', ARRAY(SELECT jobguard.base64(key) FROM jobguard.keys
                          WHERE with_keys AND lease = wanted AND lease <> 0 ORDER BY key))
        FROM jobguard.leases WHERE id = wanted AND ttl_s > 0), '{"TTL": -1}')
$$;

-- === Watches and compaction ================================================================================

-- The changes of a range from a revision on: about a thousand at most, and never a part of a revision.
CREATE OR REPLACE FUNCTION jobguard.changes_since(request jsonb) RETURNS jsonb LANGUAGE plpgsql AS $$
DECLARE
    low    bytea  := jobguard.bytes(request, 'key');
    high   bytea  := jobguard.range_end(request);
    start  bigint := jobguard.number(request, 'start_revision');
    oldest bigint := (SELECT compacted FROM jobguard.store);
    stop   bigint;
BEGIN
    IF start < oldest THEN
        RETURN jsonb_build_object('canceled', true, 'compact_revision', oldest);
    END IF;
    stop := (SELECT max(revision) FROM (
        SELECT revision FROM jobguard.changes WHERE revision >= start AND key >= low AND key < high
        ORDER BY revision LIMIT 1000) batch);
    RETURN jsonb_build_object('events', ARRAY(
        SELECT CASE WHEN (after).key IS NULL
            THEN jsonb_build_object(
                'type', 'DELETE',
                'kv', jsonb_build_object('key', jobguard.base64(key), 'mod_revision', revision))
            ELSE jsonb_build_object('kv', jobguard.as_json(after, false)) END
        FROM jobguard.changes WHERE revision BETWEEN start AND stop AND key >= low AND key < high
        ORDER BY revision, position));
END $$;

-- Delete the changes before a revision.
CREATE OR REPLACE FUNCTION jobguard.compact(kept bigint) RETURNS jsonb LANGUAGE plpgsql AS $$
DECLARE
    oldest bigint := (SELECT compacted FROM jobguard.store);
BEGIN
    IF kept <= oldest THEN
        PERFORM jobguard.refuse(11, 'etcdserver: mvcc: required revision has been compacted');
    ELSIF kept > jobguard.revision() THEN
        PERFORM jobguard.refuse(11, 'etcdserver: mvcc: required revision is a future revision');
    END IF;
    DELETE FROM jobguard.changes WHERE revision >= oldest AND revision < kept;
    UPDATE jobguard.store SET compacted = kept;
    RETURN '{}';
END $$;

-- About once a minute, delete the changes that are older than five. Small steps keep other writers moving.
CREATE OR REPLACE FUNCTION jobguard.compact_old_changes() RETURNS void LANGUAGE plpgsql AS $$
DECLARE
    oldest bigint := (SELECT compacted FROM jobguard.store);
BEGIN
    IF (SELECT at FROM jobguard.changes WHERE revision > oldest ORDER BY revision LIMIT 1)
        < now() - interval '6 min'
    THEN
        PERFORM jobguard.compact(max(revision))
        FROM (SELECT revision, at FROM jobguard.changes WHERE revision > oldest
              ORDER BY revision LIMIT 10000) step
        WHERE at < now() - interval '5 min';
    END IF;
END $$;

-- === Restarts, failovers and copies ========================================================================

-- Differs after a restart, and in a copy of these tables on the same server. It is cheap to read.
CREATE OR REPLACE FUNCTION jobguard.boot() RETURNS text LANGUAGE plpgsql STABLE AS $$
BEGIN
    RETURN concat_ws(' ', extract(epoch FROM pg_postmaster_start_time()), current_database(),
                     'jobguard.store'::regclass::oid);
END $$;

-- Differs after a failover, a point-in-time recovery, and in a copy. Null if the server does not tell.
CREATE OR REPLACE FUNCTION jobguard.origin() RETURNS text LANGUAGE plpgsql AS $$
BEGIN
    RETURN format('system %s, timeline %s, database %s, table %s',
        (SELECT system_identifier FROM pg_control_system()), left(pg_walfile_name(pg_current_wal_lsn()), 8),
        (SELECT oid FROM pg_database WHERE datname = current_database()), 'jobguard.store'::regclass::oid);
EXCEPTION WHEN insufficient_privilege OR feature_not_supported OR object_not_in_prerequisite_state THEN
    RETURN NULL;
END $$;

CREATE OR REPLACE FUNCTION jobguard.random_id() RETURNS bigint LANGUAGE sql AS $$
    SELECT ('x' || left(md5(gen_random_uuid()::text), 15))::bit(60)::bigint + 1
$$;

-- Raise the revision to the microseconds since 1970. Writes are slower than that clock, so the result exceeds
-- every fencing token that was given out, also one whose write is lost. Give all leases their full TTL.
CREATE OR REPLACE FUNCTION jobguard.resume() RETURNS void LANGUAGE sql AS $$
    DELETE FROM jobguard.doubt;
    UPDATE jobguard.store SET origin = jobguard.origin(), term = term + 1, skipped_from = jobguard.revision(),
        skipped_to = greatest(jobguard.revision(), (extract(epoch FROM clock_timestamp()) * 1000000)::bigint);
    UPDATE jobguard.leases SET expires = clock_timestamp() + ttl_s * interval '1 s', excused = false;
$$;

-- Tell the clients that writes may have been lost. They treat that as a restore from a backup.
-- Call it yourself after you have put the server's disk back to a snapshot, which looks like a mere crash.
CREATE OR REPLACE FUNCTION jobguard.start_new_cluster() RETURNS void LANGUAGE sql AS $$
    SELECT jobguard.begin_writing();
    SELECT jobguard.resume();
    UPDATE jobguard.store
    SET cluster_id = jobguard.random_id(), former_id = cluster_id, began = now(), compacted = skipped_to,
        skipped_from = 0;  -- it is unknown which writes are lost
    DELETE FROM jobguard.changes;
$$;

-- Start a new cluster on tables that have served no request since they fell behind. They lack exactly the
-- writes after their revision, which workers can therefore replay.
CREATE OR REPLACE FUNCTION jobguard.start_after_loss() RETURNS void LANGUAGE plpgsql AS $$
DECLARE
    kept bigint := jobguard.revision();
BEGIN
    PERFORM jobguard.start_new_cluster();
    UPDATE jobguard.store SET skipped_from = kept;
END $$;

-- Whether a client has seen a revision of this cluster that the tables know nothing of.
CREATE OR REPLACE FUNCTION jobguard.has_lost(seen_cluster bigint, seen_revision bigint) RETURNS boolean
LANGUAGE plpgsql AS $$
BEGIN
    RETURN (SELECT cluster_id = seen_cluster AND (seen_revision > jobguard.revision()
                   OR seen_revision > skipped_from AND seen_revision < skipped_to) FROM jobguard.store);
END $$;

-- The tables cannot tell a failover that lost nothing from one that lost writes, or from a copy. Clients can.
-- A witness was at work until the old server fell silent, and `has_lost` has found none of its writes
-- missing. A copy has no witness. So wait 20 s for one, and then 5 s for a client that contradicts it.
-- Without a lease nothing was running, and there is no client to wait for.
CREATE OR REPLACE FUNCTION jobguard.is_decided(by_witness boolean) RETURNS boolean LANGUAGE plpgsql AS $$
DECLARE
    second interval := CASE WHEN EXISTS (SELECT FROM jobguard.leases) THEN '1 s' ELSE '0 s' END;
BEGIN
    DELETE FROM jobguard.doubt WHERE boot <> jobguard.boot();
    INSERT INTO jobguard.doubt SELECT now() + 20 * second, false, jobguard.boot()
    WHERE NOT EXISTS (SELECT FROM jobguard.doubt);
    UPDATE jobguard.doubt SET vouched = true, until = now() + 5 * second WHERE by_witness AND NOT vouched;
    IF (SELECT until FROM jobguard.doubt) > now() THEN
        RETURN false;
    ELSIF (SELECT vouched FROM jobguard.doubt) THEN
        PERFORM jobguard.resume();
    ELSE
        PERFORM jobguard.start_after_loss();
    END IF;
    RETURN true;
END $$;

-- Wait until a restore has ended, and see that `store` has one row. It has none in a new schema, or in a copy
-- without the data. It has two if a dump was restored into tables that were in use.
CREATE OR REPLACE FUNCTION jobguard.settle() RETURNS void LANGUAGE plpgsql AS $$
BEGIN
    IF NOT {is_whole}
    THEN
        RAISE 'the schema jobguard is incomplete, as during a restore' USING ERRCODE = 'JG002';
    END IF;
    PERFORM jobguard.begin_writing();
    CASE (SELECT count(*) FROM jobguard.store)
        WHEN 1 THEN RETURN;
        WHEN 0 THEN
            INSERT INTO jobguard.store (version, cluster_id, origin)
            VALUES (1, jobguard.random_id(), jobguard.origin());
            IF EXISTS (SELECT FROM jobguard.keys) OR EXISTS (SELECT FROM jobguard.changes) THEN
                PERFORM jobguard.start_new_cluster();
            END IF;
        ELSE
            DELETE FROM jobguard.store
            WHERE ctid <> (SELECT ctid FROM jobguard.store ORDER BY skipped_to DESC, began LIMIT 1);
            PERFORM jobguard.start_new_cluster();
    END CASE;
    DELETE FROM jobguard.doubt;
    DELETE FROM jobguard.pulse;
    INSERT INTO jobguard.pulse VALUES (clock_timestamp(), jobguard.boot());
END $$;

-- === What clients call =====================================================================================

-- Notice a restart, expire leases and delete old changes, at most twice a second. The arguments are the
-- latest that the client has seen, whether it has kept asking since, and whether its request will wait for
-- other writers anyway.
CREATE OR REPLACE FUNCTION jobguard.upkeep(seen_cluster bigint, seen_revision bigint, witness boolean, writes boolean)
RETURNS void
LANGUAGE plpgsql SET search_path = pg_catalog SET enable_seqscan = off SET enable_bitmapscan = off
SET jit = off SET plan_cache_mode = force_generic_plan AS $$
DECLARE
    silence_s double precision;  -- null after a restart
    looked    timestamptz;
BEGIN
    IF current_setting('transaction_read_only')::boolean THEN
        RAISE 'the database is read-only: jobguard needs the primary server'
            USING ERRCODE = 'read_only_sql_transaction';
    END IF;
    PERFORM jobguard.lock_tables();
    silence_s := (SELECT abs(extract(epoch FROM clock_timestamp() - max(at))) FROM jobguard.pulse
                  WHERE boot = jobguard.boot());
    IF silence_s IS NULL OR (SELECT count(*) FROM jobguard.store) <> 1 THEN
        PERFORM jobguard.settle();
    END IF;
    IF silence_s IS NOT NULL AND NOT jobguard.has_lost(seen_cluster, seen_revision) THEN
        IF silence_s < 0.5 THEN
            RETURN;
        ELSIF NOT writes AND NOT pg_try_advisory_xact_lock(jobguard.write_lock()) THEN
            RETURN;
        END IF;
    END IF;

    PERFORM jobguard.begin_writing();
    -- Look again, because another request may have done all this meanwhile.
    looked := clock_timestamp();
    silence_s := (SELECT abs(extract(epoch FROM looked - max(at))) FROM jobguard.pulse
                  WHERE boot = jobguard.boot());
    IF jobguard.has_lost(seen_cluster, seen_revision) THEN
        IF silence_s IS NULL AND seen_revision > jobguard.revision() THEN
            PERFORM jobguard.start_after_loss();
        ELSE
            PERFORM jobguard.start_new_cluster();
        END IF;
    ELSIF silence_s IS NULL THEN
        IF (SELECT origin FROM jobguard.store) = jobguard.origin() THEN
            PERFORM jobguard.resume();
        ELSIF NOT jobguard.is_decided(witness AND seen_cluster = (SELECT cluster_id FROM jobguard.store)) THEN
            RETURN;
        END IF;
    ELSE
        -- After a long silence the database may have been unreachable, so holders could not renew. Or all
        -- clients were gone. So a lease gets more time only once, or rare requests would keep it forever.
        UPDATE jobguard.leases SET expires = clock_timestamp() + ttl_s * interval '1 s', excused = true
        WHERE silence_s > ttl_s / 2.0 AND ttl_s > 0 AND NOT excused;
        IF FOUND THEN
            UPDATE jobguard.store SET term = term + 1;
        END IF;
        PERFORM jobguard.expire_leases();
        PERFORM jobguard.compact_old_changes();
    END IF;
    DELETE FROM jobguard.pulse;
    INSERT INTO jobguard.pulse VALUES (looked, jobguard.boot());
END $$;

-- The tools of the database that this schema may disturb.
CREATE OR REPLACE FUNCTION jobguard.neighbours() RETURNS json LANGUAGE plpgsql STABLE AS $$
BEGIN
    RETURN ({neighbours});
EXCEPTION WHEN insufficient_privilege THEN  -- some servers hide the list of roles
    RETURN '{}';
END $$;

-- Answer one request. If it `writes`, its transaction is READ COMMITTED, and otherwise REPEATABLE READ.
-- The settings keep cached plans on the indexes, also if they were made while the tables were small.
CREATE OR REPLACE FUNCTION jobguard.answer(kind text, request jsonb, writes boolean) RETURNS text
LANGUAGE plpgsql SET search_path = pg_catalog SET enable_seqscan = off SET enable_bitmapscan = off
SET jit = off SET plan_cache_mode = force_generic_plan AS $$
DECLARE
    lease_id bigint := jobguard.number(request, 'ID');
    latest   bigint;
    answer   jsonb;
    code     text;
BEGIN
    PERFORM jobguard.lock_tables();
    IF EXISTS (SELECT FROM jobguard.doubt) THEN
        RAISE 'after a failover or a copy, jobguard takes up to 25 seconds to learn whether writes were lost';
    ELSIF writes THEN
        PERFORM jobguard.begin_writing();
        IF NOT EXISTS (SELECT FROM jobguard.pulse WHERE boot = jobguard.boot()) THEN
            RAISE 'the tables of jobguard were replaced a moment ago';  -- since `upkeep` looked
        END IF;
    END IF;
    latest := jobguard.revision();
    CASE kind
        WHEN 'range' THEN answer := jobguard.read_range(request, latest);
        WHEN 'put' THEN
            PERFORM jobguard.require_lease(request);
            answer := jobguard.put(request, latest + 1);
        WHEN 'deleterange' THEN answer := jobguard.delete_range(request, latest + 1);
        WHEN 'txn' THEN answer := (jobguard.apply(request, jobguard.choose(request), latest, latest)).answer;
        WHEN 'compaction' THEN answer := jobguard.compact(jobguard.number(request, 'revision'));
        WHEN 'watch' THEN answer := jobguard.changes_since(request);
        WHEN 'grant' THEN answer := jobguard.grant_lease(lease_id, jobguard.number(request, 'TTL'));
        WHEN 'keepalive' THEN answer := jobguard.renew_lease(lease_id);
        WHEN 'revoke' THEN answer := jobguard.revoke_lease(lease_id);
        WHEN 'timetolive' THEN answer := jobguard.describe_lease(lease_id, request ? 'keys');
        WHEN 'list' THEN answer := '{}';  -- of members, of which a database has none
        WHEN 'status' THEN answer := (SELECT jsonb_build_object(
            'version', split_part(current_setting('server_version'), ' ', 1), 'leader', 1,
            'former_id', coalesce(former_id, 0), 'began', extract(epoch FROM began),
            'kept_revision', skipped_from,  -- until the next restart or compaction
            'first_revision', CASE WHEN former_id > 0 AND compacted = skipped_to THEN compacted ELSE 0 END,
            'neighbours', jobguard.neighbours()) FROM jobguard.store);
    END CASE;
    RETURN answer || (
        SELECT jsonb_build_object('now', extract(epoch FROM clock_timestamp()), 'header', jsonb_build_object(
            'cluster_id', cluster_id, 'member_id', 1, 'revision', jobguard.revision(), 'raft_term', term))
        FROM jobguard.store);
EXCEPTION WHEN SQLSTATE 'JG001' THEN
    GET STACKED DIAGNOSTICS code = PG_EXCEPTION_DETAIL;
    RETURN jsonb_build_object('code', code::integer, 'message', SQLERRM);
END $$;
