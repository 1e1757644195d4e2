
-- Adds the keys that a failed restore has left out. A lock that is held in different rows goes to nobody until all have expired.
-- Without a replica identity, a published table refuses changes. The functions may be missing, so this calls none.
-- Clients lock tenure_lock first. In another order, the repair would deadlock with them.
blocking := ARRAY(
    SELECT format('ALTER TABLE %1$s REPLICA IDENTITY FULL; %4$s
        DELETE FROM %1$s WHERE ctid NOT IN (SELECT DISTINCT ON (%2$s) ctid FROM %1$s ORDER BY %2$s, %3$s DESC);
        ALTER TABLE %1$s ADD PRIMARY KEY (%2$s), REPLICA IDENTITY DEFAULT', name, key, age, before)
    FROM (VALUES
        ('tenure_lock', 'name', '(until, fence)', $$UPDATE tenure_lock SET until = names.latest, holder = repeat('0', 32), data = E'\n' FROM (
            SELECT name AS twice, max(until) AS latest FROM tenure_lock one WHERE until > date_part('epoch', clock_timestamp()) * 1000000
            GROUP BY name HAVING count(DISTINCT one.*) > 1) names WHERE name = names.twice;$$),
        ('tenure_request', 'key', 'until', ''),
        ('tenure_note', 'name', 'version', '')
    ) tables (name, key, age, before)
    WHERE name = ANY (keyless) ORDER BY name);
