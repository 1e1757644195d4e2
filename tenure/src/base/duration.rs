//! Durations as people write them, and the check of their range.

use std::time::Duration;

use jiff::{Span, SpanRelativeTo};

use crate::base::error::{Result, invalid};

/// Checks that the option `name` is in its range.
///
/// # Errors
///
/// [`ErrorKind::Invalid`](crate::ErrorKind::Invalid) with the range where it is not.
pub(crate) fn within(name: &str, value: Duration, (least, most): (Duration, Duration)) -> Result<()> {
    if value < least || value > most {
        let [value, least, most] = [value, least, most].map(text);
        return Err(invalid(format!("{name} of {value} is out of range: give {least} to {most}")));
    }
    Ok(())
}

/// A duration with its units, such as `500ms`, `1.5s` or `1h30m`: in a URL, a flag or a schedule.
///
/// A number alone is refused. It means seconds in a flag, but other clients' URLs often count milliseconds.
///
/// # Errors
///
/// The advice for a text that is no duration.
#[cfg_attr(not(feature = "internals"), expect(unreachable_pub, reason = "`internals` exports it"))]
pub fn parse(text: &str) -> Result<Duration, &'static str> {
    if has_thousands_comma(text) {
        return Err("the comma is ambiguous: leave it out, as in 1800s, or write a point, as in 1.8s");
    }
    let duration = text.parse::<Span>().and_then(|span| span.to_duration(SpanRelativeTo::days_are_24_hours()));
    duration.ok().and_then(|duration| duration.try_into().ok()).ok_or("write 500ms, 30s, 5m or 1h30m")
}

/// Whether a number looks like `1,800`. The parser of spans would take that for 1.8.
fn has_thousands_comma(text: &str) -> bool {
    let numbers = text.split(|c: char| !c.is_ascii_digit() && c != ',');
    numbers
        .filter_map(|number| number.trim_matches(',').split_once(','))
        .any(|(whole, rest)| whole.bytes().any(|digit| digit != b'0') && (rest.len() >= 3 || rest.contains(',')))
}

/// In the largest unit that it is a whole number of, from milliseconds to days: `7d`, `90s`, `10ms`.
pub(crate) fn text(duration: Duration) -> String {
    const MS: u128 = 1_000_000;
    const S: u128 = 1_000 * MS;
    let units = [(24 * 3_600 * S, "d"), (3_600 * S, "h"), (60 * S, "m"), (S, "s"), (MS, "ms")];
    let nanos = duration.as_nanos();
    match units.iter().find(|(unit, _)| nanos.is_multiple_of(*unit)) {
        _ if nanos == 0 => "0s".to_owned(),
        Some((unit, name)) => format!("{}{name}", nanos / unit),
        None => format!("{duration:?}"),
    }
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
        assert_eq!(
            (millis("500ms"), millis("2s"), millis("1m"), millis("0s")),
            (Some(500), Some(2_000), Some(60_000), Some(0))
        );
        assert_eq!((millis("1h"), millis("1.5s"), millis("1m30s")), (Some(3_600_000), Some(1_500), Some(90_000)));
        for text in ["", "1", "s", "1mo", "-1s", "1,500s", "99999999999999999999s", "9999999999999999999m"] {
            assert_eq!(millis(text), None, "{text}");
        }
    }

    #[test]
    fn random_text_is_read_exactly_or_refused() {
        use proptest::test_runner::{Config, RngSeed, TestRunner};
        let config = Config { rng_seed: RngSeed::Fixed(1), failure_persistence: None, ..Config::default() };
        let unit = proptest::sample::select(vec![("ms", 1), ("s", 1_000), ("m", 60_000)]);
        let cases = (0..=u64::MAX, 0..64, unit, r"[_-]|[^0-9a-zA-Z,.+\s]", 0..30_usize);
        let checked = TestRunner::new(config).run(&cases, |(bits, shift, (unit, millis), stray, at)| {
            let number: u64 = bits >> shift;
            let mut text = format!("{number}{unit}");
            // Only thousands of years may be refused.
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
