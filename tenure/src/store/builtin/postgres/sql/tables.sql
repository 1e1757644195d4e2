
-- A restore adds the keys last. With a key, clients would add rows before those of the dump, and the restore would then load none.
IF cardinality(keyless) > 0 THEN
    RAISE 'the primary key is missing in %. If a restore is running, wait for its end. If one has failed, repeat it. Only if you cannot, run `tenure migrate --repair`',
        array_to_string(keyless, ', ') USING ERRCODE = '55000';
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

-- Clients lock tenure_lock first. In another order, the migration would deadlock with them.
blocking := blocking || ARRAY(
    SELECT format('ALTER TABLE %s SET LOGGED', relname) FROM pg_class
    WHERE oid = ANY ('{tenure_lock,tenure_request,tenure_note}'::regclass[]) AND relpersistence = 'u' ORDER BY relname);

-- Each statement repeats the condition of one index. So a plan that was made for an empty table also suits a full one.
-- `CREATE INDEX IF NOT EXISTS` would lock a table that is in use.
blocking := blocking || ARRAY(
    SELECT format('CREATE INDEX %s ON tenure_request %s', name, definition) FROM (VALUES
        ('tenure_request_holders', '(name) WHERE role = ''holder'''),
        ('tenure_request_queue', '(name, place) WHERE role = ''waiter'''),
        ('tenure_request_expiry', '(name, until) WHERE until > 0'),
        ('tenure_request_owners', '(name, owner) WHERE owner IS NOT NULL'),
        ('tenure_request_kept', '(name) WHERE until = 0')
    ) indexes (name, definition) WHERE to_regclass(name) IS NULL);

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

