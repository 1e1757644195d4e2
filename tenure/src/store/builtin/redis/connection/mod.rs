//! A single connection to a single Redis server. `topologies/` decides where to connect and when to reconnect.
//!
//! `dial.rs` opens a socket (`socket.rs`) on a stream (`stream.rs`). It parses replies with `resp.rs` and detects missing ones with
//! `silence.rs`. `user_connection.rs` uses the application's connection instead. `transport.rs` defines the trait for
//! sending commands. `role.rs` and `data_loss.rs` determine whether the server may grant locks.
//!
//! `join.rs` batches operations, and `part.rs` and `vote.rs` encode their commands using `words.rs`. `one_server.rs`
//! determines whether a quorum's votes can be batched. `delete.rs` releases a lock without the script.

pub(super) mod data_loss;
pub(super) mod delete;
pub(super) mod dial;
pub(super) mod fitness;
pub(super) mod join;
pub(super) mod one_server;
pub(super) mod part;
pub(super) mod resp;
pub(super) mod role;
pub(super) mod silence;
pub(super) mod socket;
mod stream;
pub(super) mod transport;
pub(super) mod user_connection;
pub(super) mod vote;
mod words;
