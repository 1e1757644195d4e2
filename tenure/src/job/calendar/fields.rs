//! The five fields of a cron expression: minute, hour, day, month and weekday. All text here is in lower case.
//!
//! Forms that the parser does not know, such as `5/15`, are rewritten into forms that it knows. All others must keep their text,
//! because machines compare it with the text that earlier versions have stored.

use croner::Cron;
use croner::parser::{CronParser, FixedTimeRule, Seconds, Year};

/// The longest cron expression, in bytes. It has to fit into the job's note.
pub(super) const EXPRESSION_MAX: usize = 256;
pub(super) const FIVE: &str = "Give minute, hour, day, month and weekday, as in \"30 1 * * *\"";

#[derive(PartialEq)]
struct Field {
    name: &'static str,
    first: u16,
    last: u16,
    /// The names of the values, from the first one.
    names: &'static str,
}

const MINUTE: Field = Field { name: "minute", first: 0, last: 59, names: "" };
const HOUR: Field = Field { name: "hour", first: 0, last: 23, names: "" };
const DAY: Field = Field { name: "day", first: 1, last: 31, names: "" };
const MONTH: Field = Field {
    name: "month",
    first: 1,
    last: 12,
    names: "january february march april may june july august september october november december",
};
/// Sunday is also 7.
const WEEKDAY: Field =
    Field { name: "weekday", first: 0, last: 6, names: "sunday monday tuesday wednesday thursday friday saturday" };
const FIELDS: [Field; 5] = [MINUTE, HOUR, DAY, MONTH, WEEKDAY];

/// Returns the text to store and its times. The error says what to correct.
pub(in crate::job) fn read(written: &str) -> Result<(String, Cron), String> {
    let mut words: Vec<String> = written.split_whitespace().map(str::to_owned).collect();
    for (word, field) in words.iter_mut().zip(&FIELDS) {
        *word = word.split(',').map(|item| field.rewrite(item)).collect::<Vec<_>>().join(",");
    }
    let text = words.join(" ");
    if text.len() > EXPRESSION_MAX {
        return Err(format!("it has more than {EXPRESSION_MAX} bytes when its ranges are written out. Shorten it"));
    }
    // As in Linux's cron, day and weekday must both match if one of them begins with a star. Otherwise either is enough.
    let has_star = words.iter().skip(2).step_by(2).any(|days| days.starts_with('*'));
    let parser = CronParser::builder().seconds(Seconds::Disallowed).year(Year::Disallowed).dom_and_dow(has_star);
    match parser.fixed_time_rule(FixedTimeRule::NoWildcard).build().parse(&text) {
        Ok(cron) => Ok((text, cron)),
        Err(error) => {
            let mut faults = words
                .iter()
                .zip(&FIELDS)
                .flat_map(|(word, field)| word.split(',').filter_map(|item| field.fault(item)));
            Err(faults.next().unwrap_or_else(|| format!("{}. {FIVE}", error.to_string().trim_end_matches('.'))))
        }
    }
}

pub(in crate::job) fn never_matches(cron: &Cron) -> bool {
    // The search ends in the year 5000. A century has each date on each weekday.
    cron.find_next_occurrence(&jiff::civil::date(4900, 1, 1).at(0, 0, 0, 0), true).is_err()
}

/// Warnings for a valid expression that people or other schedulers read in another way.
pub(in crate::job) fn warnings(text: &str) -> Vec<String> {
    let [_, _, day, month, weekday] = text.split(' ').collect::<Vec<_>>()[..] else { return Vec::new() };
    let steps = text.split(' ').zip(&FIELDS).filter_map(|(word, field)| field.step_warning(word));
    let mut warnings: Vec<String> = steps.collect();
    for (word, field) in [(month, MONTH), (weekday, WEEKDAY)] {
        warnings.extend(word.split(',').filter_map(|item| field.named_step_warning(item)));
    }
    let is_any = |word: &str| word.split(',').any(|item| ["*", "?", "*/1", "?/1"].contains(&item));
    let needs_both = [day, weekday].iter().any(|word| word.starts_with('*') || word.split(',').next() == Some("?"));
    if !weekday.starts_with('+') && needs_both != (is_any(day) || is_any(weekday)) {
        let (here, there) =
            if needs_both { ("both match", "either matches") } else { ("either matches", "both match") };
        warnings.push(format!(
            "of the day \"{day}\" and the weekday \"{weekday}\", Linux's cron and tenure run the job if {here}, but Kubernetes \
             runs it if {there}. To be explicit, write ranges without `*` for either, or `+` before the weekday for both"
        ));
    }
    if (day == "?" || weekday.contains(['#', 'l'])) && has_numbers(weekday) {
        let (ours, theirs) = (with_names(weekday, 0), with_names(weekday, 1));
        if let (Some(ours), Some(theirs)) = (ours, theirs) {
            warnings.push(format!(
                "the weekday \"{weekday}\" is \"{ours}\" here, but \"{theirs}\" in Quartz and AWS. Write the names"
            ));
        }
    }
    warnings
}

/// Whether a word has the form of a weekday field or of a year.
pub(in crate::job) fn is_weekday_or_year(word: &str) -> bool {
    let is_value = |value: &str| {
        let value = value.strip_suffix('l').unwrap_or(value);
        ["*", "?"].contains(&value) || WEEKDAY.value(value).is_some()
    };
    word.split([',', '-', '/', '#']).all(is_value)
}

/// Whether a weekday field names a day by its number.
fn has_numbers(weekday: &str) -> bool {
    with_names(weekday, 0).is_none_or(|named| named != weekday)
}

/// A weekday field with names instead of numbers, if Sunday has that number. `None` if a number is no weekday then.
pub(super) fn with_names(weekday: &str, sunday: u16) -> Option<String> {
    let name = |day: &str| {
        let digits = day.strip_suffix('l').unwrap_or(day);
        let Ok(number) = digits.parse::<u16>() else { return Some(day.to_owned()) };
        let index = (sunday..=7).contains(&number).then(|| (number - sunday) % 7)?;
        Some(format!("{}{}", WEEKDAY.short_name(index)?, &day[digits.len()..]))
    };
    let item = |item: &str| {
        let (range, rest) = item.split_at(item.find(['/', '#']).unwrap_or(item.len()));
        let days = range.split('-').map(name).collect::<Option<Vec<_>>>()?.join("-");
        // From 0 to 7 is the whole week.
        Some(if days == "sun-sun" && range == "0-7" { format!("sun-sat{rest}") } else { days + rest })
    };
    Some(weekday.split(',').map(item).collect::<Option<Vec<_>>>()?.join(","))
}

impl Field {
    fn short_name(&self, value: u16) -> Option<&'static str> {
        self.names.split_whitespace().nth(usize::from(value.checked_sub(self.first)?)).map(|name| &name[..3])
    }

    /// The value of a name, which has three letters or more.
    fn named(&self, word: &str) -> Option<u16> {
        let mut names = self.names.split_whitespace().zip(self.first..);
        names.find(|(name, _)| word.len() >= 3 && name.starts_with(word)).map(|(_, value)| value)
    }

    fn value(&self, word: &str) -> Option<u16> {
        word.parse().ok().filter(|_| !word.starts_with('+')).or_else(|| self.named(word))
    }

    fn has(&self, value: u16) -> bool {
        (self.first..=self.last).contains(&value) || (*self == WEEKDAY && value == 7)
    }

    /// One item of a list, in a form that the parser knows. An item that has no such form stays as it is.
    fn rewrite(&self, item: &str) -> String {
        let (range, rest) = item.split_at(item.find(['/', '#']).unwrap_or(item.len()));
        let short = |word| self.named(word).and_then(|value| self.short_name(value)).unwrap_or(word);
        let ends: Vec<&str> = range.split('-').map(short).collect();
        let values: Option<Vec<u16>> = ends.iter().map(|end| self.value(end).filter(|it| self.has(*it))).collect();
        let step = rest.strip_prefix('/').and_then(|step| step.parse::<usize>().ok()).filter(|step| *step > 0);
        let Self { first, last, .. } = *self;
        match (values.as_deref(), step) {
            // Schedulers do not agree on whether a week ends with Saturday or with Sunday.
            (Some([_]), Some(_)) if *self == WEEKDAY => {}
            // A star in the day would change how it combines with the weekday.
            (Some(&[from]), Some(_)) if from == first && *self != DAY => return format!("*{rest}"),
            (Some(&[from]), Some(_)) => return format!("{from}-{last}{rest}"),
            (Some(&[from, to]), _) if from > to && ends[1] != "sun" => {
                let span = |from: u16, to: u16| if from == to { from.to_string() } else { format!("{from}-{to}") };
                match step {
                    None if rest.is_empty() && from > last => return span(first, to),
                    None if rest.is_empty() => return format!("{},{}", span(from, last), span(first, to)),
                    // Months differ in length, so a step cannot go on into the next one.
                    Some(step) if *self != DAY => {
                        let values = (from..=last).chain(first..=to).step_by(step);
                        return values.map(|value| value.to_string()).collect::<Vec<_>>().join(",");
                    }
                    _ => {}
                }
            }
            (_, Some(_)) if range.is_empty() && [MINUTE, HOUR].contains(self) => return format!("*{rest}"),
            _ => {}
        }
        ends.join("-") + rest
    }

    /// A warning for a step that looks like an interval, but is none.
    fn step_warning(&self, word: &str) -> Option<String> {
        let Self { name, first, last, .. } = *self;
        let (range, step) = word.split_once('/')?;
        let step: u16 = step.split(',').next()?.parse().ok()?;
        let (size, advice) = (last - first + 1, |unit| format!("For equal intervals, write \"@every {step}{unit}\""));
        if range == "*" && [MINUTE, HOUR].contains(self) && step > size / 2 && step != size {
            let (whole, unit) = if *self == MINUTE { ("hour", 'm') } else { ("day", 'h') };
            let and = if step <= last { format!(" and {step}") } else { String::new() };
            Some(format!("\"{word}\" means {name} 0{and} of each {whole}. {}", advice(unit)))
        } else if step > size {
            Some(format!(
                "the step of \"{word}\" is longer than its field, so it only means the first {name}. For equal intervals, use @every"
            ))
        } else if range == "*" && *self == DAY && step.is_multiple_of(7) {
            Some(format!("\"{word}\" begins again on the 1st of each month. {}", advice('d')))
        } else {
            None
        }
    }

    /// A warning for a step after a range of names.
    fn named_step_warning(&self, item: &str) -> Option<String> {
        let (range, step) = item.split_once('/')?;
        let (from, to) = range.split_once('-').filter(|(from, to)| from != to)?;
        let (from, to, step) = (self.named(from)?, self.named(to)?, step.parse().ok().filter(|step| *step > 1)?);
        // Only a range that ends with Sunday still wraps around here.
        let values = (from..=if to < from { 7 } else { to }).step_by(step);
        let names: Vec<&str> = values.filter_map(|value| self.short_name(value % (self.last + 1))).collect();
        let (name, names) = (self.name, names.join(","));
        Some(format!(
            "the {name} \"{item}\" is \"{names}\" here, but Quartz ignores a step after names. Write \"{names}\" or \"{range}\""
        ))
    }

    /// Says why the parser has refused an item of a list, and what to write. `None` if we cannot tell.
    fn fault(&self, item: &str) -> Option<String> {
        let Self { name, first, last, .. } = *self;
        let (range, step) = item.split_once('/').map_or((item, None), |(range, step)| (range, Some(step)));
        let range = range.trim_start_matches('+');
        let values: Vec<Option<u16>> = range.split('-').map(|end| self.value(end)).collect();
        let all = match self.short_name(first).zip(self.short_name(last)) {
            Some((from, to)) => format!("{first} to {last}, or {from} to {to}"),
            None => format!("{first} to {last}"),
        };
        let fix = match (range, &values[..], step) {
            ("", _, None) => {
                return Some(format!("the {name} has an empty item. Write lists without spaces, as in 1,15"));
            }
            _ if range == "h" || range.starts_with("h(") || range.contains('~') => {
                format!("is chosen by chance, but all machines must agree on it. Choose a number from {all}")
            }
            ("?", ..) if ![DAY, WEEKDAY].contains(self) => format!("has no fixed meaning. Write * for each {name}"),
            ("l", ..) if *self == WEEKDAY => {
                "is Saturday in Quartz. Write sat, or satL for the month's last one".into()
            }
            _ if range.starts_with("l-") && *self == DAY => {
                "counts back from the end of the month, which is not supported. Write L for the last day".to_owned()
            }
            (.., Some(step)) if !step.parse::<u16>().is_ok_and(|step| step > 0) => {
                "has an invalid step. Give a whole number from 1".to_owned()
            }
            _ if values.iter().flatten().any(|value| !self.has(*value)) => format!("is out of range. Give {all}"),
            (_, &[Some(from)], Some(step)) => {
                let days =
                    (from..=last.max(from)).step_by(step.parse().ok()?).filter_map(|day| self.short_name(day % 7));
                let days = days.collect::<Vec<_>>().join(",");
                format!("means different days in different schedulers. Name the days, such as {days}")
            }
            (_, &[Some(from), Some(to)], Some(step)) if from > to && *self == DAY => {
                format!("steps into the next month. Write two ranges, such as {from}-31/{step},1-{to}/{step}")
            }
            _ if values.contains(&None) && !range.contains(['*', '?', '#', 'l', 'w']) => {
                format!("is unknown. Give {all}, and write ranges with a plain hyphen")
            }
            _ => return None,
        };
        Some(format!("the {name} {item:?} {fix}"))
    }
}
