-- How a put or a transaction of 0.4.0 is answered. It sends etcd's JSON, which these functions interpret.

CREATE OR REPLACE FUNCTION jobguard.put(request jsonb, new_revision bigint) RETURNS jsonb
LANGUAGE plpgsql AS $$
DECLARE
    wanted   bytea := jobguard.bytes(request, 'key');
    previous jobguard.keys := (SELECT k FROM jobguard.keys k WHERE key = wanted);
    written  jobguard.keys := ROW(
        wanted, coalesce(previous.create_revision, new_revision), new_revision,
        coalesce(previous.version, 0) + 1,
        jobguard.number(request, 'lease'), jobguard.bytes(request, 'value'));
BEGIN
    IF previous.key IS NULL THEN
        INSERT INTO jobguard.keys VALUES (written.*);
    ELSE
        UPDATE jobguard.keys
        SET (mod_revision, version, lease, value)
            = (new_revision, written.version, written.lease, written.value)
        WHERE key = wanted;
    END IF;
    INSERT INTO jobguard.changes (revision, key, before, after)
    VALUES (new_revision, wanted, previous, written);
    RETURN '{}';
END $$;

-- Whether a compare holds for every key in its range. A missing key has the numbers 0, and no value.
CREATE OR REPLACE FUNCTION jobguard.holds(compare jsonb) RETURNS boolean LANGUAGE plpgsql AS $$
DECLARE
    low    bytea := jobguard.bytes(compare, 'key');
    high   bytea := jobguard.range_end(compare);
    field  text  := CASE WHEN compare ->> 'target' IN ('CREATE', '1') THEN 'create_revision'
                         WHEN compare ->> 'target' IN ('MOD', '2') THEN 'mod_revision'
                         WHEN compare ->> 'target' IN ('VALUE', '3') THEN 'value'
                         WHEN compare ->> 'target' IN ('LEASE', '4') THEN 'lease'
                         ELSE 'version' END;
    signs  integer[] := CASE WHEN compare ->> 'result' IN ('GREATER', '1') THEN '{1}'
                             WHEN compare ->> 'result' IN ('LESS', '2') THEN '{-1}'
                             WHEN compare ->> 'result' IN ('NOT_EQUAL', '3') THEN '{-1, 1}'
                             ELSE '{0}' END;
    operand bigint;
BEGIN
    IF field = 'value' THEN
        RETURN coalesce((
            SELECT bool_and(sign(byteacmp(value, jobguard.bytes(compare, field)))::integer = ANY (signs))
            FROM jobguard.keys WHERE key >= low AND key < high), false);
    END IF;
    operand := jobguard.number(compare, field);
    RETURN coalesce((
        SELECT bool_and(btint8cmp(
            CASE field WHEN 'create_revision' THEN create_revision WHEN 'mod_revision' THEN mod_revision
                       WHEN 'lease' THEN lease ELSE version END, operand) = ANY (signs))
        FROM jobguard.keys WHERE key >= low AND key < high), btint8cmp(0, operand) = ANY (signs));
END $$;

CREATE OR REPLACE FUNCTION jobguard.branch(txn jsonb, succeeded boolean) RETURNS jsonb
LANGUAGE sql IMMUTABLE AS $$
    SELECT coalesce(txn -> CASE WHEN succeeded THEN 'success' ELSE 'failure' END, '[]')
$$;

-- Choose the branch of a transaction, and of those inside it. As in etcd, compares see none of its writes.
-- The result is an array: whether it has succeeded, and then the choice of each operation, or null.
CREATE OR REPLACE FUNCTION jobguard.choose(txn jsonb) RETURNS jsonb LANGUAGE plpgsql AS $$
DECLARE
    compares  jsonb   := coalesce(txn -> 'compare', '[]');
    succeeded boolean := true;
    ops       jsonb;
    op        jsonb;
    choices   jsonb[];
BEGIN
    FOR i IN 0 .. jsonb_array_length(compares) - 1 LOOP
        succeeded := jobguard.holds(compares -> i);
        EXIT WHEN NOT succeeded;
    END LOOP;
    choices[0] := to_jsonb(succeeded);
    ops := jobguard.branch(txn, succeeded);
    FOR i IN 1 .. jsonb_array_length(ops) LOOP
        op := ops -> i - 1;
        IF op ? 'request_txn' THEN
            choices[i] := jobguard.choose(op -> 'request_txn');
        ELSIF op -> 'request_put' ? 'lease' THEN
            PERFORM jobguard.require_lease(op -> 'request_put');
        END IF;
    END LOOP;
    RETURN to_jsonb(choices);
END $$;

-- Carry out the chosen operations. All their writes get the revision after `latest`. `reached` is that
-- revision once something has been written.
CREATE OR REPLACE FUNCTION jobguard.apply(
    txn jsonb, choices jsonb, latest bigint, INOUT reached bigint, OUT answer jsonb
) LANGUAGE plpgsql AS $$
DECLARE
    ops       jsonb := jobguard.branch(txn, (choices -> 0)::boolean);
    op        jsonb;
    kind      text;
    response  jsonb;
    nested    record;
    responses jsonb[] := '{}';
BEGIN
    FOR i IN 1 .. jsonb_array_length(ops) LOOP
        op := ops -> i - 1;
        IF op ? 'request_txn' THEN
            nested := jobguard.apply(op -> 'request_txn', choices -> i, latest, reached);
            reached := nested.reached;
            responses[i] := jsonb_build_object('response_txn', nested.answer);
            CONTINUE;
        ELSIF op ? 'request_range' THEN
            kind := 'response_range';
            response := jobguard.read_range(op -> 'request_range', latest);
        ELSIF op ? 'request_put' THEN
            kind := 'response_put';
            response := jobguard.put(op -> 'request_put', latest + 1);
            reached := latest + 1;
        ELSE
            kind := 'response_delete_range';
            response := jobguard.delete_range(op -> 'request_delete_range', latest + 1);
            reached := CASE WHEN response -> 'deleted' = '0' THEN reached ELSE latest + 1 END;
        END IF;
        responses[i] := jsonb_build_object(
            kind, response || jsonb_build_object('header', jsonb_build_object('revision', reached)));
    END LOOP;
    answer := jsonb_build_object('header', '{}'::jsonb, 'succeeded', choices -> 0, 'responses', responses);
END $$;

CREATE OR REPLACE FUNCTION jobguard.interpret(kind text, request jsonb, latest bigint) RETURNS jsonb
LANGUAGE plpgsql AS $$
BEGIN
    IF kind = 'txn' THEN
        RETURN (jobguard.apply(request, jobguard.choose(request), latest, latest)).answer - 'header';
    END IF;
    PERFORM jobguard.require_lease(request);
    RETURN jobguard.put(request, latest + 1);
END $$;
