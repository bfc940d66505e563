-- Read the recent changes for a watch, and delete the old changes.

-- The changes of a range from a revision on: about a thousand at most, and never a part of a revision.
-- `others` are more watches of the same process. `unchanged` lists those that have no change, counting from 0.
CREATE OR REPLACE FUNCTION jobguard.changes_since(request jsonb) RETURNS jsonb LANGUAGE plpgsql AS $$
DECLARE
    low    bytea  := jobguard.bytes(request, 'key');
    high   bytea  := jobguard.range_end(request);
    start  bigint := jobguard.number(request, 'start_revision');
    oldest bigint := (SELECT compacted FROM jobguard.store);
    stop   bigint;
    shared jsonb  := '{}';
BEGIN
    IF start < oldest THEN
        RETURN jsonb_build_object('canceled', true, 'compact_revision', oldest);
    END IF;
    IF request ? 'others' THEN
        shared := jsonb_build_object('unchanged', ARRAY(
            SELECT number - 1 FROM jsonb_array_elements(request -> 'others') WITH ORDINALITY others (watch, number)
            WHERE jobguard.number(watch, 'start_revision') >= oldest AND (
                SELECT revision FROM jobguard.changes WHERE revision >= jobguard.number(watch, 'start_revision')
                    AND key >= (SELECT jobguard.bytes(watch, 'key')) AND key < (SELECT jobguard.range_end(watch))
                ORDER BY revision LIMIT 1) IS NULL));
    END IF;
    stop := (SELECT max(revision) FROM (
        SELECT revision FROM jobguard.changes WHERE revision >= start AND key >= low AND key < high
        ORDER BY revision LIMIT 1000) batch);
    RETURN shared || jsonb_build_object('events', ARRAY(
        SELECT CASE WHEN (after).key IS NULL
            THEN jsonb_build_object(
                'type', 'DELETE',
                'kv', jsonb_build_object('key', jobguard.base64(key), 'mod_revision', revision))
            ELSE jsonb_build_object('kv', jobguard.as_json(after, false)) END
        FROM jobguard.changes WHERE revision BETWEEN start AND stop AND key >= low AND key < high
        ORDER BY revision, position));
END $$;

-- Delete the changes before a revision.
CREATE OR REPLACE FUNCTION jobguard.compact(kept bigint) RETURNS jsonb LANGUAGE plpgsql AS $$
DECLARE
    oldest bigint := (SELECT compacted FROM jobguard.store);
BEGIN
    IF kept <= oldest THEN
        PERFORM jobguard.refuse(11, 'etcdserver: mvcc: required revision has been compacted');
    ELSIF kept > jobguard.revision() THEN
        PERFORM jobguard.refuse(11, 'etcdserver: mvcc: required revision is a future revision');
    END IF;
    DELETE FROM jobguard.changes WHERE revision >= oldest AND revision < kept;
    UPDATE jobguard.store SET compacted = kept;
    RETURN '{}';
END $$;

-- About once a minute, delete the changes that are older than five. Small steps keep other writers moving.
CREATE OR REPLACE FUNCTION jobguard.compact_old_changes() RETURNS void LANGUAGE plpgsql AS $$
DECLARE
    oldest bigint := (SELECT compacted FROM jobguard.store);
BEGIN
    IF (SELECT at FROM jobguard.changes WHERE revision > oldest ORDER BY revision LIMIT 1)
        < now() - interval '6 min'
    THEN
        PERFORM jobguard.compact(max(revision))
        FROM (SELECT revision, at FROM jobguard.changes WHERE revision > oldest
              ORDER BY revision LIMIT 10000) step
        WHERE at < now() - interval '5 min';
    END IF;
END $$;
