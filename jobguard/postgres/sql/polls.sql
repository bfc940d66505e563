-- What an idle client calls in place of a request that it has made before: see repeats.py.

-- Return the time if the store still has this cluster, revision and term. Otherwise return null, and the client
-- sends its request. Unless `renewed` is 0, also renew that lease, and add its TTL to the result.
-- The first arguments are those of require_version and upkeep. The transaction is READ COMMITTED.
CREATE OR REPLACE FUNCTION jobguard.poll(
    known integer, needed_edition integer, seen_cluster bigint, seen_revision bigint, witness boolean,
    writes boolean, same_cluster bigint, same_revision bigint, same_term bigint, renewed bigint
) RETURNS text
LANGUAGE plpgsql SET search_path = pg_catalog SET enable_seqscan = off SET enable_bitmapscan = off
SET jit = off SET plan_cache_mode = force_generic_plan AS $$
DECLARE
    granted_s bigint;
BEGIN
    PERFORM jobguard.require_version(known, needed_edition);
    -- If the store has changed, return at once, so that only the request that follows waits for its turn.
    IF writes THEN
        PERFORM jobguard.lock_tables();
        IF EXISTS (SELECT FROM jobguard.changes WHERE revision > same_revision) THEN
            RETURN NULL;
        END IF;
    END IF;
    IF renewed <> 0 AND NOT current_setting('transaction_read_only')::boolean THEN
        -- A renewal needs a transaction id anyway, so upkeep may write the pulse with it.
        PERFORM pg_current_xact_id();
    END IF;
    PERFORM jobguard.upkeep(seen_cluster, seen_revision, witness, writes);
    IF writes THEN
        PERFORM jobguard.begin_writing();
    END IF;
    -- If upkeep has changed what clients can see, this ends here, so its commit is durable.
    IF NOT EXISTS (SELECT FROM jobguard.store WHERE cluster_id = same_cluster AND term = same_term
                       AND jobguard.revision() = same_revision AND NOT EXISTS (SELECT FROM jobguard.doubt))
    THEN
        RETURN NULL;
    ELSIF renewed <> 0 THEN
        granted_s := jobguard.renew_lease(renewed) -> 'TTL';
    END IF;
    RETURN concat_ws(' ', floor(extract(epoch FROM clock_timestamp()))::bigint, granted_s);
END $$;

-- Whether a pulse of this age calls for upkeep. Renewals keep it fresh, so an idle read has nothing to write.
-- A lease that was not renewed in time needs a closer look: it must expire soon, unless there is a silence.
CREATE OR REPLACE FUNCTION jobguard.needs_upkeep(pulse_s double precision) RETURNS boolean
LANGUAGE plpgsql AS $$
BEGIN
    RETURN pulse_s >= 2 OR pg_current_xact_id_if_assigned() IS NOT NULL OR EXISTS (
        SELECT FROM jobguard.leases WHERE expires < clock_timestamp() + least(0.6 * ttl_s, 4) * interval '1 s');
END $$;
