
-- While a command waits for a table, all renewals queue behind it. So the commands of one attempt wait half a second in all.
-- An attempt that fails gives its locks back, and the clients catch up before the next one.
FOR attempt IN 1..7 LOOP
    BEGIN
        deadline := clock_timestamp() + interval '500 ms';
        FOREACH command IN ARRAY blocking LOOP
            -- 0 would mean no limit.
            PERFORM set_config('lock_timeout', greatest(date_part('epoch', deadline - clock_timestamp()) * 1000, 1)::int::text, true);
            EXECUTE command;
        END LOOP;
        EXIT;
    EXCEPTION WHEN lock_not_available OR deadlock_detected THEN
        IF attempt = 7 THEN
            RAISE 'nothing was changed, because another transaction, such as a backup or autovacuum, keeps a table in use. Wait for its end. This had to wait: %',
                split_part(command, ';', 1) USING ERRCODE = '55P03';
        END IF;
        PERFORM pg_sleep(1);
    END;
END LOOP;

-- A migration tool goes on in the same transaction.
PERFORM set_config('search_path', callers_path, true), set_config('lock_timeout', callers_lock_timeout, true);
END $tenure$;
