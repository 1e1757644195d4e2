//! Questions to the servers and the operating system, which show that a fault has had its effect.

use std::time::{SystemTime, UNIX_EPOCH};

use testkit::Redis;

use crate::deployment::Servers;

/// The state that a server reports.
pub(crate) fn info(server: &Redis, section: &str, field: &str) -> String {
    // A Sentinel closes the connections of a server when it changes that server's role, so ask a second time.
    let info = server.try_command(&["INFO", section]).unwrap_or_else(|_| server.command(&["INFO", section]));
    let value = info.lines().find_map(|line| line.strip_prefix(field)?.strip_prefix(':'));
    value.unwrap_or_default().trim().to_owned()
}

/// The keys that never expire. It asks for each, because within a cluster a script may not look at all.
pub(crate) fn eternal(server: &Redis) -> Vec<String> {
    let all = server.command(&["KEYS", "*"]);
    let stays = |name: &str| {
        name == "tenure:quorum" || ["tenure:clock", "tenure:note"].iter().any(|start| name.starts_with(start))
    };
    let names = all.lines().filter(|line| !line.starts_with(['*', '$']) && !stays(line));
    names.filter(|name| server.command(&["PTTL", name]).trim() == ":-1").map(str::to_owned).collect()
}

/// By how many microseconds a server's clock is ahead.
pub(crate) fn offset(servers: &Servers, n: usize) -> i64 {
    let told = if let Servers::Postgres(servers) = servers {
        servers[n].psql("SELECT tenure_now()").parse().expect("it is a number")
    } else {
        let time = servers.redis()[n].command(&["TIME"]);
        time.lines().filter_map(|line| line.parse::<i64>().ok()).fold(0, |seconds, micros| seconds * 1_000_000 + micros)
    };
    told - SystemTime::now().duration_since(UNIX_EPOCH).expect("it is after 1970").as_micros() as i64
}

/// `T` for a process that is stopped.
pub(crate) fn state(pid: u32) -> char {
    let stat = std::fs::read_to_string(format!("/proc/{pid}/stat")).unwrap_or_default();
    stat.rsplit_once(") ").and_then(|(_, rest)| rest.chars().next()).unwrap_or('?')
}
