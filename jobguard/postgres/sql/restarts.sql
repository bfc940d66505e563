-- Tell a restart from a failover or a copy, and start a new cluster if writes were lost.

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
        -- 0 says that it is unknown which writes are lost.
        skipped_from = 0;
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
