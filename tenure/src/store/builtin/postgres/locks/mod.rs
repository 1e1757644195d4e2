//! The operations on locks.
//!
//! ```text
//!   apply.rs ──▶ join.rs ──▶ statement.rs ──▶ a lone exclusive holder: sql/row.sql ──▶ everything else: sql/rule.sql
//!       └─▶ legacy.rs, if the database lacks the rule
//! ```
//!
//! `read.rs` lists and reads locks, `row.rs` decodes a row, and `verify.rs` ties a lock to a transaction of the
//! program.
//!
//! The *fast* functions in `sql/row.sql` only serve a lock with a lone exclusive holder. The *rule*, which is the
//! function `tenure_apply`, serves any lock. A database with an old migration lacks the rule.

pub(super) mod apply;
pub(super) mod join;
pub(super) mod legacy;
pub(super) mod read;
pub(super) mod row;
mod statement;
pub(super) mod verify;
