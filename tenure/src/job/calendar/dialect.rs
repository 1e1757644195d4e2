//! Schedules in the forms of Kubernetes, Quartz, Spring and AWS.
//!
//! A form with one possible meaning is translated. Any other is refused, with a translation for each of its meanings.

use std::time::Duration;

use super::fields::{self, EXPRESSION_MAX, FIVE, with_names};
use crate::base::duration;
use crate::base::error::{Error, Result, invalid};

const NAMES: [&str; 7] = ["@yearly", "@annually", "@monthly", "@weekly", "@daily", "@midnight", "@hourly"];

pub(in crate::job) enum When {
    Period(Duration),
    /// Five fields or a name such as `@daily`, in lower case.
    Fields(String),
}

/// The zone that stands before the expression, as in `CRON_TZ=UTC 0 9 * * *`, and the meaning of the rest.
pub(in crate::job) fn read(expression: &str) -> Result<(Option<&str>, When)> {
    if expression.len() > EXPRESSION_MAX {
        return Err(invalid(format!("a cron expression of {} bytes: give at most {EXPRESSION_MAX}", expression.len())));
    }
    let text = expression.trim();
    let zoned = ["CRON_TZ=", "TZ="].iter().find_map(|name| text.strip_prefix(name)?.split_once(char::is_whitespace));
    let (zone, text) = zoned.map_or((None, text), |(zone, rest)| (Some(zone), rest.trim_start()));
    if text.starts_with('@') && text.split(|c: char| c.is_ascii_digit()).skip(1).any(|unit| unit.trim() == "M") {
        return Err(refusal(expression, "M may mean minutes or months. Write as in \"@every 1m\", or \"@monthly\""));
    }
    Ok((zone, translate(&text.to_lowercase()).map_err(|why| refusal(expression, &why))?))
}

pub(in crate::job) fn refusal(expression: &str, why: &str) -> Error {
    invalid(format!("cannot read the cron expression {expression:?}: {why}"))
}

fn translate(text: &str) -> Result<When, String> {
    let call = |name: &str| text.strip_prefix(name)?.strip_prefix('(')?.strip_suffix(')');
    let words: Vec<&str> = call("cron").unwrap_or(text).split_whitespace().collect();
    let every = text.strip_prefix("@every").filter(|_| words[0] == "@every");
    if let Some(period) = every.or_else(|| call("rate")) {
        return read_period(period.trim()).map(When::Period).ok_or_else(|| {
            "its period is invalid. Give a number and a unit from ms to d, as in \"@every 1h30m\"".to_owned()
        });
    }
    match words[..] {
        _ if text.contains(['"', '\'', '“', '”', '‘', '’']) => {
            Err("it contains quotes. Leave them out".to_owned())
        }
        _ if text.contains(", ") || text.contains(" ,") => {
            Err("a list has a space or an empty item. Write lists as in 1,15".to_owned())
        }
        [name] if NAMES.contains(&name) => Ok(When::Fields(name.to_owned())),
        ["@reboot"] => Err("a machine's start is no time that machines share. Start the command as a service, or by \
                            `tenure lead` if only one machine may run it"
            .to_owned()),
        ["@minutely" | "@every_minute" | "minutely"] => Err("that name is unknown. Write \"* * * * *\"".to_owned()),
        [name] if NAMES.iter().any(|known| known[1..] == *name) => Err(format!("it lacks the @. Write \"@{name}\"")),
        [name, ..] if name.starts_with('@') => Err(format!("the known names are {} and @every", NAMES.join(", "))),
        [_, _, _, _, _] if call("cron").is_none() => Ok(When::Fields(words.join(" "))),
        [minute, hour, day, month, weekday, year] if call("cron").is_some() => {
            convert("0", [minute, hour, day, month, weekday], year, &[Dialect::Aws])
        }
        // A question mark can only be a day or a weekday, so its place shows whether the first field is the second.
        [minute, hour, day, month, weekday, year] if day == "?" || weekday == "?" => {
            convert("0", [minute, hour, day, month, weekday], year, &[Dialect::Aws, Dialect::Cron])
        }
        [second, minute, hour, day, month, weekday] if day == "?" || weekday == "?" => {
            convert(second, [minute, hour, day, month, weekday], "*", &[Dialect::Quartz, Dialect::Spring])
        }
        [second, minute, hour, day, month, weekday, year] if fields::is_weekday_or_year(year) => {
            convert(second, [minute, hour, day, month, weekday], year, &[Dialect::Quartz, Dialect::Cron])
        }
        [second, minute, hour, day, month, last] => {
            let spring = Dialect::Spring.five([minute, hour, day, month, last]).filter(|it| fields::read(it).is_ok());
            let cut = Some(words[..5].join(" ")).filter(|five| fields::read(five).is_ok());
            let first = spring.map(|five| {
                let fix = if is_zero(second) { format!("write {five:?}") } else { without_seconds(second, &five) };
                format!(". If the first is the second, as in Spring, {fix}")
            });
            let last = cut.map(|five| format!(". If the last is the year or no part of it, write {five:?}"));
            let fixes: String = first.into_iter().chain(last).collect();
            Err(format!("it has 6 fields{}", if fixes.is_empty() { format!(". {FIVE}") } else { fixes }))
        }
        _ => Err(format!("it has {} field{}. {FIVE}", words.len(), if words.len() == 1 { "" } else { "s" })),
    }
}

fn read_period(text: &str) -> Option<Duration> {
    // In a schedule, 1,5 looks like a list and 10:30:00 like a time of day.
    duration::parse(text).ok().filter(|_| !text.contains([',', ':']))
}

#[derive(Clone, Copy, Debug, PartialEq)]
enum Dialect {
    Aws,
    Quartz,
    Spring,
    Cron,
}

impl Dialect {
    /// Our five fields with the same meaning; `None` if the weekday does not exist in this dialect.
    fn five(self, [minute, hour, day, month, weekday]: [&str; 5]) -> Option<String> {
        let [day, weekday] = [day, weekday].map(|word| if word == "?" { "*" } else { word });
        let weekday = weekday.split(',').map(|item| self.weekdays(item)).collect::<Option<Vec<_>>>()?.join(",");
        // Spring needs both the day and the weekday to match.
        let both = if self == Self::Spring && day != "*" && weekday != "*" { "+" } else { "" };
        Some(format!("{minute} {hour} {day} {month} {both}{weekday}"))
    }

    /// One item of a list of weekdays, in our form.
    fn weekdays(self, item: &str) -> Option<String> {
        let named = with_names(item, u16::from(matches!(self, Self::Aws | Self::Quartz)))?;
        Some(match (named.split_once('/'), self) {
            // Spring's week is from Monday to Sunday, but its 0 is the Sunday before that Monday.
            (Some(("*", step)), Self::Spring) => format!("mon-sun/{step}"),
            (Some(("sun", step)), Self::Spring) if item.starts_with("0/") && matches!(step.parse(), Ok(1..7_u8)) => {
                format!("0-6/{step}")
            }
            (Some((from, step)), _) if from.len() == 3 && from.chars().all(char::is_alphabetic) => {
                format!("{from}-{}/{step}", if self == Self::Spring { "sun" } else { "sat" })
            }
            _ => named,
        })
    }

    fn name(self) -> &'static str {
        match self {
            Self::Aws => "AWS",
            Self::Quartz => "Quartz",
            Self::Spring => "Spring",
            Self::Cron => "Linux's cron",
        }
    }
}

/// Translates an expression that may come from any of these dialects.
fn convert(second: &str, five: [&str; 5], year: &str, dialects: &[Dialect]) -> Result<When, String> {
    let readings: Vec<_> = dialects.iter().filter_map(|it| Some((it.name(), it.five(five)?))).collect();
    let Some((_, text)) = readings.first() else {
        return Err(format!("the weekday {:?} is out of range. Give sun to sat", five[4]));
    };
    if readings.iter().any(|(_, other)| other != text) {
        let fixes: Vec<_> = readings.iter().map(|(name, text)| format!("{text:?} for those of {name}")).collect();
        return Err(format!("schedulers number the weekdays differently. Write {}", fixes.join(", or ")));
    }
    fields::read(text)?;
    if !is_zero(second) {
        return Err(format!("it has seconds: {}", without_seconds(second, text)));
    }
    if year != "*" {
        return Err(format!("a schedule cannot be limited to some years. For all years, write {text:?}"));
    }
    Ok(When::Fields(text.clone()))
}

fn is_zero(second: &str) -> bool {
    second.bytes().all(|digit| digit == b'0')
}

/// The advice for an expression with seconds other than 0.
fn without_seconds(second: &str, five: &str) -> String {
    let step = if second == "*" { Some("1") } else { second.strip_prefix("*/").or(second.strip_prefix("0/")) };
    match step.and_then(|step| step.parse::<u8>().ok()) {
        Some(step) if five == "* * * * *" && 60_u8.is_multiple_of(step) => format!("write \"@every {step}s\""),
        _ => format!("write {five:?}, which runs once at the start of those minutes"),
    }
}
