-- Carry out a transaction. flat_txn.py prepares its lists, and describes their rows.
--
-- A statement costs far more than a row. So one statement judges all compares, one gets single keys, and one
-- carries out a series of writes.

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

-- Carry out the puts and deletes from `first` to `last` that are in the branches `taken`. No two of them name
-- the same key. Return the numbers of those that have changed a key.
CREATE OR REPLACE FUNCTION jobguard.write_keys(
    writes jsonb, first integer, last integer, taken integer[], new_revision bigint
) RETURNS integer[] LANGUAGE plpgsql AS $$
DECLARE
    written integer[];
BEGIN
    WITH wanted AS (
        SELECT number, key, before, CASE WHEN value IS NOT NULL THEN ROW(
            key, coalesce((before).create_revision, new_revision), new_revision,
            coalesce((before).version, 0) + 1, lease, value)::jobguard.keys END AS after
        FROM (
            SELECT number, decode(op ->> 1, 'base64') AS key, decode(op ->> 2, 'base64') AS value,
                (op -> 3)::bigint AS lease,
                (SELECT k FROM jobguard.keys k WHERE key = decode(op ->> 1, 'base64')) AS before
            FROM (SELECT number, writes -> number AS op FROM generate_series(first, last) number) listed
            WHERE (op -> 0)::integer = ANY (taken)
            OFFSET 0  -- so that each key is looked up once
        ) found
        WHERE value IS NOT NULL OR (before).key IS NOT NULL
    ), put AS (
        INSERT INTO jobguard.keys SELECT (after).* FROM wanted WHERE (after).key IS NOT NULL
        ON CONFLICT (key) DO UPDATE SET (mod_revision, version, lease, value)
            = (excluded.mod_revision, excluded.version, excluded.lease, excluded.value)
    ), deleted AS (
        DELETE FROM jobguard.keys WHERE key = ANY (ARRAY(SELECT key FROM wanted WHERE (after).key IS NULL))
    ), noted AS (
        INSERT INTO jobguard.changes (revision, key, before, after)
        SELECT new_revision, key, before, after FROM wanted
    )
    SELECT ARRAY(SELECT number FROM wanted) INTO written;
    RETURN written;
END $$;

-- `latest` is the revision at which the request began. All its writes get the next one. Only a step can raise
-- a refusal, which must then undo the writes before it.
CREATE OR REPLACE FUNCTION jobguard.transact(request jsonb, latest bigint) RETURNS jsonb LANGUAGE plpgsql AS $$
DECLARE
    writes   jsonb     := request -> 'writes';
    parents  jsonb     := request -> 'parents';
    failed   integer[] := '{}';   -- the transactions with a compare that does not hold
    taken    integer[] := '{0}';  -- the branches
    written  integer[] := '{}';
    got      jsonb[]   := '{}';
    answers  jsonb[]   := '{}';
    answer   jsonb;
    steps    jsonb;
    step     jsonb;
    reached  bigint    := latest;
    done     integer   := 0;      -- how many writes
BEGIN
    -- As in etcd, the compares of inner transactions see none of the writes, and must hold for a whole range.
    IF request ? 'compares' THEN
        failed := ARRAY(
            SELECT (c -> 0)::integer
            FROM (SELECT jsonb_array_elements(request -> 'compares') AS c) compares
            LEFT JOIN jobguard.keys ON key >= decode(c ->> 1, 'base64') AND key < decode(c ->> 2, 'base64')
            WHERE NOT coalesce(c -> 5 ? (CASE c ->> 3
                WHEN 'value' THEN btint4cmp(byteacmp(value, decode(c ->> 4, 'base64')), 0)
                ELSE btint8cmp(CASE c ->> 3
                    WHEN 'create_revision' THEN create_revision WHEN 'mod_revision' THEN mod_revision
                    WHEN 'lease' THEN lease ELSE version END, (c -> 4)::bigint)
                END)::text, (c -> 6)::boolean));
    END IF;
    FOR txn IN 1 .. jsonb_array_length(parents) LOOP
        IF (parents -> txn - 1)::integer = ANY (taken) THEN
            taken := taken || CASE WHEN txn = ANY (failed) THEN -txn ELSE txn END;
        END IF;
    END LOOP;

    IF request ? 'leases' THEN
        PERFORM FROM (SELECT jsonb_array_elements(request -> 'leases') AS l) needed
        WHERE (l -> 0)::integer = ANY (taken)
            AND coalesce((SELECT ttl_s FROM jobguard.leases WHERE id = (l -> 1)::bigint), 0) = 0;
        IF FOUND THEN
            RETURN '{"code": 5, "message": "etcdserver: requested lease not found"}';
        END IF;
    END IF;
    IF request ? 'gets' THEN
        got := ARRAY(
            SELECT (SELECT jobguard.as_json(k, false) FROM jobguard.keys k WHERE key = decode(g ->> 1, 'base64'))
            FROM (SELECT jsonb_array_elements(request -> 'gets') AS g) gets
            WHERE (g -> 0)::integer = ANY (taken));
    END IF;

    IF request ? 'steps' THEN
        steps := request -> 'steps';
        FOR i IN 0 .. jsonb_array_length(steps) - 1 LOOP
            step := steps -> i;
            CONTINUE WHEN (step -> 0)::integer <> ALL (taken);
            IF done < (step -> 1)::integer THEN
                written := written || jobguard.write_keys(writes, done, (step -> 1)::integer - 1, taken, latest + 1);
                done := step -> 1;
            END IF;
            IF step ->> 2 = 'range' THEN
                answer := jobguard.read_range(step -> 3, latest);
            ELSE
                answer := jobguard.delete_range(step -> 3, latest + 1);
                reached := CASE WHEN answer -> 'deleted' = '0' THEN reached ELSE latest + 1 END;
            END IF;
            answers := answers || answer;
        END LOOP;
    END IF;
    IF done < jsonb_array_length(writes) THEN
        written := written || jobguard.write_keys(writes, done, jsonb_array_length(writes) - 1, taken, latest + 1);
    END IF;
    RETURN jsonb_build_object(
        'began', latest, 'reached', CASE WHEN cardinality(written) > 0 THEN latest + 1 ELSE reached END,
        'taken', taken, 'written', written, 'got', got, 'answers', answers);
END $$;
