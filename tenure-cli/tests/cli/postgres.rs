//! The command on Postgres.
