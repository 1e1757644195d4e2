//! Slots in a time zone: whole days, and cron expressions.

use croner::Cron;
use croner::parser::{CronParser, FixedTimeRule, Seconds, Year};
use jiff::Timestamp;
use jiff::tz::TimeZone;

use crate::base::error::{Result, invalid};
use crate::record::Micros;

/// The longest cron expression, in bytes. It has to fit into the job's note.
const EXPRESSION_MAX: usize = 256;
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
        Ok(Self { zone: find(zone)?, rule: Rule::Days(days as i64) })
    }

    pub(super) fn cron(expression: &str, zone: &str) -> Result<Self> {
        if expression.len() > EXPRESSION_MAX {
            return Err(invalid(format!(
                "a cron expression of {} bytes: give at most {EXPRESSION_MAX}",
                expression.len()
            )));
        }
        let parser = CronParser::builder().seconds(Seconds::Disallowed).year(Year::Disallowed);
        // As in Linux's cron, day and weekday must both match if one of them begins with a star. Otherwise either is enough.
        let has_star = expression.split_whitespace().skip(2).step_by(2).any(|days| days.starts_with('*'));
        let parser = parser.dom_and_dow(has_star);
        let cron = parser.fixed_time_rule(FixedTimeRule::NoWildcard).build().parse(expression).map_err(|error| {
            let (why, fix) = (error.to_string(), "Give minute, hour, day, month and weekday, as in \"30 1 * * *\"");
            invalid(format!("cannot read the cron expression {expression:?}: {}. {fix}", why.trim_end_matches('.')))
        })?;
        // The search ends in the year 5000. A century has each date on each weekday.
        if cron.find_next_occurrence(&jiff::civil::date(4900, 1, 1).at(0, 0, 0, 0), true).is_err() {
            return Err(invalid(format!("the cron expression {expression:?} never matches: give a day that exists")));
        }
        Ok(Self { zone: find(zone)?, rule: Rule::Cron(Box::new(cron)) })
    }

    /// The zone's name, in its usual spelling.
    pub(super) fn zone(&self) -> &str {
        self.zone.iana_name().unwrap_or_default()
    }

    /// The latest slot that is not after `time`, and the one after it.
    pub(super) fn around(&self, time: Micros) -> Option<(Micros, Micros)> {
        let time = Timestamp::from_second((time / 1_000_000) as i64).ok()?;
        let (slot, next) = match &self.rule {
            Rule::Days(days) => {
                let start = |day: i64| {
                    let midnight = TimeZone::UTC.to_datetime(Timestamp::from_second(day * DAY).ok()?);
                    self.zone.to_timestamp(midnight).ok()
                };
                // No zone is two days ahead of UTC.
                let mut day = (time.as_second() / DAY + 2) / days * days;
                while start(day)? > time {
                    day -= days;
                }
                (start(day)?, start(day + days)?)
            }
            Rule::Cron(cron) => {
                let time = time.to_zoned_datetime(self.zone.clone());
                let slot = cron.find_previous_occurrence(&time, true).ok()?;
                (slot.timestamp(), cron.find_next_occurrence(&time, false).ok()?.timestamp())
            }
        };
        Some((slot.as_microsecond().try_into().ok()?, next.as_microsecond().try_into().ok()?))
    }
}

fn find(name: &str) -> Result<TimeZone> {
    TimeZone::get(name).ok().filter(|zone| !zone.is_unknown()).ok_or_else(|| {
        invalid(format!("there is no time zone {:?}: give a name such as Europe/Berlin or UTC", format!("{name:.64}")))
    })
}
