//! Slots at both changes of daylight saving time.

use jiff::Timestamp;
use tenure::job::internals::Schedule;

use crate::world::secs;

fn schedule(when: &str, zone: &str) -> Schedule {
    match when.parse::<u64>() {
        Ok(days) => Schedule::every(secs(days * 86_400), Some(zone)).unwrap(),
        Err(_) => Schedule::cron(when, Some(zone)).unwrap(),
    }
}

/// The slots after a time. It checks that a caller anywhere between two slots gets the earlier one.
fn slots(schedule: Schedule, after: &str) -> impl Iterator<Item = String> {
    let mut next = schedule.around(after.parse::<Timestamp>().unwrap().as_microsecond() as u64).unwrap().1;
    std::iter::repeat_with(move || {
        let slot = next;
        next = schedule.around(slot).unwrap().1;
        for time in (slot..next).step_by(25 * 60_000_000).take(6).chain([slot + 1_500_000, next - 1]) {
            assert_eq!(schedule.around(time).unwrap(), (slot, next), "{schedule} at {time}");
        }
        Timestamp::from_microsecond(slot as i64).unwrap().to_string()
    })
}

#[test]
fn a_fixed_time_runs_once_at_both_changes_and_a_wildcard_in_every_hour() {
    // Berlin changes at 01:00 UTC.
    for (when, after, expected) in [
        ("30 2 * * *", "2025-03-29T00:00Z", ["29T01:30", "30T01:00", "31T00:30"]),
        ("30 2 * * *", "2025-10-25T00:00Z", ["25T00:30", "26T00:30", "27T01:30"]),
        ("30 2,14 * * *", "2025-10-26T00:00Z", ["26T00:30", "26T13:30", "27T01:30"]),
        ("30 * * * *", "2025-03-30T00:00Z", ["30T00:30", "30T01:30", "30T02:30"]),
        ("30 * * * *", "2025-10-26T00:00Z", ["26T00:30", "26T01:30", "26T02:30"]),
        ("1", "2025-03-29T00:00Z", ["29T23:00", "30T22:00", "31T22:00"]),
        ("1", "2025-10-25T00:00Z", ["25T22:00", "26T23:00", "27T23:00"]),
        ("7", "2025-10-10T00:00Z", ["15T22:00", "22T22:00", "29T23:00"]),
    ] {
        let slots = slots(schedule(when, "Europe/Berlin"), after).take(3);
        assert_eq!(slots.map(|slot| slot[8..16].to_owned()).collect::<Vec<_>>(), expected, "{when}");
    }
}

/// Havana changes at midnight, and Lord Howe by half an hour.
#[test]
fn a_daily_job_has_365_slots_in_a_year() {
    for zone in ["America/Havana", "Australia/Lord_Howe", "UTC"] {
        for when in ["1", "@daily", "15 2 * * *"] {
            let year = slots(schedule(when, zone), "2024-12-31T23:59Z").take_while(|slot| slot.starts_with("2025"));
            assert_eq!(year.count(), 365, "{when} in {zone}");
        }
    }
}

#[test]
fn spelling_does_not_make_machines_disagree() {
    assert_eq!(schedule(" 0  9 * * MON", "europe/berlin").to_string(), "0 9 * * mon in Europe/Berlin");
    assert_eq!(schedule("@daily", "Etc/UTC").to_string(), "@daily in UTC");
    assert_eq!(Schedule::every(secs(3_600), Some("Etc/UTC")).unwrap().to_string(), "every 1h");
}

/// The first of January 2025 was a Wednesday.
#[test]
fn day_and_weekday_combine_as_in_cron() {
    for (when, expected) in [
        ("0 0 10 * mon", ["01-06", "01-10", "01-13"]),
        ("0 0 */2 * mon", ["01-13", "01-27", "02-03"]),
        ("0 0 1 * */2", ["02-01", "03-01", "04-01"]),
        ("0 0 * * mon", ["01-06", "01-13", "01-20"]),
    ] {
        let slots = slots(schedule(when, "UTC"), "2025-01-01T00:00Z").take(3);
        assert_eq!(slots.map(|slot| slot[5..10].to_owned()).collect::<Vec<_>>(), expected, "{when}");
    }
}
