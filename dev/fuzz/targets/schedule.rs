//! Three lines: a cron expression or a period, a time zone, and a time in seconds since the Unix epoch.

#![no_main]

use tenure::internals::parse_duration;
use tenure::internals::job::Schedule;

libfuzzer_sys::fuzz_target!(|text: &str| {
    let mut lines = text.lines();
    let when = lines.next().unwrap_or_default();
    let zone = lines.next().filter(|zone| !zone.is_empty());
    let seconds: u64 = lines.next().and_then(|line| line.parse().ok()).unwrap_or(1_800_000_000);
    let time = seconds.saturating_mul(1_000_000);

    Schedule::never_matches(when);
    Schedule::is_last_field(when);
    let schedule = match parse_duration(when) {
        Ok(period) => Schedule::every(period, zone),
        Err(_) => Schedule::cron(when, zone),
    };

    // A scheduler would spin on a next slot that is not in the future.
    if let Ok(schedule) = schedule
        && let Ok((slot, next)) = schedule.around(time)
    {
        assert!(slot <= time && time < next, "{schedule}: {time} is not between {slot} and {next}");
    }
});
