-- One row for each lock. The number keeps two processes from creating the same table at once.
DO $tenure$ BEGIN
PERFORM pg_advisory_xact_lock(1952804469);

-- Only the name is indexed, so that Postgres can update a row in place. All times are in microseconds since 1970.
CREATE TABLE IF NOT EXISTS tenure_lock (
    name    text COLLATE "C" PRIMARY KEY,
    version bigint NOT NULL,  -- rises with each change
    fence   bigint NOT NULL,  -- the last fence
    until   bigint NOT NULL,  -- the lock is free from then on, and only the fence counts
    holder  text,             -- the request that holds the lock, if it is exclusive and nobody waits
    data    bytea             -- what the holder tells others; without a holder, the record of the lock
) WITH (fillfactor = 50, autovacuum_vacuum_scale_factor = 0, autovacuum_vacuum_threshold = 2000);

-- Functions in `plpgsql` are several times as fast as those in `sql`, because the server keeps their plans.
CREATE OR REPLACE FUNCTION tenure_now() RETURNS bigint LANGUAGE plpgsql VOLATILE AS
$$ BEGIN RETURN (extract(epoch FROM clock_timestamp()) * 1000000)::bigint; END $$;

-- The last fence of all deleted locks is in the row with the empty name, so that fences also rise after the clock was set back.
CREATE OR REPLACE FUNCTION tenure_deleted_fence() RETURNS bigint LANGUAGE sql VOLATILE AS
$$ SELECT coalesce((SELECT fence FROM tenure_lock WHERE name = ''), 0) $$;

-- Whether the operation was done, the server's clock, and the row: seven words.
CREATE OR REPLACE FUNCTION tenure_reply(done boolean, clock bigint, entry tenure_lock) RETURNS text
LANGUAGE plpgsql VOLATILE AS $$
BEGIN
    RETURN concat_ws(' ', done, clock, coalesce(entry.version, 0), coalesce(entry.fence, tenure_deleted_fence()),
                     coalesce(entry.until, 0), coalesce(entry.holder, '-'), coalesce(E'\\x' || encode(entry.data, 'hex'), '-'));
END $$;

CREATE OR REPLACE FUNCTION tenure_read(lock_name text) RETURNS text
LANGUAGE plpgsql VOLATILE SET enable_seqscan = off SET lock_timeout = '3s' AS $$
DECLARE
    entry tenure_lock;
    clock bigint := tenure_now();
BEGIN
    SELECT * INTO entry FROM tenure_lock WHERE name = lock_name;
    RETURN tenure_reply(false, clock, entry);
END $$;

-- A fence that a process has given out itself, unless it is not from one of our clients.
CREATE OR REPLACE FUNCTION tenure_fence(last bigint, new bigint, clock bigint) RETURNS bigint
LANGUAGE plpgsql VOLATILE AS
$$ BEGIN RETURN CASE WHEN new > last AND new <= greatest(clock, last + 1000000) THEN new ELSE last END; END $$;

-- Takes a free lock for one exclusive holder. A transaction that has verified the lock keeps it from being free.
CREATE OR REPLACE FUNCTION tenure_acquire(lock_name text, id text, ttl bigint, new_data bytea) RETURNS text
LANGUAGE plpgsql SET enable_seqscan = off SET lock_timeout = '3s' AS $$
DECLARE
    entry tenure_lock;
    clock bigint := tenure_now();
BEGIN
    PERFORM set_config('synchronous_commit', 'on', true) WHERE current_setting('synchronous_commit') = 'off';
    PERFORM FROM tenure_lock WHERE name = lock_name AND until <= clock FOR UPDATE SKIP LOCKED;
    IF FOUND THEN
        UPDATE tenure_lock
        SET version = version + 1, fence = greatest(fence + 1, clock), until = clock + ttl, holder = id,
            data = new_data
        WHERE name = lock_name RETURNING * INTO entry;
        RETURN tenure_reply(true, clock, entry);
    END IF;
    SELECT * INTO entry FROM tenure_lock WHERE name = lock_name;
    IF NOT FOUND THEN
        INSERT INTO tenure_lock VALUES (lock_name, clock, greatest(clock, tenure_deleted_fence() + 1),
                                        clock + ttl, id, new_data)
        ON CONFLICT DO NOTHING RETURNING * INTO entry;
        IF FOUND THEN
            RETURN tenure_reply(true, clock, entry);
        END IF;
        SELECT * INTO entry FROM tenure_lock WHERE name = lock_name;
    END IF;
    RETURN tenure_reply(false, clock, entry);
END $$;

-- Renews the hold of the only holder, or releases it if `ttl` is -1.
CREATE OR REPLACE FUNCTION tenure_renew_or_release(lock_name text, id text, ttl bigint, new_fence bigint) RETURNS text
LANGUAGE plpgsql SET enable_seqscan = off SET lock_timeout = '3s' AS $$
DECLARE
    entry tenure_lock;
    clock bigint := tenure_now();
BEGIN
    IF ttl < 0 THEN
        UPDATE tenure_lock
        SET version = version + 1, fence = tenure_fence(fence, new_fence, clock), until = 0, holder = NULL, data = NULL
        WHERE name = lock_name AND holder = id AND until > clock RETURNING * INTO entry;
    ELSE
        PERFORM set_config('synchronous_commit', 'on', true) WHERE current_setting('synchronous_commit') = 'off';
        UPDATE tenure_lock
        SET version = version + 1, fence = tenure_fence(fence, new_fence, clock), until = greatest(until, clock + ttl)
        WHERE name = lock_name AND holder = id AND until > clock RETURNING * INTO entry;
    END IF;
    IF FOUND THEN
        RETURN tenure_reply(true, clock, entry);
    END IF;
    SELECT * INTO entry FROM tenure_lock WHERE name = lock_name;
    RETURN tenure_reply(false, clock, entry);
END $$;

-- Replaces a row that still has the version `old`, 0 for a missing row. It does not if the new row has a new holder and
-- a transaction has verified the lock: then the reply has the same version.
CREATE OR REPLACE FUNCTION tenure_replace(lock_name text, old bigint, new_fence bigint, new_until bigint, new_holder text,
                                          new_data bytea, has_new_holder boolean, notifications json) RETURNS text
LANGUAGE plpgsql SET enable_seqscan = off SET lock_timeout = '3s' AS $$
DECLARE
    entry tenure_lock;
    clock bigint := tenure_now();
    is_open boolean := false;
BEGIN
    PERFORM set_config('synchronous_commit', 'on', true) WHERE current_setting('synchronous_commit') = 'off';
    IF old = 0 THEN
        -- The row may have been deleted since it was looked for, with a later fence.
        IF new_fence >= tenure_deleted_fence() + has_new_holder::int THEN
            INSERT INTO tenure_lock VALUES (lock_name, clock, new_fence, new_until, new_holder, new_data)
            ON CONFLICT DO NOTHING RETURNING * INTO entry;
            is_open := FOUND;
        END IF;
    ELSE
        IF has_new_holder THEN
            PERFORM FROM tenure_lock WHERE name = lock_name AND version = old FOR UPDATE SKIP LOCKED;
            is_open := FOUND;
        END IF;
        IF NOT is_open THEN
            -- Waits for others that are changing the row. If it is the same afterwards, a transaction has verified it.
            PERFORM FROM tenure_lock WHERE name = lock_name AND version = old FOR NO KEY UPDATE;
            is_open := FOUND AND NOT has_new_holder;
        END IF;
        IF is_open THEN
            UPDATE tenure_lock
            SET version = version + 1, fence = new_fence, until = new_until, holder = new_holder, data = new_data
            WHERE name = lock_name RETURNING * INTO entry;
        END IF;
    END IF;
    IF is_open THEN
        PERFORM pg_notify(one->>0, one->>1) FROM json_array_elements(notifications) one;
        RETURN tenure_reply(true, clock, entry);
    END IF;
    SELECT * INTO entry FROM tenure_lock WHERE name = lock_name;
    RETURN tenure_reply(false, clock, entry);
END $$;

-- Keeps the lock of this holder from everybody else until the transaction ends.
CREATE OR REPLACE FUNCTION tenure_verify(lock_name text, id text) RETURNS text
LANGUAGE plpgsql SET enable_seqscan = off AS $$
DECLARE
    entry tenure_lock;
    clock bigint := tenure_now();
BEGIN
    IF current_setting('transaction_isolation') IN ('repeatable read', 'serializable') THEN
        -- The transaction sees no renewal since its first statement, so the time of its beginning counts. If others had the
        -- lock since then, the row cannot be locked: the server reports a serialization failure.
        clock := (extract(epoch FROM transaction_timestamp()) * 1000000)::bigint;
    END IF;
    SELECT * INTO entry FROM tenure_lock
    WHERE name = lock_name AND until > clock AND (holder = id OR holder IS NULL) FOR KEY SHARE;
    RETURN tenure_reply(FOUND, clock, entry);
END $$;

-- Deletes locks that have not been used for a minute, among the first 1,000 after that name. Returns the last of these names.
CREATE OR REPLACE FUNCTION tenure_clean(after text) RETURNS text LANGUAGE sql VOLATILE SET lock_timeout = '3s' AS $$
    WITH names AS MATERIALIZED (
        SELECT name FROM tenure_lock WHERE name > after ORDER BY name LIMIT 1000
    ), unused AS MATERIALIZED (
        SELECT entry.name FROM names JOIN tenure_lock entry USING (name)
        WHERE until < tenure_now() - 60000000 AND fence < tenure_now() - 60000000 FOR UPDATE OF entry SKIP LOCKED
    ), deleted AS (
        DELETE FROM tenure_lock USING unused WHERE tenure_lock.name = unused.name RETURNING fence
    ), last AS (
        INSERT INTO tenure_lock SELECT '', 0, max(fence), 0 FROM deleted HAVING count(*) > 0
        ON CONFLICT (name) DO UPDATE SET fence = greatest(tenure_lock.fence, excluded.fence)
    )
    SELECT coalesce(max(name), '') FROM names
$$;
END $tenure$;
