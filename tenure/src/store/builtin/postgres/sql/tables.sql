-- The tables and functions of tenure. All times are in microseconds since 1970.
DO $tenure$
DECLARE
    callers_path text := current_setting('search_path');
    -- The default of a role or a database is nobody's choice of a place for locks.
    is_named boolean := callers_path NOT LIKE '%$user%'
        AND (SELECT source IN ('session', 'client') FROM pg_settings WHERE name = 'search_path');
    home text;
    command text;
BEGIN
-- The number keeps two processes from creating the same table at once.
PERFORM pg_advisory_xact_lock(1952804469);

-- Clients of two tables would not exclude each other. So a table that is visible stays the only one, and a further one needs a
-- search path that names its schema.
SELECT quote_ident(nspname) INTO home FROM pg_class JOIN pg_namespace ON pg_namespace.oid = relnamespace
WHERE relname = 'tenure_lock' AND (nspname = ANY (current_schemas(false)) OR NOT is_named)
ORDER BY array_position(current_schemas(false), nspname) LIMIT 1;
IF FOUND THEN
    IF (parse_ident(home))[1] <> ALL (current_schemas(false)) THEN
        RAISE 'the table tenure_lock is in the schema %, which this user does not see', home USING ERRCODE = 'TN001';
    END IF;
    -- Only the owner can replace the functions. Others may still make sure that the server has the rule.
    PERFORM FROM pg_proc WHERE proname = 'tenure_verify' AND pronamespace = home::regnamespace
        AND prosrc LIKE '%tenure_request%' AND NOT pg_has_role(proowner, 'USAGE');
    IF FOUND THEN
        RETURN;
    END IF;
END IF;
PERFORM set_config('search_path', coalesce(home, quote_ident(current_schema()), ''), true);

IF (SELECT count(*) < 8 FROM pg_index WHERE indrelid IN (to_regclass('tenure_lock'), to_regclass('tenure_request'), to_regclass('tenure_note'))) THEN
    -- With the keys, clients would add rows before those of the dump, which would then be refused.
    IF EXISTS (SELECT FROM pg_stat_activity WHERE application_name = 'pg_restore' AND datname = current_database()) THEN
        RAISE 'pg_restore is still running in this database' USING ERRCODE = '55P03';
    ELSIF to_regproc('tenure_refuse') IS NOT NULL AND to_regclass('tenure_lock') IS NOT NULL THEN
        -- Clients lock this table first. In another order, a repair would deadlock with them.
        LOCK TABLE tenure_lock;
    END IF;
END IF;

-- One row for each lock. Only the name is indexed, so that Postgres can update a row in place.
CREATE TABLE IF NOT EXISTS tenure_lock (
    name    text COLLATE "C" PRIMARY KEY,
    version bigint NOT NULL,  -- rises with each change
    fence   bigint NOT NULL,  -- the last fence
    until   bigint NOT NULL,  -- the lock is free from then on, and only the fence counts
    holder  text,             -- the request that holds the lock, if it is exclusive and nobody waits
    data    bytea             -- what the holder tells others; without a holder, the state of the lock
) WITH (fillfactor = 50, autovacuum_vacuum_scale_factor = 0, autovacuum_vacuum_threshold = 2000);

CREATE TABLE IF NOT EXISTS tenure_note (
    name    text COLLATE "C" PRIMARY KEY,
    version numeric(39) NOT NULL,
    value   bytea NOT NULL
);

-- The holders, waiters and tombstones of locks. A lone exclusive holder needs no row here.
CREATE TABLE IF NOT EXISTS tenure_request (
    key       text COLLATE "C" PRIMARY KEY,  -- the id and the name; a tombstone has a `-` before them
    name      text COLLATE "C" NOT NULL,
    id        text COLLATE "C" NOT NULL,
    role      text COLLATE "C" NOT NULL,     -- holder, waiter or tombstone
    until     bigint NOT NULL,               -- 0: the hold has ended, but a verified transaction keeps its permits
    is_copied boolean NOT NULL,              -- it came from a record that a client wrote
    place     bigint,                        -- the order among the holders, or among the waiters
    owner     bytea,
    permits   bigint,
    capacity  bigint,                        -- the permits that the lock has
    since     bigint,
    fence     bigint,
    inbox     text,
    meta      bytea
) WITH (autovacuum_vacuum_scale_factor = 0, autovacuum_vacuum_threshold = 2000);

-- Each statement repeats the condition of one index. So a plan that was made for an empty table also suits a full one.
-- `CREATE INDEX IF NOT EXISTS` would lock a table that is in use.
FOR command IN
    SELECT format('CREATE INDEX %s ON tenure_request %s', name, definition) FROM (VALUES
        ('tenure_request_holders', '(name) WHERE role = ''holder'''),
        ('tenure_request_queue', '(name, place) WHERE role = ''waiter'''),
        ('tenure_request_expiry', '(name, until) WHERE until > 0'),
        ('tenure_request_owners', '(name, owner) WHERE owner IS NOT NULL'),
        ('tenure_request_kept', '(name) WHERE until = 0')
    ) indexes (name, definition) WHERE to_regclass(name) IS NULL
LOOP
    EXECUTE command;
END LOOP;

-- An earlier version has the types tenure_op and tenure_state, and functions on them. They stay, because a call of them may be
-- under way, and because its migration may run again.
IF to_regtype('tenure_operation') IS NULL THEN
    CREATE TYPE tenure_operation AS (
        verb text, name text COLLATE "C", id text COLLATE "C", fence bigint,
        ttl bigint,       -- for a release, that of its tombstone
        queue_ttl bigint, permits bigint, capacity bigint, owner bytea, owner_limit bigint, retention bigint, inbox text, meta bytea,
        is_alone boolean  -- the transaction has no other operation
    );
    -- A lock while an operation changes it. With these counts, no operation reads all holders or all waiters.
    CREATE TYPE tenure_lock_state AS (
        name text COLLATE "C", clock bigint, fence bigint, capacity bigint, retention bigint, expires bigint,
        holders bigint,
        taken bigint,          -- the permits of the holders, and those that verified transactions keep
        last_grant bigint,     -- no holder has a later place
        waiters bigint,
        first_place bigint,    -- no waiter is before it, so that scans skip the index entries of deleted rows
        last_place bigint,     -- no waiter is behind it
        swept bigint,          -- no request expires before it
        is_whole boolean,      -- a verified transaction would keep the whole lock, and not only the permits of one request
        is_stalled boolean,    -- a verified transaction keeps what would be free
        -- The rest is not stored.
        needs_disk boolean,
        granted_fence bigint,  -- the result of `tenure_admit`
        outcome text
    );
END IF;

