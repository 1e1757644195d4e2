//! Checks how far a server's clock is from this machine's.
//!
//! A server reads its clock between our request and its answer. We assume the middle, so the error is half the round trip.

use std::time::{Duration, UNIX_EPOCH};

use tenure::Error;
use tenure::internals::{RedisValue, Session};

use super::finding::{Findings, Level};
use crate::shared::{clock, duration};

/// How often a server is asked. The fastest answer counts.
const TRIES: usize = 5;
/// From when on a difference is a note, and from when on a warning, in microseconds. Two servers that differ by twice as much
/// cannot both be close to this machine.
const NOTE: i64 = 100_000;
const WARNING: i64 = 500_000;

/// Checks nothing if this user may not ask for the time.
pub(super) async fn check(session: &Session, findings: &mut Findings) -> Result<(), Error> {
    let mut best = (i64::MAX, 0);
    for _ in 0..TRIES {
        let (sent, start) = (clock::wall(), clock::now());
        let answer = session.ask(&["TIME"]).await?;
        let half = ((clock::now() - start) / 2).as_micros() as i64;
        let [seconds, micros] = answer.items() else { return Ok(()) };
        let number = |answer: &RedisValue| answer.text().parse::<i64>().unwrap_or(0);
        let theirs = number(seconds) * 1_000_000 + number(micros);
        let ours = sent.duration_since(UNIX_EPOCH).unwrap_or_default().as_micros() as i64 + half;
        best = best.min((half + 1, theirs - ours));
    }
    let (error, offset) = best;
    judge(offset, error, findings);
    Ok(())
}

/// `offset` is how far the server's clock is ahead, in microseconds. It is at most `error` higher or lower.
fn judge(offset: i64, error: i64, findings: &mut Findings) {
    let text = |micros: i64| duration::text(Duration::from_micros(micros.unsigned_abs()));
    let side = if offset < 0 { "behind" } else { "ahead of" };
    let found = format!("{} {side} this machine's clock, ± {}", text(offset), text(error));
    let difference = offset.abs() - error;
    if difference <= NOTE {
        return findings.ok("clock", found);
    }
    let level = if difference <= WARNING { Level::Note } else { Level::Warning };
    let why = "Locks expire correctly anyway. But after a failover or a loss of data, fences only keep rising if the clocks \
               of the servers differ by less than the failover took.";
    let fix = ["run NTP on all machines: `chronyc tracking` or `timedatectl timesync-status` shows its state"];
    findings.add(level, "clock", found, why, &fix);
}

#[cfg(test)]
mod tests {
    use super::*;

    #[test]
    fn a_difference_that_may_be_the_networks_is_ignored() {
        for (offset, error, expected) in [
            (0, 100, Level::Ok),
            (-100_000, 1, Level::Ok),
            (200_000, 150_000, Level::Ok),
            (-200_000, 1_000, Level::Note),
            (500_500, 1_000, Level::Note),
            (60_000_000, 1_000, Level::Warning),
            (-502_000, 1_000, Level::Warning),
        ] {
            let mut findings = Findings::default();
            judge(offset, error, &mut findings);
            assert_eq!(findings.worst(), expected, "{offset} ± {error}");
        }
    }
}
