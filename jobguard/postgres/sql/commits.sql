-- How writers take turns, and how a crowd of them shares the wait for the disk and for a synchronous standby.
--
-- Usually a writer holds the writers' lock until its commit is durable, and only then can others see its write.
-- In a crowd it commits without that wait, and leaves its revision in the table `unflushed`. Then it calls
-- `finish_sharing` in a second transaction. There one caller at a time deletes the rows of all, and commits
-- durably. PostgreSQL shows that deletion only when it is durable, and so is everything that came before it.
--
-- Invariant: no answer leaves the server before all that its request has seen is durable.

-- Its holder is the only one that waits for a shared flush. So an absent standby ties up one connection, and
-- the others time out. Whoever needs both locks takes the writers' lock first.
CREATE OR REPLACE FUNCTION jobguard.flush_lock() RETURNS bigint LANGUAGE sql IMMUTABLE AS $$
    SELECT jobguard.write_lock() + 1
$$;

-- Wait for the other writers, and return how many revisions they have written meanwhile. From here on the
-- commit is durable, even where synchronous_commit is off.
CREATE OR REPLACE FUNCTION jobguard.take_turn() RETURNS bigint LANGUAGE plpgsql AS $$
DECLARE
    arrived bigint;
BEGIN
    IF current_setting('synchronous_commit') = 'off' THEN
        PERFORM set_config('synchronous_commit', 'on', true);
    END IF;
    IF pg_try_advisory_xact_lock(jobguard.write_lock()) THEN
        RETURN 0;
    END IF;
    arrived := jobguard.revision();
    PERFORM pg_advisory_xact_lock(jobguard.write_lock());
    RETURN jobguard.revision() - arrived;
END $$;

-- Begin a change that is never shared, such as upkeep. It waits for a flush that is stuck. So while the standby
-- is absent, writers soon stop before their commit, and no lease expires because its renewals time out.
CREATE OR REPLACE FUNCTION jobguard.begin_writing() RETURNS void LANGUAGE plpgsql AS $$
BEGIN
    PERFORM jobguard.take_turn();
    PERFORM pg_advisory_xact_lock(jobguard.flush_lock()), set_config('jobguard.shares', '', true);
END $$;

-- See that a revision is durable when this transaction has committed. Its writer may have died.
CREATE OR REPLACE FUNCTION jobguard.flush(seen bigint) RETURNS void LANGUAGE plpgsql AS $$
BEGIN
    PERFORM pg_advisory_xact_lock(jobguard.flush_lock());
    PERFORM FROM jobguard.unflushed WHERE revision = seen FOR UPDATE;
    IF NOT FOUND THEN
        RETURN;
    END IF;
    -- An old snapshot still has the rows of earlier flushes. The bound skips what vacuum has not removed yet.
    DELETE FROM jobguard.unflushed WHERE revision >= seen
        - CASE current_setting('transaction_isolation') WHEN 'read committed' THEN 100 ELSE 0 END;
    -- A commit waits only if its transaction has written to the WAL. A row lock does, and leaves no dead row.
    PERFORM FROM jobguard.changes WHERE revision = jobguard.revision() LIMIT 1 FOR KEY SHARE;
    -- A renewal may have switched synchronous commits off.
    SET LOCAL synchronous_commit TO DEFAULT;
    IF current_setting('synchronous_commit') = 'off' THEN
        PERFORM set_config('synchronous_commit', 'on', true);
    END IF;
EXCEPTION WHEN serialization_failure THEN
    -- A durable commit has deleted the row since this read's snapshot.
    NULL;
END $$;

-- Every request ends here, with the newest revision that it has seen or written. Returns how many other writers
-- will share its flush.
CREATE OR REPLACE FUNCTION jobguard.end_request(reached bigint, has_written boolean) RETURNS bigint
LANGUAGE plpgsql AS $$
BEGIN
    -- A client that shares its flushes will call finish_sharing.
    IF current_setting('jobguard.shares', true) = 'on' THEN
        IF has_written THEN
            INSERT INTO jobguard.unflushed VALUES (reached) ON CONFLICT DO NOTHING;
            PERFORM set_config('synchronous_commit', 'off', true);
            RETURN (SELECT count(*) - 1 FROM jobguard.unflushed WHERE revision > reached - 100);
        END IF;
    ELSIF NOT has_written THEN
        -- Only a read needs this, because the commit of a write flushes all earlier ones.
        IF EXISTS (SELECT FROM jobguard.unflushed WHERE revision = reached) THEN
            PERFORM jobguard.flush(reached);
        END IF;
    END IF;
    RETURN 0;
END $$;

-- The second transaction of a request that has set `jobguard.shares`. It is READ COMMITTED.
CREATE OR REPLACE FUNCTION jobguard.finish_sharing() RETURNS void
LANGUAGE plpgsql SET search_path = pg_catalog SET enable_seqscan = off SET enable_bitmapscan = off
SET jit = off SET plan_cache_mode = force_generic_plan AS $$
DECLARE
    newest bigint;
BEGIN
    PERFORM jobguard.lock_tables();
    newest := (SELECT max(revision) FROM jobguard.unflushed WHERE revision > jobguard.revision() - 100);
    IF newest IS NOT NULL THEN
        PERFORM jobguard.flush(newest);
    END IF;
END $$;
