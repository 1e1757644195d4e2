//! A job's schedule: which times are its slots.

#![cfg_attr(not(feature = "internals"), expect(unreachable_pub, reason = "`internals` exports some of this"))]

use std::fmt;
use std::time::{Duration, SystemTime};

#[cfg(feature = "calendar")]
use super::calendar::{Calendar, dialect, dialect::When, fields, zone};
use super::clock::micros;
use crate::base::duration::{parse, text, within};
use crate::base::error::{Result, invalid};
use crate::record::Micros;

const DAY: Duration = Duration::from_secs(86_400);
const PERIOD: (Duration, Duration) = (Duration::from_millis(10), Duration::from_secs(366 * 86_400));
/// The most slots of a calendar that are counted one by one.
#[cfg(feature = "calendar")]
const COUNTED: usize = 1_000;

/// A valid schedule. Machines agree on it if its text is the same.
#[derive(Clone, Debug)]
pub struct Schedule {
    slots: Slots,
    text: String,
    warnings: Vec<String>,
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
        let in_utc = |text| Ok(Self { slots, text, warnings: Vec::new() });
        if !is_days(period) {
            let why =
                "is no whole number of days, so it counts in UTC: leave out the time zone, or use a cron expression";
            let is_utc = zone.is_none() || required(zone)? == "UTC";
            return if is_utc { in_utc(every) } else { Err(invalid(format!("\"{every}\" {why}"))) };
        }
        match required(zone)?.as_str() {
            "UTC" => in_utc(format!("{every} in UTC")),
            #[cfg(feature = "calendar")]
            zone => Ok(Self::on(Calendar::days(period.as_secs() / DAY.as_secs(), zone)?, &every, Vec::new())),
            #[cfg(not(feature = "calendar"))]
            _ => {
                Err(invalid("this program only knows UTC. Build it with the feature `calendar` of the crate `tenure`"))
            }
        }
    }

    /// The times of a cron expression, or of a period such as `@every 5m`.
    ///
    /// # Errors
    ///
    /// If the expression or the zone is invalid.
    #[cfg(feature = "calendar")]
    pub fn cron(expression: &str, zone: Option<&str>) -> Result<Self> {
        let (own, when) = dialect::read(expression)?;
        if let (Some(own), Some(given)) = (own, zone)
            && !required(Some(own))?.eq_ignore_ascii_case(&required(zone)?)
        {
            return Err(invalid(format!("the schedule has two time zones, {own:?} and {given:?}: leave one out")));
        }
        let zone = own.or(zone);
        match when {
            When::Period(period) if is_days(period) => Self::every(period, zone),
            // All lines of a crontab have a zone, also those that need none.
            When::Period(period) => {
                zone.map(|name| zone::find(&required(Some(name))?)).transpose()?;
                Self::every(period, None)
            }
            When::Fields(written) => {
                let (text, cron) = fields::read(&written).map_err(|why| dialect::refusal(expression, &why))?;
                if fields::never_matches(&cron) {
                    let why = format!("the cron expression {expression:?} never matches: give a day that exists");
                    return Err(invalid(why));
                }
                Ok(Self::on(Calendar::cron(cron, &required(zone)?)?, &text, fields::warnings(&text)))
            }
        }
    }

    /// The schedule that has this text in the store, if this program can read it.
    pub(super) fn of_text(text: &str) -> Option<Self> {
        let (when, zone) = text.rsplit_once(" in ").map_or((text, None), |(when, zone)| (when, Some(zone)));
        #[cfg(feature = "calendar")]
        if !when.starts_with("every ") {
            return Self::cron(when, zone).ok();
        }
        Self::every(parse(when.strip_prefix("every ")?).ok()?, zone).ok()
    }

    #[cfg(feature = "calendar")]
    fn on(calendar: Calendar, when: &str, mut warnings: Vec<String>) -> Self {
        warnings.extend(zone::warning(calendar.zone()));
        Self { text: format!("{when} in {}", calendar.zone()), slots: Slots::Calendar(calendar), warnings }
    }

    /// Whether a cron expression is valid but has no day, such as the 31st of February. People switch a line off in that way.
    #[cfg(all(feature = "calendar", feature = "internals"))]
    pub fn never_matches(expression: &str) -> bool {
        fields::read(&expression.to_lowercase()).is_ok_and(|(_, cron)| fields::never_matches(&cron))
    }

    /// Whether a word could be a weekday or a year of a cron expression. A crontab needs this to see where its command begins.
    #[cfg(all(feature = "calendar", feature = "internals"))]
    pub fn is_last_field(word: &str) -> bool {
        fields::is_weekday_or_year(&word.to_lowercase())
    }

    /// The real name of this machine's time zone: that of the variable `TZ`, or else that of `/etc/localtime`.
    ///
    /// # Errors
    ///
    /// If the zone has no name.
    #[cfg(all(feature = "calendar", feature = "internals"))]
    pub fn machine_zone() -> Result<String> {
        required(Some(&zone::of_machine()?))
    }

    /// The reasons why the schedule may not mean what its author thinks.
    #[cfg_attr(not(feature = "internals"), allow(dead_code, reason = "the command prints them"))]
    pub fn warnings(&self) -> &[String] {
        &self.warnings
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

    /// The slot that is nearest to `time`, and the later one of two.
    pub(super) fn nearest(&self, time: Micros) -> Result<Micros> {
        self.around(time).map(|(slot, next)| if time.abs_diff(slot) < time.abs_diff(next) { slot } else { next })
    }

    /// The number of slots from `first` to `last`; `None` if they are too many to count.
    pub(super) fn count(&self, first: Micros, last: Micros) -> Option<u64> {
        match &self.slots {
            Slots::Every(period) => Some(last.checked_sub(first)? / period + 1),
            #[cfg(feature = "calendar")]
            Slots::Calendar(calendar) => {
                let slots = std::iter::successors(Some(first), |slot| Some(calendar.around(*slot)?.1));
                slots.take(COUNTED).position(|slot| slot >= last).map(|before| before as u64 + 1)
            }
        }
    }

    /// Whether its slots depend on the data of a time zone.
    pub(super) fn has_zone(&self) -> bool {
        !matches!(self.slots, Slots::Every(_)) && !self.text.ends_with(" in UTC")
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

fn is_days(period: Duration) -> bool {
    period.as_nanos().is_multiple_of(DAY.as_nanos())
}

/// The zone's real name. There is no default: with days of UTC, a job that cron starts at 01:30 in Berlin would miss a day each year.
fn required(zone: Option<&str>) -> Result<String> {
    let zone = zone.ok_or_else(|| {
        invalid("days and cron expressions need a time zone: give one, such as Europe/Berlin or UTC, by --tz or `time_zone`")
    })?;
    // Under the name `localtime`, machines in two zones seem to agree. It only stays if we find no other name.
    #[cfg(feature = "calendar")]
    let real = zone.eq_ignore_ascii_case("localtime").then(zone::of_localtime).and_then(Result::ok);
    #[cfg(feature = "calendar")]
    let zone = real.as_deref().unwrap_or(zone);
    Ok(if is_utc(zone) { "UTC".to_owned() } else { zone.to_owned() })
}

/// Servers often call this zone `Etc/UTC`.
fn is_utc(zone: &str) -> bool {
    ["UTC", "Etc/UTC"].iter().any(|name| name.eq_ignore_ascii_case(zone))
}

impl fmt::Display for Schedule {
    fn fmt(&self, f: &mut fmt::Formatter<'_>) -> fmt::Result {
        f.write_str(&self.text)
    }
}
