//! When a job is due: `schedule.rs` has its slots, `calendar/` those that need a time zone, and `clock.rs` the time
//! on which its machines agree.
//!
//! This folder uses no other part of `job`.

#[cfg(feature = "calendar")]
mod calendar;
pub(super) mod clock;
pub(super) mod schedule;
