
-- All of this belongs to the owner of tenure_lock, who can then run the next migration. Each role gets the rights on the other
-- tables that it has on tenure_lock, and may call all functions if it may call tenure_read.
FOR command IN
    WITH locks AS (
        SELECT relowner AS owner, relnamespace AS namespace, coalesce(relacl, acldefault('r', relowner)) AS acl
        FROM pg_class WHERE oid = 'tenure_lock'::regclass
    ), objects AS (
        SELECT 'TABLE ' || name AS object, acl FROM locks, unnest(ARRAY['tenure_request', 'tenure_note']) name
        UNION ALL
        SELECT 'FUNCTION ' || oid::regprocedure,
               (SELECT coalesce(proacl, acldefault('f', proowner)) FROM pg_proc WHERE oid = 'tenure_read'::regproc)
        FROM locks JOIN pg_proc ON pronamespace = namespace
        WHERE proname ~ '^tenure_(is_verified|number|(un)?pack(_record)?|load|import|save|show|sweep|admit|grant|busy|apply|on_.*)$'
    )
    SELECT format('ALTER %s OWNER TO %s', object, owner::regrole) FROM objects, locks
    WHERE owner <> (SELECT relowner FROM pg_class WHERE oid = 'tenure_request'::regclass)
        AND has_schema_privilege(owner, namespace, 'CREATE')
    UNION ALL
    SELECT format('GRANT %s ON %s TO %s', privilege_type, object, CASE grantee WHEN 0 THEN 'PUBLIC' ELSE grantee::regrole::text END)
    FROM objects, aclexplode(acl) WHERE privilege_type IN ('SELECT', 'INSERT', 'UPDATE', 'DELETE', 'EXECUTE')
LOOP
    EXECUTE command;
END LOOP;

-- A migration tool goes on in the same transaction.
PERFORM set_config('search_path', callers_path, true);
END $tenure$;
