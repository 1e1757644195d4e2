//! A job as JSON.

use serde::Serialize;
use tenure::job::JobInfo;

use crate::shared::clock::{ms, timestamp};

#[derive(Serialize)]
pub(crate) struct JobJson {
    name: String,
    schedule: String,
    last_run: Option<RunJson>,
    last_success: Option<String>,
    next_slot: Option<String>,
    failed: bool,
    overdue: bool,
    read_at: String,
    unreadable: Option<String>,
}

#[derive(Serialize)]
struct RunJson {
    slot: String,
    attempt: u32,
    attempts: u32,
    host: String,
    pid: u32,
    fence: u64,
    started: String,
    duration_ms: Option<u64>,
    result: &'static str,
    exit_code: Option<u8>,
    error: Option<String>,
}

impl From<&JobInfo> for JobJson {
    fn from(job: &JobInfo) -> Self {
        let last_run = job.last_run.as_ref().map(|run| RunJson {
            slot: timestamp(run.slot),
            attempt: run.attempt,
            attempts: run.attempts,
            host: run.host.clone(),
            pid: run.pid,
            fence: run.fence.get(),
            started: timestamp(run.started),
            duration_ms: run.duration.map(ms),
            result: run.result.as_str(),
            exit_code: run.exit_code,
            error: run.error.clone(),
        });
        Self {
            name: job.name.clone(),
            schedule: job.schedule.clone(),
            last_run,
            last_success: job.last_success.map(timestamp),
            next_slot: job.next_slot.map(timestamp),
            failed: job.has_failed(),
            overdue: job.overdue,
            read_at: timestamp(job.read_at),
            unreadable: job.unreadable.clone(),
        }
    }
}
