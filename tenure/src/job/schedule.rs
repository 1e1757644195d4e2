//! A job's schedule: which times are its slots.

#![cfg_attr(not(feature = "internals"), expect(unreachable_pub, reason = "`internals` exports some of this"))]

use std::fmt;
use std::time::{Duration, SystemTime};

#[cfg(feature = "calendar")]
use super::calendar::Calendar;
use super::clock::micros;
use crate::base::duration::{text, within};
use crate::base::error::{Result, invalid};
use crate::record::Micros;

const DAY: Duration = Duration::from_secs(86_400);
const PERIOD: (Duration, Duration) = (Duration::from_millis(10), Duration::from_secs(366 * 86_400));

/// A valid schedule. Machines agree on it if its text is the same.
#[derive(Clone, Debug)]
pub struct Schedule {
    slots: Slots,
    text: String,
}

#[derive(Clone, Debug)]
enum Slots {
    /// The multiples of this period since 1970.
    Every(Micros),
    #[cfg(feature = "calendar")]
    Calendar(Calendar),
}

impl Schedule {
    /// A slot in each period.
    ///
    /// # Errors
    ///
    /// If the period is out of range, or does not fit the zone.
    pub fn every(period: Duration, zone: Option<&str>) -> Result<Self> {
        within("the period", period, PERIOD)?;
        let (every, slots) = (format!("every {}", text(period)), Slots::Every(period.as_micros() as Micros));
        let is_utc = zone.is_none_or(is_utc);
        if !period.as_nanos().is_multiple_of(DAY.as_nanos()) {
            let why =
                "is no whole number of days, so it counts in UTC: leave out the time zone, or use a cron expression";
            return if is_utc { Ok(Self { slots, text: every }) } else { Err(invalid(format!("\"{every}\" {why}"))) };
        }
        match required(zone)? {
            _ if is_utc => Ok(Self { slots, text: format!("{every} in UTC") }),
            #[cfg(feature = "calendar")]
            zone => Ok(Self::on(Calendar::days(period.as_secs() / DAY.as_secs(), zone)?, &every)),
            #[cfg(not(feature = "calendar"))]
            _ => {
                Err(invalid("this program only knows UTC. Build it with the feature `calendar` of the crate `tenure`"))
            }
        }
    }

    /// The times of a cron expression.
    ///
    /// # Errors
    ///
    /// If the expression or the zone is invalid.
    #[cfg(feature = "calendar")]
    pub fn cron(expression: &str, zone: Option<&str>) -> Result<Self> {
        let calendar = Calendar::cron(expression, required(zone)?)?;
        Ok(Self::on(calendar, &expression.split_whitespace().collect::<Vec<_>>().join(" ").to_lowercase()))
    }

    #[cfg(feature = "calendar")]
    fn on(calendar: Calendar, when: &str) -> Self {
        Self { text: format!("{when} in {}", calendar.zone()), slots: Slots::Calendar(calendar) }
    }

    /// The latest slot that is not after `time`, and the one after it, in microseconds since 1970.
    ///
    /// # Errors
    ///
    /// If the calendar does not reach that far.
    pub fn around(&self, time: Micros) -> Result<(Micros, Micros)> {
        let slots = match &self.slots {
            Slots::Every(period) => time.checked_add(period - time % period).map(|next| (next - period, next)),
            #[cfg(feature = "calendar")]
            Slots::Calendar(calendar) => calendar.around(time),
        };
        slots.ok_or_else(|| invalid(format!("the schedule \"{self}\" has no slot at this time: check the clock")))
    }

    /// The time from the slot of `time` to the next one.
    ///
    /// # Errors
    ///
    /// As [`around`](Self::around).
    pub fn period_at(&self, time: SystemTime) -> Result<Duration> {
        self.around(micros(time)).map(|(slot, next)| Duration::from_micros(next - slot))
    }

    /// Whether it only says how often the job runs. Then cron may start the job at any time within a period.
    pub(super) fn is_period(&self) -> bool {
        self.text.starts_with("every ")
    }
}

/// With days of UTC, a job that cron starts at 01:30 in Berlin would miss a day each year.
fn required(zone: Option<&str>) -> Result<&str> {
    zone.map(|zone| if is_utc(zone) { "UTC" } else { zone }).ok_or_else(|| {
        invalid("days and cron expressions need a time zone: give one, such as Europe/Berlin or UTC, by --tz or `time_zone`")
    })
}

/// Servers often name it in the second way.
fn is_utc(zone: &str) -> bool {
    ["UTC", "Etc/UTC"].iter().any(|name| name.eq_ignore_ascii_case(zone))
}

impl fmt::Display for Schedule {
    fn fmt(&self, f: &mut fmt::Formatter<'_>) -> fmt::Result {
        f.write_str(&self.text)
    }
}
