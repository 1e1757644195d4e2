//! Jobs and leaders under a paused clock: machines with their own wall clocks, and links to the store that fail.

#![allow(clippy::disallowed_methods, reason = "tests have their time and their tasks from tokio")]

mod accounting;
mod bulk;
#[cfg(feature = "calendar")]
mod calendar;
#[cfg(feature = "calendar")]
mod catch_up;
mod closures;
#[path = "../common/daemon.rs"]
mod daemon;
mod delays;
mod duplicates;
mod head_start;
mod history;
mod idle;
mod ignored_options;
mod incidents;
mod job;
#[path = "../leaders/mod.rs"]
mod leaders;
#[path = "../common/log.rs"]
mod log;
mod logs;
mod lookout;
mod lookout_changes;
mod losses;
mod machine;
mod misses;
mod on_alert;
mod on_change;
mod operator;
mod other_apps;
mod pages;
mod pipelines;
mod random_alerts;
mod random_daemons;
mod random_operator;
mod roster;
mod shutdown;
mod stop;
mod support;
mod truth;
mod twins;
mod warnings;
#[path = "../common/world.rs"]
mod world;
#[cfg(feature = "calendar")]
mod zone_data;
