//! Durations as people write them, and the check of their range.

use std::time::Duration;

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

/// The duration of an option in a store's URL, such as `500ms`, `2s` or `1m`; `None` for anything else.
pub(crate) fn parse(text: &str) -> Option<Duration> {
    let (number, unit) = text.split_at(text.find(|c: char| !c.is_ascii_digit())?);
    let millis = match unit {
        "ms" => 1,
        "s" => 1_000,
        "m" => 60_000,
        _ => return None,
    };
    number.parse::<u64>().ok()?.checked_mul(millis).map(Duration::from_millis)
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
        let millis = |text: &str| parse(text).map(|duration| duration.as_millis());
        assert_eq!(
            (millis("500ms"), millis("2s"), millis("1m"), millis("0s")),
            (Some(500), Some(2_000), Some(60_000), Some(0))
        );
        for text in ["", "1", "s", "1h", "-1s", "1.5s", "99999999999999999999s", "9999999999999999999m"] {
            assert_eq!(millis(text), None, "{text}");
        }
    }

    #[test]
    fn random_text_is_read_exactly_or_refused() {
        use proptest::test_runner::{Config, RngSeed, TestRunner};
        let config = Config { rng_seed: RngSeed::Fixed(1), failure_persistence: None, ..Config::default() };
        let unit = proptest::sample::select(vec![("ms", 1), ("s", 1_000), ("m", 60_000)]);
        let cases = (0..=u64::MAX, 0..64, unit, "[,. +_-]|[^0-9a-z]", 0..30_usize);
        let checked = TestRunner::new(config).run(&cases, |(bits, shift, (unit, millis), stray, at)| {
            let number: u64 = bits >> shift;
            let mut text = format!("{number}{unit}");
            assert_eq!(parse(&text), number.checked_mul(millis).map(Duration::from_millis));
            text.insert_str(at % (text.len() + 1), &stray);
            assert_eq!(parse(&text), None);
            Ok(())
        });
        checked.unwrap();
    }
}
