//! Tests of the command `tenure`, each as a user would run it: with real processes, stores, terminals and signals.

#![allow(clippy::disallowed_methods, reason = "tests run in real time")]

mod bare_system;
mod compat;
mod cron;
mod doctor;
mod inspect;
mod jobs;
mod lead;
mod leases;
mod machines;
mod monitoring;
#[path = "../../../dev/xtask/src/releases.rs"]
mod releases;
mod run;
mod stores;
mod support;
mod tutorial;
mod tx;
mod unsafe_redis;
mod usage;
