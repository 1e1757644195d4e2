//! Time zones by their names, and the name of this machine's zone.

use std::fs;
use std::io::ErrorKind;

use jiff::Timestamp;
use jiff::tz::{TimeZone, TimeZoneDatabase};

use crate::base::error::{Result, invalid};
use crate::base::system::LOCALTIME;

/// A day in January and one in July of 2030, in seconds since 1970.
const SEASONS: [i64; 2] = [1_894_665_600, 1_910_304_000];

/// The zone of that name, from the system or else from the data in this program.
///
/// The system may have only some zones. Debian 13 lacks old names such as US/Eastern, which other machines may have stored.
pub(in crate::job) fn find(name: &str) -> Result<TimeZone> {
    match TimeZone::get(name).or_else(|_| TimeZoneDatabase::bundled().get(name)) {
        Ok(zone) if !zone.is_unknown() => Ok(zone),
        _ => {
            let shortened = format!("{name:.64}");
            Err(invalid(format!("there is no time zone {shortened:?}: give a name such as Europe/Berlin or UTC")))
        }
    }
}

/// A warning for the names that people often misread.
pub(in crate::job) fn warning(name: &str) -> Option<String> {
    let fix = "Name a place";
    if let Some(hours) = name.strip_prefix("Etc/GMT")
        && let Ok(hours) = hours.parse::<i8>()
        && hours != 0
    {
        return Some(format!(
            "the zone {name} is UTC{:+}, with the opposite sign. {fix}, such as Europe/Berlin",
            -hours
        ));
    }
    match name {
        "EST" => Some(format!("the zone EST has no daylight saving time. {fix}, such as America/New_York")),
        "MST" => Some(format!("the zone MST has no daylight saving time. {fix}, such as America/Denver")),
        "localtime" => Some(format!(
            "the zone localtime has no real name here, so a machine in another zone would run the job a second time without a \
             warning. {fix}, such as Europe/Berlin"
        )),
        _ => None,
    }
}

/// The name of the zone that programs on this machine use.
#[cfg(feature = "internals")]
pub(in crate::job) fn of_machine() -> Result<String> {
    let Some(variable) = std::env::var_os("TZ") else { return of_localtime() };
    let variable = variable.to_string_lossy();
    match name_in(variable.trim_start_matches(':')) {
        "" | "UTC0" => Ok("UTC".to_owned()),
        path if Some(path) == LOCALTIME => of_localtime(),
        name if find(name).is_ok() => Ok(name.to_owned()),
        _ => Err(invalid(format!("TZ={variable:.64} names no time zone: give a name such as Europe/Berlin or UTC"))),
    }
}

/// The name of the zone in `/etc/localtime`.
///
/// The file's content decides. A container that mounts its host's file there keeps the link and the name of its image.
pub(in crate::job) fn of_localtime() -> Result<String> {
    let localtime = LOCALTIME
        .ok_or_else(|| invalid("this system has no name for its time zone: give one, such as Europe/Berlin or UTC"))?;
    let content = match fs::read(localtime) {
        Ok(bytes) => TimeZone::tzif("localtime", &bytes).ok(),
        Err(error) if error.kind() == ErrorKind::NotFound => return Ok("UTC".to_owned()),
        Err(_) => None,
    };
    if let Some(content) = content {
        for hint in hints(localtime) {
            let name = name_in(hint.trim());
            if is_name_of(name, &content) {
                return Ok(name.to_owned());
            }
        }
    }
    Err(invalid(format!(
        "cannot find the name of the time zone in {localtime}: give one by --tz, such as Europe/Berlin"
    )))
}

/// The paths and names that may say which zone is in the file `localtime`, in the order in which we try them.
fn hints(localtime: &str) -> Vec<String> {
    let mut hints = Vec::new();
    if let Ok(target) = fs::read_link(localtime) {
        hints.push(target.display().to_string());
    }
    if let Ok(last_target) = fs::canonicalize(localtime) {
        hints.push(last_target.display().to_string());
    }
    if let Ok(name) = fs::read_to_string("/etc/timezone") {
        hints.push(name);
    }
    hints.push("UTC".to_owned());
    hints
}

/// Whether the name is a real one, and its zone has the same offsets as `content` in winter and in summer.
fn is_name_of(name: &str, content: &TimeZone) -> bool {
    if name.ends_with("localtime") {
        return false;
    }
    let name = if name == "Etc/UTC" { "UTC" } else { name };
    let Ok(zone) = find(name) else { return false };
    let mut days = SEASONS.into_iter().filter_map(|second| Timestamp::from_second(second).ok());
    days.all(|day| zone.to_offset(day) == content.to_offset(day))
}

/// The zone's name in the path of its file.
fn name_in(path: &str) -> &str {
    let name = path.rsplit("zoneinfo/").next().unwrap_or(path);
    name.strip_prefix("posix/").unwrap_or(name)
}
