-- Two-phase transactions in this database, and the newest fence of each lock.
CREATE TABLE IF NOT EXISTS tenure_share (
    participant text NOT NULL,
    id          text NOT NULL,
    lock        text NOT NULL,
    fence       bigint NOT NULL,
    state       text NOT NULL CHECK (state IN ('staged', 'committed', 'rolled-back')),
    work        bytea,
    finished    timestamptz,
    since       timestamptz NOT NULL DEFAULT now(),
    PRIMARY KEY (participant, id)
);
-- `CREATE INDEX IF NOT EXISTS` would lock the table against writers, even if the index exists.
DO $$ BEGIN
IF to_regclass(quote_ident(current_schema()) || '.tenure_share_lock') IS NULL THEN
    CREATE INDEX IF NOT EXISTS tenure_share_lock ON tenure_share (participant, lock, fence);
END IF;
IF to_regclass(quote_ident(current_schema()) || '.tenure_share_staged') IS NULL THEN
    CREATE INDEX IF NOT EXISTS tenure_share_staged ON tenure_share (participant, lock, fence) WHERE state = 'staged';
END IF;
IF to_regclass(quote_ident(current_schema()) || '.tenure_share_open') IS NULL THEN
    CREATE INDEX IF NOT EXISTS tenure_share_open ON tenure_share (participant, lock) WHERE finished IS NULL;
END IF;
END $$;
CREATE TABLE IF NOT EXISTS tenure_share_fence (
    participant text NOT NULL,
    lock        text NOT NULL,
    fence       bigint NOT NULL,
    used        timestamptz NOT NULL DEFAULT now(),
    PRIMARY KEY (participant, lock)
);
