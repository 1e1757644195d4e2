-- Functions on a lock's row alone. Clients of earlier versions call them too, so their parameters and replies stay as they are.
-- The reply `later` sends a client to `tenure_apply`.

-- The server inlines a function in `sql` that is one expression. Other functions are faster in `plpgsql`, which keeps their plans.
CREATE OR REPLACE FUNCTION tenure_now() RETURNS bigint LANGUAGE sql VOLATILE AS
$$ SELECT (date_part('epoch', clock_timestamp()) * 1000000)::bigint $$;

-- The last fence of all deleted locks is in the row with the empty name, so that fences also rise after the clock was set back.
CREATE OR REPLACE FUNCTION tenure_deleted_fence() RETURNS bigint LANGUAGE plpgsql VOLATILE SET enable_seqscan = off AS
$$ BEGIN RETURN coalesce((SELECT fence FROM tenure_lock WHERE name = ''), 0); END $$;

-- Whether the operation was done, the server's clock, and the row: seven words.
CREATE OR REPLACE FUNCTION tenure_reply(done boolean, clock bigint, entry tenure_lock) RETURNS text
LANGUAGE plpgsql VOLATILE AS $$
BEGIN
    RETURN concat_ws(' ', done, clock, coalesce(entry.version, 0), coalesce(entry.fence, tenure_deleted_fence()),
                     coalesce(entry.until, 0), coalesce(entry.holder, '-'), coalesce(E'\\x' || encode(entry.data, 'hex'), '-'));
END $$;

-- Refuses a client that would apply the rule itself: the row does not tell it of all holders. The version without `tenure_apply`
-- begins each of its statements with `SELECT tenure_`.
CREATE OR REPLACE FUNCTION tenure_refuse(code text) RETURNS text LANGUAGE plpgsql AS $$
BEGIN
    RAISE 'this client is too old for the tables, which a later version of tenure has migrated. Update tenure in this program'
    USING ERRCODE = code;
END $$;

-- The version after that calls these two in the same way, until it notices the migration. Their code makes it try again.
CREATE OR REPLACE FUNCTION tenure_read(lock_name text) RETURNS text LANGUAGE plpgsql AS
$$ BEGIN RETURN CASE WHEN strpos(current_query(), ') fast') > 0 THEN 'later' ELSE tenure_refuse('55P03') END; END $$;

CREATE OR REPLACE FUNCTION tenure_replace(lock_name text, old bigint, new_fence bigint, new_until bigint, new_holder text,
                                          new_data bytea, has_new_holder boolean, notifications json) RETURNS text
LANGUAGE plpgsql AS $$ BEGIN RETURN tenure_refuse('55P03'); END $$;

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
    IF starts_with(current_query(), 'SELECT tenure_') THEN
        RETURN tenure_refuse('TN002');
    END IF;
    -- This fails if the table lacks its key, as during a restore. A lock could then have several rows.
    -- It comes first, because a transaction that reads a table before it writes it can deadlock with REINDEX.
    -- The condition keeps it from waiting for a transaction that changes the row.
    INSERT INTO tenure_lock SELECT lock_name, clock, greatest(clock, tenure_deleted_fence() + 1), clock + ttl, id, new_data
    WHERE NOT EXISTS (SELECT FROM tenure_lock WHERE name = lock_name) ON CONFLICT (name) DO NOTHING RETURNING * INTO entry;
    IF NOT FOUND THEN
        UPDATE tenure_lock
        SET version = version + 1, fence = greatest(fence + 1, clock), until = clock + ttl, holder = id, data = new_data
        WHERE name = (SELECT name FROM tenure_lock WHERE name = lock_name AND until <= clock FOR UPDATE SKIP LOCKED)
        RETURNING * INTO entry;
    END IF;
    IF NOT FOUND THEN
        RETURN 'later';
    END IF;
    IF current_setting('synchronous_commit') IN ('off', 'local') THEN
        PERFORM set_config('synchronous_commit', 'on', true);
    END IF;
    RETURN tenure_reply(true, clock, entry);
END $$;

-- Renews the hold of the only holder, or releases it if `ttl` is -1.
CREATE OR REPLACE FUNCTION tenure_renew_or_release(lock_name text, id text, ttl bigint, new_fence bigint) RETURNS text
LANGUAGE plpgsql SET enable_seqscan = off SET lock_timeout = '3s' AS $$
DECLARE
    entry tenure_lock;
    clock bigint := tenure_now();
BEGIN
    IF starts_with(current_query(), 'SELECT tenure_') THEN
        RETURN tenure_refuse('TN002');
    END IF;
    IF ttl < 0 THEN
        UPDATE tenure_lock
        SET version = version + 1, fence = tenure_fence(fence, new_fence, clock), until = 0, holder = NULL, data = NULL
        WHERE name = lock_name AND holder = id AND until > clock RETURNING * INTO entry;
    ELSE
        IF current_setting('synchronous_commit') IN ('off', 'local') THEN
            PERFORM set_config('synchronous_commit', 'on', true);
        END IF;
        UPDATE tenure_lock
        SET version = version + 1, fence = tenure_fence(fence, new_fence, clock), until = greatest(until, clock + ttl)
        WHERE name = lock_name AND holder = id AND until > clock RETURNING * INTO entry;
    END IF;
    RETURN CASE WHEN FOUND THEN tenure_reply(true, clock, entry) ELSE 'later' END;
END $$;

-- Whether a transaction has verified the lock. The caller has locked the row against all other writers.
--
-- If none has, the caller's update counts as one of the key, and no transaction with an earlier snapshot can verify the lock.
-- Postgres records that reliably only if the caller was the row's only locker, which `xmax` shows.
CREATE OR REPLACE FUNCTION tenure_is_verified(lock_name text) RETURNS boolean LANGUAGE plpgsql AS $$
BEGIN
    PERFORM FROM tenure_lock WHERE name = lock_name AND xmax::text::bigint = txid_current() % 4294967296 FOR UPDATE SKIP LOCKED;
    RETURN NOT FOUND;
END $$;

-- Keeps the permits of this holder from everybody else until the transaction ends. The client looks for the holder in the reply.
CREATE OR REPLACE FUNCTION tenure_verify(lock_name text, id text) RETURNS text
LANGUAGE plpgsql SET enable_seqscan = off AS $$
DECLARE
    entry tenure_lock;
    clock bigint := tenure_now();
    own tenure_request;
    latest record;
    marks text := coalesce(current_setting('tenure.marks', true), '');
BEGIN
    IF current_setting('transaction_isolation') IN ('repeatable read', 'serializable') THEN
        -- The transaction sees no renewal since its first statement, so the time of its beginning counts. If others had the
        -- lock since then, the row cannot be locked: the server reports a serialization failure.
        clock := (extract(epoch FROM transaction_timestamp()) * 1000000)::bigint;
    END IF;
    SELECT * INTO entry FROM tenure_lock
    WHERE name = lock_name AND until > clock AND (holder = id OR holder IS NULL) FOR KEY SHARE;
    IF FOUND AND entry.holder IS NULL AND substr(entry.data, 1, 2) = E'\\x02dc' THEN
        -- It may have become the lone holder just now, and lost its row. So one statement looks at both tables.
        SELECT (SELECT one FROM tenure_request one WHERE key = tenure_verify.id || lock_name AND permits = capacity) AS own,
               (SELECT one FROM tenure_lock one WHERE name = lock_name AND holder = id) AS lone INTO latest;
        own := latest.own;
        IF (latest.lone).name IS NOT NULL THEN
            entry := latest.lone;
        ELSE
            -- `tenure_apply` grants the other permits meanwhile. It finds those that it must not grant by their locked rows.
            -- An exclusive holder needs no such lock.
            IF own.key IS NULL THEN
                SELECT * INTO own FROM tenure_request WHERE key = tenure_verify.id || lock_name AND fence > 0 FOR KEY SHARE;
            END IF;
            entry.data := tenure_pack_record(tenure_state_of(entry, clock), CASE own.role WHEN 'holder' THEN ARRAY[own] END, NULL, NULL);
        END IF;
    END IF;
    IF NOT FOUND THEN
        RETURN tenure_reply(false, clock, entry);
    END IF;
    -- Row locks are not in pg_locks, so an advisory lock shows `tenure_show` the backend. The server has room for few of them.
    IF length(marks) < 32 THEN
        PERFORM set_config('tenure.marks', marks || '.', true),
            pg_try_advisory_xact_lock_shared(hashtext('tenure_lock'::regclass::oid || lock_name), ('x' || right(id, 8))::bit(32)::int);
    END IF;
    RETURN tenure_reply(true, clock, entry);
END $$;

-- Deletes locks that have not been used for a minute, among the first 1,000 after that name. Returns the last of these names.
-- To check this body, each migration would lock the table as a writer.
CREATE OR REPLACE FUNCTION tenure_clean(after text) RETURNS text
LANGUAGE sql VOLATILE SET lock_timeout = '3s' SET check_function_bodies = off AS $$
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
