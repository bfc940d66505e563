-- Grant, renew and end leases.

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
