//! A special case: the pause for other libraries.
//!
//! On Redis with `names=plain`, programs without tenure can take the same locks. They are in no queue, and only ask from
//! time to time. So when the tasks of this process have had a mutex for long, the next one waits a moment before it asks
//! the store.

use std::collections::HashMap;
use std::time::Duration;

use crate::base::env::Moment;
use crate::base::key::Key;
use crate::hold::holds::passing::LONGEST_PASSING;

/// This is longer than other programs usually wait before they ask again.
const PAUSE: Duration = Duration::from_millis(350);

/// The mutexes that this process leaves free, and until when.
#[derive(Debug, Default)]
pub(super) struct Pauses {
    ends: HashMap<Key, Moment>,
}

impl Pauses {
    /// Begins a pause if the tasks of this process have passed the lock to each other for long enough. They began at
    /// `streak_began`, and are releasing the lock in the store now.
    pub(super) fn begin_if_due(&mut self, key: &Key, streak_began: Moment, now: Moment) {
        if now - streak_began < LONGEST_PASSING {
            return;
        }

        // Old pauses are only removed when the map would have to grow, so that few calls search all of it.
        if self.ends.len() == self.ends.capacity() {
            self.ends.retain(|_, end| *end > now);
        }
        self.ends.insert(key.clone(), now + PAUSE);
    }

    /// The time from which a task may ask for that mutex. It is in the past if there is no pause.
    pub(super) fn end(&self, key: &Key) -> Moment {
        self.ends.get(key).copied().unwrap_or_default()
    }
}
