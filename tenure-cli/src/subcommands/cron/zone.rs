//! Chooses a job's time zone.

use std::rc::Rc;

use tenure::Client;
use tenure::internals::job::{Schedule, longest_outage};

use super::alerts::{Alerts, Topic};
use super::crontab::Job;
use super::log::Log;
use super::outage::Outage;
use crate::shared::clock;

/// Returns the time zone of a job, and its schedule in that zone.
///
/// Without a zone in the crontab, a job uses the machine's. But if every machine used its own, a daily job would run once
/// per zone, so we prefer a zone that another machine has already stored.
pub(super) async fn choose(
    job: &Rc<Job>,
    client: &Client,
    outage: &Outage<'_>,
    alerts: &Alerts<'_>,
    log: &Log,
) -> (String, Schedule) {
    let stored_zone = if job.is_machine_zone { read_stored(job, client, outage, alerts).await } else { None };
    if let Some(zone) = stored_zone
        && let Ok(schedule) = Schedule::cron(&job.when, Some(&zone))
        && schedule.to_string() != job.schedule.to_string()
    {
        let name = &job.name;
        let ours = &job.zone;
        let message = format!(
            "{name} runs in {zone}, as recorded in the store, and not in this machine's zone, {ours}. To choose a \
                 zone, set CRON_TZ"
        );
        log.job_event("other-zone", name, &message);
        return (zone, schedule);
    }
    (job.zone.clone(), job.schedule.clone())
}

/// Reads the zone from the job's stored schedule, such as `30 2 * * * in Europe/Berlin`.
///
/// Waits out a store outage, and raises an alert if it's a long one.
async fn read_stored(job: &Rc<Job>, client: &Client, outage: &Outage<'_>, alerts: &Alerts<'_>) -> Option<String> {
    let alert_at = clock::now() + longest_outage(&job.schedule, clock::wall());
    let alert_if_long = |error: &str| {
        if clock::now() >= alert_at {
            alerts.raise_outage(job, Topic::Setup, error);
        }
    };

    let stored = outage.read_job_afterwards(client, &job.name, alert_if_long).await?;
    let (_fields, zone) = stored.schedule.rsplit_once(" in ")?;
    Some(zone.to_owned())
}

/// Without this, schedules take up to five minutes to see updated time zone data.
pub(super) fn reload_data() {
    jiff::tz::db().reset();
}
