-- The journal of transactions and sagas. Unfinished ones have no expiry.
CREATE TABLE IF NOT EXISTS tenure_journal (
    id      text COLLATE "C" PRIMARY KEY,
    version bigint NOT NULL,
    value   bytea NOT NULL,
    expires timestamptz
);
-- `CREATE INDEX IF NOT EXISTS` would lock the table against writers, even if the index exists.
DO $$ BEGIN
IF to_regclass(quote_ident(current_schema()) || '.tenure_journal_unsettled') IS NULL THEN
    CREATE INDEX IF NOT EXISTS tenure_journal_unsettled ON tenure_journal (id) WHERE expires IS NULL;
END IF;
IF to_regclass(quote_ident(current_schema()) || '.tenure_journal_expires') IS NULL THEN
    CREATE INDEX IF NOT EXISTS tenure_journal_expires ON tenure_journal (expires) WHERE expires IS NOT NULL;
END IF;
END $$;
