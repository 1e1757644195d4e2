//! Decides whether a release that may have overtaken an acquisition must be sent again.
//!
//! A release that finds an entry has come after the acquisition, but only if no other acquisition with that ID can have
//! left the entry. This assumes that a node's store applies each acquisition at most once. `dev/models/src/race.rs`
//! models the race.

/// The race between the acquisition and the release of one attempt at one node.
#[derive(Clone, Copy, Debug, Default, PartialEq, Eq)]
pub(super) enum Race {
    /// The attempt's ID hasn't been used.
    #[default]
    Unused,
    /// Exactly one acquisition has been sent.
    OneAcquisition,
    /// Neither that acquisition nor the release has been answered.
    Open,
    /// Only the acquisition has been answered, and nothing has been sent to undo it.
    LeftToRelease,
    /// The reply to a release would prove nothing, so every late acquisition is undone by a release of its own.
    RuledOut,
}

impl Race {
    pub(super) fn record_acquisition(&mut self) {
        if *self == Self::Unused {
            *self = Self::OneAcquisition;
        } else {
            self.rule_out();
        }
    }

    /// An acquisition that was already left to the release keeps its claim to a second one.
    pub(super) fn rule_out(&mut self) {
        if *self != Self::LeftToRelease {
            *self = Self::RuledOut;
        }
    }

    /// Records that a release is being sent while the acquisition is unanswered.
    pub(super) fn begin(&mut self) {
        if *self == Self::OneAcquisition {
            *self = Self::Open;
        }
    }

    /// Returns `true` if the acquisition that has just been answered can be left to the release.
    pub(super) fn leave_to_release(&mut self) -> bool {
        let is_open = *self == Self::Open;
        if is_open {
            *self = Self::LeftToRelease;
        }
        is_open
    }

    /// Returns `true` if an acquisition was left to the release that has just been answered.
    pub(super) fn end(&mut self) -> bool {
        std::mem::replace(self, Self::RuledOut) == Self::LeftToRelease
    }
}
