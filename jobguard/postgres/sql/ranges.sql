-- Read a range of keys.

-- The verdicts of each namespace, in the order in which they were written. Other keys get no entry.
IF to_regclass('jobguard.verdicts_by_revision') IS NULL THEN
    CREATE INDEX verdicts_by_revision
    ON jobguard.keys (substr(key, 1, position('/done/' IN key) + 5), mod_revision)
    WHERE position('/done/' IN key) > 0;
END IF;

-- The keys of a range as they were at a past revision. The ORDER BY lets a caller's LIMIT end the scan.
CREATE OR REPLACE FUNCTION jobguard.keys_at(low bytea, high bytea, past bigint) RETURNS SETOF jobguard.keys
LANGUAGE sql STABLE AS $$
    (SELECT * FROM jobguard.keys WHERE key >= low AND key < high AND mod_revision <= past ORDER BY key)
    UNION ALL
    SELECT (before).* FROM jobguard.changes
    WHERE revision > past AND key >= low AND key < high AND (before).mod_revision <= past
$$;

-- `latest` is the revision at which the request began. The usual requests have cached plans, and read little
-- more than they return. But a count reads the whole range, so a caller that needs none says `uncounted`.
CREATE OR REPLACE FUNCTION jobguard.read_range(request jsonb, latest bigint) RETURNS jsonb
LANGUAGE plpgsql AS $$
DECLARE
    low       bytea   := jobguard.bytes(request, 'key');
    high      bytea   := jobguard.range_end(request);
    most      bigint  := nullif(greatest(least(jobguard.number(request, 'limit'), 2000000000), 0), 0);
    keys_only boolean := request ? 'keys_only';
    is_plain  boolean := request - '{key, range_end, limit, keys_only, serializable, uncounted}'::text[] = '{}';
    past      bigint;
    total     bigint;
    kvs       jsonb;
BEGIN
    -- One key more than the limit shows whether there are more.
    IF is_plain THEN
        kvs := to_jsonb(ARRAY(
            SELECT jobguard.as_json(k, keys_only) FROM jobguard.keys k
            WHERE key >= low AND key < high ORDER BY key LIMIT most + 1));
        IF most IS NULL OR jsonb_array_length(kvs) <= most THEN
            RETURN jsonb_build_object('count', jsonb_array_length(kvs), 'kvs', kvs);
        END IF;
    END IF;

    past := jobguard.number(request, 'revision');
    IF past > latest THEN
        PERFORM jobguard.refuse(11, 'etcdserver: mvcc: required revision is a future revision');
    ELSIF past > 0 THEN
        IF past < (SELECT compacted FROM jobguard.store) THEN
            PERFORM jobguard.refuse(11, 'etcdserver: mvcc: required revision has been compacted');
        END IF;
    END IF;

    IF request ? 'uncounted' THEN
        total := 0;
    ELSE
        IF past > 0 THEN
            total := (SELECT count(*) FROM jobguard.keys_at(low, high, past));
        ELSE
            total := (SELECT count(*) FROM jobguard.keys WHERE key >= low AND key < high);
        END IF;
        IF total = 0 THEN
            RETURN '{"count": 0}';
        END IF;
    END IF;
    IF request ? 'count_only' THEN
        RETURN jsonb_build_object('count', total);
    ELSIF NOT is_plain THEN
        kvs := jobguard.select_keys(request, low, high, past, coalesce(most + 1, 2000000001));
    END IF;
    IF jsonb_array_length(kvs) > most THEN
        RETURN jsonb_build_object('count', total, 'kvs', kvs - -1, 'more', true);
    END IF;
    RETURN jsonb_build_object('count', total, 'kvs', kvs);
END $$;

-- The first keys of a range that pass the request's filters, in its order. Equal ones are sorted by key.
CREATE OR REPLACE FUNCTION jobguard.select_keys(request jsonb, low bytea, high bytea, past bigint, most bigint)
RETURNS jsonb LANGUAGE plpgsql AS $$
DECLARE
    keys_only boolean := request ? 'keys_only';
    oldest    bigint  := jobguard.number(request, 'min_mod_revision');
    newest    bigint  := coalesce(nullif(jobguard.number(request, 'max_mod_revision'), 0), 9223372036854775807);
    descends  boolean := coalesce(request ->> 'sort_order' IN ('DESCEND', '2'), false);
    target    text    := CASE WHEN request ->> 'sort_target' IN ('VERSION', '1') THEN 'version'
                              WHEN request ->> 'sort_target' IN ('CREATE', '2') THEN 'create_revision'
                              WHEN request ->> 'sort_target' IN ('MOD', '3') THEN 'mod_revision'
                              WHEN request ->> 'sort_target' IN ('VALUE', '4') THEN 'value'
                              ELSE 'key' END;
    is_usual  boolean := past <= 0 AND NOT request ?| '{min_create_revision, max_create_revision}';
    kvs       jsonb;
BEGIN
    IF is_usual AND target = 'key' THEN
        IF descends THEN
            RETURN to_jsonb(ARRAY(
                SELECT jobguard.as_json(k, keys_only) FROM jobguard.keys k
                WHERE key >= low AND key < high AND mod_revision BETWEEN oldest AND newest
                ORDER BY key DESC LIMIT most));
        END IF;
        RETURN to_jsonb(ARRAY(
            SELECT jobguard.as_json(k, keys_only) FROM jobguard.keys k
            WHERE key >= low AND key < high AND mod_revision BETWEEN oldest AND newest
            ORDER BY key LIMIT most));
    END IF;

    -- All verdicts of a namespace. The conditions are those of the index, and no other index fits them.
    IF is_usual AND target = 'mod_revision' AND nullif(position('/done/' IN low), 0) = length(low) - 5
        AND high = overlay(low PLACING '0' FROM length(low))
    THEN
        IF descends THEN
            RETURN to_jsonb(ARRAY(SELECT jobguard.as_json(k, keys_only) FROM (
                SELECT k FROM jobguard.keys k
                WHERE position('/done/' IN key) > 0 AND substr(key, 1, position('/done/' IN key) + 5) = low
                    AND mod_revision BETWEEN oldest AND newest
                ORDER BY mod_revision DESC FETCH FIRST (most) ROWS WITH TIES
            ) found ORDER BY (k).mod_revision DESC, (k).key LIMIT most));
        END IF;
        RETURN to_jsonb(ARRAY(SELECT jobguard.as_json(k, keys_only) FROM (
            SELECT k FROM jobguard.keys k
            WHERE position('/done/' IN key) > 0 AND substr(key, 1, position('/done/' IN key) + 5) = low
                AND mod_revision BETWEEN oldest AND newest
            ORDER BY mod_revision FETCH FIRST (most) ROWS WITH TIES
        ) found ORDER BY (k).mod_revision, (k).key LIMIT most));
    END IF;

    EXECUTE format(
        'SELECT to_jsonb(ARRAY(SELECT jobguard.as_json(k, $4) FROM (
             SELECT * FROM %s WHERE key >= $1 AND key < $2 AND mod_revision BETWEEN $6 AND $7
                 AND create_revision >= $8 AND ($9 = 0 OR create_revision <= $9)
             ORDER BY %I %s, key LIMIT $5) k))',
        CASE WHEN past > 0 THEN 'jobguard.keys_at($1, $2, $3)' ELSE 'jobguard.keys' END,
        target, CASE WHEN descends THEN 'DESC' ELSE 'ASC' END)
    INTO kvs USING low, high, past, keys_only, most, oldest, newest,
        jobguard.number(request, 'min_create_revision'), jobguard.number(request, 'max_create_revision');
    RETURN kvs;
END $$;
