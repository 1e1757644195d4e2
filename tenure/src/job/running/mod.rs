//! Runs a job, from the moment a slot is due until the attempt's result is recorded. Programs, `tenure run` and
//! `tenure cron` share three pieces: `decide.rs` says what may start, `follow.rs` is the schedule's loop, and
//! `sequence.rs` makes an attempt. Start reading there.
//!
//! | Part | Files |
//! | --- | --- |
//! | Deciding | `slot.rs` supplies what the store has, and `memory.rs` and `zone_data.rs` the rest. `account.rs` and `obstacle.rs` work out why slots didn't run |
//! | Waiting for other jobs | `predecessors.rs` and `catch_up.rs` find a `blocker.rs` |
//! | Following | `scheduler.rs` waits, `reader.rs` reads the job, `restore.rs` repairs it, and `news.rs` asks for alerts. `trouble.rs`, `other_apps.rs` and `duplicates.rs` raise notices. After a failure, `head_start.rs` lets the other machines go first |
//! | An attempt | `begin.rs`, `attempt.rs` and `end.rs` record it, while `listener.rs` waits for a stop |
//! | A program | `runner.rs` drives the job, and `closure.rs` runs its work, which sees `run.rs` and `ending.rs` |
//! | Other machines | `lookout.rs` takes the place of the scheduler where the job doesn't run |
//!
//! This module may depend on any other part of `job`.

mod account;
pub(super) mod attempt;
pub(super) mod begin;
mod blocker;
pub(super) mod catch_up;
mod closure;
pub(super) mod decide;
mod duplicates;
pub(super) mod end;
mod ending;
pub(super) mod follow;
pub(super) mod head_start;
pub(super) mod listener;
pub(super) mod lookout;
mod memory;
mod news;
pub(super) mod notice;
mod obstacle;
mod other_apps;
mod predecessors;
mod reader;
mod restore;
pub(super) mod run;
pub(super) mod runner;
pub(super) mod scheduler;
pub(super) mod sequence;
pub(super) mod slot;
pub(super) mod trouble;
mod zone_data;
