//! Slots in a time zone: whole days, and cron expressions.
//!
//! `dialect.rs` turns the schedules of other schedulers into five fields or a period. `fields.rs` reads the five fields, and
//! `zone.rs` finds time zones.

pub(super) mod dialect;
pub(super) mod fields;
pub(super) mod zone;

use croner::Cron;
use jiff::Timestamp;
use jiff::tz::TimeZone;

use crate::base::error::Result;
use crate::record::Micros;

const DAY: i64 = 86_400;

#[derive(Clone, Debug)]
pub(super) struct Calendar {
    zone: TimeZone,
    rule: Rule,
}

#[derive(Clone, Debug)]
enum Rule {
    /// The start of each n-th day since 1970.
    Days(i64),
    Cron(Box<Cron>),
}

impl Calendar {
    pub(super) fn days(days: u64, zone: &str) -> Result<Self> {
        Ok(Self { zone: zone::find(zone)?, rule: Rule::Days(days as i64) })
    }

    pub(super) fn cron(cron: Cron, zone: &str) -> Result<Self> {
        Ok(Self { zone: zone::find(zone)?, rule: Rule::Cron(Box::new(cron)) })
    }

    /// The zone's name, in its usual spelling.
    pub(super) fn zone(&self) -> &str {
        self.zone.iana_name().unwrap_or_default()
    }

    /// The latest slot that is not after `time`, and the one after it.
    pub(super) fn around(&self, time: Micros) -> Option<(Micros, Micros)> {
        let time = Timestamp::from_second((time / 1_000_000) as i64).ok()?;
        // The zone's file may have been updated. jiff keeps it in a cache for five minutes.
        let zone = zone::find(self.zone()).unwrap_or_else(|_| self.zone.clone());
        let (slot, next) = match &self.rule {
            Rule::Days(days) => {
                let start = |day: i64| {
                    let midnight = TimeZone::UTC.to_datetime(Timestamp::from_second(day * DAY).ok()?);
                    zone.to_timestamp(midnight).ok()
                };
                // No zone is two days ahead of UTC.
                let mut day = (time.as_second() / DAY + 2) / days * days;
                while start(day)? > time {
                    day -= days;
                }
                (start(day)?, start(day + days)?)
            }
            Rule::Cron(cron) => {
                let time = time.to_zoned_datetime(zone);
                let slot = cron.find_previous_occurrence(&time, true).ok()?;
                (slot.timestamp(), cron.find_next_occurrence(&time, false).ok()?.timestamp())
            }
        };
        Some((slot.as_microsecond().try_into().ok()?, next.as_microsecond().try_into().ok()?))
    }
}
