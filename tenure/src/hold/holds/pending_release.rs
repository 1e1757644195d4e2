//! A release between its attempts. The schedule keeps it, and `releasing.rs` sends it.

use std::sync::Arc;
use std::time::Duration;

use super::releases_under_way::ReleaseUnderWay;
use crate::base::backoff::Backoff;
use crate::base::env::{Moment, Trace};
use crate::base::key::Key;
use crate::hold::hold::SharedHold;
use crate::hold::terms::Terms;
use crate::record::{Op, Release};

/// A release that the store has not answered yet.
#[derive(Debug)]
pub(crate) struct PendingRelease {
    pub(crate) terms: Arc<Terms>,
    pub(crate) op: Release,
    /// When the request expires in the store without this release.
    pub(crate) expires: Moment,
    /// When the request has expired even if one of its operations arrives late. After this time the release is not
    /// repeated.
    pub(crate) retry_until: Moment,
    pub(crate) report: ReleaseReport,
    /// The span of the hold or the acquisition, from which the span of the release follows.
    pub(crate) span: Trace,
    pub(crate) backoff: Backoff,
    /// An earlier send may have ended the hold, so an answer that it is gone proves no loss.
    pub(crate) may_have_arrived: bool,
    /// It is set until the first attempt has ended. Meanwhile, the client's new requests for the same lock may wait for
    /// the release.
    pub(crate) under_way: Option<ReleaseUnderWay>,
    /// The hold, whose limit on the exit stays until the store has answered. `None` for a request that has not become
    /// one.
    pub(crate) hold: Option<Arc<SharedHold>>,
}

/// The report that follows the end of a release.
#[derive(Clone, Copy, Debug)]
pub(crate) enum ReleaseReport {
    Nothing,
    /// The end of a guard that has had the lock for so long.
    End {
        held: Duration,
    },
    /// Only a warning if the store has lost the hold. Its last guard was reported as passed on.
    WarnIfGone,
}

impl PendingRelease {
    pub(super) fn key_and_op(&self) -> (Key, Op) {
        (self.terms.key.clone(), Op::Release(self.op.clone()))
    }
}
