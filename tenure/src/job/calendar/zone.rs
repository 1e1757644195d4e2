//! Time zones by their names, and the name of this machine's zone.

use std::fs;
use std::io::ErrorKind;

use jiff::Timestamp;
use jiff::tz::{TimeZone, TimeZoneDatabase};

use crate::base::error::{Result, invalid};
use crate::base::system::LOCALTIME;

/// A day in January and one in July of 2030, in seconds since 1970.
const SEASONS: [i64; 2] = [1_894_665_600, 1_910_304_000];

/// The system may have only some zones. Debian 13 lacks old names such as US/Eastern, which other machines may have stored.
pub(in crate::job) fn find(name: &str) -> Result<TimeZone> {
    let zone = TimeZone::get(name).or_else(|_| TimeZoneDatabase::bundled().get(name));
    zone.ok().filter(|zone| !zone.is_unknown()).ok_or_else(|| {
        invalid(format!("there is no time zone {:?}: give a name such as Europe/Berlin or UTC", format!("{name:.64}")))
    })
}

/// A warning for the names that people often misread.
pub(in crate::job) fn warning(name: &str) -> Option<String> {
    let (offset, fix) = (name.strip_prefix("Etc/GMT").and_then(|hours| hours.parse::<i8>().ok()), "Name a place");
    match (name, offset) {
        ("EST", _) => Some(format!("the zone EST has no daylight saving time. {fix}, such as America/New_York")),
        ("MST", _) => Some(format!("the zone MST has no daylight saving time. {fix}, such as America/Denver")),
        ("localtime", _) => Some(format!(
            "the zone localtime has no real name here, so a machine in another zone would run the job a second time without a \
             warning. {fix}, such as Europe/Berlin"
        )),
        (_, Some(hours)) if hours != 0 => {
            Some(format!("the zone {name} is UTC{:+}, with the opposite sign. {fix}, such as Europe/Berlin", -hours))
        }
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
        Err(error) if error.kind() == ErrorKind::NotFound => return Ok("UTC".to_owned()),
        content => content.ok().and_then(|content| TimeZone::tzif("localtime", &content).ok()),
    };
    let offsets = |zone: &TimeZone| SEASONS.map(|day| Timestamp::from_second(day).ok().map(|day| zone.to_offset(day)));
    let is_content = |name: &&str| {
        let zone = find(name.strip_prefix("Etc/").filter(|name| *name == "UTC").unwrap_or(name));
        !name.ends_with("localtime") && content.as_ref().map(offsets) == Some(zone.map_or([None; 2], |it| offsets(&it)))
    };
    let links = [fs::read_link(localtime), fs::canonicalize(localtime)].into_iter().flatten();
    let hints: Vec<String> =
        links.map(|path| path.display().to_string()).chain(fs::read_to_string("/etc/timezone")).collect();
    let name = hints.iter().map(|hint| name_in(hint.trim())).chain(["UTC"]).find(is_content);
    name.map(str::to_owned).ok_or_else(|| {
        invalid(format!(
            "cannot find the name of the time zone in {localtime}: give one by --tz, such as Europe/Berlin"
        ))
    })
}

/// The zone's name in the path of its file.
fn name_in(path: &str) -> &str {
    let name = path.rsplit("zoneinfo/").next().unwrap_or(path);
    name.strip_prefix("posix/").unwrap_or(name)
}
