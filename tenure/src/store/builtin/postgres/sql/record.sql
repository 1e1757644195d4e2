
-- Between the forms of a lock: its row in tenure_lock, its rows in tenure_request, and its record in MessagePack.
--
-- Clients read records, which `tenure_show` packs for them. Where the server lacked the rule, clients have also written records
-- into tenure_lock.data. The next operation on such a lock imports its record.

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

CREATE OR REPLACE FUNCTION tenure_pack_record(state tenure_lock_state, holders tenure_request[], queue tenure_request[],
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

-- The state that `tenure_save` wrote. If a client or a fast function wrote the row last, `waiters` is NULL. If the rule of an
-- earlier version wrote it, only the counts of the holders are NULL.
CREATE OR REPLACE FUNCTION tenure_state_of(entry tenure_lock, clock bigint, OUT state tenure_lock_state) LANGUAGE plpgsql STABLE AS $$
DECLARE
    bits varbit;
BEGIN
    IF entry.holder IS NULL AND substr(entry.data, 1, 2) = E'\\x02dc' AND substr(entry.data, 33, 8) = int8send(entry.until) THEN
        -- The capacity and the retention with a tag between them, then seven numbers, three booleans and the last number.
        bits := ('x' || encode(substr(entry.data, 15, 17) || substr(entry.data, length(entry.data) - 66), 'hex'))::varbit;
        state := ROW(entry.name, clock, entry.fence, substring(bits, 1, 64),
                     CASE WHEN entry.until > clock THEN substring(bits, 73, 64)::bigint ELSE 0 END, entry.until,
                     substring(bits, 137, 64), substring(bits, 201, 64), substring(bits, 265, 64), substring(bits, 329, 64),
                     substring(bits, 393, 64), substring(bits, 457, 64), substring(bits, 521, 64), get_bit(bits, 599), get_bit(bits, 607),
                     false, NULL, NULL)::tenure_lock_state;
        IF substring(bits, 609, 64)::bigint <> 1 THEN
            state.holders := NULL;
            state.taken := NULL;
            state.last_grant := NULL;
        END IF;
    ELSE
        state := ROW(entry.name, clock, entry.fence, 0, 0, entry.until, NULL, NULL, NULL, NULL, 0, 0, 0, true, false,
                     false, NULL, NULL)::tenure_lock_state;
    END IF;
END $$;

-- Counts the holders anew. The holds of one owner take as many permits as the largest of them.
CREATE OR REPLACE FUNCTION tenure_count(INOUT state tenure_lock_state) LANGUAGE plpgsql AS $$
BEGIN
    SELECT coalesce(sum(holds), 0), coalesce(sum(most), 0), coalesce(max(place), 0) INTO state.holders, state.taken, state.last_grant
    FROM (
        SELECT count(*) FILTER (WHERE until <> 0) AS holds, max(permits) AS most, max(place) AS place
        FROM tenure_request WHERE name = state.name AND role = 'holder' GROUP BY owner, CASE WHEN owner IS NULL THEN key END
    ) owners;
END $$;

-- Makes tenure_request agree with a row that somebody else wrote. `waiters` stays NULL if the row is damaged.
CREATE OR REPLACE FUNCTION tenure_import(INOUT state tenure_lock_state, entry tenure_lock) LANGUAGE plpgsql AS $$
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
--
-- Every other lock gets its state, in the layout of the earlier rule, whose migration may run again: the beginning of a record, and
-- numbers at the end. A record without all holders would let a client in that applies the rule itself. So the record is only
-- complete for up to one holder. With more, it breaks off with 0xc1, which is no MessagePack.
CREATE OR REPLACE FUNCTION tenure_save(state tenure_lock_state, caller text) RETURNS void LANGUAGE plpgsql AS $$
DECLARE
    head tenure_request;
    one tenure_request;
    last_use bigint;
BEGIN
    IF state.holders = 1 THEN
        SELECT * INTO one FROM tenure_request WHERE name = state.name AND role = 'holder' AND until <> 0 LIMIT 1;
    END IF;
    SELECT until INTO last_use FROM tenure_request WHERE name = state.name AND until > 0 AND until >= state.clock
    ORDER BY until DESC LIMIT 1;

    IF state.is_stalled THEN
        SELECT * INTO head FROM tenure_request WHERE name = state.name AND role = 'waiter' AND place >= state.first_place
        ORDER BY place LIMIT 1;
        -- Nobody notifies of the end of a transaction. The waiter's next reply tells it to ask often.
        IF head.id <> caller AND head.inbox <> '' THEN
            PERFORM pg_notify(head.inbox, 'wake ' || head.id);
        END IF;
    ELSIF state.waiters = 0 AND state.retention = 0 THEN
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

    -- The row remembers the fence in any case. The retention only says for how long readers see it.
    state.expires := coalesce(last_use + state.retention, least(state.expires, state.clock + state.retention));
    -- The record has the layout of `tenure_pack_record`, which is too slow for each operation. The last number says that
    -- the counts of the holders are there.
    UPDATE tenure_lock SET version = version + 1, fence = state.fence, until = state.expires, holder = NULL,
        data = E'\\x02dc0007cf' || int8send(state.fence) || E'\\xcf' || int8send(state.capacity)
            || E'\\xcf' || int8send(state.retention) || E'\\xcf' || int8send(state.expires)
            || CASE WHEN state.holders > 1 THEN E'\\xc1' WHEN one.key IS NULL THEN E'\\xdd00000000dd00000000dd00000000'
                    ELSE E'\\xdd00000001' || tenure_pack(one) || E'\\xdd00000000dd00000000' END
            || int8send(state.holders) || int8send(state.taken) || int8send(state.last_grant)
            || int8send(state.waiters) || int8send(state.first_place) || int8send(state.last_place) || int8send(state.clock)
            || boolsend(false) || boolsend(state.is_whole) || boolsend(state.is_stalled) || int8send(1)
    WHERE name = state.name;
END $$;

-- For each lock, with `;` between them: its row with a record of its holders, a record of the other requests, and the transactions
-- that have verified it. The holders in the second record are those that have ended. It only reads, and all from one snapshot.
CREATE OR REPLACE FUNCTION tenure_show(names json) RETURNS SETOF text
LANGUAGE plpgsql STABLE SET enable_seqscan = off SET lock_timeout = '3s' AS $$
DECLARE
    lock_name text;
    entry tenure_lock;
    state tenure_lock_state;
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
            state := tenure_state_of(entry, clock);
            SELECT tenure_pack_record(state,
                ARRAY(SELECT held FROM tenure_request held WHERE name = lock_name AND role = 'holder' AND until <= clock),
                array_agg(one ORDER BY place) FILTER (WHERE role = 'waiter'), array_agg(one) FILTER (WHERE role = 'tombstone'))
            INTO rest FROM tenure_request one
            WHERE name = lock_name AND until > 0 AND until > clock AND (state.waiters IS NOT NULL OR NOT is_copied);
            IF state.waiters IS NOT NULL THEN
                entry.data := tenure_pack_record(state, ARRAY(
                    SELECT held FROM tenure_request held WHERE name = lock_name AND role = 'holder' AND until > clock ORDER BY place
                ), NULL, NULL);
            END IF;
        END IF;
        RETURN NEXT concat(tenure_reply(false, clock, entry), E';\\x', encode(rest, 'hex'), ';',
                           verifiers->>hashtext('tenure_lock'::regclass::oid || lock_name)::text);
    END LOOP;
END $$;
