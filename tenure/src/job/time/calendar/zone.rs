//! Looks up time zones by name, and finds the name of this machine's zone.

use std::fs;
use std::io::ErrorKind;

use jiff::Timestamp;
use jiff::tz::{TimeZone, TimeZoneDatabase};

use crate::base::error::{Result, invalid};
use crate::base::system::LOCALTIME;

/// A day in January and a day in July 2030, in seconds since the Unix epoch.
const SAMPLE_DATES: [i64; 2] = [1_894_665_600, 1_910_304_000];

/// Looks up a zone in the system's database, falling back to the bundled one.
///
/// The system's may be incomplete. Debian 13 lacks old names such as US/Eastern, which other machines may have stored.
pub(in crate::job) fn find(name: &str) -> Result<TimeZone> {
    // Don't let a fuzzer's input choose which file to open.
    let of_system = if cfg!(fuzzing) { None } else { TimeZone::get(name).ok() };
    match of_system.or_else(|| TimeZoneDatabase::bundled().get(name).ok()) {
        Some(zone) if !zone.is_unknown() => Ok(zone),
        _ => {
            let shortened = format!("{name:.64}");
            Err(invalid(format!("there is no time zone {shortened:?}: use a name such as Europe/Berlin or UTC")))
        }
    }
}

/// Warns about zone names that people often misread.
pub(in crate::job) fn warning(name: &str) -> Option<String> {
    let advice = "Use a location-based zone";
    // These names invert the sign: `Etc/GMT+2` is two hours behind UTC.
    if let Some(hours) = name.strip_prefix("Etc/GMT")
        && let Ok(hours) = hours.parse::<i8>()
        && hours != 0
    {
        return Some(format!(
            "the zone {name} is UTC{:+}, with the opposite sign. {advice}, such as Europe/Berlin",
            -hours
        ));
    }

    match name {
        "EST" => Some(format!("the zone EST has no daylight saving time. {advice}, such as America/New_York")),
        "MST" => Some(format!("the zone MST has no daylight saving time. {advice}, such as America/Denver")),
        "localtime" => Some(format!(
            "the zone localtime has no real name here, so a machine in another zone would run the job a second time without a \
             warning. {advice}, such as Europe/Berlin"
        )),
        _ => None,
    }
}

/// Returns the name of the zone that programs on this machine use.
pub(in crate::job) fn of_machine() -> Result<String> {
    let Some(variable) = std::env::var_os("TZ") else { return of_localtime() };
    let variable = variable.to_string_lossy();
    // `TZ` may start with a colon, and may contain the path to a zone file instead of a name.
    match zone_name_in_path(variable.trim_start_matches(':')) {
        // An empty `TZ` means UTC, and `UTC0` is the POSIX form of UTC.
        "" | "UTC0" => Ok("UTC".to_owned()),
        path if Some(path) == LOCALTIME => of_localtime(),
        name if find(name).is_ok() => Ok(name.to_owned()),
        _ => Err(invalid(format!("TZ={variable:.64} is not a time zone: use a name such as Europe/Berlin or UTC"))),
    }
}

/// Returns the name of the zone in `/etc/localtime`.
///
/// The file contains the zone's rules but not its name, so we try each name that the system suggests, and take the
/// first whose rules match.
///
/// The file is usually a symlink whose target names the zone, but that name can be wrong. If a container mounts the
/// host's file there, the contents are the host's zone while the link still names the image's.
pub(in crate::job) fn of_localtime() -> Result<String> {
    let localtime = LOCALTIME.ok_or_else(|| {
        invalid("this system has no name for its time zone: specify one, such as Europe/Berlin or UTC")
    })?;
    let zone_in_file = match fs::read(localtime) {
        Ok(bytes) => TimeZone::tzif("localtime", &bytes).ok(),
        // A system without the file runs in UTC.
        Err(error) if error.kind() == ErrorKind::NotFound => return Ok("UTC".to_owned()),
        Err(_) => None,
    };

    if let Some(zone_in_file) = zone_in_file {
        for candidate in name_candidates(localtime) {
            let name = zone_name_in_path(candidate.trim());
            if is_name_of(name, &zone_in_file) {
                return Ok(name.to_owned());
            }
        }
    }

    Err(invalid(format!(
        "cannot find the name of the time zone in {localtime}: pass one with --tz, such as Europe/Berlin"
    )))
}

/// Returns the paths and names that might identify the zone in `localtime`, in the order we try them.
fn name_candidates(localtime: &str) -> Vec<String> {
    let mut candidates = Vec::new();
    // The file is usually a symlink to a path ending in the zone's name, which may itself be another symlink.
    if let Ok(target) = fs::read_link(localtime) {
        candidates.push(target.display().to_string());
    }
    if let Ok(last_target) = fs::canonicalize(localtime) {
        candidates.push(last_target.display().to_string());
    }
    if let Ok(name) = fs::read_to_string("/etc/timezone") {
        candidates.push(name);
    }
    candidates.push("UTC".to_owned());
    candidates
}

/// Returns `true` if the named zone has the same winter and summer offsets as `zone_in_file`. `localtime` doesn't count
/// as a name, because it means a different zone on each machine.
fn is_name_of(name: &str, zone_in_file: &TimeZone) -> bool {
    if name.ends_with("localtime") {
        return false;
    }

    let name = if name == "Etc/UTC" { "UTC" } else { name };
    let Ok(zone) = find(name) else { return false };
    let mut days = SAMPLE_DATES.into_iter().filter_map(|second| Timestamp::from_second(second).ok());
    days.all(|day| zone.to_offset(day) == zone_in_file.to_offset(day))
}

fn zone_name_in_path(path: &str) -> &str {
    let name = path.rsplit("zoneinfo/").next().unwrap_or(path);
    name.strip_prefix("posix/").unwrap_or(name)
}
