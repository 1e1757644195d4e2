//! How many operations of one lane may be under way at one node. It has no mutex, and reads no clock.

use std::time::Duration;

use crate::base::env::Moment;
use crate::base::key::Key;

/// The smallest size, and the first. So many operations must not time out even if the store serves one in each 40 ms.
const LEAST: usize = 8;
const FIRST: usize = 32;
/// A full window has stalled if no answer comes for so long, or for twice as long as the answers take.
const STALL: Duration = Duration::from_millis(250);

#[derive(Debug)]
pub(super) struct Window {
    pub(super) size: usize,
    most: usize,
    /// How long an answer of this lane takes without a load. The node's estimate cannot say that, because the operations of the lanes
    /// take different numbers of round trips. It only decides the size, and no time limit.
    fastest: Duration,
    /// Changes with each slow answer.
    is_odd: bool,
    /// When the last room was taken without a wait, and when an operation with room got its answer.
    pub(super) filled_at: Moment,
    answered_at: Moment,
    /// No operation is sent before this time.
    pub(super) paused_until: Moment,
    /// The locks of the operations that were sent beyond the size.
    pub(super) beyond: Vec<Key>,
}

/// Operations that were sent together, and have ended.
#[derive(Clone, Copy)]
pub(super) struct Sample {
    /// How much room they had taken.
    pub(super) room: usize,
    pub(super) took: Duration,
    pub(super) limit: Duration,
    pub(super) is_answered: bool,
    pub(super) was_full: bool,
}

/// The next step of an operation if the window is full.
#[derive(Debug, PartialEq, Eq)]
pub(super) enum Blocked {
    /// It waits for room, and asks again after this time.
    Wait(Duration),
    /// It is sent, and has to leave [`Window::beyond`] when it ends.
    GoBeyond,
    /// It is sent and not counted, because the store answers nothing. So it gets its error in time.
    GiveUp,
}

impl Window {
    pub(super) fn new(most: usize) -> Self {
        Self {
            size: FIRST.min(most),
            most,
            fastest: Duration::MAX,
            is_odd: false,
            filled_at: Moment::default(),
            answered_at: Moment::default(),
            paused_until: Moment::default(),
            beyond: Vec::new(),
        }
    }

    /// Adapts the size. Returns how much room has become free.
    pub(super) fn end(&mut self, sample: Sample, now: Moment) -> usize {
        let Sample { room, took, limit, is_answered, was_full } = sample;
        if is_answered && room > 0 {
            self.answered_at = now;
            self.fastest = self.fastest.min(took);
            // So few operations are little load. If they are slow, the store may be farther away than it was.
            if self.size <= FIRST {
                self.fastest += (took - self.fastest) / FIRST as u32;
            }
        }
        // Distance is no load, so only the time beyond the fastest answer counts.
        let (queued, before) = (took.saturating_sub(self.fastest), self.size);
        if queued > limit / 4 || took > limit / 2 {
            // Half of the room goes. Of single operations, every second one gives up its room.
            self.is_odd = !self.is_odd;
            let less = if is_answered { (room + usize::from(self.is_odd)) / 2 } else { room };
            self.size = before.saturating_sub(less).max(LEAST.min(self.most));
        } else if is_answered && was_full && queued < limit / 16 {
            // The margin is wide, because the releases of these requests are still to come. Even a store that serves one
            // operation after the other would answer so many more in time.
            let more = ((limit / 16).as_micros() / took.as_micros().max(1)).clamp(1, 7) as usize;
            self.size = (before + more * room).min(self.most);
        }
        room + self.size - before
    }

    /// Decides about an operation that has waited since `begun`. The operations of a stalled window may only wait for their own
    /// locks, as on Postgres while a transaction keeps a row. So other locks may send one operation each.
    pub(super) fn blocked(
        &mut self,
        key: &Key,
        begun: Moment,
        limit: Duration,
        latency: Duration,
        now: Moment,
    ) -> Blocked {
        let stall = STALL.max(2 * latency);
        let heard_at = self.answered_at.max(self.paused_until);
        let (stalled_at, given_up_at) = (heard_at.max(self.filled_at) + stall, heard_at.max(begun) + limit);
        if now >= given_up_at {
            return Blocked::GiveUp;
        }
        if now >= stalled_at && self.beyond.len() < self.most.min(2 * FIRST) && !self.beyond.contains(key) {
            self.beyond.push(key.clone());
            return Blocked::GoBeyond;
        }
        // The pauses grow, so that thousands of waiting operations cost little.
        let pause = if now < stalled_at { stalled_at - now } else { stall };
        Blocked::Wait(pause.max(now - begun).min(given_up_at - now))
    }
}

#[cfg(test)]
mod tests {
    use super::*;

    const MS: Duration = Duration::from_millis(1);
    const LIMIT: Duration = Duration::from_secs(2);

    #[test]
    fn the_size_follows_the_time_of_the_answers() {
        for (what, size, fastest, took, is_answered, was_full, expected) in [
            ("quick answers", 40, 1, 1, true, true, 110),
            ("quick answers while nobody waits", 40, 1, 1, true, false, 40),
            ("the store's number is the most", 190, 1, 1, true, true, 200),
            ("a distant store", 40, 600, 600, true, true, 50),
            ("a short queue", 40, 1, 200, true, true, 40),
            ("a long queue", 40, 1, 600, true, true, 35),
            ("half of the limit", 40, 1_100, 1_100, true, true, 35),
            ("a quick error", 40, 1, 1, false, true, 40),
            ("a timeout", 40, 1, 2_000, false, true, 30),
            ("the least size", 10, 1, 2_000, false, true, 8),
        ] {
            let mut window = Window { size, fastest: fastest * MS, ..Window::new(200) };
            let free = window.end(Sample { room: 10, took: took * MS, limit: LIMIT, is_answered, was_full }, Moment(0));
            assert_eq!((window.size, free), (expected, expected + 10 - size), "{what}");
        }
    }

    #[test]
    fn only_a_stall_lets_an_operation_pass_a_full_window() {
        let mut window = Window::new(2);
        for (what, lock, now, paused_until, expected) in [
            ("before the stall", "a", 50, 0, Blocked::Wait(200 * MS)),
            ("a stall", "a", 250, 0, Blocked::GoBeyond),
            ("the same lock again", "a", 250, 0, Blocked::Wait(250 * MS)),
            ("a pause is no stall", "b", 250, 300, Blocked::Wait(300 * MS)),
            ("another lock", "b", 250, 0, Blocked::GoBeyond),
            ("too many locks", "c", 1_500, 0, Blocked::Wait(500 * MS)),
            ("a silent store", "c", 2_000, 0, Blocked::GiveUp),
        ] {
            window.paused_until = Moment(0) + paused_until * MS;
            let blocked = window.blocked(&Key::new(lock).unwrap(), Moment(0), LIMIT, MS, Moment(0) + now * MS);
            assert_eq!(blocked, expected, "{what}");
        }
    }
}
