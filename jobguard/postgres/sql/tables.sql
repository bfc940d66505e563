-- The tables. They make a key-value store in which each write has a number, its revision.

-- One row, which seldom changes. The current revision is not in it, because a long transaction of the
-- application keeps vacuum from removing old versions of a row, and every request would have to skip them.
CREATE TABLE IF NOT EXISTS jobguard.store (
    -- This is the version of the schema.
    version       integer NOT NULL,
    -- A new cluster id tells clients that writes may have been lost. `former_id` is the id before it, if there was
    -- one, and `began` is when this cluster began.
    cluster_id    bigint  NOT NULL,
    former_id     bigint,
    began         timestamptz NOT NULL DEFAULT now(),
    -- This names the server, timeline and database that last served the cluster.
    origin        text,
    -- The term grows whenever leases get their full TTL again.
    term          bigint  NOT NULL DEFAULT 1,
    -- Revisions before this one cannot be read any more.
    compacted     bigint  NOT NULL DEFAULT 0,
    -- At the last restart, the revision jumped from `skipped_from` to `skipped_to`.
    skipped_from  bigint  NOT NULL DEFAULT 1,
    skipped_to    bigint  NOT NULL DEFAULT 1
);
IF (SELECT relreplident FROM pg_class WHERE oid = 'jobguard.store'::regclass) <> 'f' THEN
    -- Without a replica identity, a publication of all tables would forbid updates.
    ALTER TABLE jobguard.store REPLICA IDENTITY FULL;
END IF;

-- One row that says when a request was last served, to two seconds. A crash or a failover empties it.
CREATE UNLOGGED TABLE IF NOT EXISTS jobguard.pulse (
    at    timestamptz NOT NULL,
    boot  text        NOT NULL
);

-- One row while it is undecided whether a failover has lost writes. See the function `is_decided`.
CREATE UNLOGGED TABLE IF NOT EXISTS jobguard.doubt (
    until    timestamptz NOT NULL,
    vouched  boolean     NOT NULL,
    boot     text        NOT NULL
);

-- The revisions that can be seen, but may not be durable yet. See commits.sql.
CREATE UNLOGGED TABLE IF NOT EXISTS jobguard.unflushed (
    revision  bigint PRIMARY KEY
);

CREATE TABLE IF NOT EXISTS jobguard.leases (
    id       bigint      PRIMARY KEY,
    -- The TTL is 0 once the lease has expired, while its keys are deleted in steps.
    ttl_s    bigint      NOT NULL,
    expires  timestamptz NOT NULL,
    -- An excused lease got more time after a silence, and has not been renewed since.
    excused  boolean     NOT NULL DEFAULT false
);

-- No plan needs statistics of these two tables, and ANALYZE would take a transaction id each minute.
IF (SELECT count(reloptions) FROM pg_class WHERE oid IN ('jobguard.pulse'::regclass, 'jobguard.leases'::regclass)) < 2
THEN
    ALTER TABLE jobguard.pulse SET (autovacuum_analyze_threshold = 2000000000, vacuum_truncate = false);
    ALTER TABLE jobguard.leases SET (autovacuum_analyze_threshold = 2000000000, vacuum_truncate = false);
END IF;

CREATE TABLE IF NOT EXISTS jobguard.keys (
    key              bytea  PRIMARY KEY,
    create_revision  bigint NOT NULL,
    mod_revision     bigint NOT NULL,
    version          bigint NOT NULL,
    -- 0 means that the key has no lease.
    lease            bigint NOT NULL,
    value            bytea  NOT NULL
) WITH (autovacuum_vacuum_scale_factor = 0.02);
IF to_regclass('jobguard.keys_by_lease') IS NULL THEN
    CREATE INDEX keys_by_lease ON jobguard.keys (lease) WHERE lease <> 0;
END IF;

-- The writes of the last five minutes, for watches and for reads at a past revision.
CREATE TABLE IF NOT EXISTS jobguard.changes (
    revision  bigint      NOT NULL,
    position  bigint      GENERATED ALWAYS AS IDENTITY,
    at        timestamptz NOT NULL DEFAULT now(),
    key       bytea       NOT NULL,
    -- `before` is null if the key was created, and `after` is null if it was deleted.
    before    jobguard.keys,
    after     jobguard.keys,
    PRIMARY KEY (revision, position)
) WITH (autovacuum_vacuum_scale_factor = 0.05);

-- A restore adds the primary keys last. So one that broke off has left them out.
IF to_regclass('jobguard.leases_pkey') IS NULL THEN
    ALTER TABLE jobguard.leases ADD PRIMARY KEY (id);
END IF;
IF to_regclass('jobguard.keys_pkey') IS NULL THEN
    ALTER TABLE jobguard.keys ADD PRIMARY KEY (key);
END IF;
IF to_regclass('jobguard.changes_pkey') IS NULL THEN
    ALTER TABLE jobguard.changes ADD PRIMARY KEY (revision, position);
END IF;
