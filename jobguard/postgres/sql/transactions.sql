-- Carry out a transaction, which flat_txn.py has turned into lists. Each row of a list is a JSON array, and the
-- query that reads it names its columns.
--
-- A request may have transactions inside transactions. Transaction n has the branches n (its compares hold) and
-- -n (they do not), and the outermost one is in branch 0. Only the rows of the branches that are taken count.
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
            SELECT number, key, value, lease, (SELECT k FROM jobguard.keys k WHERE k.key = write.key) AS before
            FROM (
                -- A write without a value deletes its key.
                SELECT number, (item -> 0)::integer AS branch, decode(item ->> 1, 'base64') AS key,
                    decode(item ->> 2, 'base64') AS value, (item -> 3)::bigint AS lease
                FROM (SELECT number, writes -> number AS item FROM generate_series(first, last) number) listed
            ) write
            WHERE branch = ANY (taken)
            -- This keeps the planner from copying the subquery, which would look each key up several times.
            OFFSET 0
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
    writes        jsonb     := request -> 'writes';
    parents       jsonb     := request -> 'parents';
    failed_txns   integer[] := '{}';
    taken         integer[] := '{0}';
    written       integer[] := '{}';
    got           jsonb[]   := '{}';
    answers       jsonb[]   := '{}';
    reached       bigint    := latest;
    writes_done   integer   := 0;
    steps         jsonb;
    step          jsonb;
    step_branch   integer;
    writes_before integer;
    step_kind     text;
    step_request  jsonb;
    answer        jsonb;
BEGIN
    -- As in etcd, the compares of inner transactions see none of the writes, and must hold for a whole range.
    -- A compare holds for a key if the sign of "its field minus the operand" is one of the allowed signs.
    IF request ? 'compares' THEN
        failed_txns := ARRAY(
            SELECT txn
            FROM (
                SELECT (item -> 0)::integer AS txn,
                    decode(item ->> 1, 'base64') AS low, decode(item ->> 2, 'base64') AS high,
                    item ->> 3 AS field, item ->> 4 AS operand,
                    item -> 5 AS allowed_signs, (item -> 6)::boolean AS holds_without_keys
                FROM (SELECT jsonb_array_elements(request -> 'compares') AS item) listed
            ) compares
            LEFT JOIN jobguard.keys ON key >= low AND key < high,
            LATERAL (
                SELECT CASE field
                    WHEN 'value' THEN btint4cmp(byteacmp(value, decode(operand, 'base64')), 0)
                    WHEN 'create_revision' THEN btint8cmp(create_revision, operand::bigint)
                    WHEN 'mod_revision' THEN btint8cmp(mod_revision, operand::bigint)
                    WHEN 'lease' THEN btint8cmp(lease, operand::bigint)
                    WHEN 'version' THEN btint8cmp(version, operand::bigint)
                END AS sign
            ) difference
            WHERE NOT coalesce(allowed_signs ? sign::text, holds_without_keys));
    END IF;
    FOR txn_number IN 1 .. jsonb_array_length(parents) LOOP
        IF (parents -> txn_number - 1)::integer = ANY (taken) THEN
            taken := taken || CASE WHEN txn_number = ANY (failed_txns) THEN -txn_number ELSE txn_number END;
        END IF;
    END LOOP;

    IF request ? 'leases' THEN
        PERFORM FROM (
            SELECT (item -> 0)::integer AS branch, (item -> 1)::bigint AS lease
            FROM (SELECT jsonb_array_elements(request -> 'leases') AS item) listed
        ) needed
        WHERE branch = ANY (taken) AND coalesce((SELECT ttl_s FROM jobguard.leases WHERE id = needed.lease), 0) = 0;
        IF FOUND THEN
            RETURN '{"code": 5, "message": "etcdserver: requested lease not found"}';
        END IF;
    END IF;
    IF request ? 'gets' THEN
        got := ARRAY(
            SELECT (SELECT jobguard.as_json(k, false) FROM jobguard.keys k WHERE k.key = gets.key)
            FROM (
                SELECT (item -> 0)::integer AS branch, decode(item ->> 1, 'base64') AS key
                FROM (SELECT jsonb_array_elements(request -> 'gets') AS item) listed
            ) gets
            WHERE branch = ANY (taken));
    END IF;

    -- A step reads or deletes a range, so it must see the writes that come before it.
    IF request ? 'steps' THEN
        steps := request -> 'steps';
        FOR i IN 0 .. jsonb_array_length(steps) - 1 LOOP
            step := steps -> i;
            step_branch := (step -> 0)::integer;
            CONTINUE WHEN step_branch <> ALL (taken);
            writes_before := (step -> 1)::integer;
            step_kind := step ->> 2;
            step_request := step -> 3;
            IF writes_done < writes_before THEN
                written := written || jobguard.write_keys(writes, writes_done, writes_before - 1, taken, latest + 1);
                writes_done := writes_before;
            END IF;
            IF step_kind = 'range' THEN
                answer := jobguard.read_range(step_request, latest);
            ELSE
                answer := jobguard.delete_range(step_request, latest + 1);
                reached := CASE WHEN answer -> 'deleted' = '0' THEN reached ELSE latest + 1 END;
            END IF;
            answers := answers || answer;
        END LOOP;
    END IF;
    IF writes_done < jsonb_array_length(writes) THEN
        written := written
            || jobguard.write_keys(writes, writes_done, jsonb_array_length(writes) - 1, taken, latest + 1);
    END IF;
    RETURN jsonb_build_object(
        'began', latest, 'reached', CASE WHEN cardinality(written) > 0 THEN latest + 1 ELSE reached END,
        'taken', taken, 'written', written, 'got', got, 'answers', answers);
END $$;
