
-- The rule, with the steps of record/rule.rs. `tenure_apply` locks the lock's row first, so the server orders all operations.
-- Each statement starts the server's executor, also a `PERFORM` without a table. An `IF` or an assignment costs much less.

-- How many permits an owner holds, and its latest fence. Without an owner, the server skips the call, and both are NULL.
CREATE OR REPLACE FUNCTION tenure_held_by(lock_name text, wanted_owner bytea, OUT own_permits bigint, OUT own_fence bigint)
LANGUAGE plpgsql STRICT AS $$
BEGIN
    SELECT coalesce(max(permits) FILTER (WHERE role = 'holder'), 0), max(fence) INTO own_permits, own_fence
    FROM tenure_request WHERE name = lock_name AND owner = wanted_owner;
END $$;

-- Ends a hold. Its row stays, and keeps its permits, for as long as a verified transaction has locked it.
CREATE OR REPLACE FUNCTION tenure_end_hold(INOUT state tenure_lock_state, hold tenure_request) LANGUAGE plpgsql AS $$
BEGIN
    DELETE FROM tenure_request WHERE key = (SELECT key FROM tenure_request WHERE key = hold.key FOR UPDATE SKIP LOCKED);
    IF NOT FOUND THEN
        UPDATE tenure_request SET until = 0, owner = NULL WHERE key = hold.key;
        state.is_stalled := state.is_stalled OR FOUND;
        state.taken := state.taken + CASE WHEN FOUND THEN hold.permits ELSE 0 END;
    END IF;
    state.holders := state.holders - (hold.until <> 0)::int;
    state.taken := state.taken - greatest(hold.permits - coalesce((tenure_held_by(state.name, hold.owner)).own_permits, 0), 0);
END $$;

-- Step 1: removes what has expired.
CREATE OR REPLACE FUNCTION tenure_sweep(INOUT state tenure_lock_state) LANGUAGE plpgsql AS $$
DECLARE
    hold tenure_request;
BEGIN
    WITH gone AS (
        DELETE FROM tenure_request
        WHERE name = state.name AND until > 0 AND until BETWEEN state.swept AND state.clock AND role <> 'holder' RETURNING role
    )
    SELECT greatest(state.waiters - count(*), 0) INTO state.waiters FROM gone WHERE role = 'waiter';
    state.is_stalled := false;
    FOR hold IN SELECT * FROM tenure_request WHERE name = state.name AND until > 0 AND until BETWEEN state.swept AND state.clock
                UNION ALL SELECT * FROM tenure_request WHERE name = state.name AND until = 0 LOOP
        state := tenure_end_hold(state, hold);
    END LOOP;
END $$;

-- Counts a new holder, and sets `granted_fence`. That is NULL if its permits are not free.
CREATE OR REPLACE FUNCTION tenure_admit(INOUT state tenure_lock_state, new_owner bytea, wanted bigint, least_fence bigint)
LANGUAGE plpgsql AS $$
DECLARE
    own_permits bigint := coalesce((tenure_held_by(state.name, new_owner)).own_permits, 0);
BEGIN
    state.granted_fence := NULL;
    IF state.taken - own_permits + wanted > state.capacity THEN
        RETURN;
    ELSIF own_permits >= wanted THEN
        state.granted_fence := (tenure_held_by(state.name, new_owner)).own_fence;
    ELSIF NOT tenure_is_verified(state.name) THEN
        state.is_whole := false;
    -- The migration of an earlier version brings back a `tenure_verify` that does not lock its request.
    ELSIF state.is_whole OR (SELECT prosrc NOT LIKE '%tenure_request%' FROM pg_proc WHERE oid = 'tenure_verify'::regproc) THEN
        state.is_whole := true;
        state.is_stalled := true;
        RETURN;
    END IF;
    IF state.granted_fence IS NULL THEN
        state.fence := greatest(state.fence + 1, least_fence);
        state.granted_fence := state.fence;
    END IF;
    state.holders := state.holders + 1;
    state.taken := state.taken + greatest(wanted - own_permits, 0);
    state.last_grant := state.last_grant + 1;
    state.is_whole := state.is_whole OR wanted = state.capacity;
END $$;

-- Step 2: grants the lock to waiters for as long as the first one fits.
CREATE OR REPLACE FUNCTION tenure_grant(INOUT state tenure_lock_state, caller text) LANGUAGE plpgsql AS $$
DECLARE
    head tenure_request;
BEGIN
    WHILE state.waiters > 0 LOOP
        SELECT * INTO head FROM tenure_request WHERE name = state.name AND role = 'waiter' AND place >= state.first_place
        ORDER BY place LIMIT 1;
        IF NOT FOUND THEN
            -- Somebody has deleted the rows by hand.
            state.waiters := 0;
            RETURN;
        END IF;
        state.first_place := head.place;
        state := tenure_admit(state, head.owner, head.permits, state.clock);
        EXIT WHEN state.granted_fence IS NULL;
        UPDATE tenure_request SET role = 'holder', since = state.clock, fence = state.granted_fence, place = state.last_grant
        WHERE key = head.key;
        state.waiters := state.waiters - 1;
        state.first_place := head.place + 1;
        -- The waiter confirms the grant, and waits for the disk then.
        IF head.id <> caller AND head.inbox <> '' THEN
            PERFORM pg_notify(head.inbox, concat_ws(' ', 'granted', head.id, state.granted_fence));
        END IF;
        EXIT WHEN head.permits = state.capacity AND head.owner IS NULL;
    END LOOP;
END $$;

-- The outcome for a request at that place behind at most `others`. Far back in the queue, an upper bound saves the counting.
CREATE OR REPLACE FUNCTION tenure_busy(state tenure_lock_state, own_place bigint, others bigint) RETURNS text LANGUAGE plpgsql AS $$
DECLARE
    ahead bigint := others;
    next_expiry bigint;
BEGIN
    IF own_place < state.last_place THEN
        SELECT CASE WHEN count(*) < 32 THEN count(*) ELSE least(others, own_place - state.first_place) END INTO ahead FROM (
            SELECT FROM tenure_request WHERE name = state.name AND role = 'waiter' AND place >= state.first_place AND place < own_place
            LIMIT 32
        ) front;
    END IF;
    SELECT until INTO next_expiry FROM tenure_request WHERE name = state.name AND until > 0 AND until > state.clock
    ORDER BY until LIMIT 1;
    RETURN concat_ws(' ', 'busy', ahead, coalesce(least(next_expiry - state.clock, CASE WHEN state.is_stalled THEN 20000 END), 0));
END $$;

-- Step 3, for a request that does not hold the lock. `own` is its row, if it waits.
CREATE OR REPLACE FUNCTION tenure_on_acquire(INOUT state tenure_lock_state, op tenure_operation, own tenure_request) LANGUAGE plpgsql AS $$
DECLARE
    is_reentry boolean := (tenure_held_by(state.name, op.owner)).own_permits > 0;
    other tenure_request;
    fresh tenure_request := ROW(op.id || op.name, op.name, op.id, 'waiter', greatest(own.until, state.clock + op.queue_ttl), false,
                                coalesce(own.place, state.last_place + 1), op.owner, op.permits, op.capacity,
                                coalesce(own.since, state.clock), 0, op.inbox, op.meta)::tenure_request;
BEGIN
    IF state.holders + state.waiters > 0 AND state.capacity <> op.capacity THEN
        state.outcome := 'mismatch ' || state.capacity;
    ELSIF own.key IS NULL AND state.holders + state.waiters >= 10000 THEN
        state.outcome := 'full';
    ELSIF own.key IS NULL AND op.owner IS NOT NULL THEN
        SELECT 'owner_limit' INTO state.outcome FROM tenure_request WHERE name = state.name AND owner = op.owner
        HAVING count(*) >= op.owner_limit;
    END IF;
    IF state.outcome IS NOT NULL THEN
        RETURN;
    END IF;
    -- The permits that a transaction keeps mean nothing to another kind of lock.
    state.is_whole := state.is_whole OR state.capacity <> op.capacity;
    state.capacity := op.capacity;
    state.granted_fence := NULL;
    IF is_reentry OR state.waiters = 0 THEN
        state := tenure_admit(state, op.owner, op.permits, coalesce(nullif(op.fence, 0), state.clock));
    END IF;
    IF own.key IS NOT NULL THEN
        DELETE FROM tenure_request WHERE key = own.key;
        state.waiters := greatest(state.waiters - 1, 0);
    END IF;
    IF state.granted_fence IS NOT NULL THEN
        INSERT INTO tenure_request VALUES (fresh.key, op.name, op.id, 'holder', state.clock + op.ttl, false, state.last_grant,
                                           op.owner, op.permits, op.capacity, state.clock, state.granted_fence, op.inbox, op.meta);
        state.retention := op.retention;
        state.outcome := concat_ws(' ', 'held', state.granted_fence, state.clock + op.ttl, state.waiters);
        RETURN;
    END IF;

    IF is_reentry THEN
        SELECT * INTO other FROM tenure_request WHERE name = state.name AND role = 'waiter' AND place >= state.first_place
        ORDER BY place LIMIT 1;
        IF other.owner <> op.owner AND (tenure_held_by(state.name, other.owner)).own_permits > 0 THEN
            state.outcome := 'deadlock';
            RETURN;
        END IF;
        state.first_place := state.first_place - 1;
        fresh.place := state.first_place;
    END IF;
    IF op.queue_ttl > 0 THEN
        INSERT INTO tenure_request SELECT fresh.*;
        state.retention := op.retention;
        state.last_place := greatest(state.last_place, fresh.place);
    END IF;
    state.outcome := tenure_busy(state, fresh.place, state.waiters);
    state.waiters := state.waiters + (op.queue_ttl > 0)::int;
    -- Each notification wakes all listeners of the database. The holder knows of a longer queue already.
    IF state.outcome LIKE 'busy 0 %' THEN
        SELECT * INTO other FROM tenure_request WHERE name = state.name AND role = 'holder' LIMIT 1;
        IF NOT FOUND AND state.taken > 0 THEN
            -- Somebody has deleted the rows by hand.
            state := tenure_count(state);
        ELSIF other.owner IS NOT NULL THEN
            -- If a holder is exclusive, all holders have its owner.
            SELECT * INTO other FROM tenure_request WHERE name = state.name AND owner = other.owner
            ORDER BY role <> 'holder', place LIMIT 1;
        END IF;
        IF other.permits = state.capacity AND other.inbox <> '' THEN
            PERFORM pg_notify(other.inbox, 'wanted ' || other.id);
        END IF;
    END IF;
END $$;

-- Step 3, for a holder that renews, or asks for the lock again.
CREATE OR REPLACE FUNCTION tenure_on_extend(INOUT state tenure_lock_state, op tenure_operation, own tenure_request) LANGUAGE plpgsql AS $$
BEGIN
    IF op.verb = 'acquire' AND op.fence > state.fence
        OR op.verb = 'renew' AND op.fence > own.fence AND op.fence <= greatest(state.clock, state.fence + 1000000) THEN
        own.fence := op.fence;
        state.fence := greatest(state.fence, op.fence);
    END IF;
    own.until := greatest(own.until, state.clock + op.ttl);
    UPDATE tenure_request SET fence = own.fence, until = own.until WHERE key = own.key;
    state.retention := coalesce(op.retention, state.retention);
    state.outcome := concat_ws(' ', 'held', own.fence, own.until, state.waiters);
END $$;

-- Step 3, for a release.
CREATE OR REPLACE FUNCTION tenure_on_release(INOUT state tenure_lock_state, op tenure_operation, own tenure_request) LANGUAGE plpgsql AS $$
BEGIN
    IF own.role = 'holder' THEN
        state.fence := tenure_fence(state.fence, op.fence, state.clock);
        -- A crash must not bring back a lock that somebody broke.
        state.needs_disk := state.needs_disk OR op.ttl > 0;
        state := tenure_end_hold(state, own);
    ELSIF own.role = 'waiter' THEN
        DELETE FROM tenure_request WHERE key = own.key;
        state.waiters := state.waiters - 1;
    END IF;
    IF op.ttl > 0 THEN
        INSERT INTO tenure_request VALUES ('-' || op.id || op.name, op.name, op.id, 'tombstone', state.clock + op.ttl, false)
        ON CONFLICT (key) DO UPDATE SET until = greatest(tenure_request.until, excluded.until);
    END IF;
    state.outcome := 'not_held ' || coalesce(own.role, 'none');
END $$;

-- The outcome for a client that polls a busy lock, if nothing has to be written. Else NULL.
CREATE OR REPLACE FUNCTION tenure_on_poll(op tenure_operation, clock bigint) RETURNS text LANGUAGE plpgsql AS $$
DECLARE
    entry tenure_lock;
    state tenure_lock_state;
    own tenure_request;
BEGIN
    SELECT * INTO entry FROM tenure_lock WHERE name = op.name AND until > clock;
    IF op.queue_ttl = 0 AND entry.holder <> op.id AND op.capacity = 4294967295 AND op.owner IS NULL THEN
        PERFORM pg_notify(inbox, 'wanted ' || entry.holder) FROM split_part(encode(entry.data, 'escape'), E'\n', 1) inbox
        WHERE inbox <> '';
        RETURN 'busy 0 ' || entry.until - clock;
    END IF;
    SELECT * INTO own FROM tenure_request WHERE key = op.id || op.name;
    IF own.role = 'waiter' AND op.queue_ttl > 0 AND own.until > clock + op.queue_ttl / 2 AND op.owner IS NULL THEN
        state := tenure_state_of(entry, clock);
        PERFORM FROM tenure_request WHERE name = op.name AND until > 0 AND until BETWEEN state.swept AND clock LIMIT 1;
        IF NOT FOUND AND state.waiters > 0 AND NOT state.is_stalled THEN
            RETURN tenure_busy(state, own.place, state.waiters - 1);
        END IF;
    END IF;
    RETURN NULL;
END $$;

-- Carries out a `tenure_operation`. Returns the clock and the outcome, or `damaged` if it did nothing.
CREATE OR REPLACE FUNCTION tenure_apply(request json) RETURNS text LANGUAGE plpgsql
SET enable_seqscan = off SET enable_bitmapscan = off SET plan_cache_mode = force_generic_plan SET lock_timeout = '3s' AS $$
DECLARE
    op tenure_operation := json_populate_record(NULL::tenure_operation, request);
    own_key text := op.id || op.name;
    entry tenure_lock;
    state tenure_lock_state;
    own tenure_request;
BEGIN
    -- As in `tenure_acquire`, this fails if a table lacks its key, and has to come first.
    WITH locks AS (INSERT INTO tenure_lock SELECT WHERE false ON CONFLICT (name) DO NOTHING)
    INSERT INTO tenure_request SELECT WHERE false ON CONFLICT (key) DO NOTHING;
    IF op.queue_ttl = 0 OR op.inbox = '' THEN
        state.clock := tenure_now();
        state.outcome := tenure_on_poll(op, state.clock);
        IF state.outcome IS NOT NULL THEN
            RETURN state.clock || ' ' || state.outcome;
        END IF;
    END IF;
    LOOP
        SELECT * INTO entry FROM tenure_lock WHERE name = op.name FOR NO KEY UPDATE;
        EXIT WHEN FOUND;
        -- A quorum keeps counters in locks, and proposes the count as the fence. So small a number is no time, and has nothing to do
        -- with the fences of deleted locks.
        INSERT INTO tenure_lock
        SELECT op.name, tenure_now(), CASE WHEN op.verb = 'acquire' AND op.fence BETWEEN 1 AND deleted / 2 THEN 0 ELSE deleted END, 0
        FROM tenure_deleted_fence() deleted ON CONFLICT (name) DO NOTHING;
    END LOOP;
    state := tenure_state_of(entry, tenure_now());
    IF state.waiters IS NULL THEN
        state := tenure_import(state, entry);
        IF state.waiters IS NULL THEN
            RETURN 'damaged';
        END IF;
    END IF;
    -- A restore of only one table makes the counts wrong, so renewals check them. In a crowd, only some of them do.
    IF state.holders IS NULL OR op.verb = 'renew' AND random() * state.holders < 16 OR state.holders < 0 THEN
        state := tenure_count(state);
    END IF;
    state.waiters := greatest(state.waiters, 0);

    PERFORM FROM tenure_request WHERE name = op.name AND until > 0 AND until BETWEEN state.swept AND state.clock LIMIT 1;
    IF FOUND OR state.is_stalled OR entry.until <= state.clock THEN
        state := tenure_grant(tenure_sweep(state), op.id);
    END IF;

    -- Only an acquisition looks for its tombstone, which sorts first.
    SELECT * INTO own FROM tenure_request WHERE key = ANY (ARRAY[CASE op.verb WHEN 'acquire' THEN '-' END || own_key, own_key])
    ORDER BY key;
    IF own.until = 0 THEN
        own.role := NULL;
    END IF;
    IF op.verb = 'release' THEN
        state := tenure_on_release(state, op, own);
    ELSIF op.verb = 'acquire' AND (own.until = 0 OR own.role = 'tombstone') THEN
        state.outcome := 'released';
    ELSIF own.role = 'holder' AND op.verb = 'renew' AND state.taken > state.capacity AND own.fence <> state.fence AND NOT state.is_stalled THEN
        state := tenure_end_hold(state, own);
        state.outcome := 'not_held none';
    ELSIF own.role = 'holder' THEN
        state := tenure_on_extend(state, op, own);
    ELSIF op.verb = 'acquire' THEN
        state := tenure_on_acquire(state, op, own);
    ELSE
        state.outcome := 'not_held ' || coalesce(own.role, 'none');
    END IF;
    -- The operation may have made room for others.
    IF op.verb = 'release' OR own.role = 'waiter' THEN
        state := tenure_grant(state, op.id);
    END IF;
    PERFORM tenure_save(state, op.id);

    -- The row stays locked while the commit waits for the disk and the standby. Only a hold needs that.
    IF state.needs_disk OR state.outcome LIKE 'held %' THEN
        IF current_setting('synchronous_commit') IN ('off', 'local') THEN
            PERFORM set_config('synchronous_commit', 'on', true);
        END IF;
    ELSIF op.is_alone AND current_setting('synchronous_commit') <> 'off' THEN
        PERFORM set_config('synchronous_commit', 'off', true);
    END IF;
    RETURN state.clock || ' ' || state.outcome;
END $$;
