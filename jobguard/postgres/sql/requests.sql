-- What clients call. A request is one call of `answer`, now and then after require_version and upkeep. Requests
-- and answers are the JSON of etcd's v3 API, except for a transaction (transactions.sql).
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
    -- The silence is null after a restart.
    silence_s double precision;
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
            AND expires < looked + greatest(0.6 * ttl_s - {poll_allowed_s}, ttl_s / 6.0) * interval '1 s';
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
EXCEPTION WHEN insufficient_privilege THEN
    -- Some servers hide the list of roles.
    RETURN '{}';
END $$;

-- Carry out a request. A refusal undoes its writes, for which they need a second transaction id.
CREATE OR REPLACE FUNCTION jobguard.carry_out(kind text, request jsonb, latest bigint) RETURNS jsonb
LANGUAGE plpgsql AS $$
DECLARE
    lease_id bigint := jobguard.number(request, 'ID');
    code     text;
BEGIN
    CASE kind
        WHEN 'range' THEN RETURN jobguard.read_range(request, latest);
        WHEN 'put', 'txn' THEN
            -- Any other form would pass for an empty transaction, and seem to succeed.
            IF NOT request ? 'parents' THEN
                PERFORM jobguard.refuse(12, 'this program is too old for the schema jobguard: upgrade it');
            END IF;
            RETURN jobguard.transact(request, latest);
        WHEN 'deleterange' THEN RETURN jobguard.delete_range(request, latest + 1);
        WHEN 'compaction' THEN RETURN jobguard.compact(jobguard.number(request, 'revision'));
        WHEN 'watch' THEN RETURN jobguard.changes_since(request);
        WHEN 'grant' THEN RETURN jobguard.grant_lease(lease_id, jobguard.number(request, 'TTL'));
        WHEN 'keepalive' THEN RETURN jobguard.renew_lease(lease_id);
        WHEN 'revoke' THEN RETURN jobguard.revoke_lease(lease_id);
        WHEN 'timetolive' THEN RETURN jobguard.describe_lease(lease_id, request ? 'keys');
        -- This lists the members, and a database has none.
        WHEN 'list' THEN RETURN '{}';
        WHEN 'status' THEN RETURN (SELECT jsonb_build_object(
            'version', split_part(current_setting('server_version'), ' ', 1), 'leader', 1,
            'dbSizeInUse', pg_total_relation_size('jobguard.keys'),
            'former_id', coalesce(former_id, 0), 'began', extract(epoch FROM began),
            -- This value holds only until the next restart or compaction.
            'kept_revision', skipped_from,
            'first_revision', CASE WHEN former_id > 0 AND compacted = skipped_to THEN compacted ELSE 0 END,
            'neighbours', jobguard.neighbours()) FROM jobguard.store);
    END CASE;
EXCEPTION WHEN SQLSTATE 'JG001' THEN
    GET STACKED DIAGNOSTICS code = PG_EXCEPTION_DETAIL;
    RETURN jsonb_build_object('code', code::integer, 'message', SQLERRM);
END $$;

-- Answer one request. If it `writes`, its transaction is READ COMMITTED, and otherwise REPEATABLE READ.
--
-- The last arguments are those of require_version and upkeep, or null if the client has just called both. If
-- either would do anything, the answer is "upkeep", and nothing is done. That seldom happens.
--
-- Each run comes through here twice, and each statement adds some percent to its cost. That includes PERFORM,
-- but not an assignment. The settings keep cached plans on the indexes, also if the tables were small then.
CREATE OR REPLACE FUNCTION jobguard.answer(
    kind text, request jsonb, writes boolean,
    known integer, needed_edition integer, seen_revision bigint
) RETURNS text
LANGUAGE plpgsql SET search_path = pg_catalog SET enable_seqscan = off SET enable_bitmapscan = off
SET jit = off SET plan_cache_mode = force_generic_plan AS $$
DECLARE
    ignored   text;
    this_boot text;
    stores    jobguard.store[];
    state     jobguard.store;
    pulses    timestamptz[];
    silence_s double precision;
    latest    bigint;
    reached   bigint;
    -- This counts the other writers that this request has met.
    others    bigint := 0;
    answer    jsonb;
BEGIN
    IF current_setting('transaction_read_only') = 'on' AND known IS NOT NULL THEN
        RETURN 'upkeep';
    END IF;
    ignored := jobguard.lock_tables();
    IF known IS NOT NULL THEN
        ignored := jobguard.require_version(NULL, needed_edition);
    ELSIF EXISTS (SELECT FROM jobguard.doubt) THEN
        -- There is no pulse during a doubt, so each request is sent for upkeep and then ends here.
        RAISE 'after a failover or a copy, jobguard takes up to 25 seconds to learn whether writes were lost';
    END IF;
    IF writes THEN
        others := jobguard.take_turn();
    END IF;

    this_boot := jobguard.boot();
    SELECT ARRAY(SELECT s FROM jobguard.store s), ARRAY(SELECT at FROM jobguard.pulse WHERE boot = this_boot),
        (SELECT revision FROM jobguard.changes ORDER BY revision DESC LIMIT 1)
    INTO stores, pulses, latest;
    state := stores[1];
    latest := greatest(latest, state.skipped_to);
    silence_s := abs(date_part('epoch', clock_timestamp() - pulses[1]));
    IF known IS NULL THEN
        IF state.cluster_id IS NULL OR writes AND silence_s IS NULL THEN
            -- The tables have changed since `upkeep` looked at them.
            RAISE 'the tables of jobguard were replaced a moment ago';
        END IF;
    ELSIF silence_s IS NULL OR cardinality(stores) <> 1 OR state.version > known
        OR seen_revision > latest OR seen_revision > state.skipped_from AND seen_revision < state.skipped_to
    THEN
        RETURN 'upkeep';
    ELSIF silence_s >= 0.5 THEN
        IF jobguard.needs_upkeep(silence_s) THEN
            RETURN 'upkeep';
        END IF;
    END IF;

    -- A transaction without steps cannot be refused after it has written, so it need not be able to undo.
    IF request ? 'parents' AND NOT request ? 'steps' THEN
        answer := jobguard.transact(request, latest);
    ELSE
        answer := jobguard.carry_out(kind, request, latest);
    END IF;
    reached := (answer -> 'reached')::bigint;
    IF reached IS NULL THEN
        reached := CASE WHEN writes THEN jobguard.revision() ELSE latest END;
    END IF;
    -- A refused request needs end_request too, because a refusal also reveals what it has read.
    others := greatest(others, jobguard.end_request(reached, reached > latest));
    IF answer ? 'code' THEN
        RETURN answer;
    ELSIF others > 0 THEN
        answer := answer || jsonb_build_object('others', others);
    END IF;
    RETURN format('{"now":%s,"header":{"cluster_id":%s,"member_id":1,"revision":%s,"raft_term":%s}%s',
        date_part('epoch', clock_timestamp()), state.cluster_id, reached, state.term,
        CASE WHEN answer = '{}' THEN '}' ELSE ',' || substr(answer::text, 2) END);
END $$;

-- Answer a request after require_version and upkeep.
CREATE OR REPLACE FUNCTION jobguard.answer(kind text, request jsonb, writes boolean) RETURNS text
LANGUAGE plpgsql AS $$
BEGIN
    RETURN jobguard.answer(kind, request, writes, NULL, NULL, NULL);
END $$;
