//! Determines since when a server has kept every acknowledged write. A quorum ignores the vote of a node that may
//! have forgotten a lock, and other stores [hold back](ServerRun::hold_back) its first grants.
//!
//! | event | how it is noticed | what may be lost |
//! | --- | --- | --- |
//! | restart without `appendfsync always` | `run_id` and `uptime_in_seconds` in `INFO` | the last writes |
//! | start with an empty disk | the *marker* is missing, a key that each node of a quorum has | everything |
//! | failover | the server was a replica, and has the marker of another one; or it started before this client's last connection | the last writes |
//!
//! A *run* is the life of one server process, from its start to its end. The marker's value says since when the
//! server's data is complete, and which run wrote the marker.
//!
//! A restart ends all connections, so the replies at the start of a connection stay valid for its lifetime.

use std::time::Duration;

use redis::{Cmd, Value};

use crate::base::env::Env;
use crate::base::error::{Error, ErrorKind, Result};
use crate::record::Micros;
use crate::store::builtin::redis::errors;
use crate::store::shared::Incarnation;

const SECOND: Micros = 1_000_000;
/// How long grants are held back after a restart that may have lost locks. A holder reconnects within 400 ms, finds out
/// that it lost the lock, and has the rest of this time to stop.
const HOLD_BACK: Duration = Duration::from_secs(2);
/// A cluster master replies `CLUSTERDOWN` for this long after starting, so holders can't find out they lost a lock.
const CLUSTER_START: Duration = Duration::from_secs(2);
/// The default TTL. Once a server has been reachable for this long, holders from before its restart have reconnected,
/// or given up on their own.
pub(crate) const OLD_ENOUGH: Duration = Duration::from_secs(30);

/// One run of a server process, as seen when a connection starts.
#[derive(Clone, Debug, Default)]
pub(crate) struct ServerRun {
    /// The server's `run_id`, or empty if we aren't allowed to read it.
    id: String,
    /// The replication ID. `None` until the first replica attaches, since that changes the ID.
    history: Option<String>,
    /// The replication ID it followed before being promoted.
    former_history: Option<String>,
    /// The server's clock.
    now: Micros,
    /// When the process started, rounded up to a second, or `now` if we aren't allowed to ask.
    started: Micros,
    /// A lower bound on the uptime, if the server reports it.
    age: Option<Duration>,
    is_in_cluster: bool,
    /// Whether the server writes to disk before it replies.
    is_durable: bool,
    /// Whether the server says that it has no append-only file.
    lacks_log: bool,
    marker: Option<Marker>,
    /// When this client noticed a failover to this run, if there was one.
    taken_over_at: Option<Micros>,
}

/// The marker's value: since when the data has been complete, and the `run_id` that wrote it.
#[derive(Clone, Debug, Default)]
struct Marker {
    since: Micros,
    run_id: String,
}

impl ServerRun {
    /// The commands whose replies [`of`](Self::of) parses. With `marker_key`, the last one reads the marker.
    pub(crate) fn questions(marker_key: Option<&str>) -> Vec<Cmd> {
        let mut questions = vec![
            redis::cmd("TIME"),
            redis::cmd("INFO").arg("server").take(),
            redis::cmd("INFO").arg("persistence").take(),
            redis::cmd("INFO").arg("replication").take(),
            // Before Redis 7.0, `CONFIG GET` takes only one argument, so use a pattern that matches both `appendfsync`
            // and `no-appendfsync-on-rewrite`.
            redis::cmd("CONFIG").arg("GET").arg("*appendfsync*").take(),
        ];
        if let Some(key) = marker_key {
            questions.push(redis::cmd("GET").arg(key).take());
        }
        questions
    }

    /// Picks the `INFO server` reply from the replies to [`questions`](Self::questions).
    pub(crate) fn server_info(answers: &[Value]) -> &Value {
        &answers[1]
    }

    /// Picks the `INFO replication` reply from the replies to [`questions`](Self::questions).
    pub(crate) fn replication_info(answers: &[Value]) -> &Value {
        &answers[3]
    }

    /// Parses the replies to [`questions`](Self::questions). Rejected or missing ones get defaults that treat the
    /// server as having just lost everything. Fails if the server is loading its data or busy with a script.
    pub(crate) fn of(server: &str, answers: &[Value]) -> Result<Self> {
        // A loading server still replies to `INFO`, but rejects the final `GET` of the marker.
        if let Some(Value::ServerError(error)) = answers.last()
            && matches!(error.code(), "LOADING" | "BUSY")
        {
            return Err(errors::refused(server, "connecting", error));
        }

        let Some((answers_about_server, answers_about_marker)) = answers.split_first_chunk::<5>() else {
            // Replies are missing, so we can't tell what the server has kept.
            return Ok(Self::default());
        };
        let [time, server_info, persistence_info, replication_info, fsync_settings] = answers_about_server;
        let marker_answer = answers_about_marker.first();
        // A cluster node replies to that `GET` with `CLUSTERDOWN` instead. A connection that started now would use up
        // its hold-back while no holder can find out that it lost its lock.
        if field(persistence_info, "loading").is_some_and(|loading| loading == "1") {
            let message = format!("connecting: Redis at {server} is still loading its data. Try again later");
            return Err(Error::new(ErrorKind::Unavailable, message));
        }

        let (seconds, micros): (u64, u64) = redis::from_redis_value_ref(time).unwrap_or_default();
        let now = match time {
            // A proxy is replying for a server that is down. Time 0 would claim that the server never lost anything.
            Value::ServerError(error) if errors::may_have_run(error) => Env::system().wall(),
            _ => seconds * SECOND + micros,
        };
        let id = field(server_info, "run_id").unwrap_or_default();
        let uptime: Option<u64> = field(server_info, "uptime_in_seconds").and_then(|text| text.parse().ok());
        // Uptime is in whole seconds, so it may be overstated by up to one.
        let certain_uptime = uptime.unwrap_or(0).saturating_sub(1) * SECOND;
        // Uptime increments whenever the server's clock starts a new second. `TIME` may be from the previous one.
        let time_of_info: Option<Micros> = field(server_info, "server_time_usec").and_then(|text| text.parse().ok());
        let part_of_second = time_of_info.unwrap_or(0) % SECOND;
        let age = uptime.map(|seconds| if seconds == 0 { 0 } else { certain_uptime + part_of_second });

        let marker = marker_answer.and_then(Marker::read);
        // Replicas copy their master's marker, so a former replica with another run's marker took over in a failover.
        let has_marker_of_other_run = marker.as_ref().is_some_and(|marker| marker.run_id != id);
        let has_taken_over = may_have_been_replica(replication_info) && has_marker_of_other_run;
        let has_history = field(replication_info, "repl_backlog_active").is_some_and(|active| active == "1");
        Ok(Self {
            id,
            history: field(replication_info, "master_replid").filter(|_| has_history),
            former_history: field(replication_info, "master_replid2")
                .filter(|_| may_have_been_replica(replication_info)),
            now,
            started: now.saturating_sub(certain_uptime),
            age: age.map(Duration::from_micros),
            // Valkey 8 and later use the second name.
            is_in_cluster: ["redis_mode", "server_mode"]
                .iter()
                .any(|name| field(server_info, name).is_some_and(|mode| mode == "cluster")),
            is_durable: is_durable(persistence_info, fsync_settings),
            lacks_log: field(persistence_info, "aof_enabled").is_some_and(|value| value == "0"),
            marker,
            taken_over_at: if has_taken_over { Some(now) } else { None },
        })
    }

    /// Gives this run a new marker and returns the command that stores it, if the server `is_new` (has never granted a
    /// lock), has no marker, or has one that predates a failover.
    pub(crate) fn prepare_new_marker(&mut self, key: &str, is_new: bool) -> Option<Cmd> {
        let complete_since = if is_new {
            // A new server had no locks to lose. Time 0 means that its data has always been complete.
            0
        } else {
            match (&self.marker, self.taken_over_at) {
                // The marker is gone, so everything before now may be too.
                (None, _) => self.now,
                // A failover since the marker's time may have lost the last writes.
                (Some(marker), Some(taken_over_at)) if marker.since < taken_over_at => taken_over_at,
                (Some(_), _) => return None,
            }
        };

        let marker = Marker { since: complete_since, run_id: self.id.clone() };
        let mut command = redis::cmd("SET");
        command.arg(key).arg(format!("{} {}", marker.since, marker.run_id));
        if !is_new && self.marker.is_none() {
            // Don't overwrite a marker that another client has written in the meantime.
            command.arg("NX");
        }

        self.marker = Some(marker);
        Some(command)
    }

    /// The time in the marker, if this run wrote it.
    pub(crate) fn time_in_own_marker(&self) -> Option<Micros> {
        let marker = self.marker.as_ref()?;
        self.has_written(marker).then_some(marker.since)
    }

    fn has_written(&self, marker: &Marker) -> bool {
        !self.id.is_empty() && marker.run_id == self.id
    }

    /// The server's `run_id`, or empty if we aren't allowed to read it.
    pub(crate) fn id(&self) -> &str {
        &self.id
    }

    /// Without a `run_id`, every connection counts as a new process.
    pub(crate) fn incarnation(&self) -> Incarnation {
        let id = self.id.get(..16).and_then(|digits| u64::from_str_radix(digits, 16).ok());
        // Uptime counts from the start of the second in which the process began, so this is the end of that second.
        let started = if self.started < self.now { self.started - self.started % SECOND } else { self.now };
        Incarnation { id: id.unwrap_or(self.now), started_without_log: self.lacks_log.then_some(started) }
    }

    /// Whether this server was a replica of `master`, or of any master if that one's history is unknown.
    pub(crate) fn may_have_replicated(&self, master: &Self) -> bool {
        self.former_history.is_some() && (master.history.is_none() || master.history == self.former_history)
    }

    pub(crate) fn is_same_as(&self, other: &Self) -> bool {
        self.id == other.id
    }

    /// Records a failover if one has happened since `before`, the run that the client's last connection reached.
    pub(crate) fn with_failover_since(self, before: &Self) -> Self {
        if self.is_same_as(before) {
            return Self { taken_over_at: before.taken_over_at, ..self };
        }

        // This is a different process. A restarted one would have started after our last connection began, so an older
        // one must be another server that took over.
        let is_last_run_known = !before.id.is_empty();
        let has_taken_over = is_last_run_known && self.started < before.now;
        if has_taken_over { Self { taken_over_at: Some(self.now), ..self } } else { self }
    }

    /// How long to hold back grants from the start of this connection, so that a holder whose lock the server forgot
    /// can stop first. `before` is the run last seen at this address, and `is_local` means that the address is one of
    /// this machine's usual ones. `outage` is how long this client has just been failing to connect.
    ///
    /// The server's persistence settings don't matter, because it may have started without its files.
    pub(crate) fn hold_back(&self, before: &Self, is_local: bool, outage: Duration) -> Duration {
        let Some(age) = self.age else { return Duration::ZERO };

        let length = if self.is_in_cluster { CLUSTER_START + HOLD_BACK } else { HOLD_BACK };
        let has_seen_other_run = !before.id.is_empty() && !self.is_same_as(before);
        if has_seen_other_run {
            // Holders probably couldn't connect during the outage either, while the server was loading its data or had
            // no route. A server that was already old before it has taken over in a failover.
            let age_before_outage = age.saturating_sub(outage);
            if age_before_outage < OLD_ENOUGH { length } else { Duration::ZERO }
        } else if is_local {
            // A new server looks exactly like one that has lost everything. A local one is probably for a test.
            Duration::ZERO
        } else {
            length.saturating_sub(age)
        }
    }

    /// The time on the server's clock after which it definitely hasn't lost a write.
    pub(crate) fn kept_since(&self) -> Micros {
        // Without a marker, the server may have lost everything just now.
        let Some(marker) = &self.marker else { return self.now };

        // Unless this run is known to have written the marker, the server may have restarted since.
        let may_have_restarted = !self.has_written(marker);
        let may_have_lost_writes_in_restart = may_have_restarted && !self.is_durable;
        let complete_since = if may_have_lost_writes_in_restart { self.started } else { marker.since };
        match self.taken_over_at {
            // A failover may have lost the writes before it, even on a durable server.
            Some(taken_over_at) => complete_since.max(taken_over_at),
            None => complete_since,
        }
    }
}

impl Marker {
    fn read(answer: &Value) -> Option<Self> {
        let text: String = redis::from_redis_value_ref(answer).ok()?;
        let (since, run_id) = text.split_once(' ')?;
        Some(Self { since: since.parse().ok()?, run_id: run_id.to_owned() })
    }
}

/// Whether the server process used to be a replica, or doesn't say.
///
/// `master_replid2` identifies the master it followed until its promotion. A restart with AOF zeroes it. After a
/// restart from an RDB file, the server may be treated as having taken over, which errs on the safe side.
fn may_have_been_replica(replication_info: &Value) -> bool {
    let Some(former_master) = field(replication_info, "master_replid2") else { return true };
    former_master.chars().any(|digit| digit != '0')
}

fn is_durable(persistence_info: &Value, fsync_settings: &Value) -> bool {
    let settings: Vec<(String, String)> = redis::from_redis_value_ref(fsync_settings).unwrap_or_default();
    let is_set = |name: &str, value: &str| settings.iter().any(|(key, set_to)| key == name && set_to == value);
    let has_aof = field(persistence_info, "aof_enabled").is_some_and(|value| value == "1");
    has_aof && is_set("appendfsync", "always") && !is_set("no-appendfsync-on-rewrite", "yes")
}

/// The value of a `name:value` line in an `INFO` reply.
pub(super) fn field(info: &Value, name: &str) -> Option<String> {
    let text: String = redis::from_redis_value_ref(info).ok()?;
    let value = text.lines().find_map(|line| line.strip_prefix(name)?.strip_prefix(':'))?;
    Some(value.to_owned())
}

#[cfg(test)]
mod tests {
    use super::*;

    const NOW: Micros = 100_000_007;

    fn run(id: &str, uptime: u64, aof: u8, fsync: &str, marker: Option<&str>) -> ServerRun {
        let text = |text: String| Value::BulkString(text.into());
        let of_map = |name: &str, value: &str| (text(name.into()), text(value.into()));
        let answers = [
            Value::Array(vec![text("100".into()), text("7".into())]),
            text(format!("# Server\r\nrun_id:{id}\r\nserver_time_usec:{NOW}\r\nuptime_in_seconds:{uptime}\r\n")),
            text(format!("# Persistence\r\naof_enabled:{aof}\r\n")),
            text("# Replication\r\nmaster_replid2:0000\r\n".into()),
            Value::Map(vec![of_map("appendfsync", fsync)]),
            marker.map_or(Value::Nil, |marker| text(marker.into())),
        ];
        ServerRun::of("", &answers).unwrap()
    }

    #[test]
    fn data_is_complete_since_the_marker_the_start_or_a_failover() {
        let new = Some("0 a");
        let none = ServerRun::default();
        let before = ServerRun { now: NOW - 10_000_000, ..run("a", 30, 1, "always", new) };
        for (what, run, before, since) in [
            ("no marker", run("a", 30, 1, "always", None), &none, NOW),
            ("a marker of this run", run("a", 30, 0, "no", new), &none, 0),
            ("a restart with everything on disk", run("b", 5, 1, "always", Some("9 a")), &before, 9),
            ("a restart that may have lost the last second", run("b", 5, 1, "everysec", new), &before, NOW - 4_000_000),
            ("a restart without a disk", run("b", 5, 0, "always", new), &before, NOW - 4_000_000),
            ("a failover", run("b", 30, 1, "always", new), &before, NOW),
        ] {
            assert_eq!(run.with_failover_since(before).kept_since(), since, "{what}");
        }
    }

    /// A server with no marker, whose `TIME` is the last microsecond of a second.
    fn run_with_info(server_info: &str, persistence_info: &str) -> Result<ServerRun> {
        let text = |text: &str| Value::BulkString(text.replace(' ', "\r\n").into());
        let time = Value::Array(vec![text("100"), text("999999")]);
        ServerRun::of("", &[time, text(server_info), text(persistence_info), Value::Nil, Value::Nil, Value::Nil])
    }

    #[test]
    fn a_second_that_begins_between_two_answers_does_not_shorten_the_hold_back() {
        for server_info in ["server_time_usec:101000000 uptime_in_seconds:2", "uptime_in_seconds:2"] {
            let run = run_with_info(server_info, "").unwrap();
            assert_eq!(
                run.hold_back(&ServerRun::default(), false, Duration::ZERO),
                Duration::from_secs(1),
                "{server_info}"
            );
        }
    }

    #[test]
    fn a_server_that_is_loading_its_data_is_unavailable_even_if_it_refuses_no_question() {
        assert_eq!(run_with_info("", "loading:1 async_loading:0").unwrap_err().kind(), ErrorKind::Unavailable);
        assert!(run_with_info("", "loading:0 async_loading:1").is_ok());
    }

    #[test]
    fn grants_are_held_back_on_a_young_server_that_may_have_lost_data() {
        let none = ServerRun::default();
        let before = run("a", 100, 0, "no", None);
        let stock = |uptime| run("b", uptime, 0, "everysec", None);
        for (what, run, before, is_local, micros) in [
            ("a first connection", stock(0), &none, false, 2_000_000),
            ("a first connection after a second", stock(2), &none, false, 999_993),
            ("a first connection after two seconds", stock(3), &none, false, 0),
            ("a first connection to a local server", stock(0), &none, true, 0),
            ("a restart of a local server", stock(0), &before, true, 2_000_000),
            ("a restart with a slow load", stock(20), &before, false, 2_000_000),
            ("a restart in a cluster", ServerRun { is_in_cluster: true, ..stock(0) }, &before, false, 4_000_000),
            ("a restart long ago", stock(31), &before, false, 0),
            ("a restart that may have lost a second", run("b", 0, 1, "everysec", None), &before, false, 2_000_000),
            ("a restart that may have lost the disk", run("b", 0, 1, "always", None), &before, false, 2_000_000),
            ("a server without INFO", ServerRun::default(), &none, false, 0),
        ] {
            assert_eq!(run.hold_back(before, is_local, Duration::ZERO), Duration::from_micros(micros), "{what}");
        }
    }

    #[test]
    fn the_time_for_which_a_restarted_server_was_unreachable_does_not_count() {
        let before = run("a", 100, 0, "no", None);
        for (what, uptime, outage, is_held_back) in [
            ("a route that returns late", 32, 32, true),
            ("a route that returns an hour late", 3_600, 3_590, true),
            ("a failover to a replica", 3_600, 40, false),
        ] {
            let wait = run("b", uptime, 0, "no", None).hold_back(&before, false, Duration::from_secs(outage));
            assert_eq!(wait, if is_held_back { HOLD_BACK } else { Duration::ZERO }, "{what}");
        }
    }

    #[test]
    fn a_server_for_which_a_proxy_answers_counts_as_new() {
        let before = Env::system().wall();
        let failure = redis::parse_redis_value(b"-no upstream host\r\n").unwrap();
        assert!(ServerRun::of("", &vec![failure; 6]).unwrap().kept_since() >= before);
    }

    #[test]
    fn a_server_that_refuses_to_answer_counts_as_new() {
        let denied = || Value::Nil;
        let time = || Value::Array(vec![Value::BulkString("100".into()), Value::BulkString("7".into())]);
        for marker in [Value::Nil, Value::BulkString("0 ".into())] {
            let run = ServerRun::of("", &[time(), denied(), denied(), denied(), denied(), marker]).unwrap();
            assert_eq!(run.kept_since(), NOW);
        }
    }
}
