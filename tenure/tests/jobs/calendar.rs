//! Schedules as people write them, and their slots at both changes of daylight saving time.

use jiff::Timestamp;
use proptest::test_runner::{Config, RngSeed};
use tenure::internals::job::Schedule;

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
        ("23 2-22/4 * * *", "2025-03-30T00:00Z", ["30T01:00", "30T04:23", "30T08:23"]),
        ("23 2-22/4 * * *", "2025-10-26T00:00Z", ["26T00:23", "26T05:23", "26T09:23"]),
        ("23 */2 * * *", "2025-03-30T00:00Z", ["30T02:23", "30T04:23", "30T06:23"]),
        ("23 */2 * * *", "2025-10-26T00:00Z", ["26T00:23", "26T01:23", "26T03:23"]),
        ("*/30 2 * * *", "2025-10-26T00:00Z", ["26T00:30", "26T01:00", "26T01:30"]),
        ("@hourly", "2025-10-25T23:30Z", ["26T00:00", "26T01:00", "26T02:00"]),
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

/// Nuuk's clocks go from 23:00 on Saturday, 27 March 2027, to midnight. That is at 01:00 UTC.
#[test]
fn a_skipped_time_still_runs_if_the_clocks_jump_into_the_next_day() {
    for (when, expected) in [
        ("30 23 * * sat", ["2027-03-28T01:00", "2027-04-04T00:30"]),
        ("0,59 23 * * sat", ["2027-03-28T01:00", "2027-04-04T00:00"]),
        ("30 23 27 3 *", ["2027-03-28T01:00", "2028-03-28T00:30"]),
        ("30 23 * * sat,sun", ["2027-03-28T01:00", "2027-03-29T00:30"]),
        ("59 22 * * sat", ["2027-03-28T00:59", "2027-04-03T23:59"]),
        ("30 23 * * sun", ["2027-03-29T00:30", "2027-04-05T00:30"]),
        ("*/30 23 * * sat", ["2027-04-04T00:00", "2027-04-04T00:30"]),
    ] {
        let slots = slots(schedule(when, "America/Nuuk"), "2027-03-26T12:00Z").take(2);
        assert_eq!(slots.map(|slot| slot[..16].to_owned()).collect::<Vec<_>>(), expected, "{when}");
    }
}

#[test]
fn only_a_leading_star_in_the_stored_text_makes_a_wildcard() {
    for (when, stored, same_slots) in [
        ("23 2-22/4 * * *", "23 2-22/4 * * *", "23 2,6,10,14,18,22 * * *"),
        ("23 2/8 * * *", "23 2-23/8 * * *", "23 2,10,18 * * *"),
        ("10-50/20 2 * * *", "10-50/20 2 * * *", "10,30,50 2 * * *"),
        ("23 1,*/2 * * *", "23 1,*/2 * * *", "23 0,1,2,4,6,8,10,12,14,16,18,20,22 * * *"),
        ("23 1,* * * *", "23 1,* * * *", "23 0-23 * * *"),
        ("23 2 */1 * *", "23 2 */1 * *", "23 2 * * *"),
        ("23 0/2 * * *", "23 */2 * * *", "23 */2 * * *"),
        ("23 */1 * * *", "23 */1 * * *", "23 * * * *"),
    ] {
        assert_eq!(schedule(when, "Europe/Berlin").to_string(), format!("{stored} in Europe/Berlin"));
        for after in ["2025-03-29T22:00Z", "2025-10-25T22:00Z"] {
            let slots_of = |when| slots(schedule(when, "Europe/Berlin"), after).take(8).collect::<Vec<_>>();
            assert_eq!(slots_of(when), slots_of(same_slots), "{when} after {after}");
        }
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

/// The text that the store gets, without the zone.
fn stored(written: &str) -> Result<String, String> {
    let schedule = Schedule::cron(written, Some("UTC")).map_err(|error| error.to_string())?;
    Ok(schedule.to_string().trim_end_matches(" in UTC").to_owned())
}

/// Machines of different versions only agree if their texts are the same.
#[test]
fn expressions_that_earlier_versions_accept_keep_their_text() {
    let all = "5 0 * * *; 15 14 1 * *; 0 22 * * 1-5; 23 0-23/2 * * *; 5 4 * * SUN; 30 4 1,15 * 5; 09,39 * * * *; 47 6 * * 7; \
               5-55/10 * * * *; */1 * * * *; */90 * * * *; 0 0 * jan-mar mon,wed,fri; 0 0 * * sat-sun; 0 0 * * fri-sun/2; \
               0 0 * * sun-sun; 0 0 * * 0-7; 0 0 ? * 1; 0 0 1 * ?; 0 0 L * *; 0 0 LW * *; 0 0 15W * *; 0 0 * * 5L; \
               0 0 * * FRIL; 0 0 * * mon#2; 0 0 * * 5#L; 0 0 13 * +fri; 0 0 13 * +7-sun; 0 0 1 jul *; \
               0 0 29 2 *; @yearly; @annually; @monthly; @weekly; \
               @daily; @midnight; @HOURLY";
    for written in all.split("; ") {
        assert_eq!(stored(written), Ok(written.to_lowercase()));
    }
}

#[test]
fn a_form_with_one_meaning_is_translated() {
    for (written, expected) in [
        ("0/5 * * * *", "*/5 * * * *"),
        ("5/15 * * * *", "5-59/15 * * * *"),
        ("/10 1/6 * * *", "*/10 1-23/6 * * *"),
        ("0 0 1/2 1/3 mon", "0 0 1-31/2 */3 mon"),
        ("0 22-2 * * *", "0 22-23,0-2 * * *"),
        ("50-10 23-0,12 28-3 NOV-FEB *", "50-59,0-10 23,0,12 28-31,1-3 11-12,1-2 *"),
        ("0 23-7/2 * * *", "0 23,1,3,5,7 * * *"),
        ("0 0 * * FRI-MON", "0 0 * * 5-6,0-1"),
        ("0 0 * * 6-0", "0 0 * * 6,0"),
        ("0 0 * * 7-4", "0 0 * * 0-4"),
        ("0 9 * Sept,January Monday-Thurs", "0 9 * sep,jan mon-thu"),
        ("0 0 * April FridayL", "0 0 * apr fril"),
        ("0 9 1-7 * +Monday,Tuesday", "0 9 1-7 * +mon,tue"),
        ("0 9 1-7 * +sat-mon", "0 9 1-7 * +6,0-1"),
        // Kubernetes, and other users of robfig/cron.
        ("@every 1h30m", "every 90m"),
        ("@every 1.5h", "every 90m"),
        ("@every 24h", "every 1d"),
        ("CRON_TZ=Etc/UTC 30 4 * * *", "30 4 * * *"),
        // Quartz and Spring.
        ("0 0 12 * * ?", "0 12 * * *"),
        ("0 15 10 ? * *", "15 10 * * *"),
        ("0 0/5 14,18 * * ?", "*/5 14,18 * * *"),
        ("0 10,44 14 ? 3 WED", "10,44 14 * 3 wed"),
        ("0 15 10 L * ? *", "15 10 l * *"),
        ("0 0 12 1/5 * ?", "0 12 1-31/5 * *"),
        ("0 0 0 ? * MON#1", "0 0 * * mon#1"),
        ("0 0 0 ? * 0", "0 0 * * sun"),
        ("0 0 6 ? * 0/1", "0 6 * * 0-6/1"),
        ("0 0 6 ? * 1,0/3", "0 6 * * mon,0-6/3"),
        ("0 0 6 ? * 0/7", "0 6 * * sun-sun/7"),
        ("0 0 6 ? * MON-FRI/2", "0 6 * * mon-fri/2"),
        // AWS.
        ("cron(0 10 * * ? *)", "0 10 * * *"),
        ("0/15 8-17 ? * MON-FRI *", "*/15 8-17 * * mon-fri"),
        ("cron(0 18 ? * 2-6 *)", "0 18 * * mon-fri"),
        ("cron(0 9 ? * 1,7 *)", "0 9 * * sun,sat"),
        ("cron(15 10 ? * 6L *)", "15 10 * * fril"),
        ("cron(0 9 ? * 3#2 *)", "0 9 * * tue#2"),
        ("cron(0/10 20-2 ? * MON-FRI *)", "*/10 20-23,0-2 * * mon-fri"),
        ("rate(5 minutes)", "every 5m"),
        ("rate(1 hour)", "every 1h"),
        ("rate(7 days)", "every 7d"),
    ] {
        assert_eq!(stored(written).as_deref(), Ok(expected), "{written}");
    }
    let in_berlin = |written| schedule(written, "Europe/Berlin").to_string();
    assert_eq!([in_berlin("@every 5m"), in_berlin("@every 1d")], ["every 5m", "every 1d in Europe/Berlin"]);
    assert_eq!(Schedule::cron("TZ=Asia/Tokyo @daily", None).unwrap().to_string(), "@daily in Asia/Tokyo");
}

#[test]
fn any_other_form_is_refused_with_the_forms_that_work() {
    for (written, forms) in [
        ("0 15 10 ? * 6L", &["15 10 * * fril", "15 10 * * satl"][..]),
        ("0 0 9 ? * 2-6 *", &["0 9 * * mon-fri", "0 9 * * tue-sat"]),
        ("0 9 ? * 1 *", &["0 9 * * sun", "0 9 * * mon"]),
        ("0 0 9 ? * */2", &["0 9 * * */2", "0 9 * * mon-sun/2"]),
        ("0 0 9 ? * 2/2", &["0 9 * * mon-sat/2", "0 9 * * tue-sun/2"]),
        ("0 0 9 ? * MON,*/3", &["0 9 * * mon,*/3", "0 9 * * mon,mon-sun/3"]),
        ("@every 1M", &["@every 1m", "@monthly"]),
        ("0 0 6 * * *", &["0 6 * * *", "0 0 6 * *"]),
        ("0 0 9-17 * * MON-FRI", &["0 9-17 * * mon-fri", "0 0 9-17 * *"]),
        ("0 0 0 13 * 5", &["0 0 13 * +fri"]),
        ("0 0 9 1-7 * MONDAY", &["0 9 1-7 * +monday", "0 0 9 1-7 *"]),
        ("0 0 9 1 * +MON", &["0 9 1 * +mon", "0 0 9 1 *"]),
        ("*/10 * * * * *", &["@every 10s", "*/10 * * * *"]),
        ("0/30 * * * * ?", &["@every 30s"]),
        ("30 0 12 * * ?", &["0 12 * * *"]),
        ("0 15 10 * * ? 2035", &["15 10 * * *"]),
        ("cron(15 10 ? * 6L 2030-2035)", &["15 10 * * fril"]),
        ("0 3 * * * backup", &["0 3 * * *"]),
        ("daily", &["@daily"]),
        ("@minutely", &["* * * * *"]),
        ("@every 1,800s", &["@every 1h30m"]),
        ("@every 5", &["@every 1h30m"]),
        ("@every 1mo", &["@every 1h30m"]),
        ("*-*-* 02:00:00", &["30 1 * * *"]),
        ("", &["30 1 * * *"]),
    ] {
        let message = stored(written).expect_err(written);
        assert_eq!(message.split('"').skip(3).step_by(2).collect::<Vec<_>>(), forms, "{message}");
        assert!(forms.iter().all(|form| stored(form).is_ok()), "{message}");
    }
    for (written, advice) in [
        ("0 24 * * *", "the hour \"24\" is out of range. Use 0 to 23"),
        ("0 0 0/5 * *", "Use 1 to 31"),
        ("0 0 * * 1/2", "such as mon,wed,fri"),
        ("0 0 28-4/2 * *", "28-31/2,1-4/2"),
        ("0 0 * * mo", "0 to 6, or sun to sat"),
        ("0 9–17 * * *", "plain hyphen"),
        ("*/0 * * * *", "invalid step"),
        ("H/15 * * * *", "Choose a number from 0 to 59"),
        ("6~15 * * * *", "Choose a number"),
        ("? * * * *", "Write * for each minute"),
        ("0 0 0 L-3 * ?", "Write L"),
        ("0 0 * * L", "Write sat"),
        ("0, 30 * * * *", "Write lists as in 1,15"),
        ("'0 0 * * *'", "quotes"),
        ("cron(0 0 ? * 0 *)", "Use sun to sat"),
        ("@reboot", "tenure lead"),
        ("@fortnightly", "@weekly"),
        ("0 0 31 2 *", "never matches"),
        ("CRON_TZ=Asia/Tokyo @daily", "two time zones"),
    ] {
        let message = stored(written).expect_err(written);
        assert!(message.contains(advice), "{message}");
    }
}

#[test]
fn a_schedule_that_others_read_differently_has_a_warning() {
    for (written, zone, expected) in [
        ("0 0 */2 * mon", "UTC", "if both match, but Kubernetes runs it if either matches"),
        ("0 0 1 * */2", "UTC", "if both match, but Kubernetes"),
        ("0 0 1,* * mon", "UTC", "if either matches, but Kubernetes"),
        ("0 9 ? * 2-6", "UTC", "\"tue-sat\" here, but \"mon-fri\" in Quartz"),
        ("0 9 * * 6#3", "UTC", "\"sat#3\" here, but \"fri#3\" in Quartz"),
        ("0 0 6 ? * MON-FRI/2", "UTC", "is \"mon,wed,fri\" here, but Quartz ignores"),
        ("0 0 6 ? * TUE,FRI-SUN/2", "UTC", "is \"fri,sun\" here, but Quartz ignores"),
        ("0 0 6 1 JAN-DEC/6 ?", "UTC", "is \"jan,jul\" here, but Quartz ignores"),
        ("*/90 * * * *", "UTC", "means minute 0 of each hour"),
        ("*/45 * * * *", "UTC", "minute 0 and 45 of each hour"),
        ("0 */48 * * *", "UTC", "@every 48h"),
        ("5/90 * * * *", "UTC", "so it only means the first minute"),
        ("0 0 */45 * *", "UTC", "so it only means the first day"),
        ("0 0 1 */24 *", "UTC", "so it only means the first month"),
        ("0 0 * * 1-7/14", "UTC", "so it only means the first weekday"),
        ("0 0 */14 * *", "UTC", "@every 14d"),
        ("@daily", "Etc/GMT+2", "is UTC-2"),
        ("1", "EST", "no daylight saving time"),
    ] {
        let schedule = schedule(written, zone);
        assert!(matches!(schedule.warnings(), [warning] if warning.contains(expected)), "{:?}", schedule.warnings());
    }
    let plain = "0 0 */2 * *; 0 0 1-31/2 * mon; 0 0 */2 * +mon; 0 0 * * 1-5; 0 0 ? * mon#2; */30 */12 * * *; */60 */24 1 */12 *";
    for written in plain.split("; ") {
        assert_eq!(schedule(written, "Europe/Berlin").warnings(), [""; 0], "{written}");
    }
}

/// `TENURE_SEED` selects other input.
fn config() -> Config {
    let rng_seed =
        RngSeed::Fixed(std::env::var("TENURE_SEED").map_or(0, |seed| seed.parse().expect("a seed is a number")));
    Config { rng_seed, failure_persistence: None, ..Config::default() }
}

proptest::proptest! {
    #![proptest_config(config())]

    #[test]
    fn any_text_is_refused_or_stored_in_a_form_that_reads_the_same(
        written in r"(@every |cron\()?(([*?0-7lé+]|[0-9]{1,5}|sun|friday|dec)([-/,#]([0-7]|[0-9]{2}|sun)){0,2} ){0,7}\)?"
    ) {
        if let Ok(text) = stored(&written) {
            let again = text.strip_prefix("every").map_or(text.clone(), |period| format!("@every{period}"));
            proptest::prop_assert_eq!(stored(&again), Ok(text));
        }
    }
}

#[test]
fn the_page_on_schedules_shows_how_the_forms_of_others_are_read() {
    let page = include_str!("../../../docs/schedules.md");
    let section = page.split("\n## ").find(|it| it.starts_with("Kubernetes, Quartz and AWS syntax")).unwrap();
    let rows: Vec<Vec<&str>> = section.lines().map(|row| row.split(" | ").collect()).collect();
    let rows: Vec<_> = rows.iter().filter(|row| row.len() == 3 && row[1].starts_with('`')).collect();
    assert_eq!(rows.len(), 7);
    for row in rows {
        let expected = row[2].strip_prefix('`').and_then(|result| result.strip_suffix("` |"));
        assert_eq!(stored(row[1].trim_matches('`')).ok().as_deref(), expected, "{row:?}");
    }
}
