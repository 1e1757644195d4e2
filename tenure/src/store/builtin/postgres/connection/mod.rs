//! How statements reach the server.
//!
//! ```text
//!   database.rs ──▶ pool/ ──▶ dial.rs opens a connection
//!               └─▶ user_connection.rs, sqlx.rs: the program's own connections
//! ```
//!
//! `standby.rs` makes sure that the synchronous standbys have a write.

pub(super) mod database;
pub(super) mod dial;
pub(super) mod pool;
#[cfg(any(feature = "sqlx", feature = "sqlx-09"))]
mod sqlx;
pub(super) mod standby;
pub(super) mod user_connection;
