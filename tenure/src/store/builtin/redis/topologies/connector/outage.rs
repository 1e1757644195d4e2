//! Measures how long a client has been failing to connect to its server.

use std::time::Duration;

use crate::base::env::Moment;
use crate::store::builtin::redis::connection::data_loss::OLD_ENOUGH;

/// The failed connection attempts since the last session opened.
#[derive(Default)]
pub(super) enum Outage {
    #[default]
    None,
    Ongoing {
        first_failure: Moment,
        last_failure: Moment,
    },
}

impl Outage {
    pub(super) fn record_failure(&mut self, now: Moment) {
        let first_failure = self.start(now).unwrap_or(now);
        *self = Self::Ongoing { first_failure, last_failure: now };
    }

    /// Records that a session has opened, and returns the length of the outage that it ends.
    pub(super) fn end(&mut self, now: Moment) -> Duration {
        let length = self.start(now).map_or(Duration::ZERO, |start| now - start);
        *self = Self::None;
        length
    }

    /// An idle client stops trying, so an old failure doesn't show that the server has been unreachable ever since.
    fn start(&self, now: Moment) -> Option<Moment> {
        match *self {
            Self::Ongoing { first_failure, last_failure } if now - last_failure < OLD_ENOUGH => Some(first_failure),
            Self::Ongoing { .. } | Self::None => None,
        }
    }
}

#[cfg(test)]
mod tests {
    use super::*;

    #[test]
    fn an_outage_only_lasts_for_as_long_as_the_client_keeps_trying() {
        let at = |seconds| Moment::default() + Duration::from_secs(seconds);
        for (failures, expected) in [(&[][..], 0), (&[50, 70, 90], 50), (&[10, 20], 0), (&[10, 80, 90], 20)] {
            let mut outage = Outage::default();
            for seconds in failures {
                outage.record_failure(at(*seconds));
            }
            assert_eq!(outage.end(at(100)), Duration::from_secs(expected), "{failures:?}");
            assert_eq!(outage.end(at(101)), Duration::ZERO);
        }
    }
}
