//! Sagas end completed or compensated, whatever fails.

#![allow(clippy::disallowed_methods, reason = "tests use the clock and the tasks of tokio")]

#[path = "../../../tenure/tests/common/mod.rs"]
mod common;

mod abandoned;
mod checker;
#[cfg(all(feature = "redis", target_os = "linux"))]
mod crash;
mod ends;
mod process;
mod records;
mod shop;
mod simulate;
#[cfg(all(feature = "postgres", target_os = "linux"))]
mod tenants;
mod world;
