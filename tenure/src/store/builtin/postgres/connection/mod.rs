//! How statements reach the server.
//!
//! ```text
//!   database.rs ──▶ pool/ ──▶ dial.rs opens a connection: session.rs
//!               └─▶ user_connection.rs, sqlx.rs: the program's own connections
//! ```
//!
//! `login_errors.rs` explains why a login has failed. `standby.rs` makes sure that the synchronous standbys have a write.

pub(super) mod database;
pub(super) mod dial;
mod login_errors;
pub(super) mod pool;
pub(super) mod session;
#[cfg(any(feature = "sqlx", feature = "sqlx-09"))]
mod sqlx;
pub(super) mod standby;
pub(super) mod user_connection;
