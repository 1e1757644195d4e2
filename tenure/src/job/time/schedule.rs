//! A job's schedule, which determines its slots.

use std::fmt;
use std::time::{Duration, SystemTime};

#[cfg(feature = "calendar")]
use super::calendar::dialect::{self, When};
#[cfg(feature = "calendar")]
use super::calendar::{Calendar, fields, zone};
use super::clock::micros;
use crate::base::duration::{check_range, parse, text};
use crate::base::error::{Result, invalid};
use crate::record::Micros;

const DAY: Duration = Duration::from_secs(86_400);
const PERIOD_LIMITS: (Duration, Duration) = (Duration::from_millis(10), Duration::from_secs(366 * 86_400));
/// The maximum number of calendar slots that we count one by one.
#[cfg(feature = "calendar")]
const MAX_COUNTED: u64 = 1_000;

/// A validated schedule. Two machines agree on it if their texts are equal.
#[derive(Clone, Debug)]
pub struct Schedule {
    slots: Slots,
    text: String,
    warnings: Vec<String>,
}

#[derive(Clone, Debug)]
enum Slots {
    /// The multiples of this period since the Unix epoch.
    Every(Micros),
    #[cfg(feature = "calendar")]
    Calendar(Calendar),
}

impl Schedule {
    /// Creates a schedule with one slot per period.
    ///
    /// # Errors
    ///
    /// Returns an error if the period is out of range, or is incompatible with the zone.
    pub fn every(period: Duration, zone: Option<&str>) -> Result<Self> {
        check_range("the period", period, PERIOD_LIMITS)?;
        let every_text = format!("every {}", text(period));
        if !is_whole_days(period) {
            if zone.is_some_and(|zone| canonical_zone_name(zone) != "UTC") {
                let why =
                    "is not a whole number of days, so it runs in UTC: omit the time zone, or use a cron expression";
                return Err(invalid(format!("\"{every_text}\" {why}")));
            }
            return Ok(Self::in_utc(period, every_text));
        }

        match required_zone(zone)?.as_str() {
            "UTC" => Ok(Self::in_utc(period, format!("{every_text} in UTC"))),
            #[cfg(feature = "calendar")]
            zone => {
                let days = period.as_secs() / DAY.as_secs();
                let warnings = Vec::new();
                Ok(Self::on_calendar(Calendar::days(days, zone)?, &every_text, warnings))
            }
            #[cfg(not(feature = "calendar"))]
            _ => Err(invalid("this program only supports UTC. Build it with tenure's `calendar` feature")),
        }
    }

    /// Creates a schedule from a cron expression, or from a period such as `@every 5m`.
    ///
    /// # Errors
    ///
    /// Returns an error if the expression or the zone is invalid.
    #[cfg(feature = "calendar")]
    pub fn cron(expression: &str, zone: Option<&str>) -> Result<Self> {
        let dialect::Expression { zone: zone_in_expression, when } = dialect::read(expression)?;
        if let Some(in_expression) = zone_in_expression
            && let Some(given) = zone
            && !canonical_zone_name(in_expression).eq_ignore_ascii_case(&canonical_zone_name(given))
        {
            let why = format!("the schedule has two time zones, {in_expression:?} and {given:?}: remove one");
            return Err(invalid(why));
        }
        let zone = zone_in_expression.or(zone);

        match when {
            When::Period(period) if is_whole_days(period) => Self::every(period, zone),
            When::Period(period) => {
                // A period that isn't a whole number of days runs in UTC, and `every` rejects any other zone for it.
                // But a crontab's zone applies to all of its lines, so just check that it exists and drop it.
                if let Some(name) = zone {
                    zone::find(&canonical_zone_name(name))?;
                }
                let no_zone = None;
                Self::every(period, no_zone)
            }
            When::Fields(written) => {
                let parsed = fields::read(&written).map_err(|why| dialect::refusal(expression, &why))?;
                if parsed.never_matches() {
                    let why = format!("the cron expression {expression:?} never matches: use a date that exists");
                    return Err(invalid(why));
                }

                let calendar = Calendar::cron(parsed.cron, &required_zone(zone)?)?;
                Ok(Self::on_calendar(calendar, &parsed.text, fields::warnings(&parsed.text)))
            }
        }
    }

    /// Parses a stored schedule, such as `every 15m` or `30 1 * * * in Europe/Berlin`. Returns `None` if this program
    /// can't read it.
    pub(in crate::job) fn from_stored(text: &str) -> Option<Self> {
        let (when, zone) = match text.rsplit_once(" in ") {
            Some((when, zone)) => (when, Some(zone)),
            None => (text, None),
        };

        match when.strip_prefix("every ") {
            Some(period) => Self::every(parse(period).ok()?, zone).ok(),
            #[cfg(feature = "calendar")]
            None => Self::cron(when, zone).ok(),
            #[cfg(not(feature = "calendar"))]
            None => None,
        }
    }

    fn in_utc(period: Duration, text: String) -> Self {
        Self { slots: Slots::Every(period.as_micros() as Micros), text, warnings: Vec::new() }
    }

    #[cfg(feature = "calendar")]
    fn on_calendar(calendar: Calendar, when: &str, mut warnings: Vec<String>) -> Self {
        warnings.extend(zone::warning(calendar.zone()));
        Self { text: format!("{when} in {}", calendar.zone()), slots: Slots::Calendar(calendar), warnings }
    }

    /// Returns the stored form.
    pub(in crate::job) fn as_str(&self) -> &str {
        &self.text
    }

    /// Returns `true` if a cron expression is valid but matches no date, such as 31 February. People use this to
    /// disable a line.
    #[cfg(feature = "calendar")]
    pub fn never_matches(expression: &str) -> bool {
        fields::read(&expression.to_lowercase()).is_ok_and(|parsed| parsed.never_matches())
    }

    /// Returns `true` if `word` could be a cron weekday or year. The crontab parser uses this to find where the command
    /// starts.
    #[cfg(feature = "calendar")]
    pub fn is_last_field(word: &str) -> bool {
        fields::may_be_last_field(&word.to_lowercase())
    }

    /// Returns the real name of this machine's time zone, from `TZ` or else from `/etc/localtime`.
    ///
    /// # Errors
    ///
    /// Returns an error if the zone has no name.
    #[cfg(feature = "calendar")]
    pub fn machine_zone() -> Result<String> {
        Ok(canonical_zone_name(&zone::of_machine()?))
    }

    /// Returns the reasons why the schedule may not mean what its author intended.
    pub fn warnings(&self) -> &[String] {
        &self.warnings
    }

    /// Returns the latest slot at or before `time` and the first slot after it, in microseconds since the Unix epoch.
    ///
    /// # Errors
    ///
    /// Returns an error if `time` is outside the calendar's range.
    pub fn around(&self, time: Micros) -> Result<(Micros, Micros)> {
        let slots = match &self.slots {
            Slots::Every(period) => {
                let slot = time - time % period;
                slot.checked_add(*period).map(|next| (slot, next))
            }
            #[cfg(feature = "calendar")]
            Slots::Calendar(calendar) => calendar.around(time),
        };
        slots.ok_or_else(|| invalid(format!("the schedule \"{self}\" has no slot at this time: check the clock")))
    }

    /// Returns the latest slot at or before `time`.
    pub(in crate::job) fn slot_at(&self, time: Micros) -> Result<Micros> {
        let (slot, _next) = self.around(time)?;
        Ok(slot)
    }

    pub(in crate::job) fn slot_before(&self, time: Micros) -> Result<Micros> {
        self.slot_at(time.saturating_sub(1))
    }

    pub(in crate::job) fn slot_at_or_after(&self, time: Micros) -> Result<Micros> {
        let (_slot_before, slot) = self.around(time.saturating_sub(1))?;
        Ok(slot)
    }

    /// Returns the slot nearest to `time`, preferring the later one in a tie.
    pub(in crate::job) fn nearest(&self, time: Micros) -> Result<Micros> {
        let (slot, next) = self.around(time)?;
        Ok(if time.abs_diff(slot) < time.abs_diff(next) { slot } else { next })
    }

    /// Counts the slots from `first` to `last` inclusive. Returns `None` if a calendar has too many to count.
    pub(in crate::job) fn count(&self, first: Micros, last: Micros) -> Option<u64> {
        match &self.slots {
            Slots::Every(period) => {
                let span = last.checked_sub(first)?;
                Some(span / period + 1)
            }
            #[cfg(feature = "calendar")]
            Slots::Calendar(calendar) => {
                let mut slot = first;
                for count in 1..=MAX_COUNTED {
                    if slot >= last {
                        return Some(count);
                    }
                    let (_, next) = calendar.around(slot)?;
                    slot = next;
                }
                None
            }
        }
    }

    /// Returns `true` if the slots depend on time zone data.
    pub(in crate::job) fn has_zone(&self) -> bool {
        !matches!(self.slots, Slots::Every(_)) && !self.text.ends_with(" in UTC")
    }

    /// Returns the time between the slot that contains `time` and the next one.
    ///
    /// # Errors
    ///
    /// Returns the same errors as [`around`](Self::around).
    pub fn period_at(&self, time: SystemTime) -> Result<Duration> {
        self.around(micros(time)).map(|(slot, next)| Duration::from_micros(next - slot))
    }

    /// Returns `true` if the schedule only says how often the job runs, so cron may start it anywhere within a period.
    pub(in crate::job) fn is_period(&self) -> bool {
        self.text.starts_with("every ")
    }
}

fn is_whole_days(period: Duration) -> bool {
    period.as_nanos().is_multiple_of(DAY.as_nanos())
}

/// Returns the canonical name of a mandatory zone. We don't default to UTC, because a job that cron starts at 01:30 in
/// Berlin would then miss one day a year.
fn required_zone(zone: Option<&str>) -> Result<String> {
    let zone = zone.ok_or_else(|| {
        invalid(
            "days and cron expressions need a time zone: set one, such as Europe/Berlin or UTC, with --tz or \
             `time_zone`",
        )
    })?;
    Ok(canonical_zone_name(zone))
}

/// Returns the name that a zone is stored under.
fn canonical_zone_name(zone: &str) -> String {
    // `localtime` would make machines in different zones appear to agree, so only keep it if we can't resolve it.
    #[cfg(feature = "calendar")]
    let local = if zone.eq_ignore_ascii_case("localtime") { zone::of_localtime().ok() } else { None };
    #[cfg(feature = "calendar")]
    let zone = local.as_deref().unwrap_or(zone);
    if is_utc(zone) { "UTC".to_owned() } else { zone.to_owned() }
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
