-- What clients call. For each request a client calls require_version, upkeep and answer, in one round trip.
-- Requests and answers are the JSON of etcd's v3 API.
--
-- Writers take turns on one transaction-level advisory lock (commits.sql), so revisions commit in order. Readers
-- do not wait for it. Nothing runs in the background: requests expire the leases and delete old changes.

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
        ELSIF NOT jobguard.needs_upkeep(silence_s) THEN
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
        -- Reads leave the pulse alone until a renewal is overdue (`needs_upkeep`), and the next read may come
        -- a second later. Until then, an old pulse is no sign of a silence.
        UPDATE jobguard.leases SET expires = clock_timestamp() + ttl_s * interval '1 s', excused = true
        WHERE silence_s > ttl_s / 2.0 AND ttl_s > 0 AND NOT excused
            AND expires < looked + greatest(0.6 * ttl_s - 1.2, ttl_s / 6.0) * interval '1 s';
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
    reached  bigint;
    others   bigint := 0;  -- the writers that this one has met
    answer   jsonb;
    code     text;
BEGIN
    PERFORM jobguard.lock_tables();
    IF EXISTS (SELECT FROM jobguard.doubt) THEN
        RAISE 'after a failover or a copy, jobguard takes up to 25 seconds to learn whether writes were lost';
    ELSIF writes THEN
        others := jobguard.take_turn();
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
            'dbSizeInUse', pg_total_relation_size('jobguard.keys'),
            'former_id', coalesce(former_id, 0), 'began', extract(epoch FROM began),
            'kept_revision', skipped_from,  -- until the next restart or compaction
            'first_revision', CASE WHEN former_id > 0 AND compacted = skipped_to THEN compacted ELSE 0 END,
            'neighbours', jobguard.neighbours()) FROM jobguard.store);
    END CASE;
    reached := CASE WHEN writes THEN jobguard.revision() ELSE latest END;
    others := greatest(others, jobguard.end_request(reached, reached > latest));
    IF others > 0 THEN
        answer := answer || jsonb_build_object('others', others);
    END IF;
    RETURN answer || (
        SELECT jsonb_build_object('now', extract(epoch FROM clock_timestamp()), 'header', jsonb_build_object(
            'cluster_id', cluster_id, 'member_id', 1, 'revision', reached, 'raft_term', term))
        FROM jobguard.store);
EXCEPTION WHEN SQLSTATE 'JG001' THEN
    GET STACKED DIAGNOSTICS code = PG_EXCEPTION_DETAIL;
    PERFORM jobguard.end_request(jobguard.revision(), false);  -- a refusal can reveal a write, too
    RETURN jsonb_build_object('code', code::integer, 'message', SQLERRM);
END $$;
