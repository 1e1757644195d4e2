//! Since when has a server kept everything that it acknowledged? A quorum does not count the vote of a node that may have
//! forgotten a lock.
//!
//! | event | how it is noticed | what may be lost |
//! | --- | --- | --- |
//! | restart without `appendfsync always` | `run_id` and `uptime_in_seconds` in `INFO` | the last writes |
//! | start with an empty disk | the *marker* is missing, a key that each node of a quorum has | everything |
//! | failover | the server was a replica, and has the marker of another one; or it started before this client's last connection | the last writes |
//!
//! A restart ends all connections, so the answers at the beginning of a connection are valid for all of it.

use redis::{Cmd, Value};

use crate::base::error::Result;
use crate::record::Micros;
use crate::store::builtin::redis::errors;

/// One run of a server process, as seen at the beginning of a connection.
#[derive(Clone, Debug, Default)]
pub(crate) struct Run {
    /// The server's `run_id`; empty if this user may not ask for it.
    id: String,
    /// The server's clock.
    now: Micros,
    /// When the process started, rounded up to a second; `now` if this user may not ask.
    started: Micros,
    /// Whether the server writes to disk before it replies.
    durable: bool,
    marker: Option<Marker>,
    /// When this client noticed a failover to this run; zero without one.
    taken_over: Micros,
}

/// The value of the marker: since when the data is complete, and the `run_id` of the server that wrote the marker.
#[derive(Clone, Debug, Default)]
struct Marker {
    since: Micros,
    run: String,
}

impl Run {
    /// The questions for a new connection. `marker` is the marker's key.
    pub(crate) fn questions(marker: Option<&str>) -> Vec<Cmd> {
        let mut questions = vec![
            redis::cmd("TIME"),
            redis::cmd("INFO").arg("server").take(),
            redis::cmd("INFO").arg("persistence").take(),
            redis::cmd("INFO").arg("replication").take(),
            // Before Redis 7.0 it takes only one argument. This pattern also finds `no-appendfsync-on-rewrite`.
            redis::cmd("CONFIG").arg("GET").arg("*appendfsync*").take(),
        ];
        questions.extend(marker.map(|key| redis::cmd("GET").arg(key).take()));
        questions
    }

    /// Reads the answers of `server`. If this user may not ask, the server counts as one that has just lost everything.
    ///
    /// # Errors
    ///
    /// If the server is loading its data, or busy with a script. Then it refuses the questions.
    pub(crate) fn of(server: &str, answers: &[Value]) -> Result<Self> {
        if let Some(Value::ServerError(error)) = answers.last()
            && matches!(error.code(), "LOADING" | "BUSY")
        {
            return Err(errors::refused(server, "connecting", error));
        }
        let [time, server, persistence, replication, fsync, marker @ ..] = answers else { return Ok(Self::default()) };
        let (seconds, micros): (u64, u64) = redis::from_redis_value_ref(time).unwrap_or_default();
        let now = seconds * 1_000_000 + micros;
        let text = |value| redis::from_redis_value_ref::<String>(value).unwrap_or_default();
        let (server, persistence, replication) = (text(server), text(persistence), text(replication));
        let uptime = field(&server, "uptime_in_seconds").and_then(|text| text.parse::<u64>().ok()).unwrap_or(0);
        let fsync: Vec<(String, String)> = redis::from_redis_value_ref(fsync).unwrap_or_default();
        let marker: Option<String> = marker.first().and_then(|value| redis::from_redis_value_ref(value).ok());
        let marker = marker.and_then(|text| Marker::read(&text));
        let id = field(&server, "run_id").unwrap_or_default().to_owned();
        // The master that this process followed until it became one itself. A restart with AOF sets it to zeros. After one from an
        // RDB file, the server may count as one that has taken over, which errs on the safe side.
        let was_replica = field(&replication, "master_replid2").is_none_or(|id| id.contains(|digit| digit != '0'));
        let has_taken_over = was_replica && marker.as_ref().is_some_and(|marker| marker.run != id);
        Ok(Self {
            id,
            now,
            started: now.saturating_sub(uptime.saturating_sub(1) * 1_000_000),
            durable: field(&persistence, "aof_enabled") == Some("1")
                && fsync.iter().any(|(name, when)| name == "appendfsync" && when == "always")
                && !fsync.iter().any(|(name, on)| name == "no-appendfsync-on-rewrite" && on == "yes"),
            marker,
            taken_over: if has_taken_over { now } else { 0 },
        })
    }

    /// The command that writes the marker, if it is missing or older than a failover. A new server has lost nothing, so its
    /// marker says 0.
    pub(crate) fn mark(&mut self, key: &str, is_new: bool) -> Option<Cmd> {
        let since = match &self.marker {
            _ if is_new => 0,
            None => self.now,
            Some(marker) if marker.since < self.taken_over => self.taken_over,
            Some(_) => return None,
        };
        let marker = Marker { since, run: self.id.clone() };
        let mut command = redis::cmd("SET");
        command.arg(key).arg(format!("{} {}", marker.since, marker.run));
        if !is_new && self.marker.is_none() {
            command.arg("NX");
        }
        self.marker = Some(marker);
        Some(command)
    }

    /// The time in the marker, if this run wrote it.
    pub(crate) fn marked_since(&self) -> Option<Micros> {
        self.marker.as_ref().filter(|marker| !self.id.is_empty() && marker.run == self.id).map(|marker| marker.since)
    }

    /// Whether both are the same run.
    pub(crate) fn is(&self, other: &Self) -> bool {
        self.id == other.id
    }

    /// Compares this run with the one of the client's last connection, to notice a failover.
    pub(crate) fn after(self, before: &Self) -> Self {
        let failed_over = !before.id.is_empty() && !self.is(before) && self.started < before.now;
        let taken_over = match failed_over {
            true => self.now,
            false if self.is(before) => before.taken_over,
            false => self.taken_over,
        };
        Self { taken_over, ..self }
    }

    /// Since when the server has kept everything, by its own clock.
    pub(crate) fn kept_since(&self) -> Micros {
        let Some(marker) = &self.marker else { return self.now };
        let since = match self.marked_since() {
            Some(since) => since,
            None if self.durable => marker.since,
            None => self.started,
        };
        since.max(self.taken_over)
    }
}

impl Marker {
    fn read(text: &str) -> Option<Self> {
        let (since, run) = text.split_once(' ')?;
        Some(Self { since: since.parse().ok()?, run: run.to_owned() })
    }
}

fn field<'a>(info: &'a str, name: &str) -> Option<&'a str> {
    info.lines().find_map(|line| line.strip_prefix(name)?.strip_prefix(':'))
}

#[cfg(test)]
mod tests {
    use super::*;

    const NOW: Micros = 100_000_007;

    fn run(id: &str, uptime: u64, aof: u8, fsync: &str, marker: Option<&str>) -> Run {
        let text = |text: String| Value::BulkString(text.into());
        let of_map = |name: &str, value: &str| (text(name.into()), text(value.into()));
        let answers = [
            Value::Array(vec![text("100".into()), text("7".into())]),
            text(format!("# Server\r\nrun_id:{id}\r\nuptime_in_seconds:{uptime}\r\n")),
            text(format!("# Persistence\r\naof_enabled:{aof}\r\n")),
            text("# Replication\r\nmaster_replid2:0000\r\n".into()),
            Value::Map(vec![of_map("appendfsync", fsync)]),
            marker.map_or(Value::Nil, |marker| text(marker.into())),
        ];
        Run::of("", &answers).unwrap()
    }

    #[test]
    fn data_is_complete_since_the_marker_the_start_or_a_failover() {
        let (new, none) = (Some("0 a"), Run::default());
        let before = Run { now: NOW - 10_000_000, ..run("a", 30, 1, "always", new) };
        for (what, run, before, since) in [
            ("no marker", run("a", 30, 1, "always", None), &none, NOW),
            ("a marker of this run", run("a", 30, 0, "no", new), &none, 0),
            ("a restart with everything on disk", run("b", 5, 1, "always", Some("9 a")), &before, 9),
            ("a restart that may have lost the last second", run("b", 5, 1, "everysec", new), &before, NOW - 4_000_000),
            ("a restart without a disk", run("b", 5, 0, "always", new), &before, NOW - 4_000_000),
            ("a failover", run("b", 30, 1, "always", new), &before, NOW),
        ] {
            assert_eq!(run.after(before).kept_since(), since, "{what}");
        }
    }

    #[test]
    fn a_server_that_refuses_to_answer_counts_as_new() {
        let denied = || Value::Nil;
        let time = || Value::Array(vec![Value::BulkString("100".into()), Value::BulkString("7".into())]);
        for marker in [Value::Nil, Value::BulkString("0 ".into())] {
            let run = Run::of("", &[time(), denied(), denied(), denied(), denied(), marker]).unwrap();
            assert_eq!(run.kept_since(), NOW);
        }
    }
}
