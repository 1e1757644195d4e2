-- The tables and functions of tenure. All times are in microseconds since 1970.
DO $tenure$
DECLARE
    callers_path text := current_setting('search_path');
    callers_lock_timeout text := current_setting('lock_timeout');
    -- The default of a role or a database is nobody's choice of a place for locks.
    is_named boolean := callers_path NOT LIKE '%$user%'
        AND (SELECT source IN ('session', 'client') FROM pg_settings WHERE name = 'search_path');
    home text;
    keyless text[];
    is_restoring boolean;
    -- The commands that lock a table against clients. They run last, so that the locks are short.
    blocking text[] := '{}';
    deadline timestamptz;
    command text;
BEGIN
-- The number keeps two processes from creating the same table at once.
PERFORM pg_advisory_xact_lock(1952804469);

-- Clients of two tables would not exclude each other. So a table that is visible stays the only one, and a further one needs a
-- search path that names its schema.
SELECT quote_ident(nspname) INTO home FROM pg_class JOIN pg_namespace ON pg_namespace.oid = relnamespace
WHERE relname = 'tenure_lock' AND (nspname = ANY (current_schemas(false)) OR NOT is_named)
ORDER BY array_position(current_schemas(false), nspname) LIMIT 1;
IF FOUND AND (parse_ident(home))[1] <> ALL (current_schemas(false)) THEN
    RAISE 'the table tenure_lock is in the schema %, which this user does not see', home USING ERRCODE = 'TN001';
END IF;

keyless := ARRAY(
    SELECT relname::text FROM pg_class
    JOIN (VALUES ('tenure_lock', 'name'), ('tenure_request', 'key'), ('tenure_note', 'name')) keys (name, key) ON name = relname
    WHERE relnamespace = coalesce(home, quote_ident(current_schema()))::regnamespace AND relkind IN ('r', 'p') AND NOT EXISTS (
        SELECT FROM pg_index JOIN pg_attribute ON attrelid = indrelid AND attnum = indkey[0]
        WHERE indrelid = pg_class.oid AND attname = key AND indnkeyatts = 1
            AND indisunique AND indisvalid AND indimmediate AND indpred IS NULL)
    ORDER BY relname);

-- Only the owner can replace the functions. Others may still make sure that the server has the rule.
PERFORM FROM pg_proc WHERE proname = 'tenure_verify' AND pronamespace = home::regnamespace
    AND prosrc LIKE '%tenure_request%' AND NOT pg_has_role(proowner, 'USAGE');
IF FOUND AND cardinality(keyless) = 0 THEN
    RETURN;
END IF;
PERFORM set_config('search_path', coalesce(home, quote_ident(current_schema()), ''), true);

-- Until its tables exist, a restore looks like a first installation. Only pg_restore can be known by its name.
-- Complete tables have three keys and five further indexes.
IF (SELECT count(*) < 8 FROM pg_index WHERE indrelid IN (to_regclass('tenure_lock'), to_regclass('tenure_request'), to_regclass('tenure_note'))) THEN
    BEGIN
        is_restoring := EXISTS (SELECT FROM pg_stat_activity WHERE application_name = 'pg_restore' AND datname = current_database());
    EXCEPTION WHEN insufficient_privilege THEN
        is_restoring := false;
    END;
    IF is_restoring THEN
        RAISE 'pg_restore is still running in this database' USING ERRCODE = '55P03';
    END IF;
END IF;
