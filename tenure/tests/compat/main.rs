//! Today's library beside the releases.
//!
//! * `names.rs` uses the deprecated names.
//! * `stored.rs` opens what the releases stored, from `dev/compat/fixtures`.
//! * `stored_jobs.rs` records and checks the jobs in those fixtures that have a gap, an alert or a trigger.
//! * `parsers.rs` gives random input to the parsers of tickets and records.
//! * `fleet.rs` shares locks with running releases, which `cargo xtask compat` builds.
//! * `job_fleet.rs` shares a job with the commands of the releases.
//!
//! Tier: ci.

#![allow(missing_docs, clippy::disallowed_methods, reason = "tests live in real time")]
#![cfg(all(feature = "etcd", feature = "postgres", feature = "redis", feature = "sqlite"))]

mod fleet;
mod job_fleet;
mod names;
mod parsers;
#[path = "../../../dev/xtask/src/releases.rs"]
mod releases;
mod stored;
mod stored_jobs;
mod version;
