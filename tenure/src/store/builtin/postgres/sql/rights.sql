
-- Supabase gives these roles all rights on new tables, and its API serves them to everybody who has the public key.
FOR command IN
    SELECT 'REVOKE ALL ON tenure_lock, tenure_request, tenure_note FROM ' || rolname FROM pg_roles
    WHERE rolname IN ('anon', 'authenticated') AND to_regrole('supabase_admin') IS NOT NULL
LOOP
    EXECUTE command;
END LOOP;

-- All of this belongs to the owner of tenure_lock, who can then run the next migration. Each role gets the rights on the other
-- tables that it has on tenure_lock, and may call all functions if it may call tenure_read.
FOR command IN
    WITH locks AS (
        SELECT relowner AS owner, relnamespace AS namespace, coalesce(relacl, acldefault('r', relowner)) AS acl
        FROM pg_class WHERE oid = 'tenure_lock'::regclass
    ), objects AS (
        SELECT 'TABLE ' || relname AS object, relowner AS object_owner, acl
        FROM locks JOIN pg_class ON relnamespace = namespace WHERE relname IN ('tenure_request', 'tenure_note')
        UNION ALL
        SELECT 'FUNCTION ' || oid::regprocedure, proowner,
               (SELECT coalesce(proacl, acldefault('f', proowner)) FROM pg_proc WHERE oid = 'tenure_read'::regproc)
        FROM locks JOIN pg_proc ON pronamespace = namespace
        WHERE proname ~ ('^tenure_(refuse|is_verified|number|(un)?pack(_record)?|state_of|count|import|save|show'
                         '|held_by|end_hold|sweep|admit|grant|busy|apply|on_.*)$')
    )
    SELECT format('ALTER %s OWNER TO %s', object, owner::regrole) FROM objects, locks
    WHERE owner <> object_owner AND has_schema_privilege(owner, namespace, 'CREATE')
    UNION ALL
    SELECT format('GRANT %s ON %s TO %s', privilege_type, object, CASE grantee WHEN 0 THEN 'PUBLIC' ELSE grantee::regrole::text END)
    FROM objects, aclexplode(acl) WHERE privilege_type IN ('SELECT', 'INSERT', 'UPDATE', 'DELETE', 'EXECUTE')
LOOP
    IF starts_with(command, 'ALTER TABLE') THEN
        blocking := blocking || command;
    ELSE
        EXECUTE command;
    END IF;
END LOOP;
