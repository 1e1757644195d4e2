//! Parsing, formatting and range checks for human-readable durations.

use std::time::Duration;

use jiff::{Span, SpanRelativeTo};

use crate::base::error::{Result, invalid};

/// Returns an [`Invalid`](crate::ErrorKind::Invalid) error that states the range if the option `name` is outside it.
pub(crate) fn check_range(name: &str, value: Duration, (least, most): (Duration, Duration)) -> Result<()> {
    if value < least || value > most {
        let message =
            format!("{name} of {} is out of range: it must be between {} and {}", text(value), text(least), text(most));
        return Err(invalid(message));
    }
    Ok(())
}

/// Parses a duration with units, such as `500ms`, `1.5s` or `1h30m`, from a URL, a flag or a schedule.
///
/// A bare number is rejected: it means seconds in a flag, but often means milliseconds in other clients' URLs.
///
/// # Errors
///
/// Returns a hint for the user if the text isn't a valid duration.
pub fn parse(text: &str) -> Result<Duration, &'static str> {
    const ADVICE: &str = "write 500ms, 30s, 5m or 1h30m";
    if has_thousands_comma(text) {
        return Err("the comma is ambiguous: omit it (1800s), or use a decimal point (1.8s)");
    }

    let span: Span = text.parse().map_err(|_| ADVICE)?;
    let signed = span.to_duration(SpanRelativeTo::days_are_24_hours()).map_err(|_| ADVICE)?;
    // The conversion fails for a negative duration.
    Duration::try_from(signed).map_err(|_| ADVICE)
}

/// Returns `true` if the text contains a number like `1,800`, which jiff would parse as 1.8.
fn has_thousands_comma(text: &str) -> bool {
    let is_part_of_number = |character: char| character.is_ascii_digit() || character == ',';
    let mut numbers = text.split(|character| !is_part_of_number(character));
    numbers.any(looks_like_thousands)
}

/// True for `1,800` and `1,2,3`. False for `1,5` and `0,500`, which can only be fractions.
fn looks_like_thousands(number: &str) -> bool {
    let Some((before_comma, after_comma)) = number.trim_matches(',').split_once(',') else { return false };
    let is_below_one = before_comma.bytes().all(|digit| digit == b'0');
    if is_below_one {
        return false;
    }
    after_comma.len() >= 3 || after_comma.contains(',')
}

/// Formats a duration as a whole number of the largest possible unit, from milliseconds to days: `7d`, `90s`, `10ms`.
pub(crate) fn text(duration: Duration) -> String {
    const UNITS: [(&str, Duration); 5] = [
        ("d", Duration::from_secs(86_400)),
        ("h", Duration::from_secs(3_600)),
        ("m", Duration::from_secs(60)),
        ("s", Duration::from_secs(1)),
        ("ms", Duration::from_millis(1)),
    ];
    if duration.is_zero() {
        return "0s".to_owned();
    }

    let nanos = duration.as_nanos();
    for (name, unit) in UNITS {
        if nanos.is_multiple_of(unit.as_nanos()) {
            let count = nanos / unit.as_nanos();
            return format!("{count}{name}");
        }
    }
    format!("{duration:?}")
}

#[cfg(test)]
mod tests {
    use super::*;

    #[test]
    fn a_duration_is_a_whole_number_of_its_largest_unit() {
        let shown = |millis: u64| text(Duration::from_millis(millis));
        assert_eq!(shown(7 * 24 * 3_600_000), "7d");
        assert_eq!(shown(3_600_000), "1h");
        assert_eq!(shown(600_000), "10m");
        assert_eq!(shown(90_000), "90s");
        assert_eq!(shown(1_500), "1500ms");
        assert_eq!(shown(0), "0s");
        assert_eq!(text(Duration::from_micros(1_500)), "1.5ms");
    }

    #[test]
    fn a_duration_is_a_number_with_a_unit() {
        let millis = |text: &str| parse(text).ok().map(|duration| duration.as_millis());
        assert_eq!(millis("500ms"), Some(500));
        assert_eq!(millis("2s"), Some(2_000));
        assert_eq!(millis("1m"), Some(60_000));
        assert_eq!(millis("0s"), Some(0));
        assert_eq!(millis("1h"), Some(3_600_000));
        assert_eq!(millis("1.5s"), Some(1_500));
        assert_eq!(millis("1m30s"), Some(90_000));
        for text in ["", "1", "s", "1mo", "-1s", "1,500s", "99999999999999999999s", "9999999999999999999m"] {
            assert_eq!(millis(text), None, "{text}");
        }
    }

    #[test]
    fn random_text_is_read_exactly_or_refused() {
        use proptest::test_runner::{Config, RngSeed, TestRunner};
        let config = Config { rng_seed: RngSeed::Fixed(1), failure_persistence: None, ..Config::default() };
        let unit = proptest::sample::select(vec![("ms", 1), ("s", 1_000), ("m", 60_000)]);
        let stray_character = r"[_-]|[^0-9a-zA-Z,.+\s]";
        let cases = (0..=u64::MAX, 0..64, unit, stray_character, 0..30_usize);
        let checked = TestRunner::new(config).run(&cases, |(bits, shift, (unit, millis), stray, at)| {
            // The shift makes small numbers as likely as large ones.
            let number: u64 = bits >> shift;
            let mut text = format!("{number}{unit}");
            // Only durations of thousands of years may be rejected.
            match parse(&text) {
                Ok(read) => assert_eq!(read.as_millis(), u128::from(number) * millis),
                Err(_) => assert!(u128::from(number) * millis > 1 << 48, "{text}"),
            }
            text.insert_str(at % (text.len() + 1), &stray);
            assert!(number == 0 || parse(&text).is_err(), "{text}");
            Ok(())
        });
        checked.unwrap();
    }
}
