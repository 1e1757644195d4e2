
-- Between a lock's record in tenure_lock.data and its rows in tenure_request.
--
-- Clients of `tenure_replace` know only the record, which is MessagePack. It has all holders, so these clients exclude the others.
-- Of the queue it has their own requests and the first waiter, so it does not grow with the queue. `tenure_save` writes numbers of
-- fixed width, and appends its state. A record in any other form is a client's, and the next operation imports it.

CREATE OR REPLACE FUNCTION tenure_number(bytes bytea) RETURNS bigint LANGUAGE plpgsql IMMUTABLE AS
$$ BEGIN RETURN ('x' || lpad(encode(bytes, 'hex'), 16, '0'))::bit(64)::bigint; END $$;

CREATE OR REPLACE FUNCTION tenure_pack(one tenure_request) RETURNS bytea LANGUAGE plpgsql STABLE AS $$
BEGIN
    IF one.role = 'tombstone' THEN
        RETURN decode('92c410' || one.id || 'cf', 'hex') || int8send(one.until);
    END IF;
    RETURN decode('98c410' || one.id, 'hex') || coalesce(E'\\xdb' || int4send(length(one.owner)) || one.owner, E'\\xc0')
        || E'\\xcf' || int8send(one.permits) || E'\\xcf' || int8send(one.since) || E'\\xcf' || int8send(one.until)
        || E'\\xcf' || int8send(one.fence) || E'\\xdb' || int4send(octet_length(one.inbox)) || convert_to(one.inbox, 'UTF8')
        || E'\\xc6' || int4send(length(one.meta)) || one.meta;
END $$;

CREATE OR REPLACE FUNCTION tenure_pack_record(state tenure_state, holders tenure_request[], queue tenure_request[],
                                              tombstones tenure_request[]) RETURNS bytea LANGUAGE plpgsql STABLE AS $$
DECLARE
    parts bytea[] := ARRAY[E'\\x02dc0007cf' || int8send(state.fence) || E'\\xcf' || int8send(state.capacity)
                           || E'\\xcf' || int8send(state.retention) || E'\\xcf' || int8send(state.expires)];
    list tenure_request[];
    one tenure_request;
BEGIN
    FOR n IN 1..3 LOOP
        list := coalesce(CASE n WHEN 1 THEN holders WHEN 2 THEN queue ELSE tombstones END, '{}');
        parts := array_append(parts, E'\\xdd' || int4send(cardinality(list)));
        FOREACH one IN ARRAY list LOOP
            parts := array_append(parts, tenure_pack(one));
        END LOOP;
    END LOOP;
    RETURN (SELECT string_agg(part, '') FROM unnest(parts) part);
END $$;

-- The requests in a client's record; NULL if it is damaged.
CREATE OR REPLACE FUNCTION tenure_unpack(bytes bytea, OUT capacity bigint, OUT retention bigint, OUT requests tenure_request[])
LANGUAGE plpgsql STABLE AS $$
DECLARE
    -- All values in their order. The number of an array or a string is its length.
    numbers bigint[];
    strings bytea[];
    n int := 0;
    pos int := 1;
    tag int;
    width int;
    role text;
    one tenure_request;
BEGIN
    -- Decompresses it once, and not for each byte.
    bytes := bytes || ''::bytea;
    WHILE pos < length(bytes) LOOP
        n := n + 1;
        tag := get_byte(bytes, pos);
        width := CASE WHEN tag <= 192 THEN 0 WHEN tag IN (196, 204, 217) THEN 1 WHEN tag IN (197, 205, 218, 220) THEN 2
                      WHEN tag IN (198, 206, 219, 221) THEN 4 WHEN tag = 207 THEN 8 END;
        numbers[n] := CASE WHEN tag < 128 THEN tag WHEN tag < 160 THEN tag - 144 WHEN tag < 192 THEN tag - 160
                           WHEN width = 1 THEN get_byte(bytes, pos + 1) ELSE tenure_number(substr(bytes, pos + 2, width)) END;
        pos := pos + 1 + width;
        IF tag BETWEEN 160 AND 191 OR tag IN (196, 197, 198, 217, 218, 219) THEN
            strings[n] := substr(bytes, pos + 1, numbers[n]::int);
            pos := pos + numbers[n];
        END IF;
    END LOOP;
    IF (get_byte(bytes, 0) = 2 AND numbers[1] = 7 AND pos = length(bytes)) IS NOT TRUE THEN
        RAISE data_exception;
    END IF;
    capacity := numbers[3];
    retention := numbers[4];
    requests := '{}';
    n := 6;
    FOREACH role IN ARRAY ARRAY['holder', 'waiter', 'tombstone'] LOOP
        n := n + 1;
        FOR place IN 1..numbers[n - 1] LOOP
            one := NULL;
            one.role := role;
            one.place := place;
            one.id := '';
            FOR digit IN n + 2..n + 17 LOOP
                one.id := one.id || lpad(to_hex(numbers[digit]), 2, '0');
            END LOOP;
            IF role = 'tombstone' AND numbers[n] = 2 AND numbers[n + 18] IS NOT NULL THEN
                one.until := numbers[n + 18];
                n := n + 19;
            ELSIF numbers[n] = 8 AND strings[n + 23] || strings[n + 24] IS NOT NULL THEN
                one.owner := strings[n + 18];
                one.permits := numbers[n + 19];
                one.since := numbers[n + 20];
                one.until := numbers[n + 21];
                one.fence := numbers[n + 22];
                one.inbox := convert_from(strings[n + 23], 'UTF8');
                one.meta := strings[n + 24];
                n := n + 25;
            ELSE
                RAISE data_exception;
            END IF;
            requests := array_append(requests, one);
        END LOOP;
    END LOOP;
EXCEPTION WHEN data_exception THEN
    requests := NULL;
END $$;

-- The state that `tenure_save` wrote. If somebody else wrote the row last, `waiters` is NULL.
CREATE OR REPLACE FUNCTION tenure_load(entry tenure_lock, clock bigint, OUT state tenure_state) LANGUAGE plpgsql STABLE AS $$
DECLARE
    tail bytea;
BEGIN
    IF entry.holder IS NULL AND substr(entry.data, 1, 2) = E'\\x02dc' AND substr(entry.data, 33, 8) = int8send(entry.until) THEN
        tail := substr(entry.data, length(entry.data) - 42);
        state := ROW(entry.name, clock, entry.fence, tenure_number(substr(entry.data, 15, 8)),
                     CASE WHEN entry.until > clock THEN tenure_number(substr(entry.data, 24, 8)) ELSE 0 END, entry.until,
                     tenure_number(substr(tail, 1, 8)), tenure_number(substr(tail, 9, 8)), tenure_number(substr(tail, 17, 8)),
                     tenure_number(substr(tail, 25, 8)), get_byte(tail, 32) = 1, get_byte(tail, 33) = 1, get_byte(tail, 34) = 1,
                     tenure_number(substr(tail, 36, 8)), false, NULL, NULL, NULL)::tenure_state;
    ELSE
        state := ROW(entry.name, clock, entry.fence, 0, 0, entry.until, NULL, 0, 0, 0, true, true, false, 0,
                     false, NULL, NULL, NULL)::tenure_state;
    END IF;
END $$;

-- Makes tenure_request agree with a row that somebody else wrote. `waiters` stays NULL if the row is damaged.
CREATE OR REPLACE FUNCTION tenure_import(INOUT state tenure_state, entry tenure_lock) LANGUAGE plpgsql AS $$
DECLARE
    requests tenure_request[] := '{}';
    one tenure_request;
    keys text[] := '{}';
    owners bytea[];
    line_end int := position(E'\\x0a'::bytea IN entry.data);
BEGIN
    IF entry.until > state.clock AND entry.holder IS NULL THEN
        SELECT * INTO state.capacity, state.retention, requests FROM tenure_unpack(entry.data);
    ELSIF entry.until > state.clock THEN
        state.capacity := 4294967295;
        one := ROW(NULL, NULL, entry.holder, 'holder', entry.until, true, 1, NULL, state.capacity, NULL, entry.fence, entry.fence,
                   encode(substring(entry.data FROM 0 FOR line_end), 'escape'), substr(entry.data, line_end + 1));
        requests := CASE WHEN length(entry.holder) = 32 AND ltrim(entry.holder, '0123456789abcdef') = ''
                              AND entry.data IS NOT NULL THEN ARRAY[one] END;
    END IF;
    IF requests IS NULL THEN
        RETURN;
    END IF;
    SELECT coalesce(min(place), 0), coalesce(max(place), 0), coalesce(nullif(state.capacity, 0), max(capacity), 0)
    INTO state.first_place, state.last_place, state.capacity FROM tenure_request WHERE name = state.name AND role = 'waiter';
    FOREACH one IN ARRAY requests LOOP
        CONTINUE WHEN one.until <= state.clock;
        one.key := CASE one.role WHEN 'tombstone' THEN '-' ELSE '' END || one.id || state.name;
        one.name := state.name;
        one.capacity := state.capacity;
        one.is_copied := true;
        IF one.role = 'holder' THEN
            owners := array_append(owners, one.owner);
        ELSIF one.role = 'waiter' AND one.place = 1 AND one.owner = ANY (owners) THEN
            state.first_place := state.first_place - 1;
            one.place := state.first_place;
        ELSIF one.role = 'waiter' THEN
            state.last_place := state.last_place + 1;
            one.place := coalesce((SELECT CASE role WHEN 'waiter' THEN place END FROM tenure_request WHERE key = one.key),
                                  state.last_place);
        END IF;
        INSERT INTO tenure_request SELECT one.* ON CONFLICT (key) DO UPDATE
        SET (role, until, place, owner, permits, capacity, since, fence, inbox, meta)
          = (one.role, one.until, one.place, one.owner, one.permits, one.capacity, one.since, one.fence, one.inbox, one.meta);
        keys := array_append(keys, one.key);
    END LOOP;
    -- Requests that have left the record expire, and `tenure_sweep` removes them. So do waiters for another kind of lock.
    UPDATE tenure_request SET until = 1 WHERE name = state.name AND until > 0 AND until > state.clock AND key <> ALL (keys)
        AND (role = 'holder' OR is_copied OR capacity <> state.capacity);
    SELECT count(*) INTO state.waiters FROM tenure_request WHERE name = state.name AND role = 'waiter';
    state.is_stalled := true;
END $$;

-- Writes the lock's row. A free lock and a lone exclusive holder get the forms that the fast functions know.
CREATE OR REPLACE FUNCTION tenure_save(state tenure_state, caller text) RETURNS void LANGUAGE plpgsql AS $$
DECLARE
    holders tenure_request[];
    queue tenure_request[];
    tombstones tenure_request[];
    head tenure_request;
    one tenure_request;
    last_use bigint;
BEGIN
    FOR one IN SELECT * FROM tenure_request WHERE name = state.name AND role = 'holder' ORDER BY place LOOP
        CONTINUE WHEN one.until = 0;
        holders := array_append(holders, one);
        state.is_whole := state.is_whole OR one.permits = one.capacity;
    END LOOP;
    SELECT until INTO last_use FROM tenure_request WHERE name = state.name AND until > 0 AND until >= state.clock
    ORDER BY until DESC LIMIT 1;

    IF state.waiters > 0 THEN
        SELECT * INTO head FROM tenure_request WHERE name = state.name AND role = 'waiter' AND place >= state.first_place
        ORDER BY place LIMIT 1;
        state.first_place := coalesce(head.place, state.first_place);
        queue := CASE WHEN FOUND THEN ARRAY[head] END;
        -- Nobody notifies of the end of a transaction. The waiter's next reply tells it to ask often.
        IF state.is_stalled AND head.id <> caller AND head.inbox <> '' THEN
            PERFORM pg_notify(head.inbox, 'wake ' || head.id);
        END IF;
    ELSIF state.retention = 0 AND NOT state.is_stalled THEN
        IF last_use IS NULL THEN
            UPDATE tenure_lock SET version = version + 1, fence = state.fence, until = 0, holder = NULL, data = NULL
            WHERE name = state.name;
            RETURN;
        ELSIF one.permits = 4294967295 AND one.owner IS NULL AND one.fence = state.fence THEN
            PERFORM FROM tenure_request WHERE name = state.name AND until > 0 AND until >= state.clock AND key <> one.key LIMIT 1;
            IF NOT FOUND THEN
                DELETE FROM tenure_request WHERE key = one.key;
                UPDATE tenure_lock SET version = version + 1, fence = state.fence, until = one.until, holder = one.id,
                    data = convert_to(one.inbox || E'\n', 'UTF8') || one.meta
                WHERE name = state.name;
                RETURN;
            END IF;
        END IF;
    END IF;

    IF state.has_copies THEN
        SELECT queue || array_agg(other ORDER BY place) FILTER (WHERE role = 'waiter' AND id <> head.id),
               array_agg(other) FILTER (WHERE role = 'tombstone'), count(*) > 0
        INTO queue, tombstones, state.has_copies
        FROM tenure_request other WHERE name = state.name AND until > 0 AND until >= state.clock AND is_copied AND role <> 'holder';
    END IF;
    -- The row remembers the fence in any case. The retention only says for how long readers see it.
    state.expires := coalesce(last_use + state.retention, least(state.expires, state.clock + state.retention));
    UPDATE tenure_lock SET version = version + 1, fence = state.fence, until = state.expires, holder = NULL,
        data = tenure_pack_record(state, holders, queue, tombstones)
            || (int8send(state.waiters) || int8send(state.first_place) || int8send(state.last_place) || int8send(state.clock)
                || boolsend(state.has_copies) || boolsend(state.is_whole) || boolsend(state.is_stalled) || int8send(0))
    WHERE name = state.name;
END $$;

-- For each lock, with `;` between them: its row, a record of what the row may lack, and the transactions that have verified it.
-- The holders in that record are those that have ended. It only reads, and all from one snapshot.
CREATE OR REPLACE FUNCTION tenure_show(names json) RETURNS SETOF text
LANGUAGE plpgsql STABLE SET enable_seqscan = off SET lock_timeout = '3s' AS $$
DECLARE
    lock_name text;
    entry tenure_lock;
    state tenure_state;
    clock bigint := tenure_now();
    rest bytea;
    verifiers jsonb;
BEGIN
    SELECT jsonb_object_agg(classid::int, backends) INTO verifiers FROM (
        SELECT classid, string_agg(coalesce(pid, 0) || ':' || objid, ' ') AS backends FROM pg_locks
        WHERE locktype = 'advisory' AND objsubid = 2 AND mode = 'ShareLock'
            AND database = (SELECT oid FROM pg_database WHERE datname = current_database())
        GROUP BY classid
    ) marks;
    FOR lock_name IN SELECT json_array_elements_text(names) LOOP
        SELECT * INTO entry FROM tenure_lock WHERE name = lock_name;
        rest := NULL;
        IF FOUND AND (entry.holder IS NULL OR EXISTS (SELECT FROM tenure_request WHERE name = lock_name AND until > 0)) THEN
            state := tenure_load(entry, clock);
            SELECT tenure_pack_record(state,
                ARRAY(SELECT held FROM tenure_request held WHERE name = lock_name AND role = 'holder' AND until <= clock),
                array_agg(one ORDER BY place) FILTER (WHERE role = 'waiter'), array_agg(one) FILTER (WHERE role = 'tombstone'))
            INTO rest FROM tenure_request one
            WHERE name = lock_name AND until > 0 AND until > clock AND (state.waiters IS NOT NULL OR NOT is_copied);
        END IF;
        RETURN NEXT concat(tenure_reply(false, clock, entry), E';\\x', encode(rest, 'hex'), ';',
                           verifiers->>hashtext('tenure_lock'::regclass::oid || lock_name)::text);
    END LOOP;
END $$;
