-- Small functions that the other files share.

-- Every later version of the schema keeps these two functions, so that older clients get a clear refusal.
-- The edition is in the first one, because the restore of any dump replaces that, but may leave newer functions.
CREATE OR REPLACE FUNCTION jobguard.require_version(known integer) RETURNS void LANGUAGE plpgsql AS $$
DECLARE
    edition constant text := {edition};
    ignored text := set_config('jobguard.edition', edition, true);
    stored  integer;
BEGIN
    -- Without `known`, the caller checks the version itself.
    IF known IS NOT NULL THEN
        stored := (SELECT max(version) FROM jobguard.store);
    END IF;
    IF stored > known THEN
        RAISE 'the schema jobguard has version %, and this program knows only version %: upgrade it',
            stored, known USING ERRCODE = 'JG000';
    END IF;
END $$;

CREATE OR REPLACE FUNCTION jobguard.require_version(known integer, needed_edition integer) RETURNS void
LANGUAGE plpgsql AS $$
DECLARE
    ignored text := jobguard.require_version(known);
BEGIN
    IF coalesce(nullif(current_setting('jobguard.edition', true), '')::integer, 1) < needed_edition THEN
        RAISE 'the schema jobguard needs an upgrade' USING ERRCODE = 'JG002';
    END IF;
END $$;

-- The number of the writers' advisory lock: "jobguard" in ASCII.
CREATE OR REPLACE FUNCTION jobguard.write_lock() RETURNS bigint LANGUAGE sql IMMUTABLE AS $$
    SELECT 7669456886925718116
$$;

-- A restore in one transaction locks the tables one by one. A request that held one and waited for another
-- could have the restore cancelled as a deadlock. So a request takes them all first, and soon gives up.
CREATE OR REPLACE FUNCTION jobguard.lock_tables() RETURNS void LANGUAGE plpgsql SET lock_timeout = '200ms' AS $$
BEGIN
    LOCK jobguard.store, jobguard.pulse, jobguard.doubt, jobguard.leases, jobguard.keys, jobguard.changes,
        jobguard.unflushed IN ACCESS SHARE MODE;
END $$;

CREATE OR REPLACE FUNCTION jobguard.revision() RETURNS bigint LANGUAGE plpgsql STABLE AS $$
BEGIN
    RETURN greatest((SELECT skipped_to FROM jobguard.store), (SELECT max(revision) FROM jobguard.changes));
END $$;

-- Undo the request, and answer with this gRPC code and text.
CREATE OR REPLACE FUNCTION jobguard.refuse(code integer, reason text) RETURNS void LANGUAGE plpgsql AS $$
BEGIN
    RAISE USING ERRCODE = 'JG001', MESSAGE = reason, DETAIL = code;
END $$;

CREATE OR REPLACE FUNCTION jobguard.number(message jsonb, field text) RETURNS bigint
LANGUAGE sql IMMUTABLE AS $$
    SELECT coalesce((message ->> field)::bigint, 0)
$$;

CREATE OR REPLACE FUNCTION jobguard.bytes(message jsonb, field text) RETURNS bytea
LANGUAGE sql IMMUTABLE AS $$
    SELECT decode(coalesce(message ->> field, ''), 'base64')
$$;

CREATE OR REPLACE FUNCTION jobguard.base64(data bytea) RETURNS text LANGUAGE sql IMMUTABLE AS $$
    SELECT replace(encode(data, 'base64'), chr(10), '')
$$;

-- The first key after those that a message names.
CREATE OR REPLACE FUNCTION jobguard.range_end(message jsonb) RETURNS bytea LANGUAGE sql IMMUTABLE AS $$
    SELECT CASE coalesce(message ->> 'range_end', '')
        WHEN '' THEN jobguard.bytes(message, 'key') || decode('00', 'hex')
        -- A zero byte means no upper end. Keys have at most 2048 bytes, so this follows all of them.
        WHEN 'AA==' THEN decode(repeat('ff', 2049), 'hex')
        ELSE jobguard.bytes(message, 'range_end')
    END
$$;

CREATE OR REPLACE FUNCTION jobguard.as_json(k jobguard.keys, keys_only boolean) RETURNS jsonb
LANGUAGE sql STABLE AS $$
    SELECT jsonb_build_object(
        'key', jobguard.base64(k.key), 'create_revision', k.create_revision, 'mod_revision', k.mod_revision,
        'version', k.version, 'lease', k.lease,
        'value', CASE WHEN keys_only THEN '' ELSE jobguard.base64(k.value) END)
$$;
