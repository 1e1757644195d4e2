
-- Adds the keys that a failed restore has left out. A lock that is held in different rows goes to nobody until all have expired.
-- Without a replica identity, a published table refuses changes.
FOR command IN
    SELECT format('ALTER TABLE %1$s REPLICA IDENTITY FULL; %4$s
        DELETE FROM %1$s WHERE ctid NOT IN (SELECT DISTINCT ON (%2$s) ctid FROM %1$s ORDER BY %2$s, %3$s DESC);
        ALTER TABLE %1$s ADD PRIMARY KEY (%2$s), REPLICA IDENTITY DEFAULT', name, key, age, before)
    FROM (VALUES
        ('tenure_lock', 'name', '(until, fence)', $$UPDATE tenure_lock SET until = latest, holder = repeat('0', 32), data = E'\n' FROM (
            SELECT name AS twice, max(until) AS latest FROM tenure_lock one WHERE until > tenure_now()
            GROUP BY name HAVING count(DISTINCT one) > 1) names WHERE name = twice;$$),
        ('tenure_request', 'key', 'until', ''),
        ('tenure_note', 'name', 'version', '')
    ) tables (name, key, age, before)
    WHERE NOT EXISTS (SELECT FROM pg_index WHERE indrelid = name::regclass AND indisprimary)
    UNION ALL
    SELECT format('ALTER TABLE %s SET LOGGED', relname) FROM pg_class
    WHERE oid = ANY ('{tenure_lock,tenure_request,tenure_note}'::regclass[]) AND relpersistence = 'u'
LOOP
    EXECUTE command;
END LOOP;
