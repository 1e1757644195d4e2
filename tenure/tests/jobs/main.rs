//! Jobs and leaders under a paused clock: machines with their own wall clocks, and links to the store that fail.

#![allow(clippy::disallowed_methods, reason = "tests have their time and their tasks from tokio")]

#[cfg(feature = "calendar")]
mod calendar;
mod job;
#[path = "../leaders/mod.rs"]
mod leaders;
mod pages;
#[path = "../common/world.rs"]
mod world;
