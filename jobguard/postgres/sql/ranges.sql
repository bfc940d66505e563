-- Read a range of keys.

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
